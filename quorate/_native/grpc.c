/* The fast paths of gRPC. Each splits a message into the fields that change with every message, and its *shape*, which
   is everything else. Python interprets each shape, so no rule about properties or types is repeated here. */

#include "requests.h"

#define SHAPE_BYTES_MAX 1024
#define HANDLE_BYTES_MAX 512
#define ID_BYTES_MAX 128
#define SECONDS_MAX 253402300799 /* the end of the year 9999 */
#define COMPRESSED 1             /* a bit of a record's sysFlag */
#define MD5_BYTES 16
#define TAG(number, wire_type) ((number) << 3 | (wire_type))
enum { VARINT = 0, COUNTED = 2 };
enum { REQUEST_MESSAGE = TAG(1, COUNTED), RESPONSE_MESSAGE = TAG(2, COUNTED) };
enum { SYSTEM = TAG(3, COUNTED), BODY = TAG(4, COUNTED) }; /* fields of a Message */
enum { DIGEST_TYPE = TAG(1, VARINT), CHECKSUM = TAG(2, COUNTED), MD5 = 2 };
enum { SECONDS = TAG(1, VARINT), NANOS = TAG(2, VARINT) };
enum { /* fields of SystemProperties */
       KEY = TAG(2, COUNTED),
       ID = TAG(3, COUNTED),
       DIGEST = TAG(4, COUNTED),
       BORN = TAG(7, COUNTED),
       STORED = TAG(9, COUNTED),
       HANDLE = TAG(12, COUNTED),
       QUEUE_ID = TAG(13, VARINT),
       QUEUE_OFFSET = TAG(14, VARINT)
};

static int is_visible_ascii(Text text, uint8_t lowest)
{
    for (size_t at = 0; at < text.length; at++)
        if (text.start[at] < lowest || text.start[at] > '~')
            return 0;
    return 1;
}

static uint8_t *put(uint8_t *at, Text text)
{
    memcpy(at, text.start, text.length);
    return at + text.length;
}

PyObject *pick_headers(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *fields, *names;
    if (!PyArg_ParseTuple(args, "O!O!", &PyTuple_Type, &fields, &PyTuple_Type, &names))
        return NULL;
    PyObject *values = PyTuple_New(PyTuple_GET_SIZE(names));
    for (Py_ssize_t wanted = 0; values && wanted < PyTuple_GET_SIZE(names); wanted++) {
        PyObject *name = PyTuple_GET_ITEM(names, wanted), *value = Py_None;
        for (Py_ssize_t at = PyTuple_GET_SIZE(fields); value == Py_None && at--;) {
            PyObject *pair = PyTuple_GET_ITEM(fields, at);
            if (!PyBytes_Check(name) || !PyTuple_Check(pair) || PyTuple_GET_SIZE(pair) != 2
                || !PyBytes_Check(PyTuple_GET_ITEM(pair, 0))) {
                Py_DECREF(values);
                return PyErr_Format(PyExc_TypeError, "a header must be a pair, and its name must be bytes");
            }
            if (is_text(text_of_bytes(PyTuple_GET_ITEM(pair, 0)), PyBytes_AS_STRING(name), PyBytes_GET_SIZE(name)))
                value = PyTuple_GET_ITEM(pair, 1);
        }
        PyTuple_SET_ITEM(values, wanted, Py_NewRef(value));
    }
    return values;
}

/* ---------------------------------------------------------------------------------------------------------- sends */

/* Returns 0 unless the number has its shortest encoding, and at most 56 bits. */
static int read_varint(Input *input, uint64_t *number)
{
    *number = 0;
    for (int shift = 0; shift < 56 && input->at < input->end; shift += 7) {
        uint8_t byte = *input->at++;
        *number |= (uint64_t)(byte & 0x7F) << shift;
        if (byte < 0x80)
            return byte || !shift;
    }
    return 0;
}

typedef struct {
    uint64_t tag, number;
    Text value, whole;
} ProtobufField;

/* Returns 0 unless `input` starts with a whole varint field or length-delimited field. */
static int read_field(Input *input, ProtobufField *field)
{
    const uint8_t *start = input->at;
    if (!read_varint(input, &field->tag) || field->tag < TAG(1, 0) || !read_varint(input, &field->number))
        return 0;
    field->value = (Text){input->at, (field->tag & 7) == COUNTED ? field->number : 0};
    if (((field->tag & 7) != COUNTED && (field->tag & 7) != VARINT) || field->value.length > (size_t)(input->end - input->at))
        return 0;
    input->at += field->value.length;
    field->whole = (Text){start, input->at - start};
    return 1;
}

static Input input_of(Text text)
{
    return (Input){text.start, text.start + text.length};
}

typedef struct {
    Text id, key, body, born;
    size_t used;
    uint8_t shape[SHAPE_BYTES_MAX];
} Send;

static int add_to_shape(Send *send, Text text)
{
    if (text.length > SHAPE_BYTES_MAX - send->used)
        return 0;
    send->used = put(send->shape + send->used, text) - send->shape;
    return 1;
}

/* Note a field's value, and its place in the shape. No field begins with a zero. Returns 0 if the field repeats. */
static int take_once(Send *send, Text *kept, const ProtobufField *field)
{
    uint8_t place[] = {0, field->tag};
    int is_first = !kept->start;
    *kept = field->value;
    return is_first && add_to_shape(send, (Text){place, sizeof place});
}

static int split_system(Send *send, Text system)
{
    ProtobufField field;
    for (Input input = input_of(system); input.at < input.end;) {
        if (!read_field(&input, &field))
            return 0;
        Text *kept = field.tag == ID ? &send->id : field.tag == KEY ? &send->key : field.tag == BORN ? &send->born : NULL;
        if (kept ? !take_once(send, kept, &field) : field.tag != QUEUE_ID && !add_to_shape(send, field.whole))
            return 0;
    }
    return 1;
}

/* Return a Timestamp in milliseconds, or -1 if it is unusual. */
static int64_t milliseconds_of(Text timestamp)
{
    uint64_t seconds = 0, nanos = 0;
    ProtobufField field;
    for (Input input = input_of(timestamp); input.at < input.end;) {
        if (!read_field(&input, &field) || (field.tag != SECONDS && field.tag != NANOS))
            return -1;
        *(field.tag == SECONDS ? &seconds : &nanos) = field.number;
    }
    return seconds <= SECONDS_MAX && nanos < 1000000000 ? (int64_t)(seconds * 1000 + nanos / 1000000) : -1;
}

PyObject *split_send(PyObject *Py_UNUSED(module), PyObject *request)
{
    if (!PyBytes_Check(request))
        return PyErr_Format(PyExc_TypeError, "the request must be bytes");
    Send send;
    Text system = send.id = send.key = send.body = send.born = (Text){NULL, 0};
    send.used = 0;
    ProtobufField field;
    Input input = input_of(text_of_bytes(request));
    if (!read_field(&input, &field) || field.tag != REQUEST_MESSAGE || input.at != input.end)
        Py_RETURN_NONE;
    for (input = input_of(field.value); input.at < input.end;) {
        if (!read_field(&input, &field))
            Py_RETURN_NONE;
        Text *kept = field.tag == SYSTEM ? &system : field.tag == BODY ? &send.body : NULL;
        if (kept ? !take_once(&send, kept, &field) : !add_to_shape(&send, field.whole))
            Py_RETURN_NONE;
    }
    /* The marker keeps a field of the message from being taken for one of its system properties. */
    if (!system.start || !add_to_shape(&send, (Text){(const uint8_t *)"\0\0", 2}) || !split_system(&send, system))
        Py_RETURN_NONE;
    int64_t born_ms = send.born.start ? milliseconds_of(send.born) : 0;
    if (born_ms < 0 || !send.body.length || !send.id.length || send.id.length > ID_BYTES_MAX || !is_visible_ascii(send.id, '!')
        || (send.key.start && !send.key.length) || send.key.length > SHAPE_BYTES_MAX || !is_visible_ascii(send.key, '!'))
        Py_RETURN_NONE;
    return Py_BuildValue("(y#y#y#Ly#)", send.shape, (Py_ssize_t)send.used, send.id.start, (Py_ssize_t)send.id.length,
                         send.key.start ? (const char *)send.key.start : "", (Py_ssize_t)send.key.length, (long long)born_ms,
                         send.body.start, (Py_ssize_t)send.body.length);
}

PyObject *fits_metadata_limit(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *request;
    Py_ssize_t left, field_bytes_min;
    if (!PyArg_ParseTuple(args, "Snn", &request, &left, &field_bytes_min))
        return NULL;
    ProtobufField field;
    Input outer = input_of(text_of_bytes(request)), message = {NULL, NULL};
    while (left >= 0 && (message.at != message.end || outer.at != outer.end)) {
        int is_in_message = message.at != message.end;
        if (!read_field(is_in_message ? &message : &outer, &field) || (field.tag & 7) != COUNTED)
            Py_RETURN_FALSE;
        Py_ssize_t size = field.tag == (is_in_message ? BODY : REQUEST_MESSAGE) ? 0 : field.value.length;
        if (!is_in_message && field.tag == REQUEST_MESSAGE)
            message = input_of(field.value);
        left -= size < field_bytes_min ? field_bytes_min : size;
    }
    return PyBool_FromLong(left >= 0);
}

/* ----------------------------------------------------------------------------------------------------- deliveries */

static uint8_t *put_varint(uint8_t *at, uint64_t number)
{
    for (; number >= 0x80; number >>= 7)
        *at++ = number | 0x80;
    *at++ = number;
    return at;
}

/* Write a varint field, or the start of a length-delimited one. */
static uint8_t *put_head(uint8_t *at, uint8_t tag, uint64_t number)
{
    *at = tag;
    return put_varint(at + 1, number);
}

static uint8_t *put_field(uint8_t *at, uint8_t tag, Text value)
{
    return put(put_head(at, tag, value.length), value);
}

static size_t field_bytes(size_t value_bytes)
{
    uint8_t head[11];
    return put_head(head, 0, value_bytes) - head + value_bytes;
}

/* Like `set_time` in broker/grpc/outgoing.py. */
static uint8_t *put_time(uint8_t *at, uint8_t tag, uint64_t wall_ms)
{
    uint8_t timestamp[22];
    wall_ms = wall_ms / 1000 <= SECONDS_MAX ? wall_ms : 0;
    uint8_t *end = put_head(put_head(timestamp, SECONDS, wall_ms / 1000), NANOS, wall_ms % 1000 * 1000000);
    return put_field(at, tag, (Text){timestamp, end - timestamp});
}

/* Write the hexadecimal digits of `md5(body)` as a Digest. Returns NULL on error. */
static uint8_t *put_digest(uint8_t *at, PyObject *md5, Text body)
{
    PyObject *digest = PyObject_CallFunction(md5, "y#", body.start, (Py_ssize_t)body.length);
    if (digest && (!PyBytes_Check(digest) || PyBytes_GET_SIZE(digest) != MD5_BYTES))
        Py_SETREF(digest, PyErr_Format(PyExc_TypeError, "a digest must have %d bytes", MD5_BYTES));
    if (!digest)
        return NULL;
    at = put_head(at, DIGEST, 2 + field_bytes(2 * MD5_BYTES));
    at = put_head(put_head(at, DIGEST_TYPE, MD5), CHECKSUM, 2 * MD5_BYTES);
    for (int digit = 0; digit < 2 * MD5_BYTES; digit++)
        *at++ = "0123456789ABCDEF"[text_of_bytes(digest).start[digit / 2] >> (digit % 2 ? 0 : 4) & 15];
    Py_DECREF(digest);
    return at;
}

/* Copy the properties to `at`, except the id and the keys. Returns NULL if one of those two repeats. */
static uint8_t *split_properties(uint8_t *at, Text properties, Text *id, Text *keys)
{
    for (Input input = input_of(properties); input.at < input.end;) {
        const uint8_t *separator = memchr(input.at, 2, input.end - input.at), *next = separator ? separator + 1 : input.end;
        size_t length = (separator ? separator : input.end) - input.at;
        int is_id = length > 9 && !memcmp(input.at, "UNIQ_KEY\1", 9), name_bytes = is_id ? 9 : 5;
        Text *kept = is_id ? id : length > 5 && !memcmp(input.at, "KEYS\1", 5) ? keys : NULL;
        if (!kept)
            at = put(at, (Text){input.at, next - input.at});
        else if (kept->start)
            return NULL;
        else
            *kept = (Text){input.at + name_bytes, length - name_bytes};
        input.at = next;
    }
    return at;
}

static PyObject *join_delivery(Text of_message, Text of_system, Text own, Text body)
{
    size_t system_bytes = of_system.length + own.length;
    size_t message_bytes = of_message.length + field_bytes(system_bytes) + field_bytes(body.length);
    PyObject *response = PyBytes_FromStringAndSize(NULL, field_bytes(message_bytes));
    if (response) {
        uint8_t *at = put(put_head((uint8_t *)PyBytes_AS_STRING(response), RESPONSE_MESSAGE, message_bytes), of_message);
        put_field(put(put(put_head(at, SYSTEM, system_bytes), of_system), own), BODY, body);
    }
    return response;
}

PyObject *encode_delivery(PyObject *Py_UNUSED(module), PyObject *args)
{
    const uint8_t *record, *handle;
    Py_ssize_t size, handle_bytes;
    PyObject *fields_of, *md5;
    if (!PyArg_ParseTuple(args, "y#s#OO", &record, &size, &handle, &handle_bytes, &fields_of, &md5))
        return NULL;
    if (size < HEAD_BYTES || read_u32(record) != size || read_u32(record + 4) != MAGIC_V1 || handle_bytes > HANDLE_BYTES_MAX
        || record[39] & (BORN_IPV6 | STORE_IPV6 | COMPRESSED) || (record[12] | record[20]) & 0x80)
        Py_RETURN_NONE;
    Input input = {record + HEAD_BYTES - 4, record + size};
    Text body, properties, id = {NULL, 0}, keys = {NULL, 0};
    if (!read_counted(&input, 4, &body) || input.at == input.end || input.end - input.at <= *input.at)
        Py_RETURN_NONE;
    Text topic = {input.at, 1 + *input.at}; /* with its length */
    input.at += topic.length;
    if (!read_counted(&input, 2, &properties) || input.at != input.end || properties.length > SHAPE_BYTES_MAX)
        Py_RETURN_NONE;

    /* The shape is a record too, with the same hosts, number of redeliveries, topic and other properties. */
    uint8_t shape[HEAD_BYTES + 256 + AFTER_TOPIC + SHAPE_BYTES_MAX], *start = shape + HEAD_BYTES + topic.length + AFTER_TOPIC;
    uint8_t *end = split_properties(start, properties, &id, &keys);
    if (!end || !id.start || !is_visible_ascii(id, ' ') || !is_visible_ascii(keys, ' '))
        Py_RETURN_NONE;
    put((uint8_t *)memset(shape, 0, HEAD_BYTES) + HEAD_BYTES, topic);
    write_u32(shape, end - shape);
    write_u32(shape + 4, MAGIC_V1);
    memcpy(shape + 48, record + 48, 8);
    memcpy(shape + 64, record + 64, 12);
    start[-2] = (end - start) >> 8, start[-1] = (end - start) & 0xFF;

    uint8_t own[2 * SHAPE_BYTES_MAX + HANDLE_BYTES_MAX + 256], *at = put_field(own, ID, id);
    for (size_t first = 0, last = 0; last < keys.length; first = ++last) {
        while (last < keys.length && keys.start[last] != ' ')
            last++;
        at = last > first ? put_field(at, KEY, (Text){keys.start + first, last - first}) : at;
    }
    at = put_time(put_time(at, BORN, read_u64(record + 40)), STORED, read_u64(record + 56));
    at = put_head(put_head(at, QUEUE_ID, read_u32(record + 12)), QUEUE_OFFSET, read_u64(record + 20));
    at = put_field(at, HANDLE, (Text){handle, handle_bytes});

    PyObject *fields = PyObject_CallFunction(fields_of, "y#", shape, (Py_ssize_t)(end - shape)), *of_message, *of_system;
    if (!fields || fields == Py_None)
        return fields;
    PyObject *response = NULL;
    if (PyArg_ParseTuple(fields, "SS", &of_message, &of_system) && (at = put_digest(at, md5, body)))
        response = join_delivery(text_of_bytes(of_message), text_of_bytes(of_system), (Text){own, at - own}, body);
    Py_DECREF(fields);
    return response;
}

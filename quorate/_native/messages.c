/* Decodes stored records into the messages that consumers receive, like `decode_stored` in
   quorate/remoting/message_codec.py. The records come from the network, so every length is checked before it is used. */

#include "records.h"

#define MAGIC_V2 0xDAA320ABu
#define BORN_HOST_AT 48
#define BORN_HOST_V6 0x10
#define STORE_HOST_V6 0x20
#define HOST_BYTES_MAX 20
#define RECORD_BYTES_MIN (HEAD_BYTES + 1 + AFTER_TOPIC)
#define ITEM_BODY_AT 20 /* in a message of a client's batch */
#define ITEM_BYTES_MIN (ITEM_BODY_AT + 2)
#define TAG_BYTES_PER_VALUE 64
#define PROPERTIES_KEPT 16
#define FIELD_COUNT 17

/* The keyword arguments of `MessageExt`, in the order in which `make_message` passes them. */
static const char *const FIELDS[FIELD_COUNT] = {
    "topic", "body", "flag", "properties", "queue_id", "queue_offset", "physical_offset", "store_size", "sys_flag",
    "body_crc", "born_timestamp", "born_host", "store_timestamp", "store_host", "reconsume_times",
    "prepared_transaction_offset", "offset_message_id",
};
static PyObject *field_names;

/* The variable parts of one record. Its other fields are at fixed distances from these. */
typedef struct {
    Text whole, born_host, store_host, body, topic, properties;
} Record;

/* A string or number, and the bytes that it was decoded from. Consecutive records mostly have the same topic, hosts,
   property names and timestamps, so their messages share these objects. */
typedef struct {
    Text bytes;
    PyObject *value;
} Kept;

typedef struct {
    PyObject *message_type, *host_text;
    Kept topic, born_host, store_host, born_ms, store_ms, names[PROPERTIES_KEPT], values[PROPERTIES_KEPT];
} Decoder;

/* Locate the parts of the record at `start`. Returns 0 if it is malformed or longer than `left`. */
static int locate(const uint8_t *start, size_t left, Record *record)
{
    if (left < RECORD_BYTES_MIN)
        return 0;
    size_t size = read_u32(start);
    uint32_t magic = read_u32(start + 4), sys_flag = read_u32(start + 36);
    size_t born_bytes = sys_flag & BORN_HOST_V6 ? HOST_BYTES_MAX : 8, store_bytes = sys_flag & STORE_HOST_V6 ? HOST_BYTES_MAX : 8;
    size_t store_host_at = BORN_HOST_AT + born_bytes + 8, body_at = store_host_at + store_bytes + 16;
    size_t topic_length_bytes = magic == MAGIC_V1 ? 1 : 2;
    if ((magic != MAGIC_V1 && magic != MAGIC_V2) || size > INT32_MAX || size > left || body_at > size)
        return 0;
    size_t body_bytes = read_u32(start + body_at - 4), topic_at = body_at + body_bytes + topic_length_bytes;
    if (body_bytes > size || topic_at > size)
        return 0;
    size_t topic_bytes = start[topic_at - 1] | (magic == MAGIC_V1 ? 0 : start[topic_at - 2] << 8);
    size_t properties_at = topic_at + topic_bytes + AFTER_TOPIC;
    if (topic_bytes > INT16_MAX || properties_at > size)
        return 0;
    size_t properties_bytes = start[properties_at - 2] << 8 | start[properties_at - 1];
    if (properties_bytes > INT16_MAX || properties_at + properties_bytes > size)
        return 0;
    *record = (Record){
        .whole = {start, size},
        .born_host = {start + BORN_HOST_AT, born_bytes},
        .store_host = {start + store_host_at, store_bytes},
        .body = {start + body_at, body_bytes},
        .topic = {start + topic_at, topic_bytes},
        .properties = {start + properties_at, properties_bytes},
    };
    return 1;
}

static int is_kept(const Kept *kept, Text bytes)
{
    return kept->value && is_text(kept->bytes, bytes.start, bytes.length);
}

/* Take over `value`, which may be NULL. */
static void keep(Kept *kept, Text bytes, PyObject *value)
{
    Py_XDECREF(kept->value);
    *kept = (Kept){bytes, value};
}

/* Return the decoded UTF-8 text, which `kept` owns, or NULL on error. `errors` is as for `bytes.decode`. */
static PyObject *string_of(Kept *kept, Text bytes, const char *errors)
{
    if (!is_kept(kept, bytes))
        keep(kept, bytes, PyUnicode_DecodeUTF8((const char *)bytes.start, bytes.length, errors));
    return kept->value;
}

/* Return a packed host as "address:port", which `kept` owns, or NULL on error. */
static PyObject *host_of(const Decoder *decoder, Kept *kept, Text bytes)
{
    if (!is_kept(kept, bytes))
        keep(kept, bytes, PyObject_CallFunction(decoder->host_text, "y#", bytes.start, (Py_ssize_t)bytes.length));
    return kept->value;
}

/* Equivalent to `string_to_properties`. Returns NULL on error. */
static PyObject *properties_of(Decoder *decoder, Text text)
{
    PyObject *properties = PyDict_New();
    for (size_t at = 0, count = 0; properties && at < text.length;) {
        const uint8_t *start = text.start + at, *end = memchr(start, 2, text.length - at);
        end = end ? end : text.start + text.length;
        at += end - start + 1;
        const uint8_t *middle = memchr(start, 1, end - start);
        if (!middle || middle == start || middle + 1 == end)
            continue;
        size_t slot = count++ % PROPERTIES_KEPT;
        PyObject *name = string_of(&decoder->names[slot], (Text){start, middle - start}, "replace");
        PyObject *value = name ? string_of(&decoder->values[slot], (Text){middle + 1, end - middle - 1}, "replace") : NULL;
        if (!value || PyDict_SetItem(properties, name, value))
            Py_CLEAR(properties);
    }
    return properties;
}

/* Equivalent to `offset_msg_id`. Returns NULL on error. */
static PyObject *offset_id_of(const Record *record)
{
    uint8_t bytes[HOST_BYTES_MAX + 8];
    size_t length = record->store_host.length + 8;
    memcpy(bytes, record->store_host.start, length - 8);
    memcpy(bytes + length - 8, record->whole.start + 28, 8);
    PyObject *id = PyUnicode_New(2 * length, 127);
    for (size_t i = 0; id && i < length; i++) {
        PyUnicode_1BYTE_DATA(id)[2 * i] = "0123456789ABCDEF"[bytes[i] >> 4];
        PyUnicode_1BYTE_DATA(id)[2 * i + 1] = "0123456789ABCDEF"[bytes[i] & 15];
    }
    return id;
}

static PyObject *int_at(const uint8_t *at)
{
    return PyLong_FromLong((int32_t)read_u32(at));
}

static PyObject *long_at(const uint8_t *at)
{
    return PyLong_FromLongLong((int64_t)read_u64(at));
}

/* Like `long_at`, but share the result through `kept`. */
static PyObject *timestamp_at(Kept *kept, const uint8_t *at)
{
    if (!is_kept(kept, (Text){at, 8}))
        keep(kept, (Text){at, 8}, long_at(at));
    return Py_XNewRef(kept->value);
}

/* Return the message of a record, or NULL on error. */
static PyObject *make_message(Decoder *decoder, const Record *record)
{
    PyObject *topic = string_of(&decoder->topic, record->topic, "strict");
    PyObject *born_host = topic ? host_of(decoder, &decoder->born_host, record->born_host) : NULL;
    PyObject *store_host = born_host ? host_of(decoder, &decoder->store_host, record->store_host) : NULL;
    PyObject *properties = store_host ? properties_of(decoder, record->properties) : NULL;
    if (!properties)
        return NULL;
    const uint8_t *start = record->whole.start, *body = record->body.start;
    PyObject *fields[FIELD_COUNT] = {
        Py_NewRef(topic),
        PyBytes_FromStringAndSize((const char *)body, record->body.length),
        int_at(start + 16), /* flag */
        properties,
        int_at(start + 12),  /* queue_id */
        long_at(start + 20), /* queue_offset */
        long_at(start + 28), /* physical_offset */
        int_at(start),       /* store_size */
        int_at(start + 36),  /* sys_flag */
        int_at(start + 8),   /* body_crc */
        timestamp_at(&decoder->born_ms, start + 40),
        Py_NewRef(born_host),
        timestamp_at(&decoder->store_ms, record->store_host.start - 8),
        Py_NewRef(store_host),
        int_at(body - 16),  /* reconsume_times */
        long_at(body - 12), /* prepared_transaction_offset */
        offset_id_of(record),
    };
    PyObject *message = PyErr_Occurred() ? NULL : PyObject_Vectorcall(decoder->message_type, fields, 0, field_names);
    for (int i = 0; i < FIELD_COUNT; i++)
        Py_XDECREF(fields[i]);
    /* A message that holds only numbers and strings is in no reference cycle, so the garbage collector need not scan the
       thousands that a consumer buffers. msgspec tracks the message again if a container is assigned to a field. */
    if (message && PyObject_IS_GC(message))
        PyObject_GC_UnTrack(message);
    return message;
}

static void release_kept(Decoder *decoder)
{
    Py_XDECREF(decoder->topic.value);
    Py_XDECREF(decoder->born_host.value);
    Py_XDECREF(decoder->store_host.value);
    Py_XDECREF(decoder->born_ms.value);
    Py_XDECREF(decoder->store_ms.value);
    for (int i = 0; i < PROPERTIES_KEPT; i++) {
        Py_XDECREF(decoder->names[i].value);
        Py_XDECREF(decoder->values[i].value);
    }
}

PyObject *decode_messages(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer data;
    Decoder decoder = {0};
    if (!PyArg_ParseTuple(args, "y*OO", &data, &decoder.message_type, &decoder.host_text))
        return NULL;
    PyObject *messages = PyList_New(0);
    Py_ssize_t at = 0;
    Record record;
    while (messages && at < data.len && locate((const uint8_t *)data.buf + at, data.len - at, &record)) {
        PyObject *message = make_message(&decoder, &record);
        if (!message && PyErr_ExceptionMatches(PyExc_UnicodeDecodeError)) { /* Python reports a malformed topic */
            PyErr_Clear();
            break;
        }
        if (!message || PyList_Append(messages, message))
            Py_CLEAR(messages);
        Py_XDECREF(message);
        at += record.whole.length;
    }
    release_kept(&decoder);
    PyBuffer_Release(&data);
    return messages ? Py_BuildValue("(Nn)", messages, at) : NULL;
}

static Py_ssize_t count_byte(Text text, uint8_t wanted)
{
    Py_ssize_t count = 0;
    for (size_t i = 0; i < text.length; i++)
        count += text.start[i] == wanted;
    return count;
}

/* Append (UNIQ_KEY, body CRC) to a list, and add the properties and keys to `values`, if given. Returns -1 on error. */
static int append_identity(PyObject *list, Text properties, uint32_t body_crc, Py_ssize_t *values)
{
    Properties found = {0};
    read_properties(properties.start, properties.start + properties.length, &found);
    if (values)
        *values += count_byte(properties, 2) + count_byte(found.keys, ' ') + found.tags.length / TAG_BYTES_PER_VALUE;
    const char *unique = found.unique.start ? (const char *)found.unique.start : "";
    return append_new(list, Py_BuildValue("(y#k)", unique, (Py_ssize_t)found.unique.length, (unsigned long)body_crc));
}

PyObject *hash_text(PyObject *Py_UNUSED(module), PyObject *args)
{
    Text text;
    Py_ssize_t length;
    int64_t code;
    if (!PyArg_ParseTuple(args, "y#", &text.start, &length))
        return NULL;
    text.length = length;
    return hash_tag(text, &code) ? PyLong_FromLongLong(code) : Py_NewRef(Py_None);
}

PyObject *batch_identities(PyObject *Py_UNUSED(module), PyObject *args)
{
    const uint8_t *at;
    Py_ssize_t length, most, values = 0;
    if (!PyArg_ParseTuple(args, "y#n", &at, &length, &most))
        return NULL;
    PyObject *found = PyList_New(0);
    size_t left = length;
    while (found && left >= ITEM_BYTES_MIN && PyList_GET_SIZE(found) < most) {
        size_t size = read_u32(at), body_bytes = read_u32(at + ITEM_BODY_AT - 4);
        if (size > left || size < ITEM_BYTES_MIN || body_bytes > size - ITEM_BYTES_MIN)
            break;
        const uint8_t *properties = at + ITEM_BYTES_MIN + body_bytes;
        size_t properties_bytes = properties[-2] << 8 | properties[-1];
        if (properties_bytes > INT16_MAX || properties_bytes > size - ITEM_BYTES_MIN - body_bytes)
            break;
        if (append_identity(found, (Text){properties, properties_bytes}, crc32_of(at + ITEM_BODY_AT, body_bytes, 0) & 0x7FFFFFFF, &values))
            Py_CLEAR(found);
        at += size;
        left -= size;
    }
    return found ? Py_BuildValue("(Nnn)", found, (Py_ssize_t)left, values) : NULL;
}

PyObject *record_identities(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer data;
    const char *topic;
    Py_ssize_t topic_length, at = 0;
    int queue_id;
    unsigned long long offset;
    if (!PyArg_ParseTuple(args, "y*y#iK", &data, &topic, &topic_length, &queue_id, &offset))
        return NULL;
    PyObject *found = PyList_New(0), *sizes = PyList_New(0);
    Record record;
    int failed = !found || !sizes;
    while (!failed && at < data.len && locate((const uint8_t *)data.buf + at, data.len - at, &record)) {
        const uint8_t *start = record.whole.start;
        if (!is_text(record.topic, topic, topic_length) || (int32_t)read_u32(start + 12) != queue_id || read_u64(start + 20) != offset++)
            break;
        failed = append_identity(found, record.properties, read_u32(start + 8), NULL) || append_new(sizes, PyLong_FromSize_t(record.whole.length));
        at += record.whole.length;
    }
    PyBuffer_Release(&data);
    PyObject *result = failed ? NULL : PyTuple_Pack(2, found, sizes);
    Py_XDECREF(found);
    Py_XDECREF(sizes);
    return result;
}

int prepare_messages(void)
{
    field_names = PyTuple_New(FIELD_COUNT);
    for (int i = 0; field_names && i < FIELD_COUNT; i++) {
        PyObject *name = PyUnicode_InternFromString(FIELDS[i]);
        if (!name)
            return -1;
        PyTuple_SET_ITEM(field_names, i, name);
    }
    return field_names ? 0 : -1;
}

/* The leader's fast path for sends: turns the frames of one read into records, index rows and responses.

   `take_sends` is equivalent to the Python path that starts in broker/remoting/send.py, for single messages and batches
   as stock clients write them. It stops at the first request that needs the slow path, and leaves that to Python. */

#include "requests.h"

#define PROPERTIES_MAX 32767
#define BATCH_PROPERTIES_MAX 1024 /* properties of the batch request itself, which are not stored */
#define UNIQUE_MAX 255
#define V1_OVERHEAD_BYTES 91
#define MESSAGE_ID_BYTES 33 /* in hex, with a comma */

static int ends_with(Text text, const char *end, size_t length)
{
    return text.length >= length && !memcmp(text.start + text.length - length, end, length);
}

/* Return whether a message's properties allow the fast path, like the function in broker/storage/records.py. */
static int are_ordinary(Text properties)
{
    const uint8_t *at = properties.start, *end = at + properties.length;
    while (at < end && (at = memchr(at, 1, end - at))) {
        Text before = {properties.start, at++ - properties.start}; /* ends with a property name */
        if (ends_with(before, "DELAY", 5) || ends_with(before, "TRAN_MSG", 8) || ends_with(before, "POP_CK", 6)
            || ends_with(before, "REPLY_TO_CLIENT", 15))
            return 0;
    }
    return !memmem(properties.start, properties.length, "TIMER_DEL", 9);
}

/* Return whether a UNIQ_KEY has the format that stock clients generate. */
static int is_usual_key(Text unique)
{
    for (size_t i = 0; i < unique.length; i++) {
        uint8_t letter = unique.start[i];
        if (!((letter >= '0' && letter <= '9') || (letter >= 'A' && letter <= 'Z') || (letter >= 'a' && letter <= 'z')))
            return 0;
    }
    return unique.length && unique.length <= UNIQUE_MAX;
}

static PyObject *name_queues, *name_sys_flag;

/* Find the queue of a request. Returns 1 if found, 0 if Python must handle it, and -1 on error. */
static int look_up(Queue *queue, PyObject *topics, const Request *request)
{
    PyObject *name = PyUnicode_DecodeASCII((const char *)request->topic.start, request->topic.length, NULL);
    if (!name)
        return -1;
    PyObject *topic = PyDict_GetItemWithError(topics, name);
    Py_DECREF(name);
    if (!topic)
        return PyErr_Occurred() ? -1 : 0;
    PyObject *states = PyObject_GetAttr(topic, name_queues);
    PyObject *sys_flag = states ? PyObject_GetAttr(topic, name_sys_flag) : NULL;
    int found = sys_flag ? 0 : -1;
    if (sys_flag && request->queue_id >= 0 && request->queue_id < PyList_GET_SIZE(states)) {
        PyObject *state = PyList_GET_ITEM(states, request->queue_id); /* borrowed from the topic */
        if (state != Py_None)
            found = read_state(queue, state) ? -1 : 1;
        queue->topic = request->topic.start;
        queue->topic_length = request->topic.length; /* longer names are never among `topics` */
        queue->queue_id = request->queue_id;
        queue->sys_flag = (uint32_t)PyLong_AsUnsignedLongMask(sys_flag);
    }
    Py_XDECREF(states);
    Py_XDECREF(sys_flag);
    return found;
}

/* The values that are the same for all messages of a node. */
typedef struct {
    PyObject *topics;
    Py_ssize_t body_max, entry_max;
    Text store_host, suffix, response_end;
} Fixed;

static uint8_t *put(uint8_t *at, const void *data, size_t length)
{
    memcpy(at, data, length);
    return at + length;
}

#define PUT(at, text) put(at, text, sizeof(text) - 1)

static uint8_t *put_number(uint8_t *at, int64_t number)
{
    uint8_t digits[20];
    int count = 0;
    uint64_t rest = number < 0 ? -(uint64_t)number : (uint64_t)number;
    do
        digits[count++] = '0' + rest % 10;
    while (rest /= 10);
    if (number < 0)
        *at++ = '-';
    while (count)
        *at++ = digits[--count];
    return at;
}

static uint8_t *put_hex(uint8_t *at, const uint8_t *data, size_t length)
{
    for (size_t i = 0; i < length; i++) {
        *at++ = "0123456789ABCDEF"[data[i] >> 4];
        *at++ = "0123456789ABCDEF"[data[i] & 15];
    }
    return at;
}

/* A validated message and the values for its index rows. */
typedef struct {
    Text body, properties;
    Properties found;
    int64_t tags_code;
    size_t size;
    uint32_t flag, body_crc, hash;
} Message;

/* A user's permission to send to a topic. */
typedef struct {
    Text access_key, topic;
    const SigningKey *key; /* borrowed from the dict of grants */
} Grant;

/* The state of one call of `take_sends`. */
typedef struct {
    Fixed fixed;
    Text born_host;
    PyObject *grants; /* NULL if access control is off */
    Grant grant; /* the one that was used last */
    uint64_t base, store_ms;
    size_t room;
    Py_ssize_t requests, count, count_max;
    KeyTable *current, *previous; /* dedup window */
    Buffer records, responses, opaques, dedup_rows;
    Rows rows;
    Queue queues[QUEUES_MAX];
    int queue_count;
    Buffer validated; /* the messages of the current request */
    size_t needed; /* bytes needed by the next request, if it did not fit */
} Run;

/* A send request, whose messages are stored atomically. */
typedef struct {
    const Request *request;
    Queue *queue;
    const Message *messages, *end;
    size_t size; /* total size of its records */
} Send;

static uint64_t key_of(const Message *message)
{
    return (uint64_t)message->hash << 31 | message->body_crc;
}

/* Append a response like `format_send_response` in quorate/remoting/fast_responses.py. The first record will be at
   `position`. */
static int append_response(Buffer *responses, const Fixed *fixed, const Send *send, uint64_t position)
{
    size_t count = send->end - send->messages;
    uint8_t *frame = make_room(responses, 256 + MESSAGE_ID_BYTES * count + UNIQUE_MAX + fixed->response_end.length);
    if (!frame)
        return -1;
    uint8_t *at = PUT(frame + 8, "{\"code\":0,\"extFields\":{\"queueId\":\"");
    at = put_number(at, send->queue->queue_id);
    at = PUT(at, "\",\"msgId\":\"");
    for (const Message *message = send->messages; message < send->end; message++) {
        uint8_t place[8];
        write_u64(place, position);
        at = put_hex(at, fixed->store_host.start, fixed->store_host.length);
        at = put_hex(at, place, sizeof place);
        *at++ = ',';
        position += message->size;
    }
    at = PUT(at - 1, "\",\"queueOffset\":\"");
    at = put_number(at, send->queue->next_offset);
    if (!send->request->is_batch) {
        at = PUT(at, "\",\"transactionId\":\"");
        at = put(at, send->messages->found.unique.start, send->messages->found.unique.length);
    }
    at = PUT(at, "\",");
    at = put(at, fixed->response_end.start, fixed->response_end.length);
    at = put_number(at, send->request->opaque);
    *at++ = '}';
    write_u32(frame, at - frame - 4);
    write_u32(frame + 4, at - frame - 8);
    responses->used += at - frame;
    return 0;
}

/* Write one record. The caller has reserved the space. */
static void put_record(Run *run, const Send *send, const Message *message, uint64_t position)
{
    const Request *request = send->request;
    const Queue *queue = send->queue;
    Text suffix = run->fixed.suffix;
    size_t properties_length = message->properties.length + suffix.length;
    uint8_t *record = (uint8_t *)PyBytes_AS_STRING(run->records.bytes) + run->records.used;
    write_u32(record, (uint32_t)message->size);
    write_u32(record + 4, MAGIC_V1);
    write_u32(record + 8, message->body_crc);
    write_u32(record + 12, (uint32_t)queue->queue_id);
    write_u32(record + 16, message->flag);
    write_u64(record + 20, (uint64_t)queue->next_offset);
    write_u64(record + 28, position);
    write_u32(record + 36, (uint32_t)request->sys_flag | queue->sys_flag);
    write_u64(record + 40, (uint64_t)request->born_ms);
    put(record + 48, run->born_host.start, 8);
    write_u64(record + 56, run->store_ms);
    put(record + 64, run->fixed.store_host.start, 8);
    memset(record + 72, 0, 12); /* not a redelivery or a half message */
    write_u32(record + 84, (uint32_t)message->body.length);
    uint8_t *at = put(record + HEAD_BYTES, message->body.start, message->body.length);
    *at++ = queue->topic_length;
    at = put(at, queue->topic, queue->topic_length);
    *at++ = properties_length >> 8;
    *at++ = properties_length & 0xFF;
    at = put(at, message->properties.start, message->properties.length);
    put(at, suffix.start, suffix.length);
    run->records.used += message->size;
}

/* Append the request's records, index rows and response. Returns -1 on error. */
static int store(Run *run, const Send *send)
{
    uint64_t position = run->base + run->records.used;
    size_t room = run->room - run->records.used; /* reserve for all later requests too, so records never move */
    if (!make_room(&run->records, room) || append_response(&run->responses, &run->fixed, send, position)
        || append_u32(&run->opaques, (uint32_t)send->request->opaque))
        return -1;
    for (const Message *message = send->messages; message < send->end; message++) {
        KeyRow row = {key_of(message), position};
        put_record(run, send, message, position);
        if (enter_key(run->current, &row) || append_key_row(&run->dedup_rows, row)
            || append_row(&run->rows, message->hash, position)
            || append_words(&run->rows, message->found.keys, send->queue->seed, position)
            || append_unit(send->queue, position, (uint32_t)message->size, message->tags_code))
            return -1;
        position += message->size;
    }
    run->count += send->end - send->messages;
    return 0;
}

/* Validate a message and add it to the request. Returns 0 if it needs the slow path, and on error. */
static int validate(Run *run, Send *send, Text body, Text properties, uint32_t flag)
{
    const Fixed *fixed = &run->fixed;
    Message message = {.body = body, .properties = properties, .flag = flag};
    read_properties(properties.start, properties.start + properties.length, &message.found);
    if (!body.length || !properties.length || properties.start[properties.length - 1] != 2
        || properties.length + fixed->suffix.length > PROPERTIES_MAX || !is_usual_key(message.found.unique)
        || !are_ordinary(properties) || !hash_tag(message.found.tags, &message.tags_code))
        return 0;
    message.size = V1_OVERHEAD_BYTES + send->queue->topic_length + body.length + properties.length + fixed->suffix.length;
    message.body_crc = crc32_of(body.start, body.length, 0) & 0x7FFFFFFF;
    message.hash = crc32_of(message.found.unique.start, message.found.unique.length, send->queue->seed);
    expect_key(run->current, key_of(&message));
    if (!run->validated.used) /* a request is deduplicated by its first message */
        expect_key(run->previous, key_of(&message));
    send->size += message.size;
    return send->size <= (size_t)fixed->entry_max && !append_bytes(&run->validated, &message, sizeof message);
}

/* Validate and add all messages of a client's batch. See `iter_batch` in quorate/remoting/message_codec.py. */
static int validate_batch(Run *run, Send *send, Text body)
{
    Input items = {body.start, body.start + body.length};
    while (items.at < items.end) {
        const uint8_t *item = items.at;
        Text content, properties;
        if (items.end - item < 16)
            return 0;
        items.at += 16; /* size, two unused numbers, flag */
        if (!read_counted(&items, 4, &content) || !read_counted(&items, 2, &properties)
            || read_u32(item) != (size_t)(items.at - item)
            || !validate(run, send, content, properties, read_u32(item + 12)))
            return 0;
    }
    return 1;
}

/* Return the queue of a request, or NULL. */
static Queue *queue_of(Run *run, const Request *request)
{
    Queue *queue = find_queue(run->queues, run->queue_count, request->topic.start, request->topic.length, request->queue_id);
    if (!queue && run->queue_count < QUEUES_MAX && look_up(&run->queues[run->queue_count], run->fixed.topics, request) > 0)
        queue = &run->queues[run->queue_count++];
    return queue;
}

/* Return the user's key if the user may send to the topic. Returns NULL otherwise, and on error. */
static const SigningKey *key_for(Run *run, Text access_key, Text topic)
{
    Grant *last = &run->grant;
    if (last->key && is_text(access_key, last->access_key.start, last->access_key.length)
        && is_text(topic, last->topic.start, last->topic.length))
        return last->key;
    PyObject *names = Py_BuildValue("(y#y#)", access_key.start, (Py_ssize_t)access_key.length, topic.start,
        (Py_ssize_t)topic.length);
    PyObject *key = names ? PyDict_GetItemWithError(run->grants, names) : NULL;
    Py_XDECREF(names);
    *last = (Grant){access_key, topic, key && Py_IS_TYPE(key, &signing_key_type) ? (const SigningKey *)key : NULL};
    return last->key;
}

/* A send request that has been parsed, but not authenticated or validated. */
typedef struct {
    Request request;
    Field fields[FIELDS_MAX];
    Text properties, body;
    SignedText signed_text;
} Parsed;

/* The sends that are parsed before the first of them is stored, so that their signatures can be verified together. */
typedef struct {
    Parsed sends[CLAIMS_MAX];
    Claim claims[CLAIMS_MAX];
    size_t count;
    uint8_t decoded[PROPERTIES_MAX]; /* the properties that had escapes */
    size_t decoded_length;
} Window;

/* Parse a frame and add it to the window. Returns 0 if it does not fit, if it needs the slow path, and on error. With
   access control, the slow path gets every send whose user has no cached right to the topic. */
static int add_to_window(Run *run, Window *window, PyObject *frame)
{
    Parsed *send = &window->sends[window->count];
    const Request *request = &send->request;
    if (!read_send(frame, &send->request, run->grants ? send->fields : NULL, &send->body))
        return 0;
    send->properties = request->properties;
    if (send->properties.length > sizeof window->decoded - window->decoded_length || !send->body.length
        || send->body.length > (size_t)run->fixed.body_max)
        return 0;
    if (request->has_escapes) {
        uint8_t *decoded = window->decoded + window->decoded_length;
        send->properties = (Text){decoded, decode_text(send->properties, decoded)};
        if (!send->properties.length)
            return 0;
        window->decoded_length += send->properties.length;
    }
    if (run->grants) {
        const SignedText *text = &send->signed_text;
        const SigningKey *key = read_signed_text(request, send->properties, send->body, &send->signed_text)
            ? key_for(run, text->access_key, request->topic) : NULL;
        if (!key)
            return 0;
        window->claims[window->count] = (Claim){text->signature, key, text->parts, text->count, 0};
    }
    window->count++;
    return 1;
}

/* Store a request unless it needs the slow path, is a duplicate or does not fit. Returns 0 in those cases, and on
   error. */
static int take_send(Run *run, const Request *request, Text properties, Text body)
{
    Send send = {.request = request, .queue = queue_of(run, request)};
    if (!send.queue)
        return 0;
    run->validated.used = 0;
    int is_ordinary = !request->is_batch ? validate(run, &send, body, properties, (uint32_t)request->message_flag)
        : properties.length <= BATCH_PROPERTIES_MAX && are_ordinary(properties) && validate_batch(run, &send, body);
    if (!is_ordinary)
        return 0;
    send.messages = (const Message *)PyBytes_AS_STRING(run->validated.bytes);
    send.end = send.messages + run->validated.used / sizeof(Message);
    if (has_key(run->current, key_of(send.messages)) || has_key(run->previous, key_of(send.messages)))
        return 0;
    if (run->count >= run->count_max || send.size > run->room - run->records.used) {
        run->needed = send.size;
        return 0;
    }
    return !store(run, &send);
}

/* Store the next few sends, starting with `frames[first]`. Returns 0 if this call must end, and on error. */
static int take_window(Run *run, PyObject *frames, Py_ssize_t first)
{
    Window window;
    window.count = window.decoded_length = 0;
    size_t most = run->grants ? CLAIMS_MAX : 1;
    for (Py_ssize_t at = first; at < PyList_GET_SIZE(frames) && window.count < most; at++)
        if (!add_to_window(run, &window, PyList_GET_ITEM(frames, at)))
            break;
    if (run->grants) {
        if (PyErr_Occurred())
            return 0;
        verify_together(window.claims, window.count);
    }
    for (size_t number = 0; number < window.count; number++) {
        const Parsed *send = &window.sends[number];
        const Claim *claim = &window.claims[number];
        if (run->grants && !claim->is_verified && !is_signature_of(claim->signature, claim->key, claim->parts, claim->count))
            return 0;
        if (!take_send(run, &send->request, send->properties, send->body))
            return 0;
        run->requests++;
    }
    return window.count > 0;
}

PyObject *take_sends(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *frames, *grants;
    Py_ssize_t first, room, store_host, suffix, response_end, born_host;
    unsigned long long base, store_ms;
    Run run;
    run.records = run.responses = run.opaques = run.dedup_rows = run.validated = (Buffer){0};
    run.rows = (Rows){0};
    run.queue_count = 0;
    run.requests = run.count = 0;
    run.needed = 0;
    Fixed *fixed = &run.fixed;
    if (!PyArg_ParseTuple(args, "O!n(O!nny#y#y#)y#(Knn)KO!O!O", &PyList_Type, &frames, &first, &PyDict_Type, &fixed->topics,
                          &fixed->body_max, &fixed->entry_max, &fixed->store_host.start, &store_host, &fixed->suffix.start,
                          &suffix, &fixed->response_end.start, &response_end, &run.born_host.start, &born_host, &base, &room,
                          &run.count_max, &store_ms, &key_table_type, &run.current, &key_table_type, &run.previous, &grants))
        return NULL;
    if (grants != Py_None && !PyDict_Check(grants))
        return PyErr_Format(PyExc_TypeError, "the grants must be a dict or None");
    if (first < 0 || room < 0 || fixed->body_max < 0 || fixed->entry_max < 0 || store_host != 8 || born_host != 8) {
        PyErr_SetString(PyExc_ValueError, "take_sends needs hosts with IPv4 addresses, and no negative numbers");
        return NULL;
    }
    fixed->store_host.length = store_host;
    fixed->suffix.length = suffix;
    fixed->response_end.length = response_end;
    run.born_host.length = born_host;
    run.grants = grants == Py_None ? NULL : grants;
    run.grant = (Grant){0};
    run.base = base;
    run.store_ms = store_ms;
    run.room = room;

    while (take_window(&run, frames, first + run.requests))
        ;
    Py_CLEAR(run.validated.bytes);
    PyObject *by_queue = take_units(run.queues, run.queue_count);
    PyObject *all = take_all(
        (Buffer *[]){&run.records, &run.responses, &run.opaques, &run.rows.hashes, &run.rows.positions, &run.dedup_rows},
        6);
    if (by_queue && all)
        return Py_BuildValue("(nnnNN)", run.requests, run.count, (Py_ssize_t)run.needed, by_queue, all);
    Py_XDECREF(by_queue);
    Py_XDECREF(all);
    return NULL;
}

int prepare_sends(void)
{
    name_queues = PyUnicode_InternFromString("queues");
    name_sys_flag = PyUnicode_InternFromString("sys_flag");
    return name_queues && name_sys_flag ? 0 : -1;
}

/* The leader's fast path for sends: turns the frames of many reads into records, index rows and responses.

   `encode_sends` is equivalent to the Python path that starts in broker/remoting/send.py, for plain sends, batches and
   deferred messages (deferred.h). Each read is stored up to its first request that needs the slow path. */

#include "deferred.h"
#include "requests.h"

#define UNIQUE_MAX 255
#define UNIQUE_NAME "UNIQ_KEY\1"
#define PRIORITY_NAME "_SYS_MSG_PRIORITY_\1"
#define PRIORITY_DIGITS_MAX 10
#define SHARDING_NAME "__SHARDINGKEY\1"
#define SYS_FLAGS 0x703 /* compression and multi-tag */
#define SYS_PREPARED 4 /* marks a half message */
#define IPV4_HOST_BYTES 8
#define IPV6_HOST_BYTES (IPV4_HOST_BYTES + IPV6_EXTRA_BYTES)
#define NEW_KEY_MAX (2 * IPV6_HOST_BYTES + 16)
#define OVERHEAD_BYTES 75 /* of a record, without its hosts, body, topic and properties */

/* What became of a request. FULL means that it needs another call. All but the first two are reasons for the slow
   path, and FAILED means an exception. */
typedef enum { ENCODED, FULL, HEADER, ACCESS, TOPIC, MESSAGE, SPECIAL, DUPLICATE, QUOTA, FAILED } Outcome;
static const char *const outcome_texts[FAILED] = {
    "", "", "header", "access", "topic", "message", "special", "duplicate", "quota",
};
static PyObject *outcome_names[FAILED], *name_queues, *name_seed, *name_sys_flag, *name_body_max, *name_peer;
static PyObject *name_priorities;
static PyTypeObject *encoded_type;
static uint8_t unusual_in_key[UINT8_MAX + 1];

/* A copy of `NodeTerms` in broker/produce/native.py. */
typedef struct {
    PyObject *topics, *open_queue, *new_key, *skip_keys, *pack_host, *grants_of;
    Py_ssize_t properties_max, entry_max;
    Text store_host, suffix, response_end;
} Node;

/* What a client or a topic may still send under the quotas, or what it has sent. */
typedef struct {
    long long messages, nbytes;
} Amount;

/* A topic that a send of this call names. */
typedef struct {
    Text name;
    uint8_t name_bytes[UINT8_MAX]; /* a copy, because the header's text may be in the scratch space */
    uint32_t queues, priorities, seed, sys_flag, body_max; /* from its `SendPolicy` */
    Amount allowed, sent; /* for the current read */
} Topic;

/* A validated message and the values for its index rows. */
typedef struct {
    Text body, properties;
    Properties found;
    int64_t tags_code;
    size_t size, properties_length; /* as stored */
    uint32_t flag, body_crc, hash;
    uint8_t lacks_separator, lacks_key, new_key[NEW_KEY_MAX];
} Message;

/* A user's permission to send to a topic. */
typedef struct {
    Text access_key, topic;
    const SigningKey *key; /* borrowed from the dict of grants */
} Grant;

/* The state of one call of `encode_sends`. */
typedef struct {
    Node node;
    PyObject *client_allowance, *topic_allowance; /* NULL if there are no quotas */
    PyObject *responded, *declined, *usage; /* the lists of `EncodedSends` */
    Outcome reason;
    Py_ssize_t encoded; /* the number of requests */
    /* The current read. */
    PyObject *frames; /* a list, or NULL if the frames are in `unparsed` */
    Py_buffer unparsed;
    Py_ssize_t next, end; /* the range that remains, as indexes into `frames` or as byte offsets into `unparsed` */
    Text born_host;
    PyObject *grants; /* NULL if access control is off */
    Amount allowed, sent; /* for the client */
    Buffer responses, opaques;
    /* The log entry. */
    uint64_t base, store_ms;
    size_t room;
    Py_ssize_t count, count_max;
    KeyTable *current, *previous; /* dedup window */
    Buffer records, dedup_rows;
    Rows rows;
    Buffer validated; /* the messages of the current request */
    size_t needed; /* bytes needed by the next request, if it did not fit */
    uint8_t last_key[NEW_KEY_MAX]; /* the UNIQ_KEY that was generated last; it starts with 0 if there is none */
    Py_ssize_t keys_derived; /* since Python generated one */
    int topic_count, queue_count;
    Topic *topics;
    Queue *queues;
    Deferrer *deferrer;
} Run;

/* A send request, whose messages are stored atomically. */
typedef struct {
    const Request *request;
    Topic *topic;
    const Deferrer *deferred; /* NULL unless the message is delayed or transactional */
    Text stored_topic; /* the topic that stores the messages, with the next two fields */
    uint32_t seed;
    int32_t queue_id;
    Queue *queue;
    Message *messages, *end;
    size_t size; /* total size of its records */
    int lacks_keys;
} Send;

static uint64_t key_of(const Message *message)
{
    return dedup_key(message->hash, message->body_crc, message->found.destination);
}

static int is_recent(const Run *run, uint64_t key)
{
    return has_key(run->current, key) || has_key(run->previous, key);
}

/* ------------------------------------------------------------------------------------------------------ encoding */

static inline uint8_t *put(uint8_t *at, const void *data, size_t length)
{
    memcpy(at, data, length);
    return at + length;
}

#define PUT(at, text) put(at, text, sizeof(text) - 1)

/* Constant lengths let the compiler inline the copy. */
static inline uint8_t *put_host(uint8_t *at, Text host)
{
    return host.length == IPV4_HOST_BYTES ? put(at, host.start, IPV4_HOST_BYTES) : put(at, host.start, IPV6_HOST_BYTES);
}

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

/* Append a response like `format_send_response` in quorate/remoting/fast_responses.py. The first record will be at
   `position`. */
static int append_response(Buffer *responses, const Node *node, const Send *send, uint64_t position)
{
    if (send->request->is_decoded)
        return append_u64(responses, (uint64_t)send->queue->next_offset);
    size_t host_length = 2 * node->store_host.length, ids_length = (host_length + 17) * (send->end - send->messages);
    size_t handle_length = send->deferred ? send->deferred->recall_handle.length : 0;
    uint8_t *frame = make_room(responses, 256 + ids_length + handle_length + UNIQUE_MAX + node->response_end.length);
    if (!frame)
        return -1;
    uint8_t host[2 * IPV6_HOST_BYTES];
    put_hex(host, node->store_host.start, node->store_host.length);
    uint8_t *at = PUT(frame + 8, "{\"code\":0,\"extFields\":{\"queueId\":\"");
    at = put_number(at, send->request->queue_id);
    at = PUT(at, "\",\"msgId\":\"");
    for (const Message *message = send->messages; message < send->end; message++) {
        uint8_t place[8];
        write_u64(place, position);
        at = put(at, host, host_length);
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
    if (handle_length)
        at = put(PUT(at, "\",\"recallHandle\":\""), send->deferred->recall_handle.start, handle_length);
    at = PUT(at, "\",");
    at = put(at, node->response_end.start, node->response_end.length);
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
    Text born_host = run->born_host, store_host = run->node.store_host;
    uint32_t host_flags = (born_host.length == IPV6_HOST_BYTES ? BORN_IPV6 : 0)
        | (store_host.length == IPV6_HOST_BYTES ? STORE_IPV6 : 0);
    uint8_t *record = (uint8_t *)PyBytes_AS_STRING(run->records.bytes) + run->records.used;
    write_u32(record, (uint32_t)message->size);
    write_u32(record + 4, MAGIC_V1);
    write_u32(record + 8, message->body_crc);
    write_u32(record + 12, (uint32_t)queue->queue_id);
    write_u32(record + 16, message->flag);
    write_u64(record + 20, (uint64_t)queue->next_offset);
    write_u64(record + 28, position);
    write_u32(record + 36, ((uint32_t)request->sys_flag & SYS_FLAGS) | send->topic->sys_flag | host_flags);
    write_u64(record + 40, (uint64_t)request->born_ms);
    uint8_t *at = put_host(record + 48, born_host);
    write_u64(at, run->store_ms);
    at = put_host(at + 8, store_host);
    memset(at, 0, 12); /* not a redelivery or a committed transaction */
    write_u32(at + 12, (uint32_t)message->body.length);
    at = put(at + 16, message->body.start, message->body.length);
    *at++ = queue->topic_length;
    at = put(at, send->stored_topic.start, send->stored_topic.length);
    *at++ = message->properties_length >> 8;
    *at++ = message->properties_length & 0xFF;
    at = put(at, message->properties.start, message->properties.length);
    if (message->lacks_separator)
        *at++ = 2;
    if (message->lacks_key) {
        at = put(PUT(at, UNIQUE_NAME), message->found.unique.start, message->found.unique.length);
        *at++ = 2;
    }
    put(at, run->node.suffix.start, run->node.suffix.length);
    run->records.used += message->size;
}

/* Append the request's records, index rows and response. Returns -1 on error. */
static int store(Run *run, const Send *send)
{
    uint64_t position = run->base + run->records.used;
    int is_oneway = send->request->is_oneway;
    /* The first request reserves space for the rest of the read, assuming that those requests have the same size. */
    size_t requests = run->records.used ? 1 : (run->end - run->next) / (send->request->following - run->next);
    size_t expected = send->size * requests;
    if (!make_room(&run->records, Py_MIN(expected, run->room)))
        return -1;
    if (!is_oneway
        && (append_response(&run->responses, &run->node, send, position)
            || append_u32(&run->opaques, (uint32_t)send->request->opaque)))
        return -1;
    for (const Message *message = send->messages; message < send->end; message++) {
        KeyRow row = {key_of(message), position};
        put_record(run, send, message, position);
        if (!is_oneway && (enter_key(run->current, &row) || append_key_row(&run->dedup_rows, row)))
            return -1;
        if (append_row(&run->rows, message->hash, position)
            || append_words(&run->rows, message->found.keys, send->seed, position)
            || append_unit(send->queue, position, (uint32_t)message->size, message->tags_code))
            return -1;
        position += message->size;
    }
    run->count += send->end - send->messages;
    return 0;
}

/* ---------------------------------------------------------------------------------------------------- validation */

static inline int ends_with(Text text, const char *end, size_t length)
{
    return text.length >= length && !memcmp(text.start + text.length - length, end, length);
}

/* Return whether the text may contain "EL", "_M" or "_C". Each name that `are_ordinary` looks for has one of these, and
   testing 16 positions at once is much faster than searching for the names. */
static int may_be_special(Text text)
{
    typedef uint8_t Block __attribute__((vector_size(16)));
    if (text.length <= sizeof(Block))
        return 1;
    Block first, second, found = {0};
    size_t last = text.length - sizeof(Block) - 1;
    for (size_t at = 0;; at = Py_MIN(at + sizeof(Block), last)) {
        memcpy(&first, text.start + at, sizeof first);
        memcpy(&second, text.start + at + 1, sizeof second);
        found |= (Block)(((first == 'E') & (second == 'L')) | ((first == '_') & ((second == 'M') | (second == 'C'))));
        if (at == last)
            break;
    }
    uint64_t halves[2];
    memcpy(halves, &found, sizeof halves);
    return halves[0] || halves[1];
}

/* Return whether a message's properties allow the fast path, like the function in broker/storage/records.py. */
static int are_ordinary(Text properties)
{
    if (!may_be_special(properties))
        return 1;
    const uint8_t *at = properties.start, *end = at + properties.length;
    while (at < end && (at = memchr(at, 1, end - at))) {
        Text before = {properties.start, at++ - properties.start}; /* ends with a property name */
        if (ends_with(before, "DELAY", 5) || ends_with(before, "TRAN_MSG", 8) || ends_with(before, "POP_CK", 6)
            || ends_with(before, "REPLY_TO_CLIENT", 15))
            return 0;
    }
    return !memmem(properties.start, properties.length, "TIMER_DEL", 9);
}

/* Return whether a UNIQ_KEY can be copied into a JSON response without escaping. */
static int is_usual_key(Text unique)
{
    int is_unusual = 0;
    for (size_t i = 0; i < unique.length; i++)
        is_unusual |= unusual_in_key[unique.start[i]];
    return !is_unusual && unique.length && unique.length <= UNIQUE_MAX;
}

/* Return the length of the keys that `UniqKeyGenerator` in quorate/remoting/message.py makes on this node. */
static size_t new_key_length(const Node *node)
{
    return 2 * node->store_host.length + 16;
}

/* Validate a message and add it to the request. */
static Outcome validate(Run *run, Send *send, Text body, Text properties, uint32_t flag)
{
    const Node *node = &run->node;
    Message *message = (Message *)make_room(&run->validated, sizeof *message);
    if (!message)
        return FAILED;
    message->body = body;
    message->properties = properties;
    message->flag = flag;
    message->found = (Properties){0};
    read_properties(properties.start, properties.start + properties.length, &message->found);
    if (!send->deferred)
        message->found.destination.length = 0;
    Text unique = message->found.unique;
    message->lacks_separator = properties.length && properties.start[properties.length - 1] != 2;
    message->lacks_key = !unique.start;
    size_t completed = properties.length + message->lacks_separator
        + (message->lacks_key ? sizeof UNIQUE_NAME + new_key_length(node) : 0);
    if (!send->deferred && !are_ordinary(properties))
        return SPECIAL;
    if (!body.length || completed > (size_t)node->properties_max || (unique.start && !is_usual_key(unique))
        || !hash_tag(message->found.tags, &message->tags_code))
        return MESSAGE;
    message->properties_length = completed + node->suffix.length;
    message->size = OVERHEAD_BYTES + run->born_host.length + node->store_host.length + body.length
        + send->stored_topic.length + message->properties_length;
    message->body_crc = crc32_of(body.start, body.length, 0) & 0x7FFFFFFF;
    if (unique.start) {
        message->hash = crc32_of(unique.start, unique.length, send->seed);
        expect_key(run->current, key_of(message));
        if (!run->validated.used) /* a request is deduplicated by its first message */
            expect_key(run->previous, key_of(message));
    }
    run->validated.used += sizeof *message;
    send->lacks_keys |= message->lacks_key;
    send->size += message->size;
    return send->size <= (size_t)node->entry_max ? ENCODED : MESSAGE;
}

/* Validate and add a message whose properties are not ordinary, if it is delayed or transactional. */
static Outcome validate_deferred(Run *run, Send *send)
{
    const Request *request = send->request;
    Deferrer *deferrer = run->deferrer;
    if (!defer(deferrer, request->properties, send->topic->name, request->queue_id, run->store_ms))
        return PyErr_Occurred() ? FAILED : SPECIAL;
    send->deferred = deferrer;
    send->stored_topic = deferrer->terms->topic;
    send->seed = deferrer->terms->seed;
    send->queue_id = deferrer->terms->queue_id;
    Outcome outcome = validate(run, send, request->body, deferrer->properties, (uint32_t)request->message_flag);
    if (outcome == ENCODED && !deferrer->is_half)
        ((Message *)PyBytes_AS_STRING(run->validated.bytes))->tags_code = deferrer->due_ms;
    return outcome;
}

#define UNCOUNTED_PROPERTIES_BYTES 262144 /* BATCH_VALUES in quorate/_limits.py; Python counts the values in more */

/* Validate and add all messages of a client's batch. See `iter_batch` in quorate/remoting/message_codec.py. */
static Outcome validate_batch(Run *run, Send *send)
{
    const Request *request = send->request;
    if (request->properties.length > (size_t)run->node.properties_max)
        return MESSAGE;
    if (!request->is_decoded && memmem(request->properties.start, request->properties.length, "__CHOSEN_ID\1", 12))
        return DUPLICATE; /* any of its messages may be one, not only the first, so Python admits it */
    Outcome outcome = are_ordinary(request->properties) ? ENCODED : SPECIAL;
    size_t properties_bytes = 0;
    Input items = {request->body.start, request->body.start + request->body.length};
    while (outcome == ENCODED && items.at < items.end) {
        const uint8_t *item = items.at;
        Text content, properties;
        if (items.end - item < 16)
            return MESSAGE;
        items.at += 16; /* size, two unused numbers, flag */
        if (!read_counted(&items, 4, &content) || !read_counted(&items, 2, &properties)
            || read_u32(item) != (size_t)(items.at - item))
            return MESSAGE;
        if (!request->is_decoded && (properties_bytes += properties.length) > UNCOUNTED_PROPERTIES_BYTES)
            return MESSAGE;
        outcome = validate(run, send, content, properties, read_u32(item + 12));
    }
    return outcome;
}

/* ----------------------------------------------------------------------------------------- what Python provides */

static int read_attribute(PyObject *object, PyObject *name, uint32_t *value)
{
    PyObject *number = PyObject_GetAttr(object, name);
    if (number)
        *value = (uint32_t)PyLong_AsUnsignedLongMask(number);
    Py_XDECREF(number);
    return !PyErr_Occurred();
}

/* Ask `allowance` what the quotas allow a client or a topic. Returns -1 on error. */
static int ask_allowance(PyObject *allowance, PyObject *whose, Amount *allowed)
{
    PyObject *pair = PyObject_CallOneArg(allowance, whose);
    int is_read = pair && PyArg_ParseTuple(pair, "LL", &allowed->messages, &allowed->nbytes);
    Py_XDECREF(pair);
    return is_read ? 0 : -1;
}

/* Set `send->topic`, if the topic is among those that accept plain sends. */
static Outcome find_topic(Run *run, Send *send)
{
    Text wanted = send->request->topic;
    for (send->topic = run->topics; send->topic < run->topics + run->topic_count; send->topic++)
        if (is_text(wanted, send->topic->name.start, send->topic->name.length))
            return ENCODED;
    Topic *topic = send->topic;
    if (run->topic_count == QUEUES_MAX)
        return FULL;
    if (wanted.length > sizeof topic->name_bytes)
        return TOPIC;
    PyObject *name = PyUnicode_DecodeUTF8((const char *)wanted.start, wanted.length, NULL);
    PyObject *found = name ? PyDict_GetItemWithError(run->node.topics, name) : NULL;
    if (found && read_attribute(found, name_queues, &topic->queues) && read_attribute(found, name_seed, &topic->seed)
        && read_attribute(found, name_sys_flag, &topic->sys_flag) && read_attribute(found, name_body_max, &topic->body_max)
        && read_attribute(found, name_priorities, &topic->priorities) && run->topic_allowance)
        ask_allowance(run->topic_allowance, name, &topic->allowed);
    Py_XDECREF(name);
    if (!found || PyErr_Occurred())
        return PyErr_Occurred() ? FAILED : TOPIC;
    topic->name = (Text){memcpy(topic->name_bytes, wanted.start, wanted.length), wanted.length};
    topic->sent = (Amount){0};
    run->topic_count++;
    return ENCODED;
}

/* Set `send->queue`. This creates the queue if it is new, so the request must be certain to be stored. */
static Outcome open_queue(Run *run, Send *send)
{
    Text name = send->stored_topic;
    int32_t queue_id = send->queue_id;
    for (send->queue = run->queues; send->queue < run->queues + run->queue_count; send->queue++)
        if (send->queue->queue_id == queue_id && send->queue->topic == name.start)
            return ENCODED;
    if (run->queue_count == QUEUES_MAX)
        return FULL;
    PyObject *state = PyObject_CallFunction(run->node.open_queue, "y#i", name.start, (Py_ssize_t)name.length, queue_id);
    int failed = !state || read_state(send->queue, state);
    Py_XDECREF(state); /* the table of pending queues keeps it */
    if (failed)
        return FAILED;
    send->queue->topic = name.start;
    send->queue->topic_length = (uint8_t)name.length;
    send->queue->queue_id = queue_id;
    run->queue_count++;
    return ENCODED;
}

/* Tell Python's generator which keys have been derived from its last one. Returns -1 on error. */
static int report_derived_keys(Run *run)
{
    if (!run->keys_derived)
        return 0;
    PyObject *result = PyObject_CallFunction(run->node.skip_keys, "n", run->keys_derived);
    run->keys_derived = 0;
    Py_XDECREF(result);
    return result ? 0 : -1;
}

/* Advance `run->last_key`. A key ends with a counter of four hex digits, so Python is called only for the first key and
   when that counter overflows. Returns -1 on error. */
static int advance_key(Run *run, size_t length)
{
    for (uint8_t *digit = run->last_key + length - 1; run->last_key[0] && digit >= run->last_key + length - 4; digit--) {
        *digit = *digit == 'F' ? '0' : *digit == '9' ? 'A' : *digit + 1;
        if (*digit != '0') {
            run->keys_derived++;
            return 0;
        }
    }
    PyObject *key = report_derived_keys(run) ? NULL : PyObject_CallNoArgs(run->node.new_key);
    if (key && PyBytes_Check(key) && (size_t)PyBytes_GET_SIZE(key) == length)
        memcpy(run->last_key, PyBytes_AS_STRING(key), length);
    else if (key)
        PyErr_Format(PyExc_ValueError, "a new key must have %zu bytes", length);
    Py_XDECREF(key);
    return PyErr_Occurred() ? -1 : 0;
}

/* Give a new UNIQ_KEY to each message that has none. Returns -1 on error. */
static int add_keys(Run *run, const Send *send)
{
    size_t length = new_key_length(&run->node);
    for (Message *message = send->messages; message < send->end; message++) {
        if (!message->lacks_key)
            continue;
        if (advance_key(run, length))
            return -1;
        message->found.unique = (Text){memcpy(message->new_key, run->last_key, length), length};
        message->hash = crc32_of(message->new_key, length, send->topic->seed);
        expect_key(run->current, key_of(message));
    }
    return 0;
}

/* Report what the current read has sent to each topic, and leave the rest of the topic's quotas to the next reads.
   Returns -1 on error. */
static int report_usage(Run *run, PyObject *caller)
{
    for (Topic *topic = run->topics; run->topic_allowance && topic < run->topics + run->topic_count; topic++) {
        Amount sent = topic->sent;
        if (sent.messages
            && append_new(run->usage, Py_BuildValue("(Os#LL)", caller, topic->name.start, (Py_ssize_t)topic->name.length,
                                                    sent.messages, sent.nbytes)))
            return -1;
        topic->allowed = (Amount){topic->allowed.messages - sent.messages, topic->allowed.nbytes - sent.nbytes};
        topic->sent = (Amount){0};
    }
    return 0;
}

/* ------------------------------------------------------------------------------------------------------ requests */

static int exceeds(Amount amount, Amount allowed)
{
    return amount.messages > allowed.messages || amount.nbytes > allowed.nbytes;
}

static void add_amount(Amount *total, Amount amount)
{
    total->messages += amount.messages;
    total->nbytes += amount.nbytes;
}

/* Return the value of a property, which is empty if it is missing. Like `find_property` in broker/storage/records.py. */
static Text value_of(Text properties, const char *name, size_t name_length)
{
    Text value = {0};
    for (size_t at = 0; at < properties.length;) {
        const uint8_t *piece = properties.start + at, *stop = memchr(piece, 2, properties.length - at);
        size_t length = stop ? (size_t)(stop - piece) : properties.length - at;
        if (length >= name_length && !memcmp(piece, name, name_length))
            value = (Text){piece + name_length, length - name_length};
        at += length + 1;
    }
    return value;
}

/* Return the queue of a single message in a topic with priorities. Like `priority_queue` in broker/produce/policy.py. */
static int64_t priority_queue(const Topic *topic, const Request *request)
{
    Text digits = value_of(request->properties, PRIORITY_NAME, sizeof PRIORITY_NAME - 1);
    if (!digits.length || digits.length > PRIORITY_DIGITS_MAX
        || value_of(request->properties, SHARDING_NAME, sizeof SHARDING_NAME - 1).length)
        return request->queue_id;
    int64_t priority = 0;
    for (size_t at = 0; at < digits.length; at++) {
        if (digits.start[at] < '0' || digits.start[at] > '9')
            return request->queue_id;
        priority = priority * 10 + (digits.start[at] - '0');
    }
    return Py_MIN(priority, (int64_t)topic->priorities - 1);
}

/* Store an authorized request, unless it needs the slow path or does not fit into the log entry. */
static Outcome encode_send(Run *run, const Request *request)
{
    Send send = {.request = request};
    if (request->sys_flag & ~(SYS_FLAGS | SYS_PREPARED) || request->reconsume_times)
        return SPECIAL;
    Outcome outcome = find_topic(run, &send);
    if (outcome != ENCODED)
        return outcome;
    if (request->queue_id < 0 || request->queue_id >= send.topic->queues || !request->body.length
        || request->body.length > send.topic->body_max)
        return MESSAGE;
    int is_admitted = request->is_decoded && request->is_batch; /* Python has chosen its queue, and it is no retry */
    Request prioritized;
    if (send.topic->priorities && !is_admitted) {
        if (request->is_batch)
            return SPECIAL;
        prioritized = *request;
        prioritized.queue_id = priority_queue(send.topic, request);
        send.request = request = &prioritized;
    }
    send.stored_topic = send.topic->name;
    send.seed = send.topic->seed;
    send.queue_id = (int32_t)request->queue_id;
    run->validated.used = 0;
    outcome = request->is_batch ? validate_batch(run, &send)
                                : validate(run, &send, request->body, request->properties, (uint32_t)request->message_flag);
    if (outcome == SPECIAL && !request->is_batch)
        outcome = validate_deferred(run, &send);
    if (outcome != ENCODED)
        return outcome;
    if (request->sys_flag & SYS_PREPARED && !(send.deferred && send.deferred->is_half))
        return SPECIAL;
    send.messages = (Message *)PyBytes_AS_STRING(run->validated.bytes);
    send.end = send.messages + run->validated.used / sizeof(Message);
    const Message *first = send.messages;
    /* The files of 0.6.0 have the keys of deferred messages without their destination. */
    if (!request->is_oneway && !first->lacks_key && !is_admitted
        && (is_recent(run, key_of(first))
            || (send.deferred && is_recent(run, dedup_key(first->hash, first->body_crc, (Text){0})))))
        return DUPLICATE;
    Amount amount = {send.end - send.messages, request->body.length}, by_client = run->sent, to_topic = send.topic->sent;
    add_amount(&by_client, amount);
    add_amount(&to_topic, amount);
    if (run->topic_allowance && (exceeds(by_client, run->allowed) || exceeds(to_topic, send.topic->allowed)))
        return QUOTA;
    if (run->count >= run->count_max || send.size > run->room - run->records.used) {
        run->needed = send.size;
        return FULL;
    }
    if ((outcome = open_queue(run, &send)) != ENCODED)
        return outcome;
    run->sent = by_client;
    send.topic->sent = to_topic;
    return (send.lacks_keys && add_keys(run, &send)) || store(run, &send) ? FAILED : ENCODED;
}

/* A send request that has been parsed, but not authenticated or validated. */
typedef struct {
    Request request;
    Field fields[FIELDS_MAX];
    SignedText signed_text;
} Parsed;

/* The sends that are parsed before the first of them is stored, so that their signatures can be verified together. */
typedef struct {
    Parsed sends[CLAIMS_MAX];
    Claim claims[CLAIMS_MAX];
    size_t count;
    Grant grant; /* the one that was used last */
    Scratch scratch;
} Window;

/* Return the user's key if the user may send to the topic. Returns NULL otherwise, and on error. */
static const SigningKey *key_for(const Run *run, Grant *last, Text access_key, Text topic)
{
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

/* Read a `DecodedSend` or a `DecodedBatch` (broker/produce/native.py), whose request id is its `index`. Returns 0 for
   any other object. */
static int read_decoded(PyObject *send, Py_ssize_t index, Request *request)
{
    if (!PyTuple_Check(send) || (PyTuple_GET_SIZE(send) != 5 && PyTuple_GET_SIZE(send) != 7))
        return 0;
    PyObject *topic = PyTuple_GET_ITEM(send, 0), *queue_id = PyTuple_GET_ITEM(send, 1), *born_ms = PyTuple_GET_ITEM(send, 2);
    PyObject *properties = PyTuple_GET_ITEM(send, 3), *body = PyTuple_GET_ITEM(send, 4);
    if (!PyBytes_Check(topic) || !PyLong_Check(queue_id) || !PyLong_Check(born_ms) || !PyBytes_Check(properties)
        || !PyBytes_Check(body))
        return 0;
    int queue_overflow, born_overflow, flag_overflow = 0;
    *request = (Request){.opaque = index, .following = index + 1, .is_decoded = 1};
    request->topic = text_of_bytes(topic);
    request->queue_id = PyLong_AsLongLongAndOverflow(queue_id, &queue_overflow);
    request->born_ms = PyLong_AsLongLongAndOverflow(born_ms, &born_overflow);
    request->properties = text_of_bytes(properties);
    request->body = text_of_bytes(body);
    if (PyTuple_GET_SIZE(send) == 7) {
        if (!PyLong_Check(PyTuple_GET_ITEM(send, 5)))
            return 0;
        request->is_batch = 1;
        request->sys_flag = PyLong_AsLongLongAndOverflow(PyTuple_GET_ITEM(send, 5), &flag_overflow);
        request->is_oneway = PyTuple_GET_ITEM(send, 6) == Py_True;
    }
    return !queue_overflow && !born_overflow && !flag_overflow;
}

/* Read a `Frame` of quorate/remoting/frames.py. Returns 0 for any other object. */
static int read_parsed(PyObject *tuple, Frame *frame)
{
    if (!PyTuple_Check(tuple) || PyTuple_GET_SIZE(tuple) != 3 || !PyLong_Check(PyTuple_GET_ITEM(tuple, 0))
        || !PyBytes_Check(PyTuple_GET_ITEM(tuple, 1)) || !PyBytes_Check(PyTuple_GET_ITEM(tuple, 2)))
        return 0;
    int overflow;
    frame->serialization = PyLong_AsLongAndOverflow(PyTuple_GET_ITEM(tuple, 0), &overflow);
    frame->header = text_of_bytes(PyTuple_GET_ITEM(tuple, 1));
    frame->body = text_of_bytes(PyTuple_GET_ITEM(tuple, 2));
    return 1;
}

PyObject *count_signed(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *frames, *key;
    long long code;
    const char *user, *topic;
    Py_ssize_t user_length, topic_length, count = 0;
    if (!PyArg_ParseTuple(args, "O!Ly#O!z#", &PyList_Type, &frames, &code, &user, &user_length, &signing_key_type, &key,
                          &topic, &topic_length))
        return NULL;
    Parsed one;
    Scratch scratch;
    Frame frame;
    for (SignedText *text = &one.signed_text; count < PyList_GET_SIZE(frames); count++) {
        scratch.used = 0;
        if (!read_parsed(PyList_GET_ITEM(frames, count), &frame)
            || !(topic ? read_send : read_any_request)(&frame, &one.request, one.fields, &scratch)
            || one.request.code != code || (topic && !is_text(one.request.topic, topic, topic_length))
            || !read_signed_text(&one.request, text) || !is_text(text->access_key, user, user_length)
            || !is_signature_of(text->signature, (const SigningKey *)key, text->parts, text->count))
            break;
    }
    return PyLong_FromSsize_t(count);
}

/* Parse the send at `at`, an index or byte offset like `run->next`. Returns 0 if it needs Python's decoder. */
static int read_request(const Run *run, Py_ssize_t at, Parsed *send, Scratch *scratch)
{
    Frame frame;
    Request *request = &send->request;
    request->is_decoded = 0;
    if (!run->frames) {
        const uint8_t *start = run->unparsed.buf;
        Input input = {start + at, start + run->end};
        if (!read_frame(&input, &frame))
            return 0;
        request->following = input.at - start;
    } else if (read_parsed(PyList_GET_ITEM(run->frames, at), &frame))
        request->following = at + 1;
    else
        return !run->grants && read_decoded(PyList_GET_ITEM(run->frames, at), at, request);
    return read_send(&frame, request, run->grants ? send->fields : NULL, scratch);
}

/* Parse the send at `*at`, add it to the window, and advance `*at`. With access control, the slow path gets every send
   whose user has no cached right to the topic. */
static Outcome add_to_window(const Run *run, Window *window, Py_ssize_t *at)
{
    Parsed *send = &window->sends[window->count];
    if (!read_request(run, *at, send, &window->scratch))
        return HEADER;
    *at = send->request.following;
    if (run->grants) {
        SignedText *text = &send->signed_text;
        const SigningKey *key = read_signed_text(&send->request, text)
            ? key_for(run, &window->grant, text->access_key, send->request.topic) : NULL;
        if (!key)
            return PyErr_Occurred() ? FAILED : ACCESS;
        window->claims[window->count] = (Claim){text->signature, key, text->parts, text->count, 0};
    }
    window->count++;
    return ENCODED;
}

/* Store the next few sends. Returns the outcome of the last one that was attempted. */
static Outcome encode_window(Run *run)
{
    Window window;
    window.count = window.scratch.used = 0;
    window.grant = (Grant){0};
    size_t most = run->grants ? CLAIMS_MAX : 1;
    Outcome outcome = ENCODED;
    for (Py_ssize_t at = run->next; outcome == ENCODED && window.count < most && at < run->end;)
        outcome = add_to_window(run, &window, &at);
    if (!window.count || outcome == FAILED)
        return outcome;
    if (run->grants)
        verify_together(window.claims, window.count);
    for (size_t number = 0; number < window.count; number++) {
        const Claim *claim = &window.claims[number];
        if (run->grants && !claim->is_verified && !is_signature_of(claim->signature, claim->key, claim->parts, claim->count))
            return ACCESS;
        if ((outcome = encode_send(run, &window.sends[number].request)) != ENCODED)
            return outcome;
        run->next = window.sends[number].request.following;
        run->encoded++;
    }
    return ENCODED;
}

static int is_host(Py_ssize_t length)
{
    return length == IPV4_HOST_BYTES || length == IPV6_HOST_BYTES;
}

/* Store the leading sends of the current read. Returns the outcome of the last one that was attempted. */
static Outcome encode_leading(Run *run, PyObject *sends)
{
    run->frames = PyList_Check(sends) ? sends : NULL;
    if (!run->frames && PyObject_GetBuffer(sends, &run->unparsed, PyBUF_SIMPLE))
        return FAILED;
    run->end = run->frames ? PyList_GET_SIZE(sends) : run->unparsed.len;
    Outcome outcome = ENCODED;
    while (outcome == ENCODED && run->next < run->end)
        outcome = encode_window(run);
    if (!run->frames)
        PyBuffer_Release(&run->unparsed);
    return outcome;
}

/* Like `encode_leading`, with the address, the grants and the quotas of `caller`. */
static Outcome encode_for(Run *run, PyObject *caller, PyObject *sends)
{
    PyObject *peer = PyObject_GetAttr(caller, name_peer);
    PyObject *host = peer ? PyObject_CallObject(run->node.pack_host, peer) : NULL;
    run->grants = host && run->node.grants_of != Py_None ? PyObject_CallOneArg(run->node.grants_of, caller) : NULL;
    run->sent = (Amount){0};
    if (!PyErr_Occurred() && run->client_allowance)
        ask_allowance(run->client_allowance, caller, &run->allowed);
    if (!PyErr_Occurred()
        && (run->next < 0 || !PyBytes_Check(host) || !is_host(PyBytes_GET_SIZE(host))
            || (run->grants && !PyDict_Check(run->grants))))
        PyErr_SetString(PyExc_ValueError, "a read needs a start of 0 or more, a host of 8 or 20 bytes, and grants in a dict");
    Outcome outcome = FAILED;
    if (!PyErr_Occurred()) {
        run->born_host = text_of_bytes(host);
        outcome = encode_leading(run, sends);
    }
    Py_XDECREF(peer);
    Py_XDECREF(host);
    Py_CLEAR(run->grants);
    return outcome;
}

/* Move the responses of the current read to the results. Returns -1 on error. */
static int report_responses(Run *run, PyObject *caller)
{
    Py_ssize_t responses = run->responses.used, opaques = run->opaques.used;
    run->responses.used = run->opaques.used = 0;
    return opaques ? append_new(run->responded, Py_BuildValue("(Oy#y#)", caller, PyBytes_AS_STRING(run->responses.bytes),
                                                              responses, PyBytes_AS_STRING(run->opaques.bytes), opaques)) : 0;
}

/* Store the leading sends of each read. Returns the list of the reads that need another call, or NULL on error. */
static PyObject *encode_reads(Run *run, PyObject *reads)
{
    for (Py_ssize_t number = 0; number < PyList_GET_SIZE(reads); number++) {
        PyObject *caller, *sends;
        if (!PyArg_ParseTuple(PyList_GET_ITEM(reads, number), "OOn", &caller, &sends, &run->next))
            return NULL;
        Outcome outcome = encode_for(run, caller, sends);
        if (outcome == FAILED || report_responses(run, caller) || report_usage(run, caller))
            return NULL;
        if (outcome == ENCODED)
            continue;
        PyObject *rest = Py_BuildValue("(OOn)", caller, sends, run->next);
        if (outcome == FULL) {
            PyObject *postponed = rest ? PyList_GetSlice(reads, number, PY_SSIZE_T_MAX) : NULL;
            if (postponed)
                PyList_SetItem(postponed, 0, Py_NewRef(rest));
            Py_XDECREF(rest);
            return postponed;
        }
        run->reason = outcome;
        if (append_new(run->declined, rest))
            return NULL;
    }
    return PyList_New(0);
}

/* Fill `run` from the arguments of `encode_sends`. Returns the borrowed list of reads, or NULL on error. */
static PyObject *read_arguments(Run *run, PyObject *args)
{
    Node *node = &run->node;
    PyObject *reads, *quotas;
    Py_ssize_t room, store_host, suffix, response_end;
    unsigned long long base, store_ms;
    if (!PyArg_ParseTuple(args, "(O!OOOOOOnny#y#y#)O!(Knn)KO!O!O", &PyDict_Type, &node->topics, &node->open_queue,
                          &node->new_key, &node->skip_keys, &run->deferrer->ask, &node->pack_host, &node->grants_of,
                          &node->properties_max, &node->entry_max, &node->store_host.start, &store_host,
                          &node->suffix.start, &suffix, &node->response_end.start, &response_end, &PyList_Type, &reads,
                          &base, &room, &run->count_max, &store_ms, &key_table_type, &run->current, &key_table_type,
                          &run->previous, &quotas)
        || (quotas != Py_None && !PyArg_ParseTuple(quotas, "OO", &run->client_allowance, &run->topic_allowance)))
        return NULL;
    if (room < 0 || node->entry_max < 0 || !is_host(store_host))
        return PyErr_Format(PyExc_ValueError, "encode_sends needs a host of 8 or 20 bytes, and no negative numbers");
    node->properties_max = Py_MAX(0, Py_MIN(node->properties_max, INT16_MAX - suffix));
    node->store_host.length = store_host;
    node->suffix.length = suffix;
    node->response_end.length = response_end;
    run->base = base;
    run->store_ms = store_ms;
    run->room = room;
    return reads;
}

/* The fields of `EncodedSends`, which _hot.pyi describes. */
static PyStructSequence_Field encoded_fields[] = {
    {"sends", NULL}, {"messages", NULL}, {"needed_bytes", NULL}, {"postponed", NULL}, {"declined", NULL},
    {"reason", NULL}, {"responses", NULL}, {"units", NULL}, {"usage", NULL}, {"records", NULL},
    {"hashes", NULL}, {"positions", NULL}, {"dedup_rows", NULL}, {NULL, NULL},
};
#define ENCODED_FIELDS (sizeof encoded_fields / sizeof *encoded_fields - 1)

PyObject *encode_sends(PyObject *Py_UNUSED(module), PyObject *args)
{
    Topic topics[QUEUES_MAX];
    Queue queues[QUEUES_MAX];
    Deferrer deferrer;
    deferrer.known = 0;
    Run run = {.topics = topics, .queues = queues, .deferrer = &deferrer};
    PyObject *reads = read_arguments(&run, args), *postponed = NULL;
    if (reads && (run.responded = PyList_New(0)) && (run.declined = PyList_New(0)) && (run.usage = PyList_New(0))
        && (postponed = encode_reads(&run, reads)))
        report_derived_keys(&run);
    if (PyErr_Occurred()) /* no record is stored, so a retry must not wait for one as its duplicate */
        drop_keys(run.current, &run.dedup_rows);
    PyObject *by_queue = take_units(queues, run.queue_count);
    clear_deferrer(&deferrer);
    PyObject *all = take_all((Buffer *[]){&run.records, &run.rows.hashes, &run.rows.positions, &run.dedup_rows}, 4);
    PyObject *head = all ? Py_BuildValue("(nnnOOOOOO)", run.encoded, run.count, (Py_ssize_t)run.needed, postponed,
                                         run.declined, outcome_names[run.reason], run.responded, by_queue, run.usage) : NULL;
    PyObject *result = head ? PyStructSequence_New(encoded_type) : NULL;
    for (Py_ssize_t i = 0; result && i < (Py_ssize_t)ENCODED_FIELDS; i++) {
        Py_ssize_t in_all = i - PyTuple_GET_SIZE(head);
        PyStructSequence_SetItem(result, i, Py_NewRef(in_all < 0 ? PyTuple_GET_ITEM(head, i) : PyTuple_GET_ITEM(all, in_all)));
    }
    PyObject *owned[] = {head, all, by_queue, postponed, run.responded, run.declined, run.usage, run.validated.bytes,
                         run.responses.bytes, run.opaques.bytes};
    for (size_t number = 0; number < sizeof owned / sizeof *owned; number++)
        Py_XDECREF(owned[number]);
    return result;
}

int prepare_sends(void)
{
    for (int letter = 0; letter <= UINT8_MAX; letter++)
        unusual_in_key[letter] = letter < ' ' || letter >= 0x7F || letter == '"' || letter == '\\';
    for (int i = 0; i < FAILED; i++)
        if (!(outcome_names[i] = PyUnicode_InternFromString(outcome_texts[i])))
            return -1;
    name_queues = PyUnicode_InternFromString("queues");
    name_seed = PyUnicode_InternFromString("index_seed");
    name_sys_flag = PyUnicode_InternFromString("sys_flag");
    name_body_max = PyUnicode_InternFromString("body_max");
    name_priorities = PyUnicode_InternFromString("priorities");
    name_peer = PyUnicode_InternFromString("peer");
    static PyStructSequence_Desc encoded = {"quorate._native._hot.EncodedSends", NULL, encoded_fields, ENCODED_FIELDS};
    encoded_type = PyStructSequence_NewType(&encoded);
    return name_queues && name_seed && name_sys_flag && name_body_max && name_priorities && name_peer && encoded_type
        ? 0 : -1;
}

/* Helpers for message records and their index rows, shared by staging and sending. */

#ifndef QUORATE_RECORDS_H
#define QUORATE_RECORDS_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <arpa/inet.h>
#include <errno.h>
#include <stdint.h>
#include <string.h>
#include <sys/socket.h>

#ifndef MSG_NOSIGNAL
#define MSG_NOSIGNAL 0 /* macOS; Python ignores the signal */
#endif

#define HEAD_BYTES 88
#define MAGIC_V1 0xDAA320A7u
#define BORN_IPV6 0x10 /* bits of a record's sysFlag */
#define STORE_IPV6 0x20
#define IPV6_EXTRA_BYTES 12 /* what each IPv6 address adds to HEAD_BYTES */
#define AFTER_TOPIC 2 /* the length of the properties */
#define UNIT_BYTES 20
#define QUEUES_MAX 64
#define TLS_RECORD_BYTES_MAX (5 + 16384 + 2048)

#pragma GCC visibility push(hidden)

/* Return whether the `errno` of a call on a non-blocking socket only means that the call must be repeated later. */
static inline int would_block(int error)
{
    return error == EAGAIN || error == EWOULDBLOCK || error == EINTR;
}

/* GCC deletes calls to a function whose only effect is `__builtin_prefetch`. The empty statement keeps them. */
static inline void prefetch(const void *address)
{
    __builtin_prefetch(address);
    __asm__ volatile("");
}

static inline uint32_t read_u32(const uint8_t *at)
{
    return (uint32_t)at[0] << 24 | (uint32_t)at[1] << 16 | (uint32_t)at[2] << 8 | at[3];
}

static inline uint64_t read_u64(const uint8_t *at)
{
    return (uint64_t)read_u32(at) << 32 | read_u32(at + 4);
}

/* GCC compiles adjacent writes of single bytes into dozens of shifts. */
static inline void write_u32(uint8_t *at, uint32_t value)
{
    value = htonl(value);
    memcpy(at, &value, sizeof value);
}

static inline void write_u64(uint8_t *at, uint64_t value)
{
    write_u32(at, value >> 32);
    write_u32(at + 4, (uint32_t)value);
}

/* Append a new reference to a list, and release it. Returns -1 on error, or if `item` is NULL. */
static inline int append_new(PyObject *list, PyObject *item)
{
    int failed = item ? PyList_Append(list, item) : -1;
    Py_XDECREF(item);
    return failed;
}

/* Equivalent to zlib.crc32(data, seed). */
uint32_t crc32_of(const uint8_t *data, size_t length, uint32_t seed);
void prepare_crc(void);

/* A byte range within a record or a header. */
typedef struct {
    const uint8_t *start;
    size_t length;
} Text;

static inline Text text_of_bytes(PyObject *bytes)
{
    return (Text){(const uint8_t *)PyBytes_AS_STRING(bytes), PyBytes_GET_SIZE(bytes)};
}

static inline int is_text(Text text, const void *wanted, size_t length)
{
    return text.length == length && !memcmp(text.start, wanted, length);
}

/* The properties that the indexes need. If a name repeats, the last value wins, as in `find_property` in
   broker/storage/records.py. */
typedef struct {
    Text unique, keys, tags, due, destination;
} Properties;

void read_properties(const uint8_t *at, const uint8_t *end, Properties *found);

/* Read one UTF-8 character at `*at`, which must be before `end`, and advance past it. Returns its code point, or -1 if
   it is invalid. */
int32_t read_utf8(const uint8_t **at, const uint8_t *end);

/* Compute Java's String.hashCode. Returns 0 for invalid UTF-8, which Python must decode. */
int hash_tag(Text tag, int64_t *code);

/* Return the number that `text` spells, or -1 unless it consists of 1 to `most` digits. `most` is at most 18. */
int64_t read_digits(Text text, size_t most);

/* One message's row in the dedup window and its files. */
typedef struct {
    uint64_t key, position;
} KeyRow;

/* Like `dedup_key` in broker/storage/dedup.py. `destination` is empty unless the message is delayed or a half message. */
static inline uint64_t dedup_key(uint32_t hash, uint32_t body_crc, Text destination)
{
    uint32_t salt = destination.length ? crc32_of(destination.start, destination.length, 0) : 0;
    return (uint64_t)hash << 31 | ((body_crc ^ salt) & 0x7FFFFFFF);
}

/* A growable buffer backed by a Python bytes object. */
typedef struct {
    PyObject *bytes; /* NULL initially and after an error */
    size_t used;
} Buffer;

/* The slow path of `make_room`. */
uint8_t *grow_buffer(Buffer *buffer, size_t nbytes);

/* Reserve `nbytes` and return where to write them, or NULL on error. The caller adds the bytes written to `used`. */
static inline uint8_t *make_room(Buffer *buffer, size_t nbytes)
{
    if (!buffer->bytes || PyBytes_GET_SIZE(buffer->bytes) - buffer->used < nbytes)
        return grow_buffer(buffer, nbytes);
    return (uint8_t *)PyBytes_AS_STRING(buffer->bytes) + buffer->used;
}

/* The append functions return -1 on error. Numbers are written in native byte order, for a Python `array`. */
static inline int append_bytes(Buffer *buffer, const void *data, size_t nbytes)
{
    uint8_t *at = make_room(buffer, nbytes);
    if (!at)
        return -1;
    memcpy(at, data, nbytes);
    buffer->used += nbytes;
    return 0;
}

static inline int append_u32(Buffer *buffer, uint32_t number)
{
    return append_bytes(buffer, &number, sizeof number);
}

static inline int append_u64(Buffer *buffer, uint64_t number)
{
    return append_bytes(buffer, &number, sizeof number);
}

static inline int append_key_row(Buffer *buffer, KeyRow row)
{
    return append_bytes(buffer, &row, sizeof row);
}

/* Return the bytes written and empty the buffer. Returns NULL on error. */
PyObject *take_bytes(Buffer *buffer);

/* Like `take_bytes` for several buffers, returning a tuple. Returns NULL if any exception is set, even an earlier
   one. */
PyObject *take_all(Buffer *const *buffers, int count);

/* A queue that receives records from the current log entry. */
typedef struct {
    const uint8_t *topic;
    uint8_t topic_length;
    int32_t queue_id;
    PyObject *state; /* borrowed from the table of pending queues */
    int64_t next_offset;
    uint32_t seed;
    int64_t delay_ms; /* as in `QueueState`, with -1 for None; set only for staging */
    Buffer units;
} Queue;

static inline int is_queue(const Queue *queue, const uint8_t *topic, size_t topic_length, int32_t queue_id)
{
    return queue->queue_id == queue_id && queue->topic_length == topic_length && !memcmp(queue->topic, topic, topic_length);
}

Queue *find_queue(Queue *queues, int count, const uint8_t *topic, size_t topic_length, int32_t queue_id);

/* Load the queue's fields from its Python state object. Returns -1 on error. */
int read_state(Queue *queue, PyObject *state);

/* Add the consume queue unit of one record. Returns -1 on error. */
int append_unit(Queue *queue, uint64_t position, uint32_t size, int64_t tags_code);

/* Write back each queue's next offset, and return a list of (queue, units). Returns NULL if any exception is set, even
   an earlier one. */
PyObject *take_units(Queue *queues, int count);

/* Rows of the key index: two columns. */
typedef struct {
    Buffer hashes, positions;
} Rows;

/* Add a key's hash and the log position of its message. Returns -1 on error. */
static inline int append_row(Rows *rows, uint32_t hash, uint64_t position)
{
    return append_u32(&rows->hashes, hash) || append_u64(&rows->positions, position) ? -1 : 0;
}

/* Like `append_row` for each space-separated key in the KEYS property. */
int append_words(Rows *rows, Text keys, uint32_t seed, uint64_t position);

/* A generation of the dedup window. */
typedef struct KeyTable KeyTable;
extern PyTypeObject key_table_type;

/* Prefetch a key's slot, which is usually a cache miss in a large table. */
void expect_key(const KeyTable *table, uint64_t key);

int has_key(const KeyTable *table, uint64_t key);

/* Add a message to the table. If its key is taken, `row` receives the key that was used instead. Returns -1 on
   error. */
int enter_key(KeyTable *table, KeyRow *row);

/* Remove the keys of the `KeyRow`s in `rows`. */
void drop_keys(KeyTable *table, const Buffer *rows);

/* Initialize this file's globals. Call it once, before any other function here. Returns -1 on error. */
int prepare_records(void);

/* The functions exported to Python, in addition to `stage` in hot.c. */
PyObject *crc32_of_buffer(PyObject *module, PyObject *args);
PyObject *build_pull_response(PyObject *module, PyObject *args);
PyObject *pick_headers(PyObject *module, PyObject *args);
PyObject *fits_metadata_limit(PyObject *module, PyObject *args);
PyObject *split_send(PyObject *module, PyObject *request);
PyObject *encode_delivery(PyObject *module, PyObject *args);
PyObject *cut_frames(PyObject *module, PyObject *args);
PyObject *decode_messages(PyObject *module, PyObject *args);
PyObject *hash_text(PyObject *module, PyObject *args);
PyObject *batch_identities(PyObject *module, PyObject *args);
PyObject *record_identities(PyObject *module, PyObject *args);
int prepare_messages(void);
PyObject *intact_bytes(PyObject *module, PyObject *args);
PyObject *join_frame(PyObject *module, PyObject *args);
PyObject *map_messages(PyObject *module, PyObject *args);
int add_mapped(PyObject *module);
int add_key_table(PyObject *module);
int add_record_layer(PyObject *module);
int add_signing_key(PyObject *module);
int prepare_responses(void);
PyObject *pick_units(PyObject *module, PyObject *args);
PyObject *pull_key(PyObject *module, PyObject *args);
PyObject *read_appends(PyObject *module, PyObject *const *args, Py_ssize_t count);
PyObject *read_clients(PyObject *module, PyObject *args);
PyObject *serve_syncs(PyObject *module, PyObject *argument);
PyObject *send_responses(PyObject *module, PyObject *responses);
int prepare_clients(void);
PyObject *count_signed(PyObject *module, PyObject *args);
PyObject *encode_sends(PyObject *module, PyObject *args);
PyObject *unfilled(PyObject *module, PyObject *length);
int prepare_sends(void);

#pragma GCC visibility pop

#endif

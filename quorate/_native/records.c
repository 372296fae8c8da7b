#include "records.h"

static int is_named(const uint8_t *piece, size_t length, const char *name, size_t name_length)
{
    return length > name_length && piece[name_length] == 1 && !memcmp(piece, name, name_length);
}

void read_properties(const uint8_t *at, const uint8_t *end, Properties *found)
{
    while (at < end) {
        const uint8_t *stop = memchr(at, 2, end - at);
        size_t length = (stop ? stop : end) - at;
        Text *wanted = NULL;
        size_t name_length = 0;
        if (is_named(at, length, "UNIQ_KEY", 8))
            wanted = &found->unique, name_length = 8;
        else if (is_named(at, length, "KEYS", 4))
            wanted = &found->keys, name_length = 4;
        else if (is_named(at, length, "TAGS", 4))
            wanted = &found->tags, name_length = 4;
        else if (is_named(at, length, "TIMER_OUT_MS", 12))
            wanted = &found->due, name_length = 12;
        else if (is_named(at, length, "REAL_TOPIC", 10))
            wanted = &found->destination, name_length = 10;
        if (wanted) {
            wanted->start = at + name_length + 1;
            wanted->length = length - name_length - 1;
        }
        if (!stop)
            break;
        at = stop + 1;
    }
}

int32_t read_utf8(const uint8_t **at, const uint8_t *end)
{
    static const int32_t lowest[] = {0, 0x80, 0x800, 0x10000};
    int32_t point = *(*at)++;
    if (point < 0x80)
        return point;
    int following = (point >= 0xC0) + (point >= 0xE0) + (point >= 0xF0);
    if (!following || point >= 0xF8 || end - *at < following)
        return -1;
    point &= 0x3F >> following;
    for (int i = 0; i < following; i++) {
        if ((**at & 0xC0) != 0x80)
            return -1;
        point = point << 6 | (*(*at)++ & 0x3F);
    }
    return point < lowest[following] || point > 0x10FFFF || (point >= 0xD800 && point <= 0xDFFF) ? -1 : point;
}

int hash_tag(Text tag, int64_t *code)
{
    uint32_t hash = 0;
    for (const uint8_t *at = tag.start, *end = at + tag.length; at < end;) {
        int32_t point = *at < 0x80 ? *at++ : read_utf8(&at, end);
        if (point < 0)
            return 0;
        if (point >= 0x10000) { /* Java hashes the two halves of a surrogate pair */
            hash = 31 * hash + 0xD800 + ((point - 0x10000) >> 10);
            point = 0xDC00 + (point & 0x3FF);
        }
        hash = 31 * hash + point;
    }
    *code = (int32_t)hash;
    return 1;
}

int64_t read_digits(Text text, size_t most)
{
    int64_t number = 0;
    if (!text.length || text.length > most)
        return -1;
    for (size_t i = 0; i < text.length; i++) {
        if (text.start[i] < '0' || text.start[i] > '9')
            return -1;
        number = 10 * number + (text.start[i] - '0');
    }
    return number;
}

uint8_t *grow_buffer(Buffer *buffer, size_t nbytes)
{
    size_t room = 2 * (buffer->bytes ? PyBytes_GET_SIZE(buffer->bytes) : 0) + nbytes + 512;
    if (buffer->bytes)
        _PyBytes_Resize(&buffer->bytes, room);
    else
        buffer->bytes = PyBytes_FromStringAndSize(NULL, room);
    return buffer->bytes ? (uint8_t *)PyBytes_AS_STRING(buffer->bytes) + buffer->used : NULL;
}

PyObject *take_bytes(Buffer *buffer)
{
    if (!buffer->bytes && !buffer->used)
        return PyBytes_FromStringAndSize(NULL, 0);
    if (buffer->bytes)
        _PyBytes_Resize(&buffer->bytes, buffer->used);
    PyObject *bytes = buffer->bytes;
    buffer->bytes = NULL;
    buffer->used = 0;
    return bytes;
}

PyObject *take_all(Buffer *const *buffers, int count)
{
    PyObject *all = PyErr_Occurred() ? NULL : PyTuple_New(count);
    for (int i = 0; i < count; i++) {
        PyObject *bytes = all ? take_bytes(buffers[i]) : NULL;
        if (bytes)
            PyTuple_SET_ITEM(all, i, bytes);
        else
            Py_CLEAR(all);
        Py_CLEAR(buffers[i]->bytes);
    }
    return all;
}

static PyObject *name_next_offset, *name_index_seed;

int read_state(Queue *queue, PyObject *state)
{
    PyObject *offset = PyObject_GetAttr(state, name_next_offset);
    PyObject *seed = offset ? PyObject_GetAttr(state, name_index_seed) : NULL;
    if (seed) {
        queue->next_offset = PyLong_AsLongLong(offset);
        queue->seed = (uint32_t)PyLong_AsUnsignedLongLongMask(seed);
    }
    Py_XDECREF(offset);
    Py_XDECREF(seed);
    queue->state = state;
    queue->units = (Buffer){0};
    return PyErr_Occurred() ? -1 : 0;
}

Queue *find_queue(Queue *queues, int count, const uint8_t *topic, size_t topic_length, int32_t queue_id)
{
    for (int i = 0; i < count; i++)
        if (is_queue(&queues[i], topic, topic_length, queue_id))
            return &queues[i];
    return NULL;
}

int append_unit(Queue *queue, uint64_t position, uint32_t size, int64_t tags_code)
{
    uint8_t *unit = make_room(&queue->units, UNIT_BYTES);
    if (!unit)
        return -1;
    write_u64(unit, position);
    write_u32(unit + 8, size);
    write_u64(unit + 12, (uint64_t)tags_code);
    queue->units.used += UNIT_BYTES;
    queue->next_offset++;
    return 0;
}

static int take_units_of(Queue *queue, PyObject *by_queue)
{
    PyObject *offset = PyLong_FromLongLong(queue->next_offset);
    if (!offset || PyObject_SetAttr(queue->state, name_next_offset, offset)) {
        Py_XDECREF(offset);
        return -1;
    }
    Py_DECREF(offset);
    PyObject *units = take_bytes(&queue->units);
    PyObject *pair = units ? Py_BuildValue("(ON)", queue->state, units) : NULL;
    if (!pair)
        return -1;
    int failed = PyList_Append(by_queue, pair);
    Py_DECREF(pair);
    return failed;
}

PyObject *take_units(Queue *queues, int count)
{
    PyObject *by_queue = PyErr_Occurred() ? NULL : PyList_New(0);
    for (int i = 0; i < count; i++) {
        if (by_queue && queues[i].units.used && take_units_of(&queues[i], by_queue))
            Py_CLEAR(by_queue);
        Py_CLEAR(queues[i].units.bytes);
    }
    return by_queue;
}

int append_words(Rows *rows, Text keys, uint32_t seed, uint64_t position)
{
    const uint8_t *at = keys.start, *end = keys.start + keys.length;
    while (at < end) {
        const uint8_t *stop = memchr(at, ' ', end - at);
        size_t length = (stop ? stop : end) - at;
        if (length && append_row(rows, crc32_of(at, length, seed), position))
            return -1;
        if (!stop)
            break;
        at = stop + 1;
    }
    return 0;
}

int prepare_records(void)
{
    prepare_crc();
    name_next_offset = PyUnicode_InternFromString("next_offset");
    name_index_seed = PyUnicode_InternFromString("index_seed");
    return name_next_offset && name_index_seed ? 0 : -1;
}

/* The extension module: C versions of the per-message hot paths. They handle the common cases and leave the rest to the
   equivalent Python code. "On error" means that a Python exception is set.

   `stage` is equivalent to `Staging._stage_each` in broker/state/staging.py. All input may come from the network, so
   every length is checked against the available bytes before it is used. */

#include "deferred.h"
#include "entries.h"

#define HALF_TOPIC "RMQ_SYS_TRANS_HALF_TOPIC"
#define RECORDS_AHEAD 4
#define END_BYTES 128
#define CACHE_LINE_BYTES 64
#define ENTRY_DATA 1
#define FILTER_BLOCK_WORDS 512
#define FILTER_FACTOR UINT64_C(0x9E3779B97F4A7C15)
#define MERGED_RECORDS_MAX 64 /* larger entries gain little */

static PyObject *name_delay_ms, *name_frame;

/* Find a queue in the pending table. Returns 1 if found, 0 if Python must handle it, and -1 on error. */
static int look_up(Queue *queue, PyObject *pending, const uint8_t *topic, uint8_t topic_length, int32_t queue_id)
{
    PyObject *name = PyBytes_FromStringAndSize((const char *)topic, topic_length);
    if (!name)
        return -1;
    PyObject *queues = PyDict_GetItemWithError(pending, name);
    Py_DECREF(name);
    if (!queues)
        return PyErr_Occurred() ? -1 : 0;
    PyObject *id = PyLong_FromLong(queue_id);
    if (!id)
        return -1;
    PyObject *state = PyDict_GetItemWithError(queues, id);
    Py_DECREF(id);
    if (!state)
        return PyErr_Occurred() ? -1 : 0;
    PyObject *delay_ms = PyObject_GetAttr(state, name_delay_ms);
    if (!delay_ms)
        return -1;
    queue->delay_ms = delay_ms == Py_None ? -1 : PyLong_AsLongLong(delay_ms);
    Py_DECREF(delay_ms);
    if (PyErr_Occurred())
        return -1;
    if (read_state(queue, state))
        return -1;
    queue->topic = topic;
    queue->topic_length = topic_length;
    queue->queue_id = queue_id;
    return 1;
}

/* Prefetch both ends of a later record, the only parts that are read, assuming that the next records have this one's
   size. */
static void expect_records(const uint8_t *record, size_t size, size_t left)
{
    size_t border = RECORDS_AHEAD * size;
    if (border > END_BYTES && border + END_BYTES < left)
        for (size_t at = border - END_BYTES; at <= border + END_BYTES; at += CACHE_LINE_BYTES)
            prefetch(record + at);
}

/* Return the due time of a delayed message, like `tags_code_of` in broker/storage/records.py. */
static int64_t due_ms_of(const Queue *queue, const Properties *properties, uint64_t store_ms)
{
    if (queue->delay_ms)
        return (int64_t)(store_ms + queue->delay_ms);
    int64_t due_ms = read_digits(properties->due, 15);
    return due_ms < 0 ? 0 : due_ms;
}

/* The index entries of the records that have been staged so far. */
typedef struct {
    PyObject *pending;
    Rows rows;
    Buffer dedup_rows;
    Queue *queues;
    int queue_count;
    uint64_t store_ms;
    int is_retained; /* the records have gaps between their positions, and are staged one second at a time */
} Stager;

/* Stage up to `count` records from `*next`, and advance it past them. Returns their number. */
static size_t stage_records(Stager *stager, const uint8_t *data, size_t length, size_t *next, size_t count, uint64_t base)
{
    Queue *queues = stager->queues, *queue = NULL;
    size_t at = *next, done = 0;
    while (done < count && at <= length && length - at > HEAD_BYTES) {
        const uint8_t *record = data + at;
        /* All lengths are 32 bits wide, so that the sum of a few cannot overflow. */
        size_t size = read_u32(record);
        size_t born_extra = record[39] & BORN_IPV6 ? IPV6_EXTRA_BYTES : 0;
        size_t extra = born_extra + (record[39] & STORE_IPV6 ? IPV6_EXTRA_BYTES : 0);
        if (read_u32(record + 4) != MAGIC_V1 || size > length - at || size < HEAD_BYTES + extra)
            break;
        size_t topic_at = HEAD_BYTES + extra + (size_t)read_u32(record + 84 + extra) + 1;
        if (topic_at > size)
            break;
        expect_records(record, size, length - at);
        const uint8_t *topic = record + topic_at;
        uint8_t topic_length = topic[-1];
        size_t properties_at = topic_at + topic_length + AFTER_TOPIC;
        if (properties_at > size)
            break;
        int32_t queue_id = (int32_t)read_u32(record + 12);
        if (!queue || !is_queue(queue, topic, topic_length, queue_id)) {
            queue = find_queue(queues, stager->queue_count, topic, topic_length, queue_id);
            if (!queue && stager->queue_count < QUEUES_MAX) {
                if (look_up(&queues[stager->queue_count], stager->pending, topic, topic_length, queue_id) > 0)
                    queue = &queues[stager->queue_count++];
            }
            if (!queue)
                break;
        }
        uint64_t position = read_u64(record + 28), store_ms = read_u64(record + 56 + born_extra);
        if (stager->is_retained ? done && store_ms / 1000 != stager->store_ms / 1000 : position != base + at)
            break;
        Properties properties = {0};
        int64_t tags_code = 0;
        read_properties(record + properties_at, record + size, &properties);
        if ((int64_t)read_u64(record + 20) != queue->next_offset || !hash_tag(properties.tags, &tags_code))
            break;

        if (queue->delay_ms >= 0)
            tags_code = due_ms_of(queue, &properties, store_ms);
        else if (properties.destination.length && !is_text((Text){topic, topic_length}, HALF_TOPIC, sizeof HALF_TOPIC - 1))
            properties.destination.length = 0; /* it has been delivered */
        int failed = 0;
        if (properties.unique.length) {
            uint32_t hash = crc32_of(properties.unique.start, properties.unique.length, queue->seed);
            failed = append_row(&stager->rows, hash, position);
            KeyRow row = {dedup_key(hash, read_u32(record + 8), properties.destination), position};
            if (!failed && !read_u32(record + 72 + extra)) /* a producer's message rather than a redelivery */
                failed = append_key_row(&stager->dedup_rows, row);
        }
        if (failed || append_words(&stager->rows, properties.keys, queue->seed, position)
            || append_unit(queue, position, (uint32_t)size, tags_code))
            break;
        stager->store_ms = store_ms;
        at += size;
        done++;
    }
    *next = at;
    return done;
}

/* Build the result of `stage` or `stage_entries`, and release the buffers. */
static PyObject *take_staged(Stager *stager, PyObject *done, size_t at)
{
    PyObject *by_queue = take_units(stager->queues, stager->queue_count);
    PyObject *all = take_all((Buffer *[]){&stager->rows.hashes, &stager->rows.positions, &stager->dedup_rows}, 3);
    PyObject *result = done && by_queue && all
        ? Py_BuildValue("(OnLOO)", done, (Py_ssize_t)at, (long long)stager->store_ms, by_queue, all) : NULL;
    Py_XDECREF(done);
    Py_XDECREF(by_queue);
    Py_XDECREF(all);
    return result;
}

static PyObject *stage(PyObject *Py_UNUSED(self), PyObject *const *args, Py_ssize_t nargs)
{
    if (nargs != 5 || !PyDict_Check(args[4])) {
        PyErr_SetString(PyExc_TypeError, "stage takes bytes, three numbers and a dict");
        return NULL;
    }
    size_t at = PyLong_AsSize_t(args[1]);
    size_t count = PyErr_Occurred() ? 0 : PyLong_AsSize_t(args[2]);
    uint64_t base = PyErr_Occurred() || args[3] == Py_None ? 0 : PyLong_AsUnsignedLongLong(args[3]);
    Py_buffer buffer;
    if (PyErr_Occurred() || PyObject_GetBuffer(args[0], &buffer, PyBUF_SIMPLE))
        return NULL;
    Queue queues[QUEUES_MAX];
    Stager stager = {.pending = args[4], .queues = queues, .is_retained = args[3] == Py_None};
    size_t done = stage_records(&stager, buffer.buf, buffer.len, &at, count, base);
    PyObject *result = take_staged(&stager, PyLong_FromSize_t(done), at);
    PyBuffer_Release(&buffer);
    return result;
}

/* Return the number of records of a data entry that holds nothing else, or 0. Their store times must not be before
   `*store_ms`, and must lie in the second `*second`, which is set if it is 0. */
static size_t count_mergeable(const uint8_t *frame, size_t length, uint64_t *store_ms, uint64_t *second)
{
    size_t at = FRAME_HEADER_BYTES, count = length > at ? read_little(frame + 44, 2) : 0;
    if (!count || count > MERGED_RECORDS_MAX || frame[46] != ENTRY_DATA)
        return 0;
    for (size_t left = count; left; left--) {
        if (length - at < HEAD_BYTES || read_u32(frame + at) < HEAD_BYTES || read_u32(frame + at) > length - at)
            return 0;
        uint64_t ms = read_u64(frame + at + 56 + (frame[at + 39] & BORN_IPV6 ? IPV6_EXTRA_BYTES : 0));
        *second = *second ? *second : ms / 1000;
        if (ms < *store_ms || ms / 1000 != *second)
            return 0;
        *store_ms = ms;
        at += read_u32(frame + at);
    }
    return at == length ? count : 0;
}

static PyObject *stage_entries(PyObject *Py_UNUSED(self), PyObject *args)
{
    PyObject *entries;
    Queue queues[QUEUES_MAX];
    Stager stager = {.queues = queues};
    unsigned long long since_ms;
    if (!PyArg_ParseTuple(args, "O!KO!", &PyList_Type, &entries, &since_ms, &PyDict_Type, &stager.pending))
        return NULL;
    uint64_t store_ms = since_ms, second = 0;
    Py_ssize_t taken = 0;
    size_t total = 0, left = 0, at = 0;
    PyObject *views = PyList_New(0); /* they keep alive the topic names that `queues` points to */
    while (views && !left && taken < PyList_GET_SIZE(entries) && !PyErr_Occurred()) {
        PyObject *frame = PyObject_GetAttr(PyList_GET_ITEM(entries, taken), name_frame);
        PyObject *view = frame ? PyMemoryView_GetContiguous(frame, PyBUF_READ, 'C') : NULL;
        int failed = !view || PyList_Append(views, view);
        Py_XDECREF(frame);
        Py_XDECREF(view);
        const Py_buffer *bytes = failed ? NULL : PyMemoryView_GET_BUFFER(view);
        size_t count = failed ? 0 : count_mergeable(bytes->buf, bytes->len, &store_ms, &second);
        if (!count)
            break;
        at = FRAME_HEADER_BYTES;
        left = count - stage_records(&stager, bytes->buf, bytes->len, &at, count, read_little((uint8_t *)bytes->buf + 32, 8));
        total += count;
        taken++;
    }
    PyObject *result = take_staged(&stager, Py_BuildValue("(nnn)", taken, (Py_ssize_t)total, (Py_ssize_t)left), at);
    Py_XDECREF(views);
    return result;
}

/* The places of a hash are those of `_place_of` in broker/storage/key_filters.py. */
static PyObject *add_to_filter(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer words, hashes;
    unsigned long long seed;
    unsigned char bit;
    if (!PyArg_ParseTuple(args, "w*Ky*b", &words, &seed, &hashes, &bit))
        return NULL;
    uint64_t blocks = (uint64_t)words.len / (8 * FILTER_BLOCK_WORDS);
    bool is_valid = blocks && bit < 64 && (uintptr_t)words.buf % 8 == 0;
    Py_BEGIN_ALLOW_THREADS
    for (Py_ssize_t at = 0; is_valid && at < hashes.len / 4; at++) {
        uint32_t hash;
        memcpy(&hash, (const char *)hashes.buf + 4 * at, 4);
        uint64_t mixed = (hash ^ seed) * FILTER_FACTOR;
        mixed = (mixed ^ mixed >> 32) * FILTER_FACTOR;
        uint64_t *block = (uint64_t *)words.buf + ((mixed >> 48) * blocks >> 16) * FILTER_BLOCK_WORDS;
        for (int shift = 12; shift < 48; shift += 9)
            block[(mixed >> shift) % FILTER_BLOCK_WORDS] |= (uint64_t)1 << bit;
    }
    Py_END_ALLOW_THREADS
    PyBuffer_Release(&words);
    PyBuffer_Release(&hashes);
    return is_valid ? Py_NewRef(Py_None) : PyErr_Format(PyExc_ValueError, "the filter has no block, or no such bit");
}

static PyMethodDef methods[] = {
    {"stage", (PyCFunction)(void (*)(void))stage, METH_FASTCALL, "See _hot.pyi."},
    {"stage_entries", stage_entries, METH_VARARGS, "See _hot.pyi."},
    {"count_signed", count_signed, METH_VARARGS, "See _hot.pyi."},
    {"crc32", crc32_of_buffer, METH_VARARGS, "See _hot.pyi."},
    {"add_to_filter", add_to_filter, METH_VARARGS, "See _hot.pyi."},
    {"build_pull_response", build_pull_response, METH_VARARGS, "See _hot.pyi."},
    {"cut_frames", cut_frames, METH_VARARGS, "See _hot.pyi."},
    {"pick_headers", pick_headers, METH_VARARGS, "See _hot.pyi."},
    {"fits_metadata_limit", fits_metadata_limit, METH_VARARGS, "See _hot.pyi."},
    {"split_send", split_send, METH_O, "See _hot.pyi."},
    {"encode_delivery", encode_delivery, METH_VARARGS, "See _hot.pyi."},
    {"hash_text", hash_text, METH_VARARGS, "See _hot.pyi."},
    {"batch_identities", batch_identities, METH_VARARGS, "See _hot.pyi."},
    {"record_identities", record_identities, METH_VARARGS, "See _hot.pyi."},
    {"decode_messages", decode_messages, METH_VARARGS, "See _hot.pyi."},
    {"intact_bytes", intact_bytes, METH_VARARGS, "See _hot.pyi."},
    {"join_frame", join_frame, METH_VARARGS, "See _hot.pyi."},
    {"map_messages", map_messages, METH_VARARGS, "See _hot.pyi."},
    {"pick_units", pick_units, METH_VARARGS, "See _hot.pyi."},
    {"pull_key", pull_key, METH_VARARGS, "See _hot.pyi."},
    {"read_appends", (PyCFunction)(void (*)(void))read_appends, METH_FASTCALL, "See _hot.pyi."},
    {"read_claims", read_claims, METH_O, "See _hot.pyi."},
    {"release_deferred", release_deferred, METH_VARARGS, "See _hot.pyi."},
#ifdef __linux__
    {"read_clients", read_clients, METH_VARARGS, "See _hot.pyi."},
    {"serve_syncs", serve_syncs, METH_O, "See _hot.pyi."},
#endif
    {"send_responses", send_responses, METH_O, "See _hot.pyi."},
    {"encode_sends", encode_sends, METH_VARARGS, "See _hot.pyi."},
    {"unfilled", unfilled, METH_O, "See _hot.pyi."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {.m_base = PyModuleDef_HEAD_INIT, .m_name = "_quorate_hot", .m_methods = methods};

PyMODINIT_FUNC PyInit__quorate_hot(void)
{
    name_delay_ms = PyUnicode_InternFromString("delay_ms");
    name_frame = PyUnicode_InternFromString("frame");
    if (!name_delay_ms || !name_frame || prepare_records() || prepare_sends() || prepare_responses() || prepare_clients())
        return NULL;
    if (prepare_messages())
        return NULL;
    PyObject *created = PyModule_Create(&module);
    if (created
        && (add_mapped(created) || add_key_table(created) || add_signing_key(created) || add_record_layer(created)
            || PyModule_AddIntConstant(created, "SOURCES", SOURCES)))
        Py_CLEAR(created);
    return created;
}

/* `PythonRecordLayer` (quorate/runtime/tls/records.py) without the interpreter's overhead. Encryption displaces the
   interpreter from the CPU's caches, so a few lines of Python per record cost as much as the cipher.

   This file only moves bytes between a socket and the objects of Python's `ssl` module. It does not link OpenSSL. */

#include "records.h"

#include <errno.h>
#include <stddef.h>
#include <structmember.h>
#include <sys/uio.h>
#include <unistd.h>

/* records.py explains these. */
#define STEP_BYTES 16384
#define READ_BYTES 65536
#define WRITE_BYTES 131072
#define OVERHEAD_SHARE 32
#define STEPS_MAX 16 /* per system call */

typedef struct {
    PyObject_HEAD
    PyObject *encrypt, *decrypt; /* the TLS object's `write` and `read` */
    PyObject *incoming, *outgoing, *put_incoming, *take_outgoing;
    PyObject *check_replies, *want_read;
    Buffer unsent; /* encrypted; the socket has accepted the first `unsent_at` bytes */
    size_t unsent_at, unreported;
    char has_ended;
} RecordLayer;

static PyObject *name_pending, *record_bytes_max;

/* Pass bytes to a method of the `ssl` module that consumes all of them. Returns -1 on error. */
static int pass_bytes(PyObject *method, const uint8_t *data, size_t length)
{
    PyObject *view = PyMemoryView_FromMemory((char *)data, length, PyBUF_READ);
    PyObject *result = view ? PyObject_CallOneArg(method, view) : NULL;
    Py_XDECREF(view);
    Py_XDECREF(result);
    return result ? 0 : -1;
}

/* Return the socket's descriptor from the first of `wanted` arguments. Check `PyErr_Occurred` afterwards. */
static int read_descriptor(PyObject *const *args, Py_ssize_t count, Py_ssize_t wanted)
{
    long descriptor = count == wanted ? PyLong_AsLong(args[0]) : -1;
    if (count != wanted || descriptor != (int)descriptor)
        PyErr_Format(PyExc_TypeError, "the method takes %zd arguments, starting with a descriptor", wanted);
    return (int)descriptor;
}

/* ------------------------------------------------------------------------------------------------------- sending */

/* The plaintext that remains to be encrypted: it starts `offset` bytes after the start of part `index`. */
typedef struct {
    PyObject *parts; /* a tuple, which other threads cannot change while OpenSSL runs */
    Py_ssize_t index, offset;
} Plaintext;

/* The encrypted steps that are sent with one system call. */
typedef struct {
    PyObject *records[STEPS_MAX];
    struct iovec parts[STEPS_MAX];
    int count;
    size_t plain_bytes, encrypted_bytes;
} Batch;

/* Return the number of bytes that the socket accepted, or -1 on error. */
static Py_ssize_t write_parts(int descriptor, const struct iovec *parts, int count)
{
    ssize_t sent = writev(descriptor, parts, count);
    if (sent >= 0 || would_block(errno))
        return Py_MAX(sent, 0);
    PyErr_SetFromErrno(PyExc_OSError);
    return -1;
}

/* Encrypt the next large part, or the next small ones, up to STEP_BYTES. Returns the number of bytes, which is 0 at
   the end, or -1 on error. */
static Py_ssize_t encrypt_step(RecordLayer *layer, Plaintext *text)
{
    uint8_t joined[STEP_BYTES];
    Py_ssize_t used = 0;
    while (text->index < PyTuple_GET_SIZE(text->parts)) {
        Py_buffer part;
        if (PyObject_GetBuffer(PyTuple_GET_ITEM(text->parts, text->index), &part, PyBUF_SIMPLE))
            return -1;
        Py_ssize_t left = part.len - text->offset;
        if (left >= STEP_BYTES && !used) {
            int failed = pass_bytes(layer->encrypt, (const uint8_t *)part.buf + text->offset, STEP_BYTES);
            PyBuffer_Release(&part);
            text->offset += STEP_BYTES;
            return failed ? -1 : STEP_BYTES;
        }
        int is_joined = used + left <= STEP_BYTES;
        if (is_joined && left > 0) {
            memcpy(joined + used, (const uint8_t *)part.buf + text->offset, left);
            used += left;
        }
        PyBuffer_Release(&part);
        if (!is_joined)
            break;
        text->offset = Py_MAX(0, -left); /* the initial offset may span several parts */
        text->index++;
    }
    return used && pass_bytes(layer->encrypt, joined, used) ? -1 : used;
}

/* Encrypt steps until the batch is full or the plaintext ends. Returns -1 on error. */
static int fill_batch(RecordLayer *layer, Plaintext *text, Batch *batch)
{
    while (batch->plain_bytes < WRITE_BYTES && batch->count < STEPS_MAX) {
        Py_ssize_t length = encrypt_step(layer, text), encrypted;
        if (length <= 0)
            return (int)length;
        char *start;
        PyObject *records = PyObject_CallNoArgs(layer->take_outgoing);
        if (!records || PyBytes_AsStringAndSize(records, &start, &encrypted)) {
            Py_XDECREF(records);
            return -1;
        }
        batch->records[batch->count] = records;
        batch->parts[batch->count++] = (struct iovec){start, encrypted};
        batch->plain_bytes += length;
        batch->encrypted_bytes += encrypted;
    }
    return 0;
}

/* Return how many more bytes count as sent, like `PythonRecordLayer._report`. */
static size_t report(RecordLayer *layer, size_t offered)
{
    size_t unsent = layer->unsent.used - layer->unsent_at;
    size_t done = layer->unreported > unsent ? Py_MIN(offered, layer->unreported - unsent) : 0;
    layer->unreported -= done;
    return done;
}

/* Send a batch, and keep what the socket does not accept. Returns the bytes that count as sent, or -1 on error. */
static Py_ssize_t send_batch(RecordLayer *layer, int descriptor, const Batch *batch)
{
    Py_ssize_t sent = batch->count ? write_parts(descriptor, batch->parts, batch->count) : 0;
    if (sent < 0 || (size_t)sent == batch->encrypted_bytes)
        return sent < 0 ? -1 : (Py_ssize_t)batch->plain_bytes;
    if (!make_room(&layer->unsent, batch->encrypted_bytes))
        return -1;
    for (int number = 0; number < batch->count; number++) /* cannot fail, because the space is reserved */
        append_bytes(&layer->unsent, batch->parts[number].iov_base, batch->parts[number].iov_len);
    layer->unsent_at = sent;
    layer->unreported = batch->plain_bytes;
    return report(layer, batch->plain_bytes);
}

/* Continue with the batch that an earlier call could not finish. Returns like `send_batch`. */
static Py_ssize_t resume_batch(RecordLayer *layer, int descriptor, PyObject *parts)
{
    size_t offered = 0;
    for (Py_ssize_t number = 0; number < PyTuple_GET_SIZE(parts); number++) {
        Py_ssize_t length = PyObject_Size(PyTuple_GET_ITEM(parts, number));
        if (length < 0)
            return -1;
        offered += length;
    }
    if (layer->unsent.bytes) {
        struct iovec rest = {PyBytes_AS_STRING(layer->unsent.bytes) + layer->unsent_at, layer->unsent.used - layer->unsent_at};
        Py_ssize_t sent = write_parts(descriptor, &rest, 1);
        if (sent < 0)
            return -1;
        layer->unsent_at += sent;
    }
    if (layer->unsent_at == layer->unsent.used) {
        Py_CLEAR(layer->unsent.bytes);
        layer->unsent_at = layer->unsent.used = 0;
    }
    return report(layer, offered);
}

static PyObject *send_parts(RecordLayer *layer, PyObject *const *args, Py_ssize_t count)
{
    int descriptor = read_descriptor(args, count, 2);
    PyObject *parts = PyErr_Occurred() ? NULL : PySequence_Tuple(args[1]);
    if (!parts)
        return NULL;
    Py_ssize_t taken = layer->unreported ? resume_batch(layer, descriptor, parts) : 0;
    Plaintext text = {parts, 0, taken};
    while (taken >= 0 && !layer->unreported && text.index < PyTuple_GET_SIZE(parts)) {
        Batch batch;
        batch.count = batch.plain_bytes = batch.encrypted_bytes = 0;
        Py_ssize_t sent = fill_batch(layer, &text, &batch) ? -1 : send_batch(layer, descriptor, &batch);
        taken = sent < 0 ? -1 : taken + sent;
        for (int number = 0; number < batch.count; number++)
            Py_DECREF(batch.records[number]);
    }
    Py_DECREF(parts);
    return taken < 0 ? NULL : PyLong_FromSsize_t(taken);
}

/* ----------------------------------------------------------------------------------------------------- receiving */

/* Return the number of bytes that a `MemoryBIO` holds, or -1 on error. */
static Py_ssize_t count_pending(PyObject *memory)
{
    PyObject *pending = PyObject_GetAttr(memory, name_pending);
    Py_ssize_t count = pending ? PyLong_AsSsize_t(pending) : -1;
    Py_XDECREF(pending);
    return count;
}

/* Decrypt the pending records, append them to the `size` bytes in `target`, and update `size`. Returns -1 on error. */
static int decrypt_pending(RecordLayer *layer, const Py_buffer *target, Py_ssize_t *size)
{
    Py_ssize_t pending = PY_SSIZE_T_MAX;
    while (pending > 0 && !layer->has_ended) {
        Py_ssize_t room = target->len - *size;
        PyObject *args[] = {record_bytes_max, PyMemoryView_FromMemory((char *)target->buf + *size, room, PyBUF_WRITE)};
        PyObject *result = args[1] ? PyObject_Vectorcall(layer->decrypt, args, 2, NULL) : NULL;
        Py_ssize_t length = result ? PyLong_AsSsize_t(result) : -1;
        Py_XDECREF(args[1]);
        Py_XDECREF(result);
        if (length < 0) {
            if (!PyErr_ExceptionMatches(layer->want_read))
                return -1;
            PyErr_Clear();
            return 0;
        }
        *size += Py_MIN(length, room);
        layer->has_ended = !length;
        pending = count_pending(layer->incoming);
    }
    return pending < 0 ? -1 : 0;
}

static PyObject *receive_into(RecordLayer *layer, int descriptor, const Py_buffer *encrypted, const Py_buffer *decrypted)
{
    if (!encrypted->len || encrypted->len > decrypted->len - TLS_RECORD_BYTES_MAX)
        return PyErr_Format(PyExc_ValueError, "the buffers are too small");
    Py_ssize_t total = 0, size = 0, length = READ_BYTES;
    while (length == READ_BYTES && total < encrypted->len && total - total / OVERHEAD_SHARE - size <= TLS_RECORD_BYTES_MAX) {
        length = layer->has_ended ? 0 : read(descriptor, encrypted->buf, Py_MIN(encrypted->len - total, READ_BYTES));
        if (length < 0 && !total)
            return would_block(errno) ? Py_NewRef(Py_None) : PyErr_SetFromErrno(PyExc_OSError);
        if (length <= 0)
            break;
        for (Py_ssize_t at = 0; at < length && !layer->has_ended; at += STEP_BYTES)
            if (pass_bytes(layer->put_incoming, (const uint8_t *)encrypted->buf + at, Py_MIN(length - at, STEP_BYTES))
                || decrypt_pending(layer, decrypted, &size))
                return NULL;
        total += length;
    }
    if (!total || layer->has_ended)
        return PyLong_FromSsize_t(size);
    if (count_pending(layer->outgoing) > 0)
        Py_XDECREF(PyObject_CallNoArgs(layer->check_replies));
    return PyErr_Occurred() ? NULL : size ? PyLong_FromSsize_t(size) : Py_NewRef(Py_None);
}

static PyObject *receive(RecordLayer *layer, PyObject *const *args, Py_ssize_t count)
{
    Py_buffer encrypted, decrypted;
    int descriptor = read_descriptor(args, count, 3);
    if (PyErr_Occurred() || PyObject_GetBuffer(args[1], &encrypted, PyBUF_WRITABLE))
        return NULL;
    PyObject *size = NULL;
    if (!PyObject_GetBuffer(args[2], &decrypted, PyBUF_WRITABLE)) {
        size = receive_into(layer, descriptor, &encrypted, &decrypted);
        PyBuffer_Release(&decrypted);
    }
    PyBuffer_Release(&encrypted);
    return size;
}

/* ---------------------------------------------------------------------------------------------------------- type */

static PyObject *new_layer(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords))
{
    PyObject *tls, *incoming, *outgoing, *check_replies, *want_read;
    if (!PyArg_ParseTuple(args, "OOOOO", &tls, &incoming, &outgoing, &check_replies, &want_read))
        return NULL;
    RecordLayer *layer = (RecordLayer *)type->tp_alloc(type, 0);
    if (!layer)
        return NULL;
    layer->incoming = Py_NewRef(incoming);
    layer->outgoing = Py_NewRef(outgoing);
    layer->check_replies = Py_NewRef(check_replies);
    layer->want_read = Py_NewRef(want_read);
    if (!(layer->encrypt = PyObject_GetAttrString(tls, "write")) || !(layer->decrypt = PyObject_GetAttrString(tls, "read"))
        || !(layer->put_incoming = PyObject_GetAttrString(incoming, "write"))
        || !(layer->take_outgoing = PyObject_GetAttrString(outgoing, "read")))
        Py_CLEAR(layer);
    return (PyObject *)layer;
}

static void free_layer(RecordLayer *layer)
{
    PyObject *owned[] = {layer->encrypt, layer->decrypt, layer->incoming, layer->outgoing, layer->put_incoming,
                         layer->take_outgoing, layer->check_replies, layer->want_read, layer->unsent.bytes};
    for (size_t number = 0; number < sizeof owned / sizeof *owned; number++)
        Py_XDECREF(owned[number]);
    Py_TYPE(layer)->tp_free(layer);
}

static PyMethodDef methods[] = {
    {"send", (PyCFunction)(void (*)(void))send_parts, METH_FASTCALL, "See quorate/runtime/tls/records.py."},
    {"receive", (PyCFunction)(void (*)(void))receive, METH_FASTCALL, "See quorate/runtime/tls/records.py."},
    {NULL, NULL, 0, NULL},
};
static PyMemberDef members[] = {
    {"has_ended", T_BOOL, offsetof(RecordLayer, has_ended), READONLY, "See quorate/runtime/tls/records.py."},
    {NULL, 0, 0, 0, NULL},
};
static PyTypeObject record_layer_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "_quorate_hot.RecordLayer",
    .tp_basicsize = sizeof(RecordLayer),
    .tp_dealloc = (destructor)free_layer,
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = new_layer,
    .tp_methods = methods,
    .tp_members = members,
};

int add_record_layer(PyObject *module)
{
    name_pending = PyUnicode_InternFromString("pending");
    record_bytes_max = PyLong_FromLong(TLS_RECORD_BYTES_MAX);
    return name_pending && record_bytes_max ? PyModule_AddType(module, &record_layer_type) : -1;
}

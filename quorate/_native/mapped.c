/* Sends messages directly from the memory-mapped log, for `MessagesInLog` in broker/remoting/log_ranges.py.

   Only the kernel reads through the map. It reports an error if a page is unreadable or the file was truncated, whereas
   touching such a page here would kill the process. */

#include "responses.h"
#include <errno.h>
#include <limits.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <unistd.h>

#ifndef IOV_MAX
#define IOV_MAX 1024
#endif
#define ITEMS_MAX 64 /* outbox items per call */
#define PAGES_AT_ONCE 128

typedef struct {
    PyObject_VAR_HEAD
    Py_buffer map;
    PyObject *head; /* owns the response header, or NULL */
    size_t nbytes;
    struct iovec parts[];
} Mapped;

static PyTypeObject mapped_type;
static PyObject *name_mapped;

static void free_mapped(Mapped *mapped)
{
    if (mapped->map.obj)
        PyBuffer_Release(&mapped->map);
    Py_XDECREF(mapped->head);
    PyObject_Free(mapped);
}

static Py_ssize_t length_of(Mapped *mapped)
{
    return mapped->nbytes;
}

/* The buffers for one system call. */
typedef struct {
    struct iovec parts[IOV_MAX];
    PyObject *kept[ITEMS_MAX]; /* the owners of the bytes */
    int count, kept_count;
} Vector;

/* Add one outbox item to the vector. Returns 0 if the vector is full or the item's type is unsupported, and -1 on
   error. `keep` receives a reference to the owner of the bytes. */
static int add_item(Vector *vector, PyObject *item, PyObject **keep)
{
    if (PyBytes_Check(item)) {
        if (vector->count == IOV_MAX)
            return 0;
        vector->parts[vector->count++] = (struct iovec){PyBytes_AS_STRING(item), PyBytes_GET_SIZE(item)};
        *keep = Py_NewRef(item);
        return 1;
    }
    if (PyObject_CheckBuffer(item))
        return 0;
    PyObject *found = PyObject_GetAttr(item, name_mapped);
    if (!found)
        return -1;
    Mapped *mapped = (Mapped *)found;
    if (!Py_IS_TYPE(found, &mapped_type) || Py_SIZE(mapped) > IOV_MAX - vector->count) {
        Py_DECREF(found);
        return 0;
    }
    memcpy(vector->parts + vector->count, mapped->parts, Py_SIZE(mapped) * sizeof *mapped->parts);
    vector->count += Py_SIZE(mapped);
    *keep = found;
    return 1;
}

/* Return whether all messages are in the page cache. */
static PyObject *is_cached(Mapped *mapped, PyObject *Py_UNUSED(nothing))
{
    const uintptr_t page = sysconf(_SC_PAGESIZE), end = (uintptr_t)mapped->map.buf + mapped->map.len;
    unsigned char pages[PAGES_AT_ONCE];
    uintptr_t known_from = 0, known_to = 0;
    for (Py_ssize_t number = 0; number < Py_SIZE(mapped); number++) {
        uintptr_t start = (uintptr_t)mapped->parts[number].iov_base, stop = start + mapped->parts[number].iov_len;
        if (start < (uintptr_t)mapped->map.buf || start >= end)
            continue; /* a response header */
        for (uintptr_t at = start - start % page; at < stop; at += page) {
            if (at < known_from || at >= known_to) {
                known_from = at;
                known_to = end - at > PAGES_AT_ONCE * page ? at + PAGES_AT_ONCE * page : end;
                if (mincore((void *)at, known_to - at, (void *)pages))
                    Py_RETURN_FALSE;
            }
            if (!(pages[(at - known_from) / page] & 1))
                Py_RETURN_FALSE;
        }
    }
    Py_RETURN_TRUE;
}

/* Send the buffers. Returns the number of bytes that the socket accepted, or -1 on error. */
static Py_ssize_t send_vector(int descriptor, struct iovec *parts, size_t count)
{
    struct msghdr message = {.msg_iov = parts, .msg_iovlen = count};
    ssize_t taken;
    int problem;
    Py_BEGIN_ALLOW_THREADS
    taken = sendmsg(descriptor, &message, MSG_DONTWAIT | MSG_NOSIGNAL);
    problem = errno;
    Py_END_ALLOW_THREADS
    if (taken >= 0)
        return taken;
    /* After EFAULT, the slow path reads the messages one by one and finds the cause. */
    if (would_block(problem) || problem == EFAULT)
        return 0;
    errno = problem;
    PyErr_SetFromErrno(PyExc_OSError);
    return -1;
}

/* Fill the vector with the first items of an outbox. Returns -1 on error. Always call `release_vector` afterwards. */
static int fill_vector(Vector *vector, PyObject *items)
{
    vector->count = vector->kept_count = 0;
    while (vector->kept_count < ITEMS_MAX && vector->kept_count < PyList_GET_SIZE(items)) {
        int added = add_item(vector, PyList_GET_ITEM(items, vector->kept_count), &vector->kept[vector->kept_count]);
        if (added <= 0)
            return added;
        vector->kept_count++;
    }
    return 0;
}

static void release_vector(Vector *vector)
{
    for (int number = 0; number < vector->kept_count; number++)
        Py_DECREF(vector->kept[number]);
}

static PyObject *send_items(PyObject *Py_UNUSED(self), PyObject *args)
{
    int descriptor;
    PyObject *items;
    if (!PyArg_ParseTuple(args, "iO!", &descriptor, &PyList_Type, &items))
        return NULL;
    Vector vector;
    int is_failed = fill_vector(&vector, items) < 0;
    Py_ssize_t taken = is_failed ? -1 : vector.count ? send_vector(descriptor, vector.parts, vector.count) : 0;
    release_vector(&vector);
    return taken < 0 ? NULL : PyLong_FromSsize_t(taken);
}

/* Have the kernel copy the buffers into one bytes object, which is empty if that fails. Returns NULL on error. */
static PyObject *copy_vector(const struct iovec *parts, Py_ssize_t count)
{
#ifdef __linux__
    size_t nbytes = 0;
    for (Py_ssize_t number = 0; number < count; number++)
        nbytes += parts[number].iov_len;
    PyObject *copy = PyBytes_FromStringAndSize(NULL, nbytes);
    if (!copy)
        return NULL;
    struct iovec target = {PyBytes_AS_STRING(copy), nbytes};
    if (process_vm_writev(getpid(), parts, count, &target, 1, 0) == (ssize_t)nbytes)
        return copy;
    Py_DECREF(copy);
#else
    (void)parts;
    (void)count;
#endif
    return PyBytes_FromStringAndSize(NULL, 0);
}

static PyObject *copy_items(PyObject *Py_UNUSED(self), PyObject *args)
{
    PyObject *items;
    if (!PyArg_ParseTuple(args, "O!", &PyList_Type, &items))
        return NULL;
    Vector vector;
    PyObject *copy = fill_vector(&vector, items) < 0 ? NULL : copy_vector(vector.parts, vector.count);
    release_vector(&vector);
    return copy;
}

PyObject *copy_mapped(PyObject *found)
{
    Mapped *mapped = (Mapped *)found;
    return copy_vector(mapped->parts, Py_SIZE(mapped));
}

Py_ssize_t send_mapped(PyObject *found, int descriptor)
{
    Mapped *mapped = (Mapped *)found;
    return send_vector(descriptor, mapped->parts, Py_SIZE(mapped));
}

static PySequenceMethods mapped_as_sequence = {.sq_length = (lenfunc)length_of};
static PyMethodDef mapped_methods[] = {
    {"is_cached", (PyCFunction)is_cached, METH_NOARGS, "See _hot.pyi."},
    {"copy", copy_items, METH_VARARGS | METH_STATIC, "See _hot.pyi."},
    {"send", send_items, METH_VARARGS | METH_STATIC, "See _hot.pyi."},
    {NULL, NULL, 0, NULL},
};
static PyTypeObject mapped_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "_quorate_hot.Mapped",
    .tp_basicsize = sizeof(Mapped),
    .tp_itemsize = sizeof(struct iovec),
    .tp_dealloc = (destructor)free_mapped,
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .tp_as_sequence = &mapped_as_sequence,
    .tp_methods = mapped_methods,
};

/* Add the messages of a response. Returns 0 if any is outside the mapped range. */
static int add_messages(Mapped *mapped, Py_ssize_t *found, const Response *response, uint64_t base, uint64_t end)
{
    const uint8_t *unit = response->units;
    uint64_t before = 0;
    for (Py_ssize_t number = 0; number < response->count; number++, unit += UNIT_BYTES) {
        uint64_t position = read_u64(unit);
        uint32_t size = read_u32(unit + 8);
        if (position < base || position > end || size > end - position)
            return 0;
        /* Merge messages that are adjacent in the log into one buffer. */
        if (number && position == before)
            mapped->parts[*found - 1].iov_len += size;
        else
            mapped->parts[(*found)++] = (struct iovec){(char *)mapped->map.buf + (position - base), size};
        before = position + size;
        mapped->nbytes += size;
    }
    return 1;
}

PyObject *map_response(PyObject *view, const Response *response, uint64_t base, uint64_t end)
{
    Py_ssize_t found = 0, parts = response->count + (response->head != NULL);
    if (response->count < 1 || parts > IOV_MAX)
        Py_RETURN_NONE;
    Mapped *mapped = PyObject_NewVar(Mapped, &mapped_type, parts);
    if (!mapped)
        return NULL;
    mapped->map.obj = NULL;
    mapped->head = Py_XNewRef(response->head);
    mapped->nbytes = 0;
    if (PyObject_GetBuffer(view, &mapped->map, PyBUF_SIMPLE)) {
        Py_DECREF(mapped);
        return NULL;
    }
    if (end > base + mapped->map.len)
        end = base + mapped->map.len;
    if (response->head) {
        mapped->nbytes = PyBytes_GET_SIZE(response->head);
        mapped->parts[found++] = (struct iovec){PyBytes_AS_STRING(response->head), mapped->nbytes};
    }
    if (!add_messages(mapped, &found, response, base, end)) {
        Py_DECREF(mapped);
        Py_RETURN_NONE;
    }
    Py_SET_SIZE(mapped, found);
    return (PyObject *)mapped;
}

PyObject *map_messages(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *view;
    const char *units;
    Py_ssize_t length;
    unsigned long long base, end;
    if (!PyArg_ParseTuple(args, "Oy#KK", &view, &units, &length, &base, &end))
        return NULL;
    Response response = {NULL, (const uint8_t *)units, length / UNIT_BYTES};
    return map_response(view, &response, base, end);
}

int add_mapped(PyObject *module)
{
    name_mapped = PyUnicode_InternFromString("mapped");
    return name_mapped ? PyModule_AddType(module, &mapped_type) : -1;
}

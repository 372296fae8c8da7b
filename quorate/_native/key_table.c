/* The dedup window's `KeyDict` (broker/storage/dedup.py) as an open-addressing hash table, without a Python object per
   number. */

#include "records.h"

#include <sys/mman.h>

#define BITS_MIN 10
#define BITS_MAPPED 17 /* 2 MiB, which is one huge page */
#define PROBES 4
#define AHEAD 16 /* a key's slot is prefetched this many rows ahead */

typedef struct {
    uint64_t key, place; /* `place` is the log position + 1, or 0 if the slot is free */
} Slot;

struct KeyTable {
    PyObject_HEAD
    Slot *slots; /* 2^bits slots, at least half of them free; initially NULL */
    int bits;
    Py_ssize_t used;
};

/* The odd hash multiplier. It differs in each process, so that clients cannot choose colliding keys. */
static uint64_t factor;

static size_t home_of(int bits, uint64_t key)
{
    return key * factor >> (64 - bits);
}

static size_t next_to(int bits, size_t at)
{
    return (at + 1) & (((size_t)1 << bits) - 1);
}

/* Return the key's slot, or the free slot where it belongs. */
static Slot *slot_of(Slot *slots, int bits, uint64_t key)
{
    size_t at = home_of(bits, key);
    while (slots[at].place && slots[at].key != key)
        at = next_to(bits, at);
    return &slots[at];
}

/* Return the key's slot, or NULL if the key is absent. */
static Slot *find(const KeyTable *table, uint64_t key)
{
    Slot *slot = table->slots ? slot_of(table->slots, table->bits, key) : NULL;
    return slot && slot->place ? slot : NULL;
}

/* Allocate free slots, or return NULL. Large tables use mmap, because they are short-lived and would fragment the
   heap. */
static Slot *new_slots(int bits)
{
    if (bits < BITS_MAPPED)
        return PyMem_Calloc((size_t)1 << bits, sizeof(Slot));
    Slot *slots = mmap(NULL, sizeof(Slot) << bits, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANON, -1, 0);
    if (slots == MAP_FAILED)
        return NULL;
#ifdef MADV_HUGEPAGE
    madvise(slots, sizeof(Slot) << bits, MADV_HUGEPAGE); /* avoids a TLB miss for nearly every key */
#endif
    return slots;
}

static void free_slots(KeyTable *table)
{
    if (table->bits < BITS_MAPPED)
        PyMem_Free(table->slots);
    else
        munmap(table->slots, sizeof(Slot) << table->bits);
}

static int grow(KeyTable *table)
{
    int bits = table->slots ? table->bits + 1 : BITS_MIN;
    Slot *slots = new_slots(bits);
    if (!slots) {
        PyErr_NoMemory();
        return -1;
    }
    const Slot *end = table->slots ? table->slots + ((size_t)1 << table->bits) : NULL;
    for (const Slot *slot = table->slots; slot < end; slot++)
        if (slot->place)
            *slot_of(slots, bits, slot->key) = *slot;
    free_slots(table);
    table->slots = slots;
    table->bits = bits;
    return 0;
}

static int put_key(KeyTable *table, uint64_t key, uint64_t position)
{
    if ((!table->slots || (size_t)table->used >= (size_t)1 << (table->bits - 1)) && grow(table))
        return -1;
    Slot *slot = slot_of(table->slots, table->bits, key);
    table->used += !slot->place;
    *slot = (Slot){key, position + 1};
    return 0;
}

/* Free a slot, shifting back later keys of the same probe sequence so that they are still found. */
static void free_slot(KeyTable *table, Slot *slot)
{
    Slot *slots = table->slots;
    size_t last = ((size_t)1 << table->bits) - 1, hole = slot - slots;
    for (size_t at = next_to(table->bits, hole); slots[at].place; at = next_to(table->bits, at)) {
        size_t home = home_of(table->bits, slots[at].key);
        if (((at - home) & last) >= ((at - hole) & last)) {
            slots[hole] = slots[at];
            hole = at;
        }
    }
    slots[hole].place = 0;
    table->used--;
}

void expect_key(const KeyTable *table, uint64_t key)
{
    if (table->slots)
        prefetch(&table->slots[home_of(table->bits, key)]);
}

int has_key(const KeyTable *table, uint64_t key)
{
    return find(table, key) != NULL;
}

int enter_key(KeyTable *table, KeyRow *row)
{
    for (int probe = 1; probe < PROBES && has_key(table, row->key); probe++)
        row->key = (row->key * 6364136223846793005u + 1442695040888963407u) & INT64_MAX;
    return put_key(table, row->key, row->position);
}

static int read_key(PyObject *number, uint64_t *key)
{
    *key = PyLong_AsUnsignedLongLong(number);
    return PyErr_Occurred() ? -1 : 0;
}

static PyObject *get(KeyTable *table, PyObject *number)
{
    uint64_t key;
    if (read_key(number, &key))
        return NULL;
    const Slot *slot = find(table, key);
    if (!slot)
        Py_RETURN_NONE;
    return PyLong_FromUnsignedLongLong(slot->place - 1);
}

static PyObject *take(KeyTable *table, PyObject *number)
{
    PyObject *position = get(table, number);
    if (position && position != Py_None)
        free_slot(table, find(table, PyLong_AsUnsignedLongLong(number)));
    return position;
}

static PyObject *enter(KeyTable *table, PyObject *args)
{
    Py_buffer buffer;
    if (!PyArg_ParseTuple(args, "w*", &buffer))
        return NULL;
    KeyRow row;
    int failed = buffer.len % sizeof row != 0;
    if (failed)
        PyErr_SetString(PyExc_ValueError, "each key of 64 bits needs a position");
    for (char *at = buffer.buf, *end = at + buffer.len; !failed && at < end; at += sizeof row) {
        if (end - at > AHEAD * (Py_ssize_t)sizeof row) {
            memcpy(&row, at + AHEAD * sizeof row, sizeof row);
            expect_key(table, row.key);
        }
        memcpy(&row, at, sizeof row);
        failed = enter_key(table, &row);
        memcpy(at, &row, sizeof row);
    }
    PyBuffer_Release(&buffer);
    if (failed)
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *rows(KeyTable *table, PyObject *args)
{
    unsigned long long since = 0;
    if (!PyArg_ParseTuple(args, "|K", &since))
        return NULL;
    PyObject *found = PyList_New(0);
    const Slot *end = table->slots ? table->slots + ((size_t)1 << table->bits) : NULL;
    for (const Slot *slot = table->slots; found && slot < end; slot++) {
        if (slot->place <= since)
            continue;
        PyObject *row = Py_BuildValue("(KK)", slot->key, slot->place - 1);
        if (!row || PyList_Append(found, row))
            Py_CLEAR(found);
        Py_XDECREF(row);
    }
    return found;
}

/* Remove all keys. A table that was well used keeps its slots, because growing again would block the event loop. */
static PyObject *clear(KeyTable *table, PyObject *Py_UNUSED(ignored))
{
    if (table->slots && (size_t)table->used >= (size_t)1 << (table->bits - 3)) {
        memset(table->slots, 0, sizeof(Slot) << table->bits);
    } else {
        free_slots(table);
        table->slots = NULL;
        table->bits = 0;
    }
    table->used = 0;
    Py_RETURN_NONE;
}

static Py_ssize_t length_of(KeyTable *table)
{
    return table->used;
}

static int contains(KeyTable *table, PyObject *number)
{
    uint64_t key;
    return read_key(number, &key) ? -1 : has_key(table, key);
}

static int set_item(KeyTable *table, PyObject *number, PyObject *place)
{
    uint64_t key, position;
    if (!place) {
        PyErr_SetString(PyExc_TypeError, "keys are removed with take()");
        return -1;
    }
    return read_key(number, &key) || read_key(place, &position) ? -1 : put_key(table, key, position);
}

static void free_table(KeyTable *table)
{
    free_slots(table);
    Py_TYPE(table)->tp_free(table);
}

static PySequenceMethods as_sequence = {.sq_contains = (objobjproc)contains};
static PyMappingMethods as_mapping = {.mp_length = (lenfunc)length_of, .mp_ass_subscript = (objobjargproc)set_item};
static PyMethodDef methods[] = {
    {"clear", (PyCFunction)clear, METH_NOARGS, "As for a dict."},
    {"enter", (PyCFunction)enter, METH_VARARGS, "See broker/storage/dedup.py."},
    {"get", (PyCFunction)get, METH_O, "See broker/storage/dedup.py."},
    {"rows", (PyCFunction)rows, METH_VARARGS, "See broker/storage/dedup.py."},
    {"take", (PyCFunction)take, METH_O, "See broker/storage/dedup.py."},
    {NULL, NULL, 0, NULL},
};
PyTypeObject key_table_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "_quorate_hot.KeyTable",
    .tp_basicsize = sizeof(KeyTable),
    .tp_dealloc = (destructor)free_table,
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = PyType_GenericNew,
    .tp_as_sequence = &as_sequence,
    .tp_as_mapping = &as_mapping,
    .tp_methods = methods,
};

int add_key_table(PyObject *module)
{
    PyObject *text = PyUnicode_FromString("KeyTable");
    factor = text ? (uint64_t)PyObject_Hash(text) | 1 : 1; /* Python randomizes string hashes per process */
    Py_XDECREF(text);
    return text ? PyModule_AddType(module, &key_table_type) : -1;
}

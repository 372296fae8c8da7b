/* The dedup window's `KeyDict` (broker/storage/dedup.py) as an open-addressing hash table, without a Python object per
   number. It grows in small steps and is cleared without touching its slots, so neither stalls the event loop. */

#include "records.h"

#include <sys/mman.h>

#define BITS_MIN 10
#define BITS_MAPPED 17 /* 2 MiB, which is one huge page */
#define PROBES 4
#define AHEAD 16 /* a key's slot is prefetched this many rows ahead */
#define MOVED_PER_PUT 16 /* slots; a growing table is then at most 9/16 full */
#define BASE_MAX ((uint64_t)1 << 62)

typedef struct {
    uint64_t key, place; /* `place` is the table's base + the log position + 1. Up to the base, the slot is free. */
} Slot;

typedef struct {
    Slot *slots; /* 2^bits slots, or NULL */
    int bits;
} Array;

struct KeyTable {
    PyObject_HEAD
    Array array, larger; /* `larger` has slots only while the table grows */
    size_t moved;        /* the keys whose home in `array` is below this are in `larger`, and stale in `array` */
    uint64_t base, highest; /* no slot has a place above `highest` */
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

static const Array *array_of(const KeyTable *table, uint64_t key)
{
    return table->moved && home_of(table->array.bits, key) < table->moved ? &table->larger : &table->array;
}

/* Return the key's slot, or the free slot where it belongs. */
static Slot *slot_of(const KeyTable *table, uint64_t key)
{
    const Array *array = array_of(table, key);
    size_t at = home_of(array->bits, key);
    while (array->slots[at].place > table->base && array->slots[at].key != key)
        at = next_to(array->bits, at);
    return &array->slots[at];
}

/* Return the key's slot, or NULL if the key is absent. */
static Slot *find(const KeyTable *table, uint64_t key)
{
    Slot *slot = table->array.slots ? slot_of(table, key) : NULL;
    return slot && slot->place > table->base ? slot : NULL;
}

static void free_array(Array *array)
{
    if (array->bits < BITS_MAPPED)
        PyMem_Free(array->slots);
    else
        munmap(array->slots, sizeof(Slot) << array->bits);
    *array = (Array){NULL, 0};
}

/* Allocate free slots. Large arrays use mmap, because they are short-lived and would fragment the heap. */
static int allocate(Array *array, int bits)
{
    Slot *slots = bits < BITS_MAPPED
                      ? PyMem_Calloc((size_t)1 << bits, sizeof(Slot))
                      : mmap(NULL, sizeof(Slot) << bits, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANON, -1, 0);
    if (!slots || slots == MAP_FAILED) {
        PyErr_NoMemory();
        return -1;
    }
    *array = (Array){slots, bits};
    return 0;
}

static void end_growth(KeyTable *table)
{
    free_array(&table->array);
    table->array = table->larger;
    table->larger = (Array){NULL, 0};
    table->moved = 0;
#ifdef MADV_HUGEPAGE
    /* Huge pages avoid a TLB miss for nearly every key. Now the kernel makes them in the background, whereas the first
       write to one can wait for many milliseconds. */
    if (table->array.bits >= BITS_MAPPED)
        madvise(table->array.slots, sizeof(Slot) << table->array.bits, MADV_HUGEPAGE);
#endif
}

/* Copy the keys of the next `count` homes to the larger array. Homes keep their order there, so its pages are touched
   one after the other. */
static void move_keys(KeyTable *table, size_t count)
{
    const Array old = table->array;
    size_t first = table->moved, size = (size_t)1 << old.bits;
    table->moved += count;
    for (size_t at = first; at < table->moved || old.slots[at & (size - 1)].place > table->base; at++) {
        Slot slot = old.slots[at & (size - 1)];
        if (slot.place > table->base && home_of(old.bits, slot.key) - first < count)
            *slot_of(table, slot.key) = slot;
    }
    if (table->moved == size)
        end_growth(table);
}

static int put_key(KeyTable *table, uint64_t key, uint64_t position)
{
    if (!table->array.slots && allocate(&table->array, BITS_MIN))
        return -1;
    int bits = table->array.bits;
    if (!table->larger.slots && (size_t)table->used >= (size_t)1 << (bits - 1) && allocate(&table->larger, bits + 1))
        return -1;
    if (table->larger.slots)
        move_keys(table, MOVED_PER_PUT);
    Slot *slot = slot_of(table, key);
    table->used += slot->place <= table->base;
    *slot = (Slot){key, table->base + position + 1};
    table->highest = Py_MAX(table->highest, slot->place);
    return 0;
}

/* Free a slot, shifting back later keys of the same probe sequence so that they are still found. */
static void free_slot(KeyTable *table, Slot *slot)
{
    const Array *array = array_of(table, slot->key);
    Slot *slots = array->slots;
    size_t last = ((size_t)1 << array->bits) - 1, hole = slot - slots;
    for (size_t at = next_to(array->bits, hole); slots[at].place > table->base; at = next_to(array->bits, at)) {
        size_t home = home_of(array->bits, slots[at].key);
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
    const Array *array = array_of(table, key);
    if (array->slots)
        prefetch(&array->slots[home_of(array->bits, key)]);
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

void drop_keys(KeyTable *table, const Buffer *rows)
{
    for (size_t at = 0; at < (size_t)rows->used; at += sizeof(KeyRow)) {
        KeyRow row;
        memcpy(&row, PyBytes_AS_STRING(rows->bytes) + at, sizeof row);
        Slot *slot = find(table, row.key);
        if (slot)
            free_slot(table, slot);
    }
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
    return PyLong_FromUnsignedLongLong(slot->place - table->base - 1);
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
    if (since >= table->highest - table->base)
        return found;
    if (table->larger.slots)
        move_keys(table, ((size_t)1 << table->array.bits) - table->moved);
    const Slot *end = table->array.slots + ((size_t)1 << table->array.bits);
    for (const Slot *slot = table->array.slots; found && slot < end; slot++) {
        if (slot->place <= table->base + since)
            continue;
        PyObject *row = Py_BuildValue("(KK)", slot->key, slot->place - table->base - 1);
        if (!row || PyList_Append(found, row))
            Py_CLEAR(found);
        Py_XDECREF(row);
    }
    return found;
}

/* Remove all keys. A table that was well used keeps its slots, because it will probably need them again. */
static PyObject *clear(KeyTable *table, PyObject *Py_UNUSED(ignored))
{
    if (table->larger.slots)
        end_growth(table);
    if (!table->used || (size_t)table->used < (size_t)1 << (table->array.bits - 3) || table->highest > BASE_MAX) {
        free_array(&table->array);
        table->highest = 0;
    }
    table->base = table->highest;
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
    free_array(&table->array);
    free_array(&table->larger);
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

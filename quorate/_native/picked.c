/* Selects consume queue units by tag hash, like `pick_each` in broker/consume/filters.py. */

#include "responses.h"

/* Return whether the filter accepts a tag hash, or -1 on error. */
static int is_wanted(PyObject *codes, uint32_t code)
{
    const uint8_t bytes[] = {(uint8_t)(code >> 24), (uint8_t)(code >> 16), (uint8_t)(code >> 8), (uint8_t)code};
    PyObject *key = PyBytes_FromStringAndSize((const char *)bytes, sizeof bytes); /* like `tag_key` */
    int found = key ? PySequence_Contains(codes, key) : -1;
    Py_XDECREF(key);
    return found;
}

Py_ssize_t pick_more(Picking *picking, const uint8_t *unit, Py_ssize_t count)
{
    PyObject *codes = picking->codes;
    uint32_t last_code = 0;
    int matches = codes == Py_None ? 1 : is_wanted(codes, last_code);
    Py_ssize_t scanned = 0;
    for (; matches >= 0 && scanned < count; scanned++, unit += UNIT_BYTES) {
        uint32_t code = read_u32(unit + 16);
        /* Consecutive messages often have the same tag. */
        if (codes != Py_None && code != last_code) {
            matches = is_wanted(codes, code);
            last_code = code;
        }
        if (matches <= 0)
            continue;
        int32_t size = (int32_t)read_u32(unit + 8);
        if (picking->count && (picking->count == picking->messages_max || picking->total + size > picking->bytes_max))
            break;
        if (append_bytes(&picking->picked, unit, UNIT_BYTES))
            return -1;
        picking->count++;
        picking->total += size;
    }
    if (matches < 0)
        Py_CLEAR(picking->picked.bytes);
    return matches < 0 ? -1 : scanned;
}

PyObject *pick_units(PyObject *Py_UNUSED(module), PyObject *args)
{
    const char *data;
    PyObject *codes;
    Py_ssize_t length;
    long long count, total, messages_max, bytes_max;
    if (!PyArg_ParseTuple(args, "y#OLLLL", &data, &length, &codes, &count, &total, &messages_max, &bytes_max))
        return NULL;
    Picking picking = {codes, count, messages_max, total, bytes_max, {0}};
    Py_ssize_t scanned = pick_more(&picking, (const uint8_t *)data, length / UNIT_BYTES);
    PyObject *units = scanned < 0 ? NULL : take_bytes(&picking.picked);
    return units ? Py_BuildValue("(NLn)", units, (long long)picking.total, scanned) : NULL;
}

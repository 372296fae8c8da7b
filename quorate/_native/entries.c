/* Encodes and decodes the frame of a Raft log entry, like dledger/core/types.py. Encoding copies and checksums the data
   in one pass. */

#include "entries.h"

#define FRAME_MAGIC 0x51524C47
#define FRAME_VERSION 1
#define HEAD_CRC_AT 4
#define BODY_CRC_AT 8 /* the header's own checksum covers the bytes from here on */
#define PREV_CRC_AT 12
#define STEP_BYTES 16384 /* small enough to be still in the cache when it is checksummed */

static void write_crc(uint8_t *at, uint32_t crc)
{
    at[0] = crc, at[1] = crc >> 8, at[2] = crc >> 16, at[3] = crc >> 24;
}

/* Copy one part of the body and update `crc`. Returns -1 on error. */
static int put_part(uint8_t **to, const uint8_t *end, PyObject *part, uint32_t *crc)
{
    Py_buffer data;
    if (PyObject_GetBuffer(part, &data, PyBUF_SIMPLE))
        return -1;
    int fits = data.len <= end - *to;
    for (Py_ssize_t at = 0; fits && at < data.len; at += STEP_BYTES) {
        size_t length = data.len - at < STEP_BYTES ? data.len - at : STEP_BYTES;
        memcpy(*to, (const uint8_t *)data.buf + at, length);
        *crc = crc32_of(*to, length, *crc);
        *to += length;
    }
    PyBuffer_Release(&data);
    if (!fits)
        PyErr_SetString(PyExc_ValueError, "the parts are longer than the body");
    return fits ? 0 : -1;
}

PyObject *unfilled(PyObject *Py_UNUSED(module), PyObject *length)
{
    Py_ssize_t nbytes = PyLong_AsSsize_t(length);
    if (nbytes < 0) {
        if (!PyErr_Occurred())
            PyErr_SetString(PyExc_ValueError, "no buffer has a negative length");
        return NULL;
    }
    return PyByteArray_FromStringAndSize(NULL, nbytes);
}

PyObject *join_frame(PyObject *Py_UNUSED(module), PyObject *args)
{
    const char *header;
    Py_ssize_t header_length, body_length;
    PyObject *parts;
    if (!PyArg_ParseTuple(args, "y#O!n", &header, &header_length, &PyList_Type, &parts, &body_length))
        return NULL;
    if (header_length != FRAME_HEADER_BYTES || body_length < 0 || body_length > PY_SSIZE_T_MAX - 1024) {
        PyErr_SetString(PyExc_ValueError, "join_frame needs a header of 64 bytes, and the length of the body");
        return NULL;
    }
    PyObject *frame = PyBytes_FromStringAndSize(NULL, FRAME_HEADER_BYTES + body_length);
    if (!frame)
        return NULL;
    uint8_t *start = (uint8_t *)PyBytes_AS_STRING(frame), *to = start + FRAME_HEADER_BYTES, *end = to + body_length;
    uint32_t crc = 0;
    int failed = 0;
    for (Py_ssize_t i = 0; !failed && i < PyList_GET_SIZE(parts); i++)
        failed = put_part(&to, end, PyList_GET_ITEM(parts, i), &crc);
    if (!failed && to != end) {
        PyErr_SetString(PyExc_ValueError, "the parts are shorter than the body");
        failed = 1;
    }
    if (failed) {
        Py_DECREF(frame);
        return NULL;
    }
    memcpy(start, header, FRAME_HEADER_BYTES);
    write_crc(start + BODY_CRC_AT, crc);
    crc = crc32_of(start + BODY_CRC_AT, FRAME_HEADER_BYTES - BODY_CRC_AT, 0);
    write_crc(start + HEAD_CRC_AT, crc);
    return Py_BuildValue("(NI)", frame, (unsigned int)crc);
}

/* Return the length of a frame, or 0 if it is incomplete or corrupt. */
static uint64_t verified_length(const uint8_t *frame, const uint8_t *end)
{
    if (end - frame < FRAME_HEADER_BYTES)
        return 0;
    uint64_t body_length = read_little(frame + 40, 4), length = FRAME_HEADER_BYTES + body_length;
    int is_intact = read_little(frame, 4) == FRAME_MAGIC && read_little(frame + 56, 2) == FRAME_VERSION
        && length <= (uint64_t)(end - frame)
        && crc32_of(frame + BODY_CRC_AT, FRAME_HEADER_BYTES - BODY_CRC_AT, 0) == read_little(frame + HEAD_CRC_AT, 4)
        && crc32_of(frame + FRAME_HEADER_BYTES, body_length, 0) == read_little(frame + BODY_CRC_AT, 4);
    return is_intact ? length : 0;
}

PyObject *intact_bytes(PyObject *Py_UNUSED(module), PyObject *args)
{
    const uint8_t *data;
    Py_ssize_t nbytes, at = 0, length;
    unsigned int crc;
    if (!PyArg_ParseTuple(args, "y#I", &data, &nbytes, &crc))
        return NULL;
    for (; (length = verified_length(data + at, data + nbytes)); at += length) {
        if (read_little(data + at + (at ? PREV_CRC_AT : HEAD_CRC_AT), 4) != crc)
            break;
        crc = read_little(data + at + HEAD_CRC_AT, 4);
    }
    return PyLong_FromSsize_t(at);
}

PyObject *read_entry(const uint8_t **at, const uint8_t *end, PyObject *type)
{
    const uint8_t *frame = *at;
    unsigned long long length = verified_length(frame, end);
    if (!length)
        return NULL;
    unsigned long long head_crc = read_little(frame + HEAD_CRC_AT, 4), prev_crc = read_little(frame + PREV_CRC_AT, 4),
        index = read_little(frame + 16, 8), term = read_little(frame + 24, 8), position = read_little(frame + 32, 8),
        count = read_little(frame + 44, 2), kind = frame[46], commit_hint = read_little(frame + 48, 8);
    if (position > INT64_MAX)
        return NULL;
    *at += length;
    return PyObject_CallFunction(type, "KKKKKKy#KKK", index, term, position, position + length, kind, count, frame,
        (Py_ssize_t)length, head_crc, prev_crc, commit_hint);
}

/* The fast path of `FrameReader.parse` in quorate/remoting/frames.py: parses the leading complete frames of a read. */

#include "requests.h"

static PyObject *tuple_of(const Frame *frame)
{
    PyObject *kind = PyLong_FromLong(frame->serialization);
    PyObject *header = kind ? PyBytes_FromStringAndSize((const char *)frame->header.start, frame->header.length) : NULL;
    PyObject *body = header ? PyBytes_FromStringAndSize((const char *)frame->body.start, frame->body.length) : NULL;
    PyObject *tuple = body ? PyTuple_Pack(3, kind, header, body) : NULL;
    Py_XDECREF(kind);
    Py_XDECREF(header);
    Py_XDECREF(body);
    return tuple;
}

PyObject *cut_frames(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer read;
    Py_ssize_t limit;
    if (!PyArg_ParseTuple(args, "y*n", &read, &limit))
        return NULL;
    const uint8_t *start = read.buf, *at = start;
    PyObject *frames = PyList_New(0);
    Frame frame;
    for (Input input = {at, at + read.len}; frames && read_frame(&input, &frame) && input.at - at - 4 <= limit; at = input.at) {
        PyObject *tuple = tuple_of(&frame);
        if (!tuple || PyList_Append(frames, tuple))
            Py_CLEAR(frames);
        Py_XDECREF(tuple);
    }
    PyBuffer_Release(&read);
    return frames ? Py_BuildValue("(Nn)", frames, at - start) : NULL;
}

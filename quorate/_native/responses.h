/* Types and functions for pull requests and their responses. */

#ifndef QUORATE_RESPONSES_H
#define QUORATE_RESPONSES_H

#include "records.h"

#pragma GCC visibility push(hidden)

typedef struct {
    PyObject *queue; /* the queue's `QueueState` */
    PyObject *ahead; /* see `build_pull_response` in _hot.pyi; NULL means None */
    int64_t offset, messages_max, bytes_max, opaque;
} Pull;

/* The messages selected for a pull. */
typedef struct {
    PyObject *held; /* owns the bytes object that contains the units */
    const uint8_t *units;
    int64_t count, nbytes;
    uint64_t start, end; /* log positions */
    int64_t low, high; /* the queue's minimum and maximum offset */
} Choice;

/* Select the messages for a pull. Returns 0 if data is unavailable or on error. Otherwise the caller must release
   `held`. */
int choose_messages(const Pull *pull, Choice *choice);

/* Format the response header that precedes the messages. Returns NULL on error. */
PyObject *head_of(const Pull *pull, const Choice *choice, const char *end);

/* A pull response: its messages, and a header that may be NULL. */
typedef struct {
    PyObject *head;
    const uint8_t *units;
    Py_ssize_t count;
} Response;

/* Return a `Mapped` for the whole response, or None. Defined in mapped.c; see `map_messages` in _hot.pyi. */
PyObject *map_response(PyObject *view, const Response *response, uint64_t base, uint64_t end);

/* Copy a `Mapped` into a bytes object, which is empty if the log cannot be read. Returns NULL on error. */
PyObject *copy_mapped(PyObject *mapped);

/* Send a `Mapped`. Returns the number of bytes that the socket accepted, or -1 on error. */
Py_ssize_t send_mapped(PyObject *mapped, int descriptor);

#pragma GCC visibility pop

#endif

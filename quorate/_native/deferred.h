/* Deferred messages: delayed messages and half messages, which wait in a system topic until they are released. */

#ifndef QUORATE_DEFERRED_H
#define QUORATE_DEFERRED_H

#include "records.h"

#define LEVELS_MAX 18
#define DEFERRED_PROPERTIES_MAX 32767
#define HANDLE_TEXT_MAX 768

#pragma GCC visibility push(hidden)

/* Where one kind of message is deferred, and on which terms. See `Terms` in broker/produce/deferral.py. */
typedef struct {
    PyObject *owner; /* keeps the texts alive; None if this kind needs the slow path */
    PyObject *has_recall; /* borrowed from `owner` */
    Text topic, broker_name;
    unsigned int seed;
    int queue_id;
    Py_ssize_t properties_max;
    long long delay_ms, now_ms, wall_ms, offset_ms, earliest_ms, longest_ms;
} Terms;

/* Converts the sends of one read to deferred messages. Only `ask` and `known` need initial values. */
typedef struct {
    PyObject *ask; /* the Python function that returns the terms of a kind */
    uint32_t known; /* one bit for each item of `kinds` that is set */
    Terms kinds[LEVELS_MAX + 2];
    /* The result of the last `defer`. */
    const Terms *terms;
    int is_half;
    int64_t due_ms; /* 0 for a half message */
    Text properties, recall_handle;
    uint8_t properties_bytes[DEFERRED_PROPERTIES_MAX], handle_bytes[HANDLE_TEXT_MAX / 3 * 4];
} Deferrer;

/* Choose where to keep a message that is sent to a queue and stored at `store_ms`. Returns 0 if the message is not deferred
   or needs the slow path, and on error. */
int defer(Deferrer *deferrer, Text properties, Text topic, int64_t queue_id, uint64_t store_ms);

void clear_deferrer(Deferrer *deferrer);

/* The functions exported to Python. */
PyObject *release_deferred(PyObject *module, PyObject *args);
PyObject *read_claims(PyObject *module, PyObject *records);

#pragma GCC visibility pop

#endif

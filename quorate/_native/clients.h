/* The state that clients.c, which reads the clients' sockets, shares with pulls.c. */

#ifndef QUORATE_CLIENTS_H
#define QUORATE_CLIENTS_H

#include "requests.h"

#define STRETCHES_MAX 8

#pragma GCC visibility push(hidden)

/* A range of the log that may be sent until this call returns. */
typedef struct {
    PyObject *view; /* NULL if there is none yet */
    unsigned long long base, start, end;
} Stretch;

/* The arguments and results of `read_clients`. */
typedef struct {
    PyObject *clients, *ahead, *stretch_around;
    PyObject *view; /* of the buffer for the reads */
    Py_buffer buffer;
    Py_ssize_t used; /* by the reads that Python gets */
    long long bytes_max;
    const char *head_end;
    PyObject *served, *sends, *others; /* lists */
    PyObject *unsent;                  /* NULL if the sockets accepted all responses */
    int has_memory;                    /* 1 once a TLS client has reported that responses may be copied */
    Stretch stretches[STRETCHES_MAX];
    size_t stretches_found;
} Service;

/* A client whose socket is readable. */
typedef struct {
    int descriptor;
    PyObject *number; /* the descriptor as a Python object */
    PyObject *client; /* its item in `Service.clients` */
    PyObject *known;  /* its cached pulls, or NULL */
    PyObject *tls;    /* the TLS record layer, or NULL if the socket carries plaintext */
    PyObject *copies; /* with TLS, the list of the responses that are not encrypted yet */
    Py_ssize_t copied_bytes;
    PyObject *unsent; /* describes the responses that the socket did not accept, or NULL */
} Client;

/* Serve the cached pulls at the start of `input`, and advance past them. Returns 0 on error. */
int serve_pulls(Service *service, Client *client, Input *input);

/* Clear an ordinary exception, which recurs when Python continues with this client. Returns 0 for any other. */
int clear_exception(void);

/* Return how much of a bytes object a socket accepted. A socket's error counts as 0, and recurs in Python. */
Py_ssize_t send_plain(int descriptor, PyObject *data);

/* Like `send_plain` for a sequence of parts and a TLS record layer. Returns -1 on error. */
Py_ssize_t send_encrypted(PyObject *tls, PyObject *descriptor, PyObject *parts);

#pragma GCC visibility pop

#endif

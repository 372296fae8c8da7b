/* Reads and writes the sockets of many clients in one call, so that Python's work does not grow with their number.

   The Python equivalents are `SharedReader._serve` and `Connection.flush` in quorate/remoting/. */

#include "clients.h"

#ifdef __linux__
#include <sys/epoll.h>
#endif

#define EVENTS_MAX 64 /* clients per epoll_wait */
#define RESPONSES_MAX 32 /* after this many pulls, a call does not poll again */
#define ROOM_MIN (4 * TLS_RECORD_BYTES_MAX) /* with less free space in the buffer, Python reads the client */

static PyObject *name_outbox_bytes, *name_has_memory, *name_direct, *name_receive, *name_send, *name_join, *no_bytes;

int clear_exception(void)
{
    if (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_Exception))
        return 0;
    PyErr_Clear();
    return 1;
}

/* Return the truth value of an attribute, or -1 on error. */
static int is_true(PyObject *connection, PyObject *name)
{
    PyObject *value = PyObject_GetAttr(connection, name);
    int truth = value ? PyObject_IsTrue(value) : -1;
    Py_XDECREF(value);
    return truth;
}

/* ------------------------------------------------------------------------------------------------------- writing */

Py_ssize_t send_plain(int descriptor, PyObject *data)
{
    ssize_t taken = send(descriptor, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), MSG_DONTWAIT | MSG_NOSIGNAL);
    return taken < 0 ? 0 : taken;
}

Py_ssize_t send_encrypted(PyObject *tls, PyObject *descriptor, PyObject *parts)
{
    PyObject *result = PyObject_CallMethodObjArgs(tls, name_send, descriptor, parts, NULL);
    Py_ssize_t taken = result ? PyLong_AsSsize_t(result) : 0;
    Py_XDECREF(result);
    return clear_exception() ? Py_MAX(taken, 0) : -1;
}

/* Send `data`, unless the connection has no `direct` socket or has unsent bytes. Returns like `send_encrypted`. */
static Py_ssize_t send_directly(PyObject *connection, PyObject *data)
{
    int descriptor;
    Py_ssize_t taken = 0;
    PyObject *direct = PyObject_GetAttr(connection, name_direct), *tls, *parts = NULL;
    if (direct && direct != Py_None && !is_true(connection, name_outbox_bytes)
        && PyArg_ParseTuple(direct, "iO", &descriptor, &tls)) {
        if (tls == Py_None)
            taken = send_plain(descriptor, data);
        else if ((parts = PyTuple_Pack(1, data)))
            taken = send_encrypted(tls, PyTuple_GET_ITEM(direct, 0), parts);
    }
    Py_XDECREF(parts);
    Py_XDECREF(direct);
    return PyErr_Occurred() ? -1 : taken;
}

/* Return a dict that maps each connection to the list of its responses, or NULL on error. */
static PyObject *group_responses(PyObject *responses)
{
    if (!PyList_Check(responses))
        return PyErr_Format(PyExc_TypeError, "send_responses takes a list");
    PyObject *grouped = PyDict_New(), *connection, *data, *ids;
    for (Py_ssize_t number = 0; grouped && number < PyList_GET_SIZE(responses); number++) {
        PyObject *fresh = PyArg_ParseTuple(PyList_GET_ITEM(responses, number), "OSO", &connection, &data, &ids)
            ? PyList_New(0) : NULL;
        PyObject *parts = fresh ? PyDict_SetDefault(grouped, connection, fresh) : NULL;
        if (!parts || PyList_Append(parts, data))
            Py_CLEAR(grouped);
        Py_XDECREF(fresh);
    }
    return grouped;
}

PyObject *send_responses(PyObject *Py_UNUSED(module), PyObject *responses)
{
    PyObject *grouped = group_responses(responses), *left = grouped ? PyList_New(0) : NULL, *connection, *parts;
    for (Py_ssize_t at = 0; left && PyDict_Next(grouped, &at, &connection, &parts);) {
        PyObject *data = PyObject_CallMethodOneArg(no_bytes, name_join, parts);
        Py_ssize_t taken = data ? send_directly(connection, data) : -1;
        if (taken < 0
            || (taken < PyBytes_GET_SIZE(data)
                && append_new(left, Py_BuildValue("(ON)", connection, PySequence_GetSlice(data, taken, PY_SSIZE_T_MAX)))))
            Py_CLEAR(left);
        Py_XDECREF(data);
    }
    Py_XDECREF(grouped);
    return left;
}

/* ------------------------------------------------------------------------------------------------------- reading */

#ifdef __linux__

/* Read once from a client into the `room` bytes at `target`. Returns the number of bytes, which is 0 at the end of the
   stream and after a failed read. Returns -1 if there are none yet, and on error. */
static Py_ssize_t receive(const Client *client, char *target, Py_ssize_t room)
{
    if (!client->tls) {
        ssize_t length = recv(client->descriptor, target, room, MSG_DONTWAIT);
        return length >= 0 ? length : would_block(errno) ? -1 : 0;
    }
    Py_ssize_t encrypted_max = (room - TLS_RECORD_BYTES_MAX) / 2, decrypted_max = room - encrypted_max;
    PyObject *encrypted = PyMemoryView_FromMemory(target + decrypted_max, encrypted_max, PyBUF_WRITE);
    PyObject *decrypted = encrypted ? PyMemoryView_FromMemory(target, decrypted_max, PyBUF_WRITE) : NULL;
    PyObject *size = decrypted
        ? PyObject_CallMethodObjArgs(client->tls, name_receive, client->number, encrypted, decrypted, NULL) : NULL;
    int is_idle = size == Py_None;
    size_t length = size && !is_idle ? PyLong_AsSize_t(size) : 0;
    Py_XDECREF(encrypted);
    Py_XDECREF(decrypted);
    Py_XDECREF(size);
    return is_idle || !clear_exception() ? -1 : length > (size_t)decrypted_max ? 0 : (Py_ssize_t)length;
}

static int starts_with_send(Input input)
{
    Frame frame;
    Request request;
    Scratch scratch;
    scratch.used = 0;
    return read_frame(&input, &frame) && read_send(&frame, &request, NULL, &scratch);
}

/* Keep the rest of a read in the buffer, and add it to the results. Returns 0 on error. */
static int pass_on(Service *service, const Client *client, Input rest)
{
    const uint8_t *start = service->buffer.buf;
    service->used = rest.end - start;
    PyObject *data = PySequence_GetSlice(service->view, rest.at - start, service->used);
    if (!client->unsent && starts_with_send(rest))
        return !append_new(service->sends, Py_BuildValue("(ONi)", PyTuple_GET_ITEM(client->client, 0), data, 0));
    return !append_new(service->others, Py_BuildValue("(ON)", client->number, data));
}

/* Read from a client, serve its leading pulls, and pass the rest on. Returns 0 if this call must end, and on error. */
static int read_client(Service *service, Client *client)
{
    char *target = (char *)service->buffer.buf + service->used;
    Py_ssize_t length = receive(client, target, service->buffer.len - service->used);
    if (length < 0)
        return !PyErr_Occurred();
    Input input = {(uint8_t *)target, (uint8_t *)target + length};
    int go_on = !client->known || serve_pulls(service, client, &input);
    if (go_on && (!length || input.at < input.end))
        go_on = pass_on(service, client, input);
    if (go_on && client->unsent)
        service->unsent = PyTuple_Pack(2, client->client, client->unsent);
    go_on = go_on && !client->unsent;
    Py_CLEAR(client->unsent);
    return go_on;
}

/* Return whether a client is left to Python: it is unknown, it has unsent data, the buffer is full, or it pulls with TLS
   and the server has no memory for copies. Returns -1 on error. */
static int is_for_python(Service *service, Client *client)
{
    client->client = PyDict_GetItemWithError(service->clients, client->number);
    if (!client->client || !PyTuple_Check(client->client) || PyTuple_GET_SIZE(client->client) != 3
        || service->buffer.len - service->used < ROOM_MIN)
        return PyErr_Occurred() ? -1 : 1;
    PyObject *const *items = &PyTuple_GET_ITEM(client->client, 0);
    client->known = PyDict_Check(items[1]) ? items[1] : NULL;
    client->tls = items[2] == Py_None ? NULL : items[2];
    /* One check per call is enough, because the call ends as soon as any response remains unsent. */
    if (client->tls && client->known && !service->has_memory
        && (service->has_memory = is_true(items[0], name_has_memory)) <= 0)
        return service->has_memory < 0 ? -1 : 1;
    return is_true(items[0], name_outbox_bytes);
}

/* Poll once, and read from the clients that are ready. Returns whether to poll again. */
static int read_ready(Service *service, int epoll)
{
    struct epoll_event events[EVENTS_MAX];
    int count = epoll_wait(epoll, events, EVENTS_MAX, 0);
    Py_ssize_t served = PyList_GET_SIZE(service->served);
    int go_on = 1;
    for (int number = 0; go_on && number < count; number++) {
        Client client = {.descriptor = events[number].data.fd};
        client.number = PyLong_FromLong(client.descriptor);
        int is_left = client.number ? is_for_python(service, &client) : -1;
        if (is_left)
            go_on = is_left > 0 && !append_new(service->others, PyTuple_Pack(2, client.number, Py_None));
        else {
            Py_INCREF(client.client);
            go_on = read_client(service, &client);
            Py_DECREF(client.client);
        }
        Py_XDECREF(client.number);
    }
    /* A client must not be read again before Python has handled its earlier bytes. */
    return go_on && !PyList_GET_SIZE(service->sends) && !PyList_GET_SIZE(service->others)
        && served < PyList_GET_SIZE(service->served) && PyList_GET_SIZE(service->served) < RESPONSES_MAX;
}

PyObject *read_clients(PyObject *Py_UNUSED(module), PyObject *args)
{
    int epoll;
    Service service = {0};
    if (!PyArg_ParseTuple(args, "iO!O!O!LyO", &epoll, &PyDict_Type, &service.clients, &PyMemoryView_Type, &service.view,
                          &PyDict_Type, &service.ahead, &service.bytes_max, &service.head_end, &service.stretch_around)
        || PyObject_GetBuffer(service.view, &service.buffer, PyBUF_WRITABLE))
        return NULL;
    if ((service.served = PyList_New(0)) && (service.sends = PyList_New(0)) && (service.others = PyList_New(0)))
        while (read_ready(&service, epoll))
            ;
    PyObject *unsent = service.unsent ? service.unsent : Py_None;
    PyObject *result = PyErr_Occurred() ? NULL : PyTuple_Pack(4, service.served, unsent, service.sends, service.others);
    PyBuffer_Release(&service.buffer);
    Py_XDECREF(service.served);
    Py_XDECREF(service.sends);
    Py_XDECREF(service.others);
    Py_XDECREF(service.unsent);
    for (int number = 0; number < STRETCHES_MAX; number++)
        Py_XDECREF(service.stretches[number].view);
    return result;
}

#endif

int prepare_clients(void)
{
    name_outbox_bytes = PyUnicode_InternFromString("outbox_bytes");
    name_has_memory = PyUnicode_InternFromString("has_memory");
    name_direct = PyUnicode_InternFromString("direct");
    name_receive = PyUnicode_InternFromString("receive");
    name_send = PyUnicode_InternFromString("send");
    name_join = PyUnicode_InternFromString("join");
    no_bytes = PyBytes_FromString("");
    return PyErr_Occurred() ? -1 : 0;
}

/* The parsed header of a send request. */

#ifndef QUORATE_REQUESTS_H
#define QUORATE_REQUESTS_H

#include "signatures.h"

#define FIELDS_MAX 40

#pragma GCC visibility push(hidden)

/* One member of extFields, with its escapes decoded. `value.start` is NULL for a null value. */
typedef struct {
    Text name, value;
} Field;

typedef struct {
    int64_t code, opaque, queue_id, sys_flag, born_ms, message_flag, reconsume_times;
    Text topic, properties, body;
    int is_batch, is_oneway;
    int is_decoded; /* not a remoting frame: the response is just the queue offset */
    Py_ssize_t following; /* where the next request begins in the caller's input */
    size_t field_count;
    Field *fields; /* receives the first FIELDS_MAX fields; NULL if the signature will not be checked */
} Request;

/* Holds the JSON strings that had escapes, after decoding. */
typedef struct {
    size_t used;
    uint8_t bytes[65536];
} Scratch;

/* The bytes that remain to be parsed. */
typedef struct {
    const uint8_t *at, *end;
} Input;

/* Read a length prefix of `width` bytes (2 or 4) and the bytes that it counts. Returns 0 if the input is too short. */
int read_counted(Input *input, int width, Text *text);

typedef struct {
    long serialization;
    Text header, body;
} Frame;

/* Read the frame that `input` starts with. Returns 0 if it is incomplete or malformed. */
int read_frame(Input *input, Frame *frame);

/* Parse a send frame. `request` points into the frame and into `scratch`, which must outlive it. Returns 0 if the frame
   needs the Python decoder, or if `scratch` is too full. `fields` is NULL, or an array of FIELDS_MAX items. */
int read_send(const Frame *frame, Request *request, Field *fields, Scratch *scratch);

/* Like `read_send` for a request of any kind, of which it sets only the code, the id, the fields and the body. */
int read_any_request(const Frame *frame, Request *request, Field *fields, Scratch *scratch);

/* A send's access key and signature, and the values that the signature covers, in order. */
typedef struct {
    Text access_key, signature;
    Text parts[FIELDS_MAX + 1];
    size_t count;
} SignedText;

/* Collect the signed values of a send that was parsed with `fields`. Returns 0 if the send has no access key, has too
   many fields, or repeats a field with another value. */
int read_signed_text(const Request *request, SignedText *text);

#pragma GCC visibility pop

#endif

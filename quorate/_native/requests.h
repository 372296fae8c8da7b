/* The parsed header of a send request. */

#ifndef QUORATE_REQUESTS_H
#define QUORATE_REQUESTS_H

#include "signatures.h"

#define FIELDS_MAX 40

#pragma GCC visibility push(hidden)

/* One member of extFields. */
typedef struct {
    Text name, value;
} Field;

typedef struct {
    int64_t code, opaque, flag;
    int64_t queue_id, sys_flag, born_ms, message_flag;
    Text topic, properties;
    int has_escapes; /* whether the properties contain JSON escapes */
    int is_batch;
    uint32_t seen; /* one bit per field; the field names are single letters */
    size_t field_count;
    Field *fields; /* receives the first FIELDS_MAX fields; NULL if the signature will not be checked */
} Request;

/* The bytes that remain to be parsed. */
typedef struct {
    const uint8_t *at, *end;
} Input;

/* Read a length prefix of `width` bytes (2 or 4) and the bytes that it counts. Returns 0 if the input is too short. */
int read_counted(Input *input, int width, Text *text);

/* Parse a send frame. `request` points into the frame, which must outlive it. Returns 0 if the frame needs the Python
   decoder. `fields` is NULL, or an array of FIELDS_MAX items. */
int read_send(PyObject *frame, Request *request, Field *fields, Text *body);

/* A send's access key and signature, and the values that the signature covers, in order. */
typedef struct {
    Text access_key, signature;
    Text parts[FIELDS_MAX + 1];
    size_t count;
} SignedText;

/* Collect the signed values of a send that was parsed with `fields`. `properties` must have its escapes decoded.
   Returns 0 if the send has no access key, has too many fields, or repeats a field with another value. */
int read_signed_text(const Request *request, Text properties, Text body, SignedText *text);

/* Decode JSON escapes of ASCII characters into `out`, which must hold `text.length` bytes. Returns the length, or 0 on
   failure. */
size_t decode_text(Text text, uint8_t *out);

#pragma GCC visibility pop

#endif

/* Request signatures: the base64 text of an HMAC-SHA1. */

#ifndef QUORATE_SIGNATURES_H
#define QUORATE_SIGNATURES_H

#include "records.h"

#define SIGNATURE_BYTES 28

#pragma GCC visibility push(hidden)

/* A user's secret key, prepared for computing signatures. */
typedef struct SigningKey SigningKey;
extern PyTypeObject signing_key_type;

/* Return whether `signature` is the signature of the concatenated `parts`. The comparison takes constant time. */
int is_signature_of(Text signature, const SigningKey *key, const Text *parts, size_t count);

#pragma GCC visibility pop

#endif

/* Request signatures: the base64 text of an HMAC-SHA1. */

#ifndef QUORATE_SIGNATURES_H
#define QUORATE_SIGNATURES_H

#include "records.h"

#define SIGNATURE_BYTES 28
#define CLAIMS_MAX 8

#pragma GCC visibility push(hidden)

/* A user's secret key, prepared for computing signatures. */
typedef struct SigningKey SigningKey;
extern PyTypeObject signing_key_type;

/* Return whether `signature` is the signature of the concatenated `parts`. The comparison takes constant time. */
int is_signature_of(Text signature, const SigningKey *key, const Text *parts, size_t count);

/* A signature that a request carries, with the key and the text that it must match. */
typedef struct {
    Text signature;
    const SigningKey *key;
    const Text *parts;
    size_t count;
    int is_verified;
} Claim;

/* Verify up to CLAIMS_MAX signatures at once, if that is faster on this CPU, and set `is_verified` for those that are
   right. The caller must check all others with `is_signature_of`. */
void verify_together(Claim *claims, size_t count);

#pragma GCC visibility pop

#endif

/* Computes request signatures like quorate/remoting/signature.py: SHA-1 (FIPS 180-4), HMAC (RFC 2104) and base64.

   The extension links no library, so it has its own SHA-1. No branch or table index depends on a secret. */

#include "signatures.h"

#define BLOCK_BYTES 64
#define STATE_WORDS 5
#define DIGEST_BYTES 20
#define LENGTH_BYTES 8 /* the number of bits, which ends the last block */

/* Update a SHA-1 state with `count` whole blocks. */
typedef void Compress(uint32_t *state, const uint8_t *data, size_t count);

static inline uint32_t rotate(uint32_t word, int bits)
{
    return word << bits | word >> (32 - bits);
}

static void compress_portably(uint32_t *state, const uint8_t *data, size_t count)
{
    for (; count; count--, data += BLOCK_BYTES) {
        uint32_t words[16], a = state[0], b = state[1], c = state[2], d = state[3], e = state[4];
#pragma GCC unroll 80 /* resolves the conditions at compile time */
        for (int i = 0; i < 80; i++) {
            words[i & 15] = i < 16 ? read_u32(data + 4 * i)
                : rotate(words[(i - 3) & 15] ^ words[(i - 8) & 15] ^ words[(i - 14) & 15] ^ words[i & 15], 1);
            uint32_t mixed = i < 20 ? (d ^ (b & (c ^ d))) + 0x5A827999u : i < 40 ? (b ^ c ^ d) + 0x6ED9EBA1u
                : i < 60 ? ((b & c) | (d & (b | c))) + 0x8F1BBCDCu : (b ^ c ^ d) + 0xCA62C1D6u;
            uint32_t next = rotate(a, 5) + mixed + e + words[i & 15];
            e = d, d = c, c = rotate(b, 30), b = a, a = next;
        }
        state[0] += a, state[1] += b, state[2] += c, state[3] += d, state[4] += e;
    }
}

static Compress *fastest = compress_portably;

#ifdef __x86_64__
#include <cpuid.h>
#include <immintrin.h>

/* Rounds 4 * i to 4 * i + 3. These are macros because the instruction needs the round function as a literal. */
#define FOUR_ROUNDS(i, function) \
    do { \
        __m128i *next = &words[(i) & 3]; \
        if ((i) < 4) \
            *next = _mm_shuffle_epi8(_mm_loadu_si128((const __m128i *)data + ((i) & 3)), reversed); \
        else \
            *next = _mm_sha1msg2_epu32( \
                _mm_xor_si128(_mm_sha1msg1_epu32(*next, words[((i) + 1) & 3]), words[((i) + 2) & 3]), \
                words[((i) + 3) & 3]); \
        __m128i input = (i) ? _mm_sha1nexte_epu32(earlier, *next) : _mm_add_epi32(e, *next); \
        earlier = abcd; \
        abcd = _mm_sha1rnds4_epu32(abcd, input, function); \
    } while (0)
#define TWENTY_ROUNDS(function) \
    FOUR_ROUNDS(5 * function, function); \
    FOUR_ROUNDS(5 * function + 1, function); \
    FOUR_ROUNDS(5 * function + 2, function); \
    FOUR_ROUNDS(5 * function + 3, function); \
    FOUR_ROUNDS(5 * function + 4, function)

__attribute__((target("sha,sse4.1"))) static void compress_with_sha_ni(uint32_t *state, const uint8_t *data, size_t count)
{
    const __m128i reversed = _mm_set_epi64x(0x0001020304050607, 0x08090A0B0C0D0E0F);
    __m128i abcd = _mm_shuffle_epi32(_mm_loadu_si128((const __m128i *)state), 0x1B);
    __m128i e = _mm_set_epi32((int)state[4], 0, 0, 0);
    for (; count; count--, data += BLOCK_BYTES) {
        __m128i words[4], first = abcd, earlier = abcd;
        TWENTY_ROUNDS(0);
        TWENTY_ROUNDS(1);
        TWENTY_ROUNDS(2);
        TWENTY_ROUNDS(3);
        e = _mm_sha1nexte_epu32(earlier, e);
        abcd = _mm_add_epi32(abcd, first);
    }
    _mm_storeu_si128((__m128i *)state, _mm_shuffle_epi32(abcd, 0x1B));
    state[4] = (uint32_t)_mm_extract_epi32(e, 3);
}

/* Older compilers do not know "sha" in `__builtin_cpu_supports`. */
static int has_sha_ni(void)
{
    unsigned a, b, c, d;
    return __get_cpuid(1, &a, &b, &c, &d) && c & bit_SSE4_1 && __get_cpuid_count(7, 0, &a, &b, &c, &d) && b & bit_SHA;
}
#endif

/* A SHA-1 computation in progress. */
typedef struct {
    Compress *compress;
    uint32_t state[STATE_WORDS];
    uint64_t length; /* the bytes added so far; those after the last whole block are in `block` */
    uint8_t block[BLOCK_BYTES];
} Hash;

static Hash new_hash(Compress *compress)
{
    return (Hash){.compress = compress, .state = {0x67452301, 0xEFCDAB89, 0x98BADCFE, 0x10325476, 0xC3D2E1F0}};
}

static inline void add_to_hash(Hash *hash, const uint8_t *data, size_t length)
{
    size_t used = hash->length % BLOCK_BYTES;
    hash->length += length;
    if (used && length >= BLOCK_BYTES - used) {
        memcpy(hash->block + used, data, BLOCK_BYTES - used);
        hash->compress(hash->state, hash->block, 1);
        data += BLOCK_BYTES - used;
        length -= BLOCK_BYTES - used;
        used = 0;
    }
    if (length >= BLOCK_BYTES) {
        hash->compress(hash->state, data, length / BLOCK_BYTES);
        data += length - length % BLOCK_BYTES;
        length %= BLOCK_BYTES;
    }
    if (length)
        memcpy(hash->block + used, data, length);
}

static void finish_hash(Hash *hash, uint8_t *digest)
{
    uint8_t last[2 * BLOCK_BYTES] = {0};
    size_t used = hash->length % BLOCK_BYTES, count = used < BLOCK_BYTES - LENGTH_BYTES ? 1 : 2;
    memcpy(last, hash->block, used);
    last[used] = 0x80;
    write_u64(last + count * BLOCK_BYTES - LENGTH_BYTES, 8 * hash->length);
    hash->compress(hash->state, last, count);
    for (int i = 0; i < STATE_WORDS; i++)
        write_u32(digest + 4 * i, hash->state[i]);
}

/* HMAC begins both of its hashes with a block that depends only on the secret, so those blocks are hashed once. */
struct SigningKey {
    PyObject_HEAD
    Hash inner, outer;
};

/* Return the base64 character for six bits. Each shifted term is all ones if `bits` is above its limit. */
static inline uint8_t base64_of(uint32_t bits)
{
    return bits + 'A' + ((25 - bits) >> 8 & 6) - ((51 - bits) >> 8 & 75) - ((61 - bits) >> 8 & 15) + ((62 - bits) >> 8 & 3);
}

static void sign(const SigningKey *key, const Text *parts, size_t count, uint8_t *signature)
{
    uint8_t digest[DIGEST_BYTES + 1] = {0}; /* base64 reads groups of three bytes */
    Hash hash = key->inner;
    for (size_t i = 0; i < count; i++)
        add_to_hash(&hash, parts[i].start, parts[i].length);
    finish_hash(&hash, digest);
    hash = key->outer;
    add_to_hash(&hash, digest, DIGEST_BYTES);
    finish_hash(&hash, digest);
    for (int i = 0; i < SIGNATURE_BYTES / 4; i++) {
        uint32_t group = digest[3 * i] << 16 | digest[3 * i + 1] << 8 | digest[3 * i + 2];
        write_u32(signature + 4 * i, (group << 6 & 0x3F000000) | (group << 4 & 0x3F0000) | (group << 2 & 0x3F00) | (group & 0x3F));
    }
    for (int i = 0; i < SIGNATURE_BYTES; i++)
        signature[i] = base64_of(signature[i]);
    signature[SIGNATURE_BYTES - 1] = '=';
}

int is_signature_of(Text signature, const SigningKey *key, const Text *parts, size_t count)
{
    uint8_t expected[SIGNATURE_BYTES];
    if (signature.length != SIGNATURE_BYTES)
        return 0;
    sign(key, parts, count, expected);
    volatile uint32_t difference = 0; /* volatile keeps the compiler from ending the loop at the first difference */
    for (int i = 0; i < SIGNATURE_BYTES; i += 4)
        difference |= read_u32(expected + i) ^ read_u32(signature.start + i);
    return !difference;
}

static Hash hash_of_padded(Compress *compress, const uint8_t *secret, uint8_t pad)
{
    uint8_t block[BLOCK_BYTES];
    for (int i = 0; i < BLOCK_BYTES; i++)
        block[i] = secret[i] ^ pad;
    Hash hash = new_hash(compress);
    add_to_hash(&hash, block, BLOCK_BYTES);
    return hash;
}

static PyObject *new_key(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    static char *names[] = {"", "is_portable", NULL};
    const uint8_t *secret;
    Py_ssize_t length;
    int is_portable = 0;
    if (!PyArg_ParseTupleAndKeywords(args, keywords, "y#|$p", names, &secret, &length, &is_portable))
        return NULL;
    Compress *compress = is_portable ? compress_portably : fastest;
    uint8_t block[BLOCK_BYTES] = {0};
    if (length > BLOCK_BYTES) {
        Hash hash = new_hash(compress);
        add_to_hash(&hash, secret, length);
        finish_hash(&hash, block);
    } else {
        memcpy(block, secret, length);
    }
    SigningKey *key = PyObject_New(SigningKey, type);
    if (key) {
        key->inner = hash_of_padded(compress, block, 0x36);
        key->outer = hash_of_padded(compress, block, 0x5C);
    }
    return (PyObject *)key;
}

static PyObject *sign_parts(SigningKey *key, PyObject *const *args, Py_ssize_t count)
{
    uint8_t signature[SIGNATURE_BYTES];
    Text *parts = PyMem_New(Text, count);
    if (!parts)
        return PyErr_NoMemory();
    Py_ssize_t found = 0;
    for (; found < count && PyBytes_Check(args[found]); found++)
        parts[found] = text_of_bytes(args[found]);
    sign(key, parts, found, signature);
    PyMem_Free(parts);
    if (found < count)
        return PyErr_Format(PyExc_TypeError, "sign takes only bytes");
    return PyBytes_FromStringAndSize((const char *)signature, SIGNATURE_BYTES);
}

static PyMethodDef key_methods[] = {
    {"sign", (PyCFunction)(void (*)(void))sign_parts, METH_FASTCALL, "See _hot.pyi."},
    {NULL, NULL, 0, NULL},
};
PyTypeObject signing_key_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "_quorate_hot.SigningKey",
    .tp_basicsize = sizeof(SigningKey),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = new_key,
    .tp_methods = key_methods,
};

int add_signing_key(PyObject *module)
{
#ifdef __x86_64__
    if (has_sha_ni())
        fastest = compress_with_sha_ni;
#endif
    return PyModule_AddType(module, &signing_key_type);
}

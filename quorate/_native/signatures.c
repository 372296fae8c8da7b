/* Computes request signatures like quorate/remoting/signature.py: SHA-1 (FIPS 180-4), HMAC (RFC 2104) and base64.

   The extension links no library, so it has its own SHA-1. No branch or table index depends on a secret. */

#include "signatures.h"

#define BLOCK_BYTES 64
#define STATE_WORDS 5
#define DIGEST_BYTES 20
#define LENGTH_BYTES 8 /* the number of bits, which ends the last block */

/* Update a SHA-1 state with `count` whole blocks. */
typedef void Compress(uint32_t *state, const uint8_t *data, size_t count);

#define ROTATE(word, bits) ((word) << (bits) | (word) >> (32 - (bits)))

/* The 80 rounds of one block, on the variables `words` and `a` to `e`. They may be numbers or vectors of numbers. The
   unrolling resolves the conditions at compile time. */
#define EIGHTY_ROUNDS \
    _Pragma("GCC unroll 80") for (int i = 0; i < 80; i++) { \
        if (i >= 16) \
            words[i & 15] = ROTATE(words[(i - 3) & 15] ^ words[(i - 8) & 15] ^ words[(i - 14) & 15] ^ words[i & 15], 1); \
        __typeof__(a) next = e + words[i & 15]; \
        if (i < 20) \
            next += (d ^ (b & (c ^ d))) + 0x5A827999u; \
        else if (i < 40 || i >= 60) \
            next += (b ^ c ^ d) + (i < 40 ? 0x6ED9EBA1u : 0xCA62C1D6u); \
        else \
            next += ((b & c) | (d & (b | c))) + 0x8F1BBCDCu; \
        next += ROTATE(a, 5); \
        e = d, d = c, c = ROTATE(b, 30), b = a, a = next; \
    }

static void compress_portably(uint32_t *state, const uint8_t *data, size_t count)
{
    for (; count; count--, data += BLOCK_BYTES) {
        uint32_t words[16], a = state[0], b = state[1], c = state[2], d = state[3], e = state[4];
        for (int i = 0; i < 16; i++)
            words[i] = read_u32(data + 4 * i);
        EIGHTY_ROUNDS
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

/* Write the base64 text of `digest`, which must be followed by a zero byte. */
static void encode_signature(const uint8_t *digest, uint8_t *signature)
{
    for (int i = 0; i < SIGNATURE_BYTES / 4; i++) {
        uint32_t group = digest[3 * i] << 16 | digest[3 * i + 1] << 8 | digest[3 * i + 2];
        write_u32(signature + 4 * i, (group << 6 & 0x3F000000) | (group << 4 & 0x3F0000) | (group << 2 & 0x3F00) | (group & 0x3F));
    }
    for (int i = 0; i < SIGNATURE_BYTES; i++)
        signature[i] = base64_of(signature[i]);
    signature[SIGNATURE_BYTES - 1] = '=';
}

static void sign(const SigningKey *key, const Text *parts, size_t count, uint8_t *signature)
{
    uint8_t digest[DIGEST_BYTES + 1] = {0};
    Hash hash = key->inner;
    for (size_t i = 0; i < count; i++)
        add_to_hash(&hash, parts[i].start, parts[i].length);
    finish_hash(&hash, digest);
    hash = key->outer;
    add_to_hash(&hash, digest, DIGEST_BYTES);
    finish_hash(&hash, digest);
    encode_signature(digest, signature);
}

static int is_same_signature(Text signature, const uint8_t *expected)
{
    if (signature.length != SIGNATURE_BYTES)
        return 0;
    volatile uint32_t difference = 0; /* volatile keeps the compiler from ending the loop at the first difference */
    for (int i = 0; i < SIGNATURE_BYTES; i += 4)
        difference |= read_u32(expected + i) ^ read_u32(signature.start + i);
    return !difference;
}

int is_signature_of(Text signature, const SigningKey *key, const Text *parts, size_t count)
{
    uint8_t expected[SIGNATURE_BYTES];
    sign(key, parts, count, expected);
    return is_same_signature(signature, expected);
}

#ifdef __x86_64__

/* Each round of SHA-1 depends on the previous one, so a single hash leaves most of the CPU idle. With AVX2, each of a
   vector's eight lanes computes the hash of another request. */
typedef uint32_t Lanes __attribute__((vector_size(4 * CLAIMS_MAX)));
#define LANE_BYTES (69 * BLOCK_BYTES) /* clients compress bodies above 4 KiB; an odd number spreads the cache lines */
#define LANES_MIN 5 /* if fewer lanes are busy on average, one hash at a time is faster */

/* Write a claim's text and SHA-1's padding to `lane`. Returns the number of blocks, or 0 if the text is too long. */
static uint32_t fill_lane(uint8_t *lane, const Claim *claim)
{
    size_t length = 0;
    for (const Text *part = claim->parts; part < claim->parts + claim->count; part++) {
        if (part->length >= LANE_BYTES - LENGTH_BYTES - length)
            return 0;
        if (part->length == 1) /* most header values are one digit */
            lane[length] = part->start[0];
        else if (part->length)
            memcpy(lane + length, part->start, part->length);
        length += part->length;
    }
    size_t blocks = (length + LENGTH_BYTES) / BLOCK_BYTES + 1, end = blocks * BLOCK_BYTES;
    lane[length] = 0x80;
    memset(lane + length + 1, 0, end - length - 1);
    write_u64(lane + end - LENGTH_BYTES, 8 * (BLOCK_BYTES + length)); /* the key's block comes first */
    return (uint32_t)blocks;
}

/* Read one block from each lane, at its offset, so that `words[i]` holds word i of all lanes. */
__attribute__((target("avx2"))) static inline void read_lanes(Lanes *words, const uint8_t *const *lanes, const size_t *offsets)
{
    const __m256i reversed = _mm256_set_epi64x(0x0C0D0E0F08090A0B, 0x0405060700010203, 0x0C0D0E0F08090A0B, 0x0405060700010203);
    for (int i = 0; i < 16; i += 4) {
        __m256i rows[4];
        for (int row = 0; row < 4; row++) {
            __m128i low = _mm_loadu_si128((const __m128i *)(lanes[row] + offsets[row] + 4 * i));
            __m128i high = _mm_loadu_si128((const __m128i *)(lanes[row + 4] + offsets[row + 4] + 4 * i));
            rows[row] = _mm256_shuffle_epi8(_mm256_inserti128_si256(_mm256_castsi128_si256(low), high, 1), reversed);
        }
        __m256i first = _mm256_unpacklo_epi32(rows[0], rows[1]), second = _mm256_unpacklo_epi32(rows[2], rows[3]);
        __m256i third = _mm256_unpackhi_epi32(rows[0], rows[1]), fourth = _mm256_unpackhi_epi32(rows[2], rows[3]);
        words[i] = (Lanes)_mm256_unpacklo_epi64(first, second);
        words[i + 1] = (Lanes)_mm256_unpackhi_epi64(first, second);
        words[i + 2] = (Lanes)_mm256_unpacklo_epi64(third, fourth);
        words[i + 3] = (Lanes)_mm256_unpackhi_epi64(third, fourth);
    }
}

/* Update the states of the lanes in which `is_busy` is all ones with the block `words`, which is overwritten. */
__attribute__((target("avx2"))) static void compress_lanes(Lanes *restrict state, Lanes *restrict words, const Lanes *is_busy)
{
    Lanes a = state[0], b = state[1], c = state[2], d = state[3], e = state[4];
    EIGHTY_ROUNDS
    state[0] += a & *is_busy, state[1] += b & *is_busy, state[2] += c & *is_busy;
    state[3] += d & *is_busy, state[4] += e & *is_busy;
}

__attribute__((target("avx2"))) static void verify_in_lanes(Claim *claims, size_t count)
{
    uint8_t texts[CLAIMS_MAX][LANE_BYTES];
    const uint8_t *lanes[CLAIMS_MAX];
    static const uint8_t idle[BLOCK_BYTES];
    Lanes blocks = {0}, inner[STATE_WORDS] = {0}, outer[STATE_WORDS] = {0}, words[16];
    uint32_t total = 0, longest = 0;
    for (size_t lane = 0; lane < CLAIMS_MAX; lane++) {
        uint32_t filled = lane < count ? fill_lane(texts[lane], &claims[lane]) : 0;
        lanes[lane] = filled ? texts[lane] : idle;
        blocks[lane] = filled;
        total += filled;
        longest = filled > longest ? filled : longest;
        for (int i = 0; filled && i < STATE_WORDS; i++) {
            inner[i][lane] = claims[lane].key->inner.state[i];
            outer[i][lane] = claims[lane].key->outer.state[i];
        }
    }
    if (!total || total < LANES_MIN * longest)
        return;
    for (uint32_t block = 0; block < longest; block++) {
        size_t offsets[CLAIMS_MAX];
        for (int lane = 0; lane < CLAIMS_MAX; lane++)
            offsets[lane] = block < blocks[lane] ? block * BLOCK_BYTES : 0;
        Lanes is_busy = (Lanes)(blocks > block);
        read_lanes(words, lanes, offsets);
        compress_lanes(inner, words, &is_busy);
    }
    const Lanes zero = {0}, all = ~zero;
    for (int i = 0; i < 16; i++) /* the inner digest and its padding */
        words[i] = i < STATE_WORDS ? inner[i] : zero;
    words[STATE_WORDS] += 0x80000000u;
    words[15] += 8 * (BLOCK_BYTES + DIGEST_BYTES);
    compress_lanes(outer, words, &all);
    for (size_t lane = 0; lane < count; lane++) {
        uint8_t digest[DIGEST_BYTES + 1] = {0}, expected[SIGNATURE_BYTES];
        for (int i = 0; i < STATE_WORDS; i++)
            write_u32(digest + 4 * i, outer[i][lane]);
        encode_signature(digest, expected);
        claims[lane].is_verified = blocks[lane] && is_same_signature(claims[lane].signature, expected);
    }
}
#endif

void verify_together(Claim *claims, size_t count)
{
#ifdef __x86_64__
    if (count >= LANES_MIN && __builtin_cpu_supports("avx2"))
        verify_in_lanes(claims, count);
#else
    (void)claims, (void)count;
#endif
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

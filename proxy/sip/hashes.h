/* MD5 (RFC 1321) and SHA-256 (FIPS 180-4) of one short text, as hexadecimal digits.

   hashlib creates an OpenSSL context and three objects per hash. For the few dozen bytes of a
   digest response, that costs four times as much as the hash itself. */
#ifndef HASHES_H
#define HASHES_H
#include <stdint.h>
#include <string.h>
#ifdef __x86_64__
#include <cpuid.h>
#include <immintrin.h>
#endif

static inline uint32_t rotate_left(uint32_t x, int shift) { return x << shift | x >> (32 - shift); }
static inline uint32_t rotate_right(uint32_t x, int shift) { return x >> shift | x << (32 - shift); }

static void md5_block(uint32_t *h, const unsigned char *p)
{
    static const uint32_t sines[64] = {
        0xd76aa478, 0xe8c7b756, 0x242070db, 0xc1bdceee, 0xf57c0faf, 0x4787c62a, 0xa8304613, 0xfd469501,
        0x698098d8, 0x8b44f7af, 0xffff5bb1, 0x895cd7be, 0x6b901122, 0xfd987193, 0xa679438e, 0x49b40821,
        0xf61e2562, 0xc040b340, 0x265e5a51, 0xe9b6c7aa, 0xd62f105d, 0x02441453, 0xd8a1e681, 0xe7d3fbc8,
        0x21e1cde6, 0xc33707d6, 0xf4d50d87, 0x455a14ed, 0xa9e3e905, 0xfcefa3f8, 0x676f02d9, 0x8d2a4c8a,
        0xfffa3942, 0x8771f681, 0x6d9d6122, 0xfde5380c, 0xa4beea44, 0x4bdecfa9, 0xf6bb4b60, 0xbebfbc70,
        0x289b7ec6, 0xeaa127fa, 0xd4ef3085, 0x04881d05, 0xd9d4d039, 0xe6db99e5, 0x1fa27cf8, 0xc4ac5665,
        0xf4292244, 0x432aff97, 0xab9423a7, 0xfc93a039, 0x655b59c3, 0x8f0ccc92, 0xffeff47d, 0x85845dd1,
        0x6fa87e4f, 0xfe2ce6e0, 0xa3014314, 0x4e0811a1, 0xf7537e82, 0xbd3af235, 0x2ad7d2bb, 0xeb86d391};
    uint32_t a = h[0], b = h[1], c = h[2], d = h[3], m[16];
    int i;
    memcpy(m, p, 64);
/* The term that depends on the previous step is added last, so that the others overlap with it. */
#define STEP(a, b, mixed, word, shift) \
    a += sines[i] + m[(word) & 15]; \
    a += mixed; \
    a = b + rotate_left(a, shift), i++
#define FOUR_STEPS(mix, word, s0, s1, s2, s3) \
    STEP(a, b, mix(b, c, d), word, s0); STEP(d, a, mix(a, b, c), word, s1); \
    STEP(c, d, mix(d, a, b), word, s2); STEP(b, c, mix(c, d, a), word, s3)
#define F(b, c, d) (d ^ (b & (c ^ d)))
#define G(b, c, d) (c & ~d) + (b & d)
#define H(b, c, d) (b ^ (c ^ d))
#define I(b, c, d) (c ^ (b | ~d))
    for (i = 0; i < 16;) { FOUR_STEPS(F, i, 7, 12, 17, 22); }
    while (i < 32) { FOUR_STEPS(G, 5 * i + 1, 5, 9, 14, 20); }
    while (i < 48) { FOUR_STEPS(H, 3 * i + 5, 4, 11, 16, 23); }
    while (i < 64) { FOUR_STEPS(I, 7 * i, 6, 10, 15, 21); }
#undef I
#undef H
#undef G
#undef F
#undef FOUR_STEPS
#undef STEP
    h[0] += a; h[1] += b; h[2] += c; h[3] += d;
}

static const uint32_t sha256_round_constants[64] = {
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2};

#ifdef __x86_64__
/* Return whether the CPU has SHA extensions. The result is cached, because CPUID traps in a VM. */
static int has_sha_extensions(void)
{
    static int result = -1;
    unsigned int a, b = 0, c, d;
    if (result < 0)
        result = __get_cpuid_count(7, 0, &a, &b, &c, &d) && b >> 29 & 1;
    return result;
}

__attribute__((target("sha,sse4.1")))
static void sha256_block_sha_ni(uint32_t *h, const unsigned char *p)
{
    const __m128i byte_swap_mask = _mm_set_epi64x(0x0c0d0e0f08090a0b, 0x0405060700010203);
    const __m128i abcd = _mm_shuffle_epi32(_mm_loadu_si128((const __m128i *)h), 0xb1);
    const __m128i efgh = _mm_shuffle_epi32(_mm_loadu_si128((const __m128i *)(h + 4)), 0x1b);
    const __m128i abef = _mm_alignr_epi8(abcd, efgh, 8), cdgh = _mm_blend_epi16(efgh, abcd, 0xf0);
    __m128i state0 = abef, state1 = cdgh, w[4], sum;
    int i;
#pragma GCC unroll 16
    for (i = 0; i < 16; i++) { /* four steps each */
        __m128i *current = &w[i & 3], previous = w[(i + 3) & 3];
        if (i < 4)
            *current = _mm_shuffle_epi8(_mm_loadu_si128((const __m128i *)p + i), byte_swap_mask);
        else
            *current = _mm_sha256msg2_epu32(_mm_add_epi32(_mm_sha256msg1_epu32(*current, w[(i + 1) & 3]),
                                                      _mm_alignr_epi8(previous, w[(i + 2) & 3], 4)), previous);
        sum = _mm_add_epi32(*current, _mm_loadu_si128((const __m128i *)sha256_round_constants + i));
        state1 = _mm_sha256rnds2_epu32(state1, state0, sum);
        state0 = _mm_sha256rnds2_epu32(state0, state1, _mm_shuffle_epi32(sum, 0x0e));
    }
    state0 = _mm_shuffle_epi32(_mm_add_epi32(state0, abef), 0x1b);
    state1 = _mm_shuffle_epi32(_mm_add_epi32(state1, cdgh), 0xb1);
    _mm_storeu_si128((__m128i *)h, _mm_blend_epi16(state0, state1, 0xf0));
    _mm_storeu_si128((__m128i *)(h + 4), _mm_alignr_epi8(state1, state0, 8));
}
#endif

static void sha256_block(uint32_t *h, const unsigned char *p)
{
    uint32_t a = h[0], b = h[1], c = h[2], d = h[3], e = h[4], f = h[5], g = h[6], k = h[7], w[64], s0, s1;
    int i;
    for (i = 0; i < 16; i++) {
        memcpy(&w[i], p + 4 * i, 4);
        w[i] = __builtin_bswap32(w[i]);
    }
    for (; i < 64; i++) {
        s0 = rotate_right(w[i - 15], 7) ^ rotate_right(w[i - 15], 18) ^ w[i - 15] >> 3;
        s1 = rotate_right(w[i - 2], 17) ^ rotate_right(w[i - 2], 19) ^ w[i - 2] >> 10;
        w[i] = w[i - 16] + s0 + w[i - 7] + s1;
    }
/* Each round rotates the names of the eight state words instead of moving their values. */
#define STEP(a, b, c, d, e, f, g, k) \
    k += (rotate_right(e, 6) ^ rotate_right(e, 11) ^ rotate_right(e, 25)) \
       + (g ^ (e & (f ^ g))) + sha256_round_constants[i] + w[i]; \
    d += k; \
    k += (rotate_right(a, 2) ^ rotate_right(a, 13) ^ rotate_right(a, 22)) + ((a & b) | (c & (a | b))); \
    i++
    for (i = 0; i < 64;) {
        STEP(a, b, c, d, e, f, g, k); STEP(k, a, b, c, d, e, f, g);
        STEP(g, k, a, b, c, d, e, f); STEP(f, g, k, a, b, c, d, e);
        STEP(e, f, g, k, a, b, c, d); STEP(d, e, f, g, k, a, b, c);
        STEP(c, d, e, f, g, k, a, b); STEP(b, c, d, e, f, g, k, a);
    }
#undef STEP
    h[0] += a; h[1] += b; h[2] += c; h[3] += d; h[4] += e; h[5] += f; h[6] += g; h[7] += k;
}

/* Write two hex digits per byte, eight at a time. `size` must be a multiple of four. */
static void put_hex(const unsigned char *raw, int size, unsigned char *out)
{
    int i;
    for (i = 0; i < size; i += 4) {
        uint64_t n = 0;
        memcpy(&n, raw + i, 4);
        n = (n | n << 16) & 0x0000ffff0000ffff;
        n = (n | n << 8) & 0x00ff00ff00ff00ff;
        n = (n >> 4 & 0x000f000f000f000f) | (n & 0x000f000f000f000f) << 8;
        n += 0x3030303030303030 + ((n + 0x0606060606060606) >> 4 & 0x0101010101010101) * 39;
        memcpy(out + 2 * i, &n, 8);
    }
}

/* Write the hex digest of p[0:size] and return its length: 32 for MD5, 64 for SHA-256. */
static int hash_hex(int sha256, const unsigned char *p, int size, unsigned char *out)
{
    uint32_t h[8] = {0x67452301, 0xefcdab89, 0x98badcfe, 0x10325476};
    static const uint32_t sha256_initial[8] = {0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a,
                                      0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19};
    void (*compress)(uint32_t *, const unsigned char *) = sha256 ? sha256_block : md5_block;
    unsigned char tail[128] = {0};
    int rest = size & 63, padded = rest < 56 ? 64 : 128, i;
    uint64_t bits = (uint64_t)size << 3;
    if (sha256) {
#ifdef __x86_64__
        if (has_sha_extensions())
            compress = sha256_block_sha_ni;
#endif
        memcpy(h, sha256_initial, sizeof h);
        bits = __builtin_bswap64(bits);
    }
    for (i = 0; i + 64 <= size; i += 64)
        compress(h, p + i);
    memcpy(tail, p + i, rest);
    tail[rest] = 0x80;
    memcpy(tail + padded - 8, &bits, 8);
    compress(h, tail);
    if (padded == 128)
        compress(h, tail + 64);
    if (sha256)
        for (i = 0; i < 8; i++)
            h[i] = __builtin_bswap32(h[i]);
    put_hex((const unsigned char *)h, sha256 ? 32 : 16, out);
    return sha256 ? 64 : 32;
}
#endif

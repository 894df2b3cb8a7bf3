/* The inner loops of the SIP scanners. They test 16 bytes at a time with SSE2, which every x86-64
   CPU has, and one byte at a time elsewhere. They never read outside p[0:end]: for a remainder of
   less than 16 bytes, the last 16 bytes are loaded again.

   The character classes repeat the tables of grammar.py; a test compares the two. */

#ifndef SPANS_H
#define SPANS_H

#ifdef __SSE2__

#include <emmintrin.h>

#define LOAD_16(p) _mm_loadu_si128((const __m128i *)(p))
#define EQUALS(x, byte) _mm_cmpeq_epi8((x), _mm_set1_epi8(byte))
#define OR(a, b) _mm_or_si128((a), (b))
/* Test a byte range. SSE2 compares signed bytes, so the range is shifted to start at -128. */
#define NOT_WITHIN(x, first)                                                                       \
    _mm_cmpgt_epi8(                                                                                \
        _mm_sub_epi8((x), _mm_set1_epi8((char)((first) + 128))), _mm_set1_epi8(-2 - (first)))

#define ENDS_PRINTABLE(x) NOT_WITHIN(x, 32)
#define ENDS_URI(x) OR(OR(NOT_WITHIN(x, 33), EQUALS(x, '"')), OR(EQUALS(x, '<'), EQUALS(x, '>')))
#define ENDS_CALL_ID(x) OR(NOT_WITHIN(x, 33), OR(EQUALS(x, ','), EQUALS(x, ';')))
/* Match letters, digits, '-', '.' and '_'. */
#define BETWEEN(x, below, above)                                                                   \
    _mm_and_si128(                                                                                 \
        _mm_cmpgt_epi8((x), _mm_set1_epi8(below)), _mm_cmplt_epi8((x), _mm_set1_epi8(above)))
#define IN_HOST(x)                                                                                 \
    OR(OR(BETWEEN(OR(x, _mm_set1_epi8(32)), 'a' - 1, 'z' + 1), EQUALS(x, '_')),                    \
       _mm_andnot_si128(EQUALS(x, '/'), BETWEEN(x, '-' - 1, '9' + 1)))
#define ENDS_HOST(x) _mm_cmpeq_epi8(IN_HOST(x), _mm_setzero_si128())
#define ENDS_PARAM(x) OR(ENDS_URI(x), OR(EQUALS(x, '\\'), OR(EQUALS(x, ','), EQUALS(x, ';'))))

#define SPAN(name, ends)                                                                           \
    static inline int name(                                                                        \
        const unsigned char *p, int i, int end, const unsigned char *members)                      \
    {                                                                                              \
        int mask;                                                                                  \
        for (; i + 16 <= end; i += 16) {                                                           \
            __m128i x = LOAD_16(p + i);                                                            \
            mask = _mm_movemask_epi8(ends(x));                                                     \
            if (mask)                                                                              \
                return i + __builtin_ctz(mask);                                                    \
        }                                                                                          \
        if (end >= 16) {                                                                           \
            __m128i x = LOAD_16(p + end - 16);                                                     \
            mask = _mm_movemask_epi8(ends(x)) >> (i + 16 - end);                                   \
            return mask ? i + __builtin_ctz(mask) : end;                                           \
        }                                                                                          \
        while (i < end && members[p[i]])                                                           \
            i++;                                                                                   \
        return i;                                                                                  \
    }

/* Return the length of the header name at p[i], or 0 if no colon follows within 16 bytes. */
static inline int name_length(const unsigned char *p, int i, int end)
{
    if (i + 16 <= end) {
        int mask = _mm_movemask_epi8(EQUALS(LOAD_16(p + i), ':'));
        return mask ? __builtin_ctz(mask) : 0;
    }
    return 0;
}

#else

#define SPAN(name, ends)                                                                           \
    static inline int name(                                                                        \
        const unsigned char *p, int i, int end, const unsigned char *members)                      \
    {                                                                                              \
        while (i < end && members[p[i]])                                                           \
            i++;                                                                                   \
        return i;                                                                                  \
    }

static inline int name_length(const unsigned char *p, int i, int end)
{
    int length = 0;
    while (length < 16 && i + length < end && p[i + length] != ':')
        length++;
    return length < 16 && i + length < end ? length : 0;
}

#endif

/* Each function returns the first index from i whose byte is not in its class, or `end`. */
SPAN(span_printable, ENDS_PRINTABLE)
SPAN(span_uri, ENDS_URI)
SPAN(span_call_id, ENDS_CALL_ID)
SPAN(span_param, ENDS_PARAM)
SPAN(span_host, ENDS_HOST)

/* Compare p[i:i + length] with text[offset:], ignoring case. `case_bits` is 32 at each letter. */
static inline int matches_lowercase(
    const unsigned char *p, int i, int length, int end, const unsigned char *text,
    const unsigned char *case_bits, int offset)
{
    text += offset;
    case_bits += offset;
#ifdef __SSE2__
    if (length <= 16 && i + 16 <= end) {
        __m128i lower = OR(LOAD_16(p + i), LOAD_16(case_bits));
        unsigned equal_mask = _mm_movemask_epi8(_mm_cmpeq_epi8(lower, LOAD_16(text)));
        return (~equal_mask & ((1u << length) - 1)) == 0;
    }
#endif
    for (offset = 0; offset < length; offset++)
        if ((p[i + offset] | case_bits[offset]) != text[offset])
            return 0;
    return 1;
}

#endif

/* Preloaded into a softphone, this makes its SRTP sequence number roll over twice within a second, instead of within
 * 44 minutes. It adds to the number just before the phone's own SRTP library protects a packet. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stddef.h>
#include <stdint.h>

/* A receiver follows a step of less than 32768 (RFC 3711 §3.3.1). All steps together are two rollovers. */
enum { FIRST_STEP_AT = 100, STEP = 4096, STEP_COUNT = 32 };

static void skip(uint8_t *rtp) {
    static unsigned packets, offset;
    if (++packets > FIRST_STEP_AT && packets <= FIRST_STEP_AT + STEP_COUNT) offset += STEP;
    unsigned sequence = (rtp[2] << 8 | rtp[3]) + offset;
    rtp[2] = sequence >> 8, rtp[3] = sequence;
}

/* Return the function that this library hides. Python loads PJSIP outside the scope that RTLD_NEXT searches. */
static void *find_original(const char *name, void *caller) {
    Dl_info library;
    void *function = dlsym(RTLD_NEXT, name);
    if (function || !dladdr(caller, &library)) return function;
    return dlsym(dlopen(library.dli_fname, RTLD_LAZY | RTLD_NOLOAD), name);
}

/* libsrtp, in PJSIP and Linphone */
int srtp_protect(void *context, uint8_t *packet, int *length) {
    static int (*original)(void *, uint8_t *, int *);
    if (!original) original = find_original("srtp_protect", __builtin_return_address(0));
    skip(packet);
    return original(context, packet, length);
}

/* libre, in baresip */
struct mbuf { uint8_t *bytes; size_t size, position, end; };

int srtp_encrypt(void *context, struct mbuf *packet) {
    static int (*original)(void *, struct mbuf *);
    if (!original) original = find_original("srtp_encrypt", __builtin_return_address(0));
    skip(packet->bytes + packet->position);
    return original(context, packet);
}

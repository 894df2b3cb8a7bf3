/* The network of population.c: timers, one address per party, TLS connections and a delay for each message.
 *
 * The generator never sleeps on a socket. It polls once per millisecond, so the server does not pay for waking it,
 * as it would not for a phone on another machine. */
#include "tls_connections.h"

enum { TLS_EVERY = 10, CARRIER_ADDRESS = 0x7f000002 };
enum { CARRIER = -1 }; /* a party is a phone's number, or CARRIER and the gateways at the addresses after it */
enum { WHEEL_MS = 1 << 18 };

/* `arrived_at` is the wall-clock time at which a datagram arrived; 0 for TLS. */
static void on_message(int party, const char *message, double arrived_at);

static double wall_clock(void) {
    struct timespec t;
    clock_gettime(CLOCK_REALTIME, &t);
    return (double)t.tv_sec + (double)t.tv_nsec * 1e-9;
}

/* ---- timers, which cannot be cancelled; those of one millisecond fire in the order of their start ---- */

struct timer { struct timer *next; void (*fire)(const struct timer *); int subject; unsigned serial; char text[]; };
static struct { struct timer *first, *last; } wheel[WHEEL_MS];
static long clock_ms;

static void start_timer(int ms, void (*fire)(const struct timer *), int subject, unsigned serial, const char *text) {
    struct timer *t = malloc(sizeof *t + strlen(text) + 1);
    if (!t) fail("malloc");
    *t = (struct timer){NULL, fire, subject, serial};
    strcpy(t->text, text);
    long slot = (clock_ms + (ms > 0 ? ms : 1)) % WHEEL_MS;
    *(wheel[slot].first ? &wheel[slot].last->next : &wheel[slot].first) = t;
    wheel[slot].last = t;
}

static void advance_clock(void) {
    long slot = ++clock_ms % WHEEL_MS;
    for (struct timer *t; (t = wheel[slot].first); free(t)) {
        wheel[slot].first = t->next;
        t->fire(t);
    }
}

/* ---- sockets ---- */

static struct sockaddr_in udp_server, tls_server;
static struct channel udp; /* shared by all parties; IP_PKTINFO gives each its address */

static struct in_addr ip_of(int party) {
    return (struct in_addr){htonl((uint32_t)(party < 0 ? CARRIER_ADDRESS + CARRIER - party : FIRST_PHONE_ADDRESS + party))};
}

static int party_at(struct in_addr address) {
    int ip = (int)ntohl(address.s_addr);
    return ip < FIRST_PHONE_ADDRESS ? CARRIER_ADDRESS + CARRIER - ip : ip - FIRST_PHONE_ADDRESS;
}

static int is_udp_only;

static int uses_tls(int party) { return !is_udp_only && party >= 0 && party % TLS_EVERY == 0; }

static void open_network(int phones, int port) {
    tls_init(phones, &tls_server);
    open_channel(&udp, "0.0.0.0", port);
    setsockopt(udp.fd, IPPROTO_IP, IP_PKTINFO, &(int){1}, sizeof(int));
    setsockopt(udp.fd, SOL_SOCKET, SO_TIMESTAMPNS, &(int){1}, sizeof(int));
}

static void send_now(int party, const char *message) {
    static _Alignas(struct cmsghdr) char sources[BATCH][CMSG_SPACE(sizeof(struct in_pktinfo))];
    int length = (int)strlen(message);
    if (uses_tls(party)) {
        tls_send(party, message, length);
        return;
    }
    strcpy(next_buffer(&udp), message);
    struct msghdr *m = &udp.out_msg[udp.queued].msg_hdr;
    struct cmsghdr *control = m->msg_control = sources[udp.queued];
    m->msg_controllen = sizeof *sources;
    *control = (struct cmsghdr){CMSG_LEN(sizeof(struct in_pktinfo)), IPPROTO_IP, IP_PKTINFO};
    memcpy(CMSG_DATA(control), &(struct in_pktinfo){.ipi_spec_dst = ip_of(party)}, sizeof(struct in_pktinfo));
    queue(&udp, length, &udp_server);
}

static void on_send_timer(const struct timer *t) { send_now(t->subject, t->text); }

static void send_after(int ms, int party, const char *message) { start_timer(ms, on_send_timer, party, 0, message); }

static void on_datagram(struct msghdr *m, const char *message) {
    struct in_pktinfo destination = {0};
    struct timespec at = {0};
    for (struct cmsghdr *c = CMSG_FIRSTHDR(m); c; c = CMSG_NXTHDR(m, c)) {
        if (c->cmsg_level == SOL_SOCKET) memcpy(&at, CMSG_DATA(c), sizeof at);
        else memcpy(&destination, CMSG_DATA(c), sizeof destination);
    }
    on_message(party_at(destination.ipi_addr), message, (double)at.tv_sec + (double)at.tv_nsec * 1e-9);
}

static void on_tls_message(int phone, const char *message) { on_message(phone, message, 0); }

static void poll_network(void) {
    int n;
    do {
        n = receive(&udp);
        for (int i = 0; i < n; i++) on_datagram(&udp.in_msg[i].msg_hdr, udp.in[i]);
    } while (n == BATCH);
    tls_receive(on_tls_message);
}

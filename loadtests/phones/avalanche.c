/* A registration avalanche: many phones start within seconds, as after a power failure.
 *
 *   cc -O2 -Wall -Wextra -Werror -o avalanche avalanche.c
 *   avalanche -t 127.0.0.1:5060 -u 100000 -s 30 -d 90 -a PASSWORD [-l timeline.json]
 *
 * -u phones start, the first at once and the last after -s seconds. All must be registered within
 * -d seconds of the start. Each phone follows the RFCs:
 *   RFC 3261 17.1.2.2  a request is retransmitted after T1 = 0.5 s, then 1, 2, 4, 4 ... s, for 32 s;
 *   RFC 5626 4.5       then the phone backs off, at most 30 s the first time, and tries again;
 *   RFC 3261 20.33     after a 503 it waits for Retry-After, or backs off as above without that header;
 *   RFC 8760           after a 401 it sends a new request with SHA-256 credentials at once.
 * -n: the number of shared sockets, on 127.0.1.1, 127.0.1.2 ...; -f: their port.  -D: domain.
 * -l FILE: write a timeline with one JSON object per second.
 * Prints one JSON object. Exit status 0: all phones registered in time.
 */
#include "sip_load.h"

#include <sys/epoll.h>

enum { MAX_SOCKETS = 200, TICKS = 16384, TICK_MS = 10, NONE = -1, MAX_CHALLENGES = 4 };
static const double T1 = 0.5, T2 = 4.0, TIMER_F = 32.0, MAX_BACKOFF = 1800.0, FIRST_BACKOFF = 30.0;

enum state { OFF, PENDING, BACKING_OFF, REGISTERED, REJECTED };

static struct {
    struct sockaddr_in server;
    const char *domain, *password, *timeline;
    int phones, sockets, port;
    double spread, seconds;
} config = {.domain = "example.com", .phones = 100000, .sockets = 64, .port = 23000, .spread = 30, .seconds = 90};

struct phone {
    enum state state;
    int prev, next, tick; /* links in the list of its timer wheel slot */
    uint32_t serial;
    int backoffs, challenges;
    double on, due, interval, deadline;
    struct credentials credentials;
};
static struct phone *phones;
static struct channel *sockets;
static int wheel[TICKS];
static uint32_t run_id, first_cseq;
static double started_at;
static FILE *timeline;

/* Counters for one second, and for the whole run. */
struct counters { long on, registered, challenged, resent, told_to_wait, timed_out, refused, responses; };
static struct counters second, total;
static struct histogram latency, all_latencies;
static long statuses[700];

#define COUNT(what) (second.what++, total.what++)

/* ---- timer wheel: each waiting phone is in the list of one slot ---- */

static int tick_of(double t) { return (int)((t - started_at) * 1000 / TICK_MS); }

static void cancel_timer(int number) {
    struct phone *p = &phones[number];
    if (p->tick == NONE) return;
    if (p->prev == NONE) wheel[p->tick % TICKS] = p->next;
    else phones[p->prev].next = p->next;
    if (p->next != NONE) phones[p->next].prev = p->prev;
    p->tick = NONE;
}

static void set_timer(int number, double due, int current) {
    struct phone *p = &phones[number];
    cancel_timer(number);
    p->due = due;
    p->tick = tick_of(due);
    if (p->tick <= current) p->tick = current + 1;
    if (p->tick > current + TICKS - 1) p->tick = current + TICKS - 1; /* rescheduled from there */
    p->prev = NONE;
    p->next = wheel[p->tick % TICKS];
    if (p->next != NONE) phones[p->next].prev = number;
    wheel[p->tick % TICKS] = number;
}

/* ---- one phone ---- */

static struct channel *socket_of(int number) { return &sockets[number % config.sockets]; }

static double random_fraction(void) { return (double)random() / ((double)RAND_MAX + 1); }

static void name_of(int number, char *name) { sprintf(name, "u%d", number); }

static void send_register(int number) {
    struct phone *p = &phones[number];
    struct channel *sock = socket_of(number);
    char *b = next_buffer(sock), name[16];
    name_of(number, name);
    int n = sprintf(b, "REGISTER sip:%s SIP/2.0\r\nVia: SIP/2.0/UDP %s;branch=z9hG4bK%x.%x.%x;rport\r\n"
                    "Max-Forwards: 70\r\nFrom: <sip:%s@%s>;tag=a%x\r\nTo: <sip:%s@%s>\r\n"
                    "Call-ID: a%x-%d@%s\r\nCSeq: %u REGISTER\r\nContact: <sip:%s@%s;transport=udp>;expires=3600\r\n",
                    config.domain, sock->name, run_id, number, p->serial, name, config.domain, p->serial, name,
                    config.domain, run_id, number, sock->name, first_cseq + p->serial, name, sock->name);
    if (config.password) n += write_authorization(b + n, &p->credentials, name, "REGISTER", config.domain, run_id);
    n += sprintf(b + n, "User-Agent: avalanche\r\nAllow: INVITE, ACK, BYE, CANCEL, OPTIONS, NOTIFY\r\n"
                 "Content-Length: 0\r\n\r\n");
    queue(sock, n, &config.server);
}

/* Send a new request and restart timers E and F. */
static void start_request(int number, double t, int current) {
    struct phone *p = &phones[number];
    p->state = PENDING;
    p->serial++;
    p->interval = T1;
    p->deadline = t + TIMER_F;
    send_register(number);
    set_timer(number, t + p->interval, current);
}

/* Back off for 50 to 100 % of an interval that doubles with each failure (RFC 5626 4.5). */
static void back_off(int number, double t, int current) {
    struct phone *p = &phones[number];
    double limit = FIRST_BACKOFF * (double)(1L << (p->backoffs < 8 ? p->backoffs : 8));
    if (limit > MAX_BACKOFF) limit = MAX_BACKOFF;
    p->backoffs++;
    p->state = BACKING_OFF;
    set_timer(number, t + limit * (0.5 + 0.5 * random_fraction()), current);
}

static void wait_retry_after(int number, const char *response, double t, int current) {
    struct text retry_after = header(response, "Retry-After");
    COUNT(told_to_wait);
    if (!retry_after.at) { back_off(number, t, current); return; }
    phones[number].state = BACKING_OFF;
    set_timer(number, t + atof(retry_after.at), current);
}

/* Handle the expiry of a phone's timer. */
static void on_timer(int number, double t, int current) {
    struct phone *p = &phones[number];
    if (p->state == OFF) {
        COUNT(on);
        p->on = p->due;
        start_request(number, t, current);
    } else if (p->state == BACKING_OFF) {
        p->challenges = 0;
        start_request(number, t, current);
    } else if (t >= p->deadline) {
        COUNT(timed_out);
        back_off(number, t, current);
    } else {
        COUNT(resent);
        if (p->credentials.nc) p->credentials.nc--; /* a retransmission is identical, byte for byte */
        send_register(number);
        p->interval = p->interval * 2 < T2 ? p->interval * 2 : T2;
        double due = t + p->interval;
        set_timer(number, due < p->deadline ? due : p->deadline, current);
    }
}

/* Return the phone that a response is for, by its Via branch; NONE if the response is late. */
static int phone_of(const char *message) {
    struct text via = header(message, "Via");
    const char *branch = via.at ? strstr(via.at, "branch=z9hG4bK") : NULL;
    unsigned run, number, serial;
    if (!branch || sscanf(branch + 14, "%x.%x.%x", &run, &number, &serial) != 3) return NONE;
    if (run != run_id || number >= (unsigned)config.phones) return NONE;
    struct phone *p = &phones[number];
    return p->state == PENDING && p->serial == serial ? (int)number : NONE;
}

static void on_response(const char *message, double t, int current) {
    int status = status_of(message), number = phone_of(message);
    if (number == NONE || status < 200) return;
    struct phone *p = &phones[number];
    char name[16];
    name_of(number, name);
    COUNT(responses);
    statuses[status < 700 ? status : 0]++;
    if (status == 401 && config.password && p->challenges++ < MAX_CHALLENGES &&
        store_challenge(&p->credentials, name, config.password, message)) {
        COUNT(challenged);
        start_request(number, t, current);
    } else if (status < 300) {
        COUNT(registered);
        cancel_timer(number);
        p->state = REGISTERED;
        record(&latency, t - p->on);
        record(&all_latencies, t - p->on);
    } else if (status >= 500) {
        wait_retry_after(number, message, t, current);
    } else {
        COUNT(refused);
        cancel_timer(number);
        p->state = REJECTED;
    }
}

/* ---- the run ---- */

static void write_second(int at) {
    if (!timeline) return;
    fprintf(timeline, "{\"at\": %d, \"on\": %ld, \"registered\": %ld, \"challenged\": %ld, \"resent\": %ld, "
            "\"told_to_wait\": %ld, \"timed_out\": %ld, \"refused\": %ld, "
            "\"p50_ms\": %.3f, \"p95_ms\": %.3f, \"p99_ms\": %.3f}\n",
            at, second.on, second.registered, second.challenged, second.resent, second.told_to_wait,
            second.timed_out, second.refused, quantile_ms(&latency, .5), quantile_ms(&latency, .95),
            quantile_ms(&latency, .99));
    fflush(timeline);
    memset(&second, 0, sizeof second);
    memset(&latency, 0, sizeof latency);
}

static int finished(void) { return total.registered + total.refused == config.phones; }

static void fire_timers(int tick, double t) {
    for (int number = wheel[tick % TICKS]; number != NONE;) {
        int next = phones[number].next;
        if (phones[number].due <= t) {
            cancel_timer(number);
            on_timer(number, t, tick);
        } else set_timer(number, phones[number].due, tick);
        number = next;
    }
}

static void run(void) {
    struct epoll_event ready[MAX_SOCKETS];
    int poller = epoll_create1(EPOLL_CLOEXEC), tick = 0, at = 0;
    for (int i = 0; i < config.sockets; i++)
        if (epoll_ctl(poller, EPOLL_CTL_ADD, sockets[i].fd, &(struct epoll_event){.events = EPOLLIN, .data.u32 = (uint32_t)i}))
            fail("epoll");
    for (double t = now(); t < started_at + config.seconds && !finished(); t = now()) {
        for (; tick < tick_of(t); tick++) fire_timers(tick, t);
        for (int i = 0; i < config.sockets; i++) flush(&sockets[i]);
        int count = epoll_wait(poller, ready, MAX_SOCKETS, TICK_MS / 2);
        t = now();
        for (int i = 0; i < count; i++) {
            struct channel *sock = &sockets[ready[i].data.u32];
            int received = receive(sock);
            for (int k = 0; k < received; k++) on_response(sock->in[k], t, tick);
        }
        for (; at < (int)(t - started_at); at++) write_second(at);
    }
    write_second(at);
}

static void read_options(int argc, char **argv) {
    int option;
    while ((option = getopt(argc, argv, "t:u:s:d:a:n:f:D:l:")) > 0) switch (option) {
        case 't': config.server = parse_server(optarg); break;
        case 'u': config.phones = atoi(optarg); break;
        case 's': config.spread = atof(optarg); break;
        case 'd': config.seconds = atof(optarg); break;
        case 'a': config.password = optarg; break;
        case 'n': config.sockets = atoi(optarg); break;
        case 'f': config.port = atoi(optarg); break;
        case 'D': config.domain = optarg; break;
        case 'l': config.timeline = optarg; break;
        default: exit(2);
    }
    errno = 0;
    if (!config.server.sin_port) fail("-t HOST:PORT is missing");
    if (config.phones < 1 || config.sockets < 1 || config.sockets > MAX_SOCKETS) fail("-u or -n out of range");
}

static void prepare(void) {
    struct timespec wall;
    char host[32];
    clock_gettime(CLOCK_REALTIME, &wall);
    run_id = (uint32_t)(wall.tv_sec * 1000 + wall.tv_nsec / 1000000);
    first_cseq = (uint32_t)(wall.tv_sec & 0x3fffffff);
    phones = calloc((size_t)config.phones, sizeof *phones);
    sockets = calloc((size_t)config.sockets, sizeof *sockets);
    if (!phones || !sockets) fail("too many phones");
    if (config.timeline && !(timeline = fopen(config.timeline, "w"))) fail(config.timeline);
    for (int i = 0; i < config.sockets; i++) {
        snprintf(host, sizeof host, "127.0.1.%d", i + 1);
        open_channel(&sockets[i], host, config.port);
    }
    for (int i = 0; i < TICKS; i++) wheel[i] = NONE;
    started_at = now();
    for (int i = 0; i < config.phones; i++) {
        phones[i].tick = NONE;
        set_timer(i, started_at + config.spread * i / config.phones, -1);
    }
}

int main(int argc, char **argv) {
    read_options(argc, argv);
    prepare();
    run();
    printf("{\"phones\": %d, \"registered\": %ld, \"seconds\": %.3f, \"challenged\": %ld, \"resent\": %ld, "
           "\"told_to_wait\": %ld, \"timed_out\": %ld, \"refused\": %ld, "
           "\"p50_ms\": %.3f, \"p95_ms\": %.3f, \"p99_ms\": %.3f, \"max_ms\": %.3f, \"statuses\": {",
           config.phones, total.registered, now() - started_at, total.challenged, total.resent, total.told_to_wait,
           total.timed_out, total.refused, quantile_ms(&all_latencies, .5), quantile_ms(&all_latencies, .95),
           quantile_ms(&all_latencies, .99), all_latencies.worst * 1e3);
    const char *comma = "";
    for (int i = 0; i < 700; i++)
        if (statuses[i]) { printf("%s\"%d\": %ld", comma, i, statuses[i]); comma = ", "; }
    printf("}}\n");
    return total.registered != config.phones;
}

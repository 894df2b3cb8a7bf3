/* A provider's phones and carriers on an ordinary day. Run it only in a private network namespace.
 *
 *   population -t UDP_HOST:PORT -T TLS_HOST:PORT -f PORT -u PHONES -r CPS -s SECONDS -U PREFIX -n PREFIX -a PASSWORD [-d]
 *
 * The phones are named by -U and a number. Each is behind its own NAT, and every tenth uses TLS, unless -d is given.
 * They first register as fast as the server allows, and then once an hour. All parties use port -f, and respond to every
 * request with 200.
 *
 * Of five calls, two go to a carrier (-n and a number), two come from one, and one is between phones. A call rings for
 * five seconds and lasts three minutes on average. For the first -s seconds, additional, shorter calls fill the server,
 * so that it has its steady number of calls after that time.
 *
 * SIGUSR1 prints the counters as a line of JSON. SIGUSR2 starts the calls. SIGHUP switches to the next UDP port of
 * the server.
 */
#include "sip_load.h"

#include <signal.h>

#include "population_network.h"
#include "sip_dialog.h"

enum { EXPIRES_S = 3600, RING_MS = 5000, TALK_MS = 180000, TALK_SPREAD_MS = 15000, T1_MS = 500, TIMEOUT_MS = 32000 };
enum { ANSWER_REPEAT_MS = 3 * T1_MS }; /* the second retransmission */
enum { MIN_CRLF_MS = 95000, MAX_CRLF_MS = 120000 }; /* RFC 5626 4.4.1 */
enum { BOOTING_AT_ONCE = 64, OPERATIONS = 1 << 17, PACKETS_FOR_AUDIO_CHECK = 6 };
enum { PHONE_STRIDE = 7919 }; /* a prime, so that all phones take turns */
enum method { REGISTER, INVITE, BYE };
static const char *METHODS[] = {"REGISTER", "INVITE", "BYE"};
static const char DOMAIN[] = "example.com";
static const char ABOUT[] = "User-Agent: population\r\nAllow: INVITE, ACK, BYE, CANCEL, OPTIONS, NOTIFY, REFER\r\n";

static struct { const char *prefix, *external_prefix, *password; int phones, port; double rate, ramp_s; } config;
static struct { long registered, answered, acks, ended, keepalives, pings, reinvites, resent, failed; } counters;
static struct histogram invite_delay; /* through the server, from UDP to UDP, since the last report */
static int booted_phones;
static long switched_at_ms; /* to the standby */

/* A registration or a call. `serial` identifies its current request, and is 0 while the slot is free. */
static struct operation {
    enum method method;
    unsigned serial, id, cseq;
    int party, talk_ms, waited_ms, has_response, is_answered;
    double sent_at;
    char user[32], to[64];
    struct credentials credentials;
    struct dialog dialog;
} operations[OPERATIONS];
static unsigned last_serial;

static int random_between(int low, int high) { return low + (int)(random() % (high - low + 1)); }

static int is_booting(void) { return counters.registered < config.phones; }

/* A party's round-trip time. It is constant, so that the party's messages keep their order. */
static int round_trip_ms(int party) { return party < 0 ? 10 : 10 + (int)((unsigned)party * 2654435761u >> 8) % 51; }

/* ---- writing messages ---- */

static int write_local_address(char *b, int party) {
    if (party < 0) return sprintf(b, "%s:%d", inet_ntoa(ip_of(party)), config.port);
    return sprintf(b, "192.168.%d.%d:5062", party / 250 % 250, 2 + party % 250);
}

static int write_contact(char *b, int party) {
    int n = party < 0 ? sprintf(b, "Contact: <sip:") : sprintf(b, "Contact: <sip:%s%d@", config.prefix, party);
    n += write_local_address(b + n, party);
    return n + sprintf(b + n, "%s>\r\n", uses_tls(party) ? ";transport=tls" : "");
}

/* Write the headers that every request has. The branch ends with `serial`, and a call's From tag with its slot. */
static int write_headers(char *b, const struct operation *o, const char *method, unsigned serial, const char *to_tag) {
    unsigned slot = (unsigned)(o - operations);
    int n = sprintf(b, "Via: SIP/2.0/%s ", uses_tls(o->party) ? "TLS" : "UDP");
    n += write_local_address(b + n, o->party);
    return n + sprintf(b + n, ";branch=z9hG4bK%x.%x;rport\r\nMax-Forwards: 70\r\nFrom: <sip:%s@%s>;tag=%x.%x\r\n"
                       "To: <sip:%s>%s\r\nCall-ID: %08x-%x@population\r\nCSeq: %u %s\r\n",
                       slot, serial, o->user, o->party < 0 ? "carrier.test" : DOMAIN, o->id, slot, o->to, to_tag,
                       o->id * 2654435761u, o->id, o->cseq, method);
}

static void write_in_dialog(char *b, const struct operation *o, const char *method, unsigned serial) {
    int n = sprintf(b, "%s %s SIP/2.0\r\n", method, o->dialog.target);
    n += write_headers(b + n, o, method, serial, o->dialog.to_tag);
    n += sprintf(b + n, "%s", o->dialog.routes);
    end_message(b + n, 0);
}

static void write_initial(char *b, struct operation *o) {
    const char *method = METHODS[o->method], *target = o->method == REGISTER ? DOMAIN : o->to;
    int n = sprintf(b, "%s sip:%s SIP/2.0\r\n", method, target);
    n += write_headers(b + n, o, method, o->serial, "");
    n += write_contact(b + n, o->party);
    n += write_authorization(b + n, &o->credentials, o->user, method, target, o->serial);
    if (o->method == REGISTER) n += sprintf(b + n, "Expires: %d\r\n", EXPIRES_S);
    n += sprintf(b + n, "%s", ABOUT);
    end_message(b + n, o->method == INVITE);
}

/* ---- media: one RTP packet per party, or else the server would report each call as having no audio ---- */

static void on_rtp_timer(const struct timer *t) {
    static const unsigned char packet[12 + 160] = {0x80, 0, 0, 1, 0, 0, 0, 160, 1, 2, 3, 4};
    static int fd;
    struct sockaddr_in relay = {.sin_family = AF_INET, .sin_port = htons((uint16_t)t->subject)};
    if (!fd) fd = socket(AF_INET, SOCK_DGRAM, 0);
    /* The standby checks the audio of the calls that begin around its takeover. */
    int count = switched_at_ms && clock_ms < switched_at_ms + 4 * RING_MS ? PACKETS_FOR_AUDIO_CHECK : 1;
    while (count-- && inet_aton(t->text, &relay.sin_addr))
        sendto(fd, packet, sizeof packet, 0, (struct sockaddr *)&relay, sizeof relay);
}

/* Schedule a packet to the address in a message's SDP. Return 0 unless that is a media relay. */
static int send_rtp_after(int ms, const char *message) {
    const char *connection = strstr(message, "\nc=IN IP4 "), *media = strstr(message, "\nm=audio ");
    char host[16];
    if (!connection || !media || sscanf(connection + 10, "%15s", host) != 1 || !strcmp(host, "127.0.0.1")) return 0;
    start_timer(ms, on_rtp_timer, atoi(media + 9), 0, host);
    return 1;
}

/* ---- the client side ---- */

static void give_up(struct operation *o, const char *reason) {
    if (counters.failed++ < 5)
        fprintf(stderr, "%s of %s failed: %.*s\n", METHODS[o->method], o->user, (int)strcspn(reason, "\r"), reason);
    o->serial = 0;
}

/* Send a request, retransmit it or give up. */
static void on_request_timer(const struct timer *t) {
    struct operation *o = &operations[t->subject];
    if (o->serial != t->serial || (o->method == INVITE && o->is_answered)) return;
    if (o->waited_ms + T1_MS >= TIMEOUT_MS) { give_up(o, "no final response"); return; }
    if (!o->waited_ms) {
        flush(&udp);
        o->sent_at = wall_clock();
        send_now(o->party, t->text);
        flush(&udp);
    } else if (!o->has_response && !uses_tls(o->party)) {
        counters.resent++;
        send_now(o->party, t->text);
    }
    start_timer(o->waited_ms + T1_MS, on_request_timer, t->subject, t->serial, t->text);
    o->waited_ms += o->waited_ms + T1_MS;
}

static void start_request(struct operation *o, int delay_ms) {
    char b[MAX_DATAGRAM];
    o->serial = ++last_serial;
    o->cseq++;
    o->waited_ms = o->has_response = 0;
    if (o->method == BYE) write_in_dialog(b, o, "BYE", o->serial);
    else write_initial(b, o);
    start_timer(delay_ms, on_request_timer, (int)(o - operations), o->serial, b);
}

static struct operation *new_operation(enum method method, int party, unsigned id) {
    static int slot;
    for (int tried = 0; operations[slot].serial; slot = (slot + 1) % OPERATIONS)
        if (++tried == OPERATIONS) fail("too many calls");
    struct operation *o = &operations[slot];
    *o = (struct operation){.method = method, .party = party, .id = id};
    snprintf(o->user, sizeof o->user, "%s%d", party < 0 ? config.external_prefix : config.prefix,
             party < 0 ? (int)id : party);
    return o;
}

static void register_phone(int phone) {
    struct operation *o = new_operation(REGISTER, phone, (unsigned)phone);
    snprintf(o->to, sizeof o->to, "%s%d@%s", config.prefix, phone, DOMAIN);
    o->cseq = is_booting() ? 0 : 1000 + (unsigned)(clock_ms / 1000); /* so a stored CSeq shows the refresh */
    start_request(o, 0);
}

static void start_call(int talk_ms) {
    static long calls;
    long kind = random() % 5;
    int caller = kind < 2 ? CARRIER : (int)(calls * PHONE_STRIDE % config.phones);
    struct operation *o = new_operation(INVITE, caller, (unsigned)(config.phones + calls));
    snprintf(o->to, sizeof o->to, "%s%ld@%s", kind < 3 ? config.prefix : config.external_prefix,
             (calls++ * PHONE_STRIDE + config.phones / 2 + 1) % config.phones, DOMAIN);
    o->talk_ms = talk_ms;
    start_request(o, random_between(1, 1000)); /* real calls do not arrive at even intervals */
}

static void on_hang_up_timer(const struct timer *t) {
    struct operation *o = &operations[t->subject];
    if (o->serial != t->serial) return;
    o->method = BYE;
    start_request(o, 0);
}

static void on_answer(struct operation *o, const char *answer) {
    char b[MAX_DATAGRAM];
    if (!o->is_answered && (!store_dialog(&o->dialog, answer) || !send_rtp_after(0, answer))) {
        give_up(o, answer);
        return;
    }
    write_in_dialog(b, o, "ACK", ++last_serial);
    send_after(round_trip_ms(o->party), o->party, b);
    if (o->is_answered) return;
    o->is_answered = 1;
    counters.answered++;
    start_timer(round_trip_ms(o->party) + o->talk_ms, on_hang_up_timer, (int)(o - operations), o->serial, "");
}

static void acknowledge_failure(const struct operation *o, const char *response) {
    char b[MAX_DATAGRAM], to_tag[128] = "";
    struct text to = header(response, "To");
    if (to.at) sscanf(to.at, "%*[^>]>%127[^\r]", to_tag);
    int n = sprintf(b, "ACK sip:%s SIP/2.0\r\n", o->to);
    end_message(b + n + write_headers(b + n, o, "ACK", o->serial, to_tag), 0);
    send_after(round_trip_ms(o->party), o->party, b);
}

static void on_failure(struct operation *o, const char *response) {
    if (o->method == INVITE) acknowledge_failure(o, response);
    if (!o->credentials.nonce[0] && store_challenge(&o->credentials, o->user, config.password, response)) {
        start_request(o, is_booting() ? 0 : round_trip_ms(o->party));
    } else if (is_booting() && o->cseq < 10) { /* overload control, or a retransmission that was taken for a replay */
        o->credentials.nonce[0] = 0;
        start_request(o, 1000);
    } else {
        give_up(o, response);
    }
}

static void on_response(const char *response, int status) {
    const char *branch = strstr(response, "branch=z9hG4bK");
    unsigned slot, serial;
    if (!branch || sscanf(branch + 14, "%x.%x", &slot, &serial) != 2 || slot >= OPERATIONS) return;
    struct operation *o = &operations[slot];
    if (o->serial != serial) return;
    o->has_response = 1;
    if (status < 200) return;
    if (status >= 300) on_failure(o, response);
    else if (o->method == INVITE) on_answer(o, response);
    else {
        ++*(o->method == BYE ? &counters.ended : &counters.registered);
        o->serial = 0;
    }
}

/* ---- the server side, which keeps no state ---- */

/* A callee retransmits its 200 until the ACK. Only a failover loses either, so other calls need no state. */
static void on_answer_repeat_timer(const struct timer *t) {
    if (switched_at_ms && clock_ms < switched_at_ms + ANSWER_REPEAT_MS) send_now(t->subject, t->text);
}

static void respond(int party, const char *request, const char *status, int delay_ms) {
    char b[MAX_DATAGRAM];
    int n = begin_response(b, request, status), is_invite = request[0] == 'I';
    if (is_invite) n += write_contact(b + n, party);
    if (request[0] == 'R') n += copy_headers(b + n, request, "Contact");
    n += sprintf(b + n, "%s", ABOUT);
    end_message(b + n, is_invite && status[0] == '2');
    send_after(delay_ms + round_trip_ms(party), party, b);
    if (delay_ms == RING_MS) start_timer(delay_ms + ANSWER_REPEAT_MS, on_answer_repeat_timer, party, 0, b);
}

static void on_invite(int party, const char *invite, double arrived_at) {
    struct text from = header(invite, "From");
    unsigned slot;
    if (arrived_at && from.at && sscanf(from.at, "%*[^>]>;tag=%*x.%x", &slot) == 1 && slot < OPERATIONS &&
        !uses_tls(operations[slot].party))
        record(&invite_delay, arrived_at - operations[slot].sent_at);
    if ((party < CARRIER || !send_rtp_after(RING_MS + 1000, invite)) && counters.failed++ < 5)
        fprintf(stderr, "a call is not anchored, or went to voicemail or the spare carrier\n");
    respond(party, invite, "100 Trying", 0);
    respond(party, invite, "180 Ringing", 100);
    respond(party, invite, "200 OK", RING_MS);
}

/* Accept a move to another relay, and send that enough packets for the server's audio check. */
static void on_reinvite(int party, const char *invite) {
    counters.reinvites++;
    respond(party, invite, "200 OK", 0);
    for (int i = 1; i <= PACKETS_FOR_AUDIO_CHECK; i++) send_rtp_after(round_trip_ms(party) + 20 * i, invite);
}

static int has_to_tag(const char *request) {
    struct text to = header(request, "To");
    return to.at && memmem(to.at, (size_t)to.length, ";tag=", 5);
}

static void on_message(int party, const char *message, double arrived_at) {
    int status = status_of(message);
    if (party >= config.phones) return;
    if (status) on_response(message, status);
    else if (!strncmp(message, "INVITE ", 7) && has_to_tag(message)) on_reinvite(party, message);
    else if (!strncmp(message, "INVITE ", 7)) on_invite(party, message, arrived_at);
    else if (!strncmp(message, "ACK ", 4)) counters.acks++;
    else respond(party, message, "200 OK", 0);
    if (!strncmp(message, "OPTIONS ", 8)) {
        if (strstr(message, "@population\r")) counters.pings++;
        else if (party >= 0) counters.keepalives++;
    }
}

/* ---- the schedule ---- */

static void on_crlf_timer(const struct timer *t) {
    if (!is_booting()) send_now(t->subject, "\r\n\r\n");
    start_timer(random_between(MIN_CRLF_MS, MAX_CRLF_MS), on_crlf_timer, t->subject, 0, "");
}

static void boot_phones(void) {
    for (; booted_phones < config.phones && booted_phones - counters.registered < BOOTING_AT_ONCE; booted_phones++) {
        register_phone(booted_phones);
        if (uses_tls(booted_phones))
            start_timer(random_between(1, (MIN_CRLF_MS + MAX_CRLF_MS) / 2), on_crlf_timer, booted_phones, 0, "");
    }
}

/* Start what is due in the next millisecond of the day. */
static void start_due_operations(void) {
    static long elapsed_ms, refreshes, calls, extra_calls;
    double elapsed_s = (double)++elapsed_ms / 1000, ramp_ms = config.ramp_s * 1000;
    for (; refreshes < elapsed_s * config.phones / EXPIRES_S; refreshes++) register_phone((int)(refreshes % config.phones));
    for (; calls < elapsed_s * config.rate; calls++) start_call(TALK_MS + random_between(-TALK_SPREAD_MS, TALK_SPREAD_MS));
    /* The extra calls end at the usual rate, from the end of the ramp until the first regular calls end. */
    double extra_rate = config.rate * (TALK_MS - ramp_ms) / ramp_ms;
    for (; elapsed_ms <= ramp_ms && extra_calls < elapsed_s * extra_rate; extra_calls++)
        start_call(random_between((int)ramp_ms, TALK_MS) - (int)elapsed_ms);
}

static void report(void) {
    printf("{\"registered\": %ld, \"answered\": %ld, \"acks\": %ld, \"ended\": %ld, \"keepalives\": %ld, \"pongs\": %ld, "
           "\"pings\": %ld, \"reinvites\": %ld, \"resent\": %ld, \"failed\": %ld, "
           "\"p50_ms\": %.3f, \"p99_ms\": %.3f}\n",
           counters.registered, counters.answered, counters.acks, counters.ended, counters.keepalives, tls_pongs,
           counters.pings, counters.reinvites, counters.resent, counters.failed, quantile_ms(&invite_delay, .5),
           quantile_ms(&invite_delay, .99));
    fflush(stdout);
    memset(&invite_delay, 0, sizeof invite_delay);
}

static void read_options(int argc, char **argv) {
    int option;
    while ((option = getopt(argc, argv, "t:T:f:u:r:s:U:n:a:d")) > 0) switch (option) {
        case 't': udp_server = parse_server(optarg); break;
        case 'T': tls_server = parse_server(optarg); break;
        case 'f': config.port = atoi(optarg); break;
        case 'u': config.phones = atoi(optarg); break;
        case 'r': config.rate = atof(optarg); break;
        case 's': config.ramp_s = atof(optarg); break;
        case 'U': config.prefix = optarg; break;
        case 'n': config.external_prefix = optarg; break;
        case 'a': config.password = optarg; break;
        case 'd': is_udp_only = 1; break;
        default: exit(2);
    }
    if (!config.prefix || !config.external_prefix || !config.password || config.phones < 1 || config.ramp_s <= 0)
        fail("an option is missing or out of range");
}

int main(int argc, char **argv) {
    sigset_t commands;
    sigemptyset(&commands);
    sigaddset(&commands, SIGUSR1);
    sigaddset(&commands, SIGUSR2);
    sigaddset(&commands, SIGHUP);
    sigprocmask(SIG_BLOCK, &commands, NULL);
    read_options(argc, argv);
    open_network(config.phones, config.port);
    report(); /* shows that signals may be sent */
    double started_at = now();
    for (int is_day = 0;;) {
        int command = sigtimedwait(&commands, NULL, &(struct timespec){0, 900000});
        if (command == SIGUSR1) report();
        if (command == SIGHUP) {
            udp_server.sin_port = htons((uint16_t)(ntohs(udp_server.sin_port) + 1));
            switched_at_ms = clock_ms;
        }
        is_day |= command == SIGUSR2;
        poll_network();
        boot_phones();
        for (long due_ms = (long)((now() - started_at) * 1000); clock_ms < due_ms; advance_clock())
            if (is_day) start_due_operations();
        flush(&udp);
    }
}

/* A SIP load generator that measures the server's cost per operation.
 *
 *   cc -O2 -Wall -Wextra -Werror -o generator generator.c -lssl -lcrypto
 *   generator options  -t 127.0.0.1:5060 -d 5 -w 128 -p PID     OPTIONS answered by the server
 *   generator fill     -t ... -u 100000                         each user registers once
 *   generator refresh  -t ... -u 10000 -d 5                     fill, then the same bindings again
 *   generator call     -t ... -u 1000 -d 5 -w 64                fill, then INVITE 100 180 200 ACK
 *                                                               BYE 200 between two sockets
 *   generator mix      -t ... -u 1000 -d 60 -r 20000 -c 5 -H 2  fill, then one call in five operations,
 *                                                               hung up after two seconds, and refreshes
 *   generator storm    -t ... -u 10000 -w 200 -T                fill, then each user connects and registers again
 *
 * Closed loop (-w N): N operations are in flight all the time. Open loop (-r N): N operations start
 * per second whatever the server does, and latency counts from the moment an operation was due,
 * so that a server that stalls cannot hide it.
 * Unanswered requests are retransmitted after 0.5, 1, 2, 4 s and given up after 8 s; new ones of a mix after 3 s.
 * -p PID: CPU time (user + system) of PID and all its descendants is read at both ends of the
 *         measured part. Filling is not part of it.
 * -a PASSWORD: phones respond to challenges (SHA-256 or MD5), and reuse the nonce for later REGISTERs.
 * -C: phones do not reuse nonces, so every REGISTER is challenged.
 * -U PREFIX: the phones' names are PREFIX and a number. They also make the calls, answering a 407 with -a.
 * -n PREFIX: calls go to PREFIX and a number, and are answered by a gateway on 127.0.0.2.
 * -N: phones are behind NAT, so Via and Contact have a private address.
 * -K: skip the fill, because the phones are already registered or need not be.
 * -S N: continue a series of runs after N operations: with the next phone, the same Call-IDs and higher CSeqs.
 * -L: each phone makes one call and never hangs up.
 * -A RATE: ten more seconds at this rate; `calm_after_s` is the time of the last rejection in them.
 * -c N: in a mix every N-th operation is a call.  -H SECONDS: how long a call lasts.
 * -i: phones register with a +sip.instance.  -f: first local port (two are used).  -D: domain.
 * -T: phones use TLS, from behind NAT. They stay connected after the first measurement, and each line of
 *     standard input starts another one and gives its duration.
 * Prints one JSON object per measurement. Exit status 0: every operation succeeded.
 */
#include "sip_load.h"
#include "sip_dialog.h"
#include "tls_connections.h"

#include <ctype.h>
#include <dirent.h>
#include <sys/resource.h>

enum { OPERATIONS = 131072, GIVE_UP_MS = 8000, MIX_GIVE_UP_MS = 3000, FIRST_RETRY_MS = 500 };
enum mode { OPTIONS_MODE, FILL_MODE, REFRESH_MODE, CALL_MODE, MIX_MODE, STORM_MODE };
enum state { FREE, PENDING, ESTABLISHED, HANGING_UP };
static const char *mode_names[] = {"options", "fill", "refresh", "call", "mix", "storm"};
enum { MODES = sizeof mode_names / sizeof *mode_names };

static struct {
    enum mode mode;
    struct sockaddr_in server;
    const char *domain, *password, *user_prefix, *dialled_prefix;
    int users, window, first_port, root_pid, with_instance, call_every;
    int never_reuses_nonces, behind_nat, skips_fill, leaves_calls_up, uses_tls;
    double seconds, rate, hold, rate_after;
} config = {.domain = "example.com", .users = 1000, .window = 128, .first_port = 23000, .seconds = 5, .call_every = 5};

/* ---- CPU time of a process tree ---- */

struct process { int pid, parent; double cpu; };

static int read_process(const char *name, struct process *p) {
    char path[300], text[1024];
    snprintf(path, sizeof path, "/proc/%s/stat", name);
    FILE *f = fopen(path, "r");
    if (!f) return 0;
    size_t n = fread(text, 1, sizeof text - 1, f);
    fclose(f);
    text[n] = 0;
    char *after = strrchr(text, ')');
    unsigned long user, system;
    if (!after || sscanf(after + 2, "%*c %d %*d %*d %*d %*d %*u %*u %*u %*u %*u %lu %lu",
                         &p->parent, &user, &system) != 3) return 0;
    p->pid = atoi(name);
    p->cpu = (double)(user + system) / (double)sysconf(_SC_CLK_TCK);
    return 1;
}

static double tree_cpu(int root) {
    static struct process all[32768];
    static char member[32768];
    int n = 0;
    if (!root) return 0;
    DIR *d = opendir("/proc");
    if (!d) fail("/proc");
    for (struct dirent *e; (e = readdir(d)) && n < 32768;)
        if (isdigit((unsigned char)e->d_name[0]) && read_process(e->d_name, &all[n])) n++;
    closedir(d);
    memset(member, 0, (size_t)n);
    double cpu = 0;
    for (int grown = 1; grown;) {
        grown = 0;
        for (int i = 0; i < n; i++) {
            int is_member = all[i].pid == root;
            for (int k = 0; k < n && !is_member; k++) is_member = member[k] && all[k].pid == all[i].parent;
            if (is_member && !member[i]) { member[i] = 1; grown = 1; cpu += all[i].cpu; }
        }
    }
    return cpu;
}

static struct channel caller, callee;
static struct channel *registrant; /* the socket that sends REGISTERs */
static const char *caller_address, *callee_address; /* in Via and Contact */

/* Send the message that was written to `next_buffer(c)`: from that socket, or over the phone's connection. */
static void send_message(struct channel *c, int phone, int length, const struct sockaddr_in *to) {
    if (config.uses_tls) tls_send(phone, next_buffer(c), length);
    else queue(c, length, to);
}

static const char *contact_parameters(void) { return config.uses_tls ? ";transport=tls" : ""; }

/* ---- operations ---- */

struct operation {
    enum state state;
    uint32_t serial;
    int user, challenged, is_call, retransmitted;
    double due, sent, timeout, hung_up;
    struct dialog dialog;
};
static struct operation operations[OPERATIONS];
static int free_list[OPERATIONS], free_count, highest; /* highest: the highest slot ever used */
static uint32_t run_id, serial, first_cseq;
static long earlier_operations = -1; /* -S */
static const char *prefix; /* without -U, phones are u0, u1 ..., and those that are called b0, b1 ... */
static struct { long done, challenged, resent, gave_up, refused, skipped, errors[700]; } counters;
static struct histogram latency, setup, refreshes, byes;
static struct histogram settled_setup, settled_refreshes; /* of operations that were due after `settled_at` */
static double settled_at;
static struct { long calls, refreshes, byes, byes_answered, calls_refused, refreshes_refused, admitted_late; } mix;
static struct { long calls, refreshes; } before_recovery; /* completed operations that were due before the rate of -A */
static double worst_lag; /* how far the generator itself fell behind its schedule */
static double load_ended_at, calm_after; /* when the load ended, and the time from then to the last rejection */
enum { RECOVERY_S = 10 }; /* seconds of -A */
enum { SETTLING_S = 5 }; /* until the server has detected an overload and worked off its backlog */

static int write_via(char *b, int slot, char kind) {
    return sprintf(b, "Via: SIP/2.0/%s %s;branch=z9hG4bK%x.%x.%x.%c;rport\r\nMax-Forwards: 70\r\n",
                   config.uses_tls ? "TLS" : "UDP",
                   kind == 'r' && registrant == &callee ? callee_address : caller_address,
                   run_id, slot, operations[slot].serial, kind);
}

static int write_options(char *b, int slot) {
    struct operation *o = &operations[slot];
    int n = sprintf(b, "OPTIONS sip:%s SIP/2.0\r\n", config.domain);
    n += write_via(b + n, slot, 'o');
    return n + sprintf(b + n, "From: <sip:monitor@%s>;tag=o%x\r\nTo: <sip:monitor@%s>\r\n"
                       "Call-ID: o%x-%x@%s\r\nCSeq: 1 OPTIONS\r\nUser-Agent: generator\r\n"
                       "Content-Length: 0\r\n\r\n", config.domain, o->serial, config.domain, run_id,
                       o->serial, caller.name);
}

static struct credentials *credentials;
static char *registering; /* by user: a refresh REGISTER is waiting for its response */

/* The phone that sends an operation's requests. A call's `user` is the callee. */
static int sender_of(const struct operation *o) { return (o->user + o->is_call) % config.users; }

/* The results of these three functions are valid until the next call of the same function. */

static const char *name_of(int user) {
    static char name[64];
    snprintf(name, sizeof name, "%s%d", prefix, user);
    return name;
}

static const char *caller_of(const struct operation *o) {
    static char name[64];
    if (!config.user_prefix) return "caller";
    snprintf(name, sizeof name, "%s%d", prefix, sender_of(o));
    return name;
}

static const char *dialled_by(const struct operation *o) {
    static char address[160];
    snprintf(address, sizeof address, "%s%d@%s", config.dialled_prefix ? config.dialled_prefix : prefix, o->user,
             config.domain);
    return address;
}

static int makes_calls(void) { return config.mode == CALL_MODE || config.mode == MIX_MODE; }

static int write_register(char *b, int slot) {
    struct operation *o = &operations[slot];
    const char *name = name_of(o->user), *contact = makes_calls() ? callee_address : caller_address;
    int n = sprintf(b, "REGISTER sip:%s SIP/2.0\r\n", config.domain);
    n += write_via(b + n, slot, 'r');
    n += sprintf(b + n, "From: \"Phone %d\" <sip:%s@%s>;tag=r%x\r\nTo: \"Phone %d\" <sip:%s@%s>\r\n"
                 "Call-ID: r%x-%d@%s\r\nCSeq: %u REGISTER\r\nContact: <sip:%s@%s;transport=%s>",
                 o->user, name, config.domain, o->serial, o->user, name, config.domain,
                 earlier_operations < 0 ? run_id : 0, o->user, caller.name, first_cseq + o->serial, name, contact, config.uses_tls ? "tls" : "udp");
    if (config.with_instance)
        n += sprintf(b + n, ";+sip.instance=\"<urn:uuid:5a0bd0e6-11a5-4b2c-8c55-%012x>\"", o->user);
    n += sprintf(b + n, ";expires=3600\r\n");
    if (config.password && (o->challenged || !config.never_reuses_nonces))
        n += write_authorization(b + n, &credentials[o->user], name, "REGISTER", config.domain, run_id);
    return n + sprintf(b + n, "User-Agent: generator\r\n"
                       "Allow: INVITE, ACK, BYE, CANCEL, OPTIONS, NOTIFY\r\nContent-Length: 0\r\n\r\n");
}

static int write_from_and_call_id(char *b, const struct operation *o) {
    return sprintf(b, "From: \"Caller\" <sip:%s@%s>;tag=c%x\r\nCall-ID: c%x-%x@%s\r\n", caller_of(o),
                   config.domain, o->serial, run_id, o->serial, caller.name);
}

/* The last letter of the Via branch: 'i' for a call's first INVITE, 'j' for the one with credentials. */
static char invite_kind(const struct operation *o) { return o->challenged ? 'j' : 'i'; }

static int write_invite(char *b, int slot) {
    struct operation *o = &operations[slot];
    const char *dialled = dialled_by(o);
    int n = sprintf(b, "INVITE sip:%s SIP/2.0\r\n", dialled);
    n += write_via(b + n, slot, invite_kind(o));
    n += write_from_and_call_id(b + n, o);
    n += sprintf(b + n, "To: <sip:%s>\r\nCSeq: %d INVITE\r\nContact: <sip:%s@%s%s>\r\n", dialled,
                 1 + o->challenged, caller_of(o), caller_address, contact_parameters());
    if (o->challenged) {
        struct credentials unchanged = credentials[o->user]; /* a retransmission keeps its nonce count */
        n += write_authorization(b + n, &unchanged, caller_of(o), "INVITE", dialled, run_id);
    }
    return n + sprintf(b + n, "User-Agent: generator\r\nAllow: INVITE, ACK, BYE, CANCEL, OPTIONS\r\n"
                       "Content-Type: application/sdp\r\nContent-Length: %d\r\n\r\n%s",
                       (int)sizeof SDP - 1, SDP);
}

static int write_in_dialog(char *b, int slot, const char *method, int cseq) {
    struct operation *o = &operations[slot];
    int n = sprintf(b, "%s %s SIP/2.0\r\n", method, o->dialog.target);
    n += write_via(b + n, slot, (char)tolower((unsigned char)method[0]));
    n += sprintf(b + n, "%s", o->dialog.routes);
    n += write_from_and_call_id(b + n, o);
    return n + sprintf(b + n, "To: <sip:%s>%s\r\nCSeq: %d %s\r\nUser-Agent: generator\r\n"
                       "Content-Length: 0\r\n\r\n", dialled_by(o), o->dialog.to_tag, cseq + o->challenged, method);
}

static int write_response(char *b, const char *request, const char *status, int with_sdp) {
    int n = begin_response(b, request, status);
    n += sprintf(b + n, "Contact: <sip:callee@%s%s>\r\n", callee_address, contact_parameters());
    return n + end_message(b + n, with_sdp);
}

static int filling = 0;

static void send_request(int slot) {
    struct operation *o = &operations[slot];
    int is_register = !o->is_call && (filling || config.mode != OPTIONS_MODE), n;
    struct channel *sender = is_register ? registrant : &caller;
    char *b = next_buffer(sender);
    if (o->state == HANGING_UP) n = write_in_dialog(b, slot, "BYE", 2);
    else if (o->is_call) n = write_invite(b, slot);
    else n = is_register ? write_register(b, slot) : write_options(b, slot);
    send_message(sender, sender_of(o), n, &config.server);
}

static void start(double due, int user) {
    if (user < 0 || !free_count) { counters.skipped++; return; }
    int slot = free_list[--free_count];
    if (slot > highest) highest = slot;
    operations[slot] = (struct operation){.state = PENDING, .serial = ++serial, .user = user, .due = due,
                                          .sent = now(), .timeout = FIRST_RETRY_MS * 1e-3};
    if (!filling && config.mode != REFRESH_MODE && config.mode != OPTIONS_MODE)
        operations[slot].is_call = config.mode == CALL_MODE || serial % (uint32_t)config.call_every == 0;
    if (config.mode == STORM_MODE) tls_close(user);
    registering[user] = config.mode == REFRESH_MODE;
    send_request(slot);
}

static int in_flight(void) { return OPERATIONS - free_count; }

/* Return the next user without a pending REGISTER (RFC 3261 10.2), or -1 if there is none. */
static int next_user(long *started) {
    /* At a high rate, searching all users for each due operation would leave no time to read the responses. */
    if (config.mode == REFRESH_MODE && in_flight() >= config.users) return -1;
    for (int passed = 0; passed < config.users; passed++) {
        int user = (int)((*started)++ % config.users);
        if (!registering[user]) return user;
    }
    return -1;
}

static void finish(int slot) {
    registering[operations[slot].user] = 0;
    operations[slot].state = FREE;
    free_list[free_count++] = slot;
}

/* Return the operation that a response belongs to, by its Via branch, or -1 if it has ended. */
static int slot_of(const char *message, char *kind) {
    struct text via = header(message, "Via");
    const char *branch = via.at ? strstr(via.at, "branch=z9hG4bK") : NULL;
    unsigned run, slot, number;
    if (!branch || sscanf(branch + 14, "%x.%x.%x.%c", &run, &slot, &number, kind) != 4) return -1;
    if (run != run_id || slot >= OPERATIONS || operations[slot].serial != number) return -1;
    return operations[slot].state == FREE ? -1 : (int)slot;
}

static void hang_up(int slot, double t) {
    struct operation *o = &operations[slot];
    o->state = HANGING_UP;
    o->sent = o->hung_up = t;
    o->timeout = FIRST_RETRY_MS * 1e-3;
    mix.byes++;
    send_request(slot);
}

/* The established calls in the order in which they were answered, and so will end. */
static int established[OPERATIONS];
static unsigned established_head, established_tail;

/* Hang up the calls that have lasted long enough. Return the seconds until the next one, at most 1. */
static double hang_up_due_calls(double t) {
    for (; established_head != established_tail; established_head++) {
        int slot = established[established_head % OPERATIONS];
        if (operations[slot].state != ESTABLISHED) continue;
        if (t < operations[slot].sent + config.hold) return operations[slot].sent + config.hold - t;
        hang_up(slot, t);
    }
    return 1;
}

/* A failure is acknowledged hop by hop, with the branch of the INVITE. */
static void acknowledge_failure(int slot, const char *response, char kind) {
    struct operation *o = &operations[slot];
    struct text to = header(response, "To");
    char *b = next_buffer(&caller);
    int n = sprintf(b, "ACK sip:%s SIP/2.0\r\n", dialled_by(o));
    n += write_via(b + n, slot, kind);
    n += write_from_and_call_id(b + n, o);
    n += sprintf(b + n, "To: %.*s\r\nCSeq: %d ACK\r\nContent-Length: 0\r\n\r\n", to.length,
                 to.at ? to.at : "", kind == 'j' ? 2 : 1);
    send_message(&caller, sender_of(o), n, &config.server);
}

/* The 407 to a call's first INVITE: ACK each copy, and send credentials after the first. */
static void on_call_challenged(int slot, const char *response, double t) {
    struct operation *o = &operations[slot];
    acknowledge_failure(slot, response, 'i');
    if (o->challenged) return;
    if (!store_challenge(&credentials[o->user], caller_of(o), config.password, response)) fail("407 without challenge");
    o->challenged = 1;
    o->sent = t;
    o->timeout = FIRST_RETRY_MS * 1e-3;
    counters.challenged++;
    send_request(slot);
}

/* The 200 to an INVITE: ACK each copy, and hang up after the first. */
static void on_answer(int slot, const char *answer, double t) {
    struct operation *o = &operations[slot];
    int first = o->state == PENDING;
    if (first && !store_dialog(&o->dialog, answer)) { counters.refused++; finish(slot); return; }
    char *b = next_buffer(&caller);
    send_message(&caller, sender_of(o), write_in_dialog(b, slot, "ACK", 1), &config.server);
    if (!first) return;
    record(&setup, t - o->due);
    if (o->due > settled_at) record(&settled_setup, t - o->due);
    o->sent = t;
    o->state = ESTABLISHED;
    if (config.leaves_calls_up) { counters.done++; finish(slot); }
    else if (config.hold > 0) established[established_tail++ % OPERATIONS] = slot;
    else hang_up(slot, t);
}

static void handle_caller(const char *message, double t) {
    char kind = 0;
    int status = status_of(message), slot = slot_of(message, &kind);
    if (slot < 0 || status < 200) return;
    struct operation *o = &operations[slot];
    int is_invite = kind == 'i' || kind == 'j';
    if (status == 407 && kind == 'i' && config.password && config.user_prefix) {
        on_call_challenged(slot, message, t);
    } else if (status == 401 && config.password && !o->challenged &&
        store_challenge(&credentials[o->user], name_of(o->user), config.password, message)) {
        *o = (struct operation){.state = PENDING, .serial = ++serial, .user = o->user, .due = o->due, .sent = t,
                                .timeout = FIRST_RETRY_MS * 1e-3, .challenged = 1};
        counters.challenged++;
        send_request(slot);
    } else if (status >= 300) {
        counters.refused++;
        counters.errors[status < 700 ? status : 0]++;
        if (load_ended_at > 0 && o->due > load_ended_at) calm_after = o->due - load_ended_at;
        if (is_invite) acknowledge_failure(slot, message, kind);
        if (o->state == PENDING) *(o->is_call ? &mix.calls_refused : &mix.refreshes_refused) += 1;
        finish(slot);
    } else if (is_invite) {
        on_answer(slot, message, t);
    } else if (o->state == PENDING || kind == 'b') {
        counters.done++;
        record(&latency, t - o->due);
        if (kind == 'b') {
            mix.byes_answered++;
            record(&byes, t - o->hung_up);
        } else {
            mix.refreshes++;
            record(&refreshes, t - o->due);
            if (o->due > settled_at) record(&settled_refreshes, t - o->due);
        }
        if (o->is_call) mix.calls++;
        if (!load_ended_at || o->due < load_ended_at) ++*(o->is_call ? &before_recovery.calls : &before_recovery.refreshes);
        if (o->retransmitted) mix.admitted_late++;
        finish(slot);
    }
}

static void handle_callee(int phone, const char *message, const struct sockaddr_in *from) {
    if (!strncmp(message, "INVITE ", 7)) {
        send_message(&callee, phone, write_response(next_buffer(&callee), message, "180 Ringing", 0), from);
        send_message(&callee, phone, write_response(next_buffer(&callee), message, "200 OK", 1), from);
    } else if (!strncmp(message, "BYE ", 4)) {
        send_message(&callee, phone, write_response(next_buffer(&callee), message, "200 OK", 0), from);
    } else if (registrant == &callee || config.uses_tls) {
        handle_caller(message, now());
    }
}

static void on_tls_message(int phone, const char *message) { handle_callee(phone, message, NULL); }

static void retry(double t) {
    /* A mix gives up sooner, because unanswered operations would use up the slots.
     * A BYE gets the full timeout, because an established call must end. */
    double timeout = config.mode == MIX_MODE && !filling ? MIX_GIVE_UP_MS * 1e-3 : GIVE_UP_MS * 1e-3;
    for (int slot = 0; slot <= highest; slot++) {
        struct operation *o = &operations[slot];
        if (o->state == FREE || o->state == ESTABLISHED || t < o->sent + o->timeout) continue;
        if (t > (o->state == HANGING_UP ? o->hung_up + GIVE_UP_MS * 1e-3 : o->due + timeout)) { counters.gave_up++; finish(slot); continue; }
        if (config.uses_tls) continue;
        o->sent = t;
        o->timeout *= 2;
        counters.resent++;
        o->retransmitted += o->state == PENDING;
        if (load_ended_at > 0 && o->due > load_ended_at) calm_after = o->due - load_ended_at;
        send_request(slot);
    }
}

/* ---- the loop ---- */

static void exchange_datagrams(const struct timespec *timeout) {
    struct pollfd sockets[2] = {{caller.fd, POLLIN, 0}, {callee.fd, POLLIN, 0}};
    flush(&caller);
    flush(&callee);
    ppoll(sockets, 2, timeout, NULL);
    int n = receive(&callee);
    for (int i = 0; i < n; i++) handle_callee(0, callee.in[i], &callee.from[i]);
    flush(&callee);
    n = receive(&caller);
    double t = now();
    for (int i = 0; i < n; i++) handle_caller(caller.in[i], t);
}

static void run_iteration(double wait, double *last_retry) {
    double next_bye = hang_up_due_calls(now());
    if (next_bye < wait) wait = next_bye;
    long ns = wait < 0 ? 0 : (long)(wait * 1e9);
    struct timespec timeout = {0, ns > 5000000 ? 5000000 : ns};
    if (!config.uses_tls) exchange_datagrams(&timeout);
    else if (ppoll(&(struct pollfd){tls.epoll_fd, POLLIN, 0}, 1, &timeout, NULL) > 0) tls_receive(on_tls_message);
    double t = now();
    if (t > *last_retry + 0.05) { *last_retry = t; retry(t); }
}

/* Run one operation for every phone: a REGISTER if `registers`, or else that of the mode. */
static void run_once_per_user(int registers) {
    double last_retry = now(), deadline = now() + 120;
    filling = registers;
    for (int next = 0; (next < config.users || in_flight()) && now() < deadline;) {
        while (next < config.users && in_flight() < config.window) start(now(), next++);
        run_iteration(0.005, &last_retry);
    }
    filling = 0;
}

static void run_timed_load(void) {
    double started_at = now(), end = started_at + config.seconds, last_retry = started_at;
    long started = earlier_operations < 0 ? 0 : earlier_operations, paced = 0;
    double rate = config.rate, base = started_at, stop = config.rate_after > 0 ? end + RECOVERY_S : end;
    settled_at = started_at + SETTLING_S;
    for (double t = started_at; t < stop || in_flight(); t = now()) {
        double wait = 0.005;
        if (t > stop + config.hold + GIVE_UP_MS * 1e-3 + 2) break;
        if (t >= end && !load_ended_at) {
            load_ended_at = base = end;
            rate = config.rate_after;
            paced = 0;
        }
        if (t < stop && rate > 0) {
            double due;
            while ((due = base + (double)paced / rate) <= t) {
                if (t - due > worst_lag) worst_lag = t - due;
                start(due, next_user(&started));
                paced++;
            }
            wait = due - t;
        } else if (t < end) {
            for (int user; in_flight() < config.window && (user = next_user(&started)) >= 0;) start(t, user);
        }
        run_iteration(wait, &last_retry);
    }
}

static void report(double elapsed, double server_cpu, double own_cpu) {
    printf("{\"mode\": \"%s\", \"done\": %ld, \"seconds\": %.3f, \"per_second\": %.1f, "
           "\"server_cpu_us\": %.3f, \"server_cpu_share\": %.3f, \"generator_cpu_share\": %.3f, ",
           mode_names[config.mode], counters.done, elapsed, (double)counters.done / elapsed,
           counters.done ? server_cpu * 1e6 / (double)counters.done : 0.0, server_cpu / elapsed,
           own_cpu / elapsed);
    const struct histogram *h = &latency;
    printf("\"p50_ms\": %.3f, \"p99_ms\": %.3f, \"p999_ms\": %.3f, \"max_ms\": %.3f, ",
           quantile_ms(h, .5), quantile_ms(h, .99), quantile_ms(h, .999), h->worst * 1e3);
    if (config.mode == CALL_MODE)
        printf("\"setup_p50_ms\": %.3f, \"setup_p99_ms\": %.3f, ", quantile_ms(&setup, .5),
               quantile_ms(&setup, .99));
    if (config.mode == MIX_MODE)
        printf("\"setup_p50_ms\": %.3f, \"setup_p99_ms\": %.3f, \"refresh_p50_ms\": %.3f, \"refresh_p99_ms\": %.3f, "
               "\"bye_p50_ms\": %.3f, \"bye_p99_ms\": %.3f, \"calls\": %ld, \"refreshes\": %ld, \"byes\": %ld, "
               "\"byes_answered\": %ld, \"calls_refused\": %ld, \"refreshes_refused\": %ld, "
               "\"admitted_late\": %ld, \"generator_lag_ms\": %.1f, \"calm_after_s\": %.2f, "
               "\"settled_setup_p99_ms\": %.3f, \"settled_refresh_p99_ms\": %.3f, "
               "\"calls_before_recovery\": %ld, \"refreshes_before_recovery\": %ld, ",
               quantile_ms(&setup, .5), quantile_ms(&setup, .99), quantile_ms(&refreshes, .5),
               quantile_ms(&refreshes, .99), quantile_ms(&byes, .5), quantile_ms(&byes, .99), mix.calls,
               mix.refreshes, mix.byes, mix.byes_answered, mix.calls_refused, mix.refreshes_refused,
               mix.admitted_late, worst_lag * 1e3, calm_after, quantile_ms(&settled_setup, .99),
               quantile_ms(&settled_refreshes, .99), before_recovery.calls, before_recovery.refreshes);
    printf("\"challenged\": %ld, ", counters.challenged);
    printf("\"resent\": %ld, \"gave_up\": %ld, \"refused\": %ld, \"skipped\": %ld, \"statuses\": {",
           counters.resent, counters.gave_up, counters.refused, counters.skipped);
    const char *comma = "";
    for (int i = 0; i < 700; i++)
        if (counters.errors[i]) { printf("%s\"%d\": %ld", comma, i, counters.errors[i]); comma = ", "; }
    printf("}}\n");
    fflush(stdout);
}

static void read_options(int argc, char **argv) {
    int mode_index = -1, option;
    for (int i = 0; i < MODES && argc > 1; i++) if (!strcmp(argv[1], mode_names[i])) mode_index = i;
    if (mode_index < 0) fail("the first argument must be options, fill, refresh, call, mix or storm");
    config.mode = (enum mode)mode_index;
    config.server = (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(5060)};
    config.server.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    optind = 2;
    while ((option = getopt(argc, argv, "t:u:d:w:r:p:f:D:a:ic:H:A:CU:n:NKLS:T")) > 0) switch (option) {
        case 't': config.server = parse_server(optarg); break;
        case 'u': config.users = atoi(optarg); break;
        case 'd': config.seconds = atof(optarg); break;
        case 'w': config.window = atoi(optarg); break;
        case 'r': config.rate = atof(optarg); break;
        case 'p': config.root_pid = atoi(optarg); break;
        case 'f': config.first_port = atoi(optarg); break;
        case 'D': config.domain = optarg; break;
        case 'a': config.password = optarg; break;
        case 'i': config.with_instance = 1; break;
        case 'c': config.call_every = atoi(optarg) > 0 ? atoi(optarg) : 1; break;
        case 'A': config.rate_after = atof(optarg); break;
        case 'H': config.hold = atof(optarg); break;
        case 'C': config.never_reuses_nonces = 1; break;
        case 'U': config.user_prefix = optarg; break;
        case 'n': config.dialled_prefix = optarg; break;
        case 'N': config.behind_nat = 1; break;
        case 'K': config.skips_fill = 1; break;
        case 'S': earlier_operations = atol(optarg); break;
        case 'L': config.leaves_calls_up = 1; break;
        case 'T': config.uses_tls = config.behind_nat = 1; break;
        default: exit(2);
    }
    prefix = config.user_prefix ? config.user_prefix : makes_calls() ? "b" : "u";
    if (config.mode == REFRESH_MODE && config.rate <= 0 && config.users < config.window)
        fail("refresh: -w must not exceed -u");
    if (config.mode == STORM_MODE && !config.uses_tls) fail("storm needs -T");
    if (config.uses_tls && config.dialled_prefix) fail("-T has no gateway for -n");
    if (config.users < 1 || config.window < 1 || config.window > OPERATIONS) fail("-u or -w out of range");
}

static double own_cpu(void) {
    struct rusage u;
    getrusage(RUSAGE_SELF, &u);
    return (double)(u.ru_utime.tv_sec + u.ru_stime.tv_sec) +
           (double)(u.ru_utime.tv_usec + u.ru_stime.tv_usec) * 1e-6;
}

/* Register the phones before a measurement, which would be meaningless if that failed. */
static void fill(void) {
    run_once_per_user(1);
    if (counters.gave_up || counters.refused) {
        fprintf(stderr, "filling failed: %ld gave up, %ld refused:", counters.gave_up, counters.refused);
        for (int status = 0; status < 700; status++)
            if (counters.errors[status]) fprintf(stderr, " %ld x %d", counters.errors[status], status);
        fprintf(stderr, "\n");
        exit(2);
    }
    usleep(300000); /* let the server finish the work left from the fill */
}

/* Run the load of the mode and print its results. Return 1 if an operation failed. */
static int measure(void) {
    memset(&counters, 0, sizeof counters);
    memset(&mix, 0, sizeof mix);
    memset(&before_recovery, 0, sizeof before_recovery);
    latency = setup = refreshes = byes = settled_setup = settled_refreshes = (struct histogram){0};
    load_ended_at = 0;
    double before = tree_cpu(config.root_pid), own_before = own_cpu(), started_at = now();
    if (config.mode == FILL_MODE || config.leaves_calls_up) run_once_per_user(config.mode == FILL_MODE);
    else if (config.mode != STORM_MODE) run_timed_load();
    else if (config.seconds > 0) run_once_per_user(1);
    double elapsed = now() - started_at;
    report(elapsed, tree_cpu(config.root_pid) - before, own_cpu() - own_before);
    return counters.gave_up || counters.refused || counters.skipped;
}

int main(int argc, char **argv) {
    struct timespec wall;
    errno = 0;
    read_options(argc, argv);
    clock_gettime(CLOCK_REALTIME, &wall);
    run_id = (uint32_t)(wall.tv_sec * 1000 + wall.tv_nsec / 1000000);
    first_cseq = (uint32_t)((earlier_operations < 0 ? wall.tv_sec : 4 * earlier_operations) & 0x3fffffff);
    credentials = calloc((size_t)config.users, sizeof *credentials);
    registering = calloc((size_t)config.users, 1);
    if (!credentials || !registering) fail("too many users");
    if (config.uses_tls) {
        tls_init(config.users, &config.server);
        strcpy(caller.name, "192.168.1.17"); /* for the Call-IDs */
    } else {
        open_channel(&caller, "127.0.0.1", config.first_port);
        open_channel(&callee, config.dialled_prefix ? "127.0.0.2" : "127.0.0.1", config.first_port + 1);
    }
    caller_address = config.behind_nat ? "192.168.1.17:5062" : caller.name;
    callee_address = config.behind_nat && !config.dialled_prefix ? "192.168.1.18:5062" : callee.name;
    registrant = config.behind_nat && makes_calls() && !config.dialled_prefix ? &callee : &caller;
    for (int i = OPERATIONS; i--;) free_list[free_count++] = i;
    if (config.mode != OPTIONS_MODE && config.mode != FILL_MODE && !config.skips_fill) fill();
    int has_failed = measure();
    while (config.uses_tls && scanf("%lf", &config.seconds) == 1) has_failed |= measure();
    return has_failed;
}

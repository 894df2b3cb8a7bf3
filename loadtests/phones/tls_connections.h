/* One TLS connection per phone, for the load generators. Include sip_load.h first.
 *
 * Each phone has its own address in 127.1.0.0/16 and connects when it first sends. It offers one protocol version,
 * group and cipher, and resumes no session, so that all servers do the same cryptography.
 * A lost connection ends the program, because the measurement would be meaningless.
 */
#include <netinet/tcp.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <signal.h>
#include <sys/epoll.h>
#include <sys/resource.h>

enum { FIRST_PHONE_ADDRESS = 0x7f010001, MAX_TLS_RECORD = 16384 };

struct tls_connection {
    SSL *ssl;            /* NULL until the phone connects */
    char *first_message; /* waits for the end of the handshake */
    char *partial_input; /* the start of a message, or NULL */
};
typedef void (*tls_message_handler)(int phone, const char *message);

static struct { SSL_CTX *context; struct tls_connection *connections; struct sockaddr_in server; int epoll_fd; } tls;
static long tls_pongs; /* responses to CRLF keepalives (RFC 5626 3.5.1) */

static inline void tls_fail(const char *what) {
    ERR_print_errors_fp(stderr);
    fail(what);
}

static inline void tls_init(int phones, const struct sockaddr_in *server) {
    struct rlimit files;
    getrlimit(RLIMIT_NOFILE, &files);
    files.rlim_cur = files.rlim_max;
    setrlimit(RLIMIT_NOFILE, &files);
    signal(SIGPIPE, SIG_IGN);
    tls.server = *server;
    tls.epoll_fd = epoll_create1(EPOLL_CLOEXEC);
    tls.connections = calloc((size_t)phones, sizeof *tls.connections);
    tls.context = SSL_CTX_new(TLS_client_method());
    if (!tls.connections || !tls.context || !SSL_CTX_set_min_proto_version(tls.context, TLS1_3_VERSION) ||
        !SSL_CTX_set_ciphersuites(tls.context, "TLS_AES_256_GCM_SHA384") ||
        !SSL_CTX_set1_groups_list(tls.context, "X25519")) tls_fail("cannot set up TLS");
    SSL_CTX_set_mode(tls.context, SSL_MODE_RELEASE_BUFFERS);
    SSL_CTX_set_read_ahead(tls.context, 1);
}

static inline void tls_watch(int phone, int operation, uint32_t events) {
    struct epoll_event event = {.events = events, .data.u32 = (uint32_t)phone};
    if (epoll_ctl(tls.epoll_fd, operation, SSL_get_fd(tls.connections[phone].ssl), &event)) fail("epoll_ctl");
}

static inline void tls_connect(int phone) {
    struct sockaddr_in local = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(FIRST_PHONE_ADDRESS + (uint32_t)phone)};
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (fd < 0 || bind(fd, (struct sockaddr *)&local, sizeof local)) fail("cannot open a phone's socket");
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    if (connect(fd, (struct sockaddr *)&tls.server, sizeof tls.server) && errno != EINPROGRESS) fail("connect");
    SSL *ssl = tls.connections[phone].ssl = SSL_new(tls.context);
    if (!ssl || !SSL_set_fd(ssl, fd)) tls_fail("SSL_new");
    tls_watch(phone, EPOLL_CTL_ADD, EPOLLOUT);
}

/* Close a phone's connection. A reset would be unfair to Kamailio, which logs each one. */
static inline void tls_close(int phone) {
    struct tls_connection *c = &tls.connections[phone];
    if (!c->ssl) return;
    if (!c->first_message) SSL_shutdown(c->ssl);
    close(SSL_get_fd(c->ssl));
    SSL_free(c->ssl);
    free(c->first_message);
    free(c->partial_input);
    *c = (struct tls_connection){0};
}

static inline void tls_send(int phone, const char *message, int length) {
    struct tls_connection *c = &tls.connections[phone];
    if (!c->ssl) {
        c->first_message = strndup(message, (size_t)length);
        tls_connect(phone);
    } else if (SSL_write(c->ssl, message, length) != length) {
        tls_fail("cannot write to a connection");
    }
}

static inline void tls_continue_handshake(int phone) {
    struct tls_connection *c = &tls.connections[phone];
    int result = SSL_connect(c->ssl);
    if (result == 1) {
        tls_send(phone, c->first_message, (int)strlen(c->first_message));
        free(c->first_message);
        c->first_message = NULL;
    } else if (SSL_get_error(c->ssl, result) != SSL_ERROR_WANT_READ) {
        tls_fail("TLS handshake failed");
    }
}

/* Pass each complete message in `input` to the handler, and return what follows the last one. */
static inline char *split_messages(int phone, char *input, tls_message_handler on_message) {
    for (;;) {
        tls_pongs += *input == '\r';
        input += strspn(input, "\r\n");
        char *blank_line = strstr(input, "\r\n\r\n");
        if (!blank_line) return input;
        struct text length = header(input, "Content-Length");
        size_t rest = 4 + (length.at ? strtoul(length.at, NULL, 10) : 0);
        if (strlen(blank_line) < rest) return input;
        on_message(phone, input);
        input = blank_line + rest;
    }
}

static inline void tls_read(int phone, tls_message_handler on_message) {
    static char input[MAX_DATAGRAM + MAX_TLS_RECORD + 1];
    struct tls_connection *c = &tls.connections[phone];
    do {
        char *end = stpcpy(input, c->partial_input ? c->partial_input : "");
        int n = SSL_read(c->ssl, end, MAX_TLS_RECORD);
        if (n <= 0 && SSL_get_error(c->ssl, n) == SSL_ERROR_WANT_READ) return;
        if (n <= 0) tls_fail("the server closed a connection");
        end[n] = 0;
        const char *rest = split_messages(phone, input, on_message);
        if (strlen(rest) > MAX_DATAGRAM) fail("message too long");
        free(c->partial_input);
        c->partial_input = *rest ? strdup(rest) : NULL;
    } while (SSL_has_pending(c->ssl));
}

/* Continue the handshakes and read the messages that are ready. Poll `tls.epoll_fd` to wait for some. */
static inline void tls_receive(tls_message_handler on_message) {
    struct epoll_event events[BATCH];
    int count = epoll_wait(tls.epoll_fd, events, BATCH, 0);
    for (int i = 0; i < count; i++) {
        int phone = (int)events[i].data.u32;
        if (events[i].events & EPOLLOUT) tls_watch(phone, EPOLL_CTL_MOD, EPOLLIN);
        if (tls.connections[phone].first_message) tls_continue_handshake(phone);
        else tls_read(phone, on_message);
    }
}

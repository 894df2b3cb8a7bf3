/* What the load generators need for calls: an SDP, responses, and the caller's view of a dialog.
 * Include it after sip_load.h. */

static const char SDP[] =
    "v=0\r\no=- 4711 4711 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\n"
    "m=audio 40000 RTP/AVP 0 8 101\r\na=rtpmap:0 PCMU/8000\r\na=rtpmap:8 PCMA/8000\r\n"
    "a=rtpmap:101 telephone-event/8000\r\na=fmtp:101 0-15\r\na=sendrecv\r\n";

/* Write the status line and the headers that a response copies from its request. */
static inline int begin_response(char *b, const char *request, const char *status) {
    int n = sprintf(b, "SIP/2.0 %s\r\n", status);
    n += copy_headers(b + n, request, "Via");
    n += copy_headers(b + n, request, "Record-Route");
    n += copy_headers(b + n, request, "From");
    struct text to = header(request, "To");
    int tagged = to.at && memmem(to.at, (size_t)to.length, ";tag=", 5);
    n += sprintf(b + n, "To: %.*s%s\r\n", to.length, to.at ? to.at : "", tagged ? "" : ";tag=callee");
    n += copy_headers(b + n, request, "Call-ID");
    return n + copy_headers(b + n, request, "CSeq");
}

/* Write the last headers of a message, and its body. */
static inline int end_message(char *b, int with_sdp) {
    if (!with_sdp) return sprintf(b, "Content-Length: 0\r\n\r\n");
    return sprintf(b, "Content-Type: application/sdp\r\nContent-Length: %d\r\n\r\n%s", (int)sizeof SDP - 1, SDP);
}

struct dialog { char to_tag[128], target[768], routes[1024]; };

/* Route set of the caller: Record-Route values in reverse order (RFC 3261 12.1.2). */
static inline void store_routes(struct dialog *d, const char *answer) {
    struct text values[8];
    int count = 0, n = 0;
    for (struct text line = header(answer, "Record-Route"); line.at; line = header(line.at, "Record-Route")) {
        const char *at = line.at, *end = line.at + line.length;
        while (at < end && count < 8) {
            const char *close = memchr(at, '>', (size_t)(end - at));
            const char *comma = close ? memchr(close, ',', (size_t)(end - close)) : NULL;
            values[count++] = (struct text){at, (int)((comma ? comma : end) - at)};
            for (at = comma ? comma + 1 : end; at < end && *at == ' ';) at++;
        }
    }
    d->routes[0] = 0;
    while (count-- && n < (int)sizeof d->routes)
        n += snprintf(d->routes + n, sizeof d->routes - (size_t)n, "Route: %.*s\r\n", values[count].length,
                      values[count].at);
}

/* Store what the 2xx to an INVITE says about its dialog. Return 0 if it lacks a Contact or a To tag. */
static inline int store_dialog(struct dialog *d, const char *answer) {
    struct text contact = header(answer, "Contact"), to = header(answer, "To");
    const char *open = contact.at ? memchr(contact.at, '<', (size_t)contact.length) : NULL;
    const char *close = open ? strchr(open, '>') : NULL;
    const char *tag = to.at ? memmem(to.at, (size_t)to.length, ";tag=", 5) : NULL;
    if (!close || !tag) return 0;
    snprintf(d->target, sizeof d->target, "%.*s", (int)(close - open - 1), open + 1);
    snprintf(d->to_tag, sizeof d->to_tag, "%.*s", (int)(to.at + to.length - tag), tag);
    store_routes(d, answer);
    return 1;
}

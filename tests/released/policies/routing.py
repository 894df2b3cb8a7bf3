"""The default routing policy, which follows OpenSIPS' default script step by step.

`on_request` is called once for each new request. The core handles retransmissions, CANCEL, ACK and
responses, and follows RFC 3261 §16 for anything the policy does not decide. Edit this file, or copy
it and set `[routing] script` to your copy.
"""

from proxy.routing.request import Request

FROM_ANYBODY = ("INVITE", "MESSAGE", "OPTIONS", "PUBLISH", "SUBSCRIBE")


async def on_request(request: Request) -> None:
    """Route a new SIP request."""
    method = request.method
    # Max-Forwards is exhausted: accept the request only if it ends at this server.
    if request.last_hop and not (method in ("REGISTER", "OPTIONS") and request.is_for_us):
        request.reply(483, "Too Many Hops")
        return

    # BLF subscriptions (requires [dialog]).
    if method == "SUBSCRIBE" and await request.watch():
        return

    # Forward in-dialog requests that carry our Record-Route, with NAT traversal.
    if request.in_dialog:
        if not request.came_by_our_route:
            if not request.take_report():
                request.reply(404, "Not here")
        elif method == "REFER" and not request.other_side.takes("REFER"):
            if call := await request.transfer():  # the other party cannot handle REFER
                await on_request(call)
        else:
            request.relay()
        return

    # Do not act as an open relay: the caller or the callee must be local.
    for_us = method == "REGISTER" or request.is_for_us
    if not for_us and not request.is_from_us:
        request.reply(403, "Relay Forbidden")
        return

    # Reject preloaded routes, except a Route to this server (outbound proxy).
    if request.has_route:
        request.reply(403, "Preload Route denied")
        return

    # OPTIONS ping from a phone, a trunk or a monitoring system.
    if method == "OPTIONS" and for_us and not request.uri.user:
        request.reply(200)
        return

    # With [auth], local users must authenticate. On failure, a response has already been sent.
    if request.must_authenticate and await request.authorize() is None:
        return

    if method == "REGISTER":
        request.save()
        return

    # Accept identity headers only from trusted sources in the `address` table.
    if request.has_identity and request.source_group < 0:
        request.remove_identity()

    if method != "MESSAGE":
        request.record_route()
    if not for_us:  # from a local user to another domain
        request.add_header(b"P-hint", b"outbound")
        request.relay()
        return

    bring_to_phones(request)


def bring_to_phones(request: Request) -> None:
    """Route a request to the contacts of a local user."""
    # Only users of the same domain and sources in the `address` table may make a phone reboot,
    # place a call or auto-answer.
    if not request.is_from_colleague and request.source_group < 0:
        if request.method not in FROM_ANYBODY:
            request.reply(403, f"{request.method.title()} Forbidden")
            return
        request.remove_auto_answer()

    if request.method != "INVITE" and is_seen_to(request):
        return

    if not request.uri.user:  # the Request-URI has no user part
        request.reply(484, "Address Incomplete")
        return

    targets = request.lookup()
    if targets:
        request.relay(targets)
    elif request.is_registered:  # registered, but the connection is down
        request.reply(480)
    else:
        request.reply(404, "Not Found")


def is_seen_to(request: Request) -> bool:
    """Handle PUBLISH, SUBSCRIBE and REFER; return False for any other method."""
    if request.method in ("PUBLISH", "SUBSCRIBE"):
        if not request.take_report():  # call quality report
            request.reply(489)  # no other event package is supported
        return True

    if request.method == "REFER":  # do not fork: only one phone should place the call
        request.relay(request.lookup()[:1])
        return True
    return False

"""The default routing policy, which follows OpenSIPS' default script.

The server itself handles retransmissions, CANCEL, ACK, in-dialog requests, Record-Route, preloaded
routes, OPTIONS pings and transfers: see docs/policy.md. Edit this file, or copy it and set
`[routing] script` to your copy.
"""

import sipherd

METHODS_OPEN_TO_ANY_SENDER = ("INVITE", "MESSAGE", "OPTIONS", "PUBLISH", "SUBSCRIBE")


@sipherd.on_request("REGISTER")
async def register(request: sipherd.Request) -> None:
    """Store a phone's contacts. With [auth], it must authenticate first."""
    if not request.must_authenticate or await request.authorize():
        request.save()


@sipherd.on_request("SUBSCRIBE")
async def subscribe(request: sipherd.Request) -> None:
    """Accept a BLF subscription (requires [dialog]), and route any other SUBSCRIBE."""
    if not await request.accept_subscription():
        await route(request)


@sipherd.on_request()
async def route(request: sipherd.Request) -> None:
    """Route an initial request that has no handler of its own, such as an INVITE or MESSAGE."""
    # Do not act as an open relay: the caller or the callee must be local.
    for_us = request.is_for_us
    if not for_us and not request.is_from_us:
        request.reply(403, "Relay Forbidden")
        return

    # With [auth], local users must authenticate. On failure, a response has already been sent.
    if request.must_authenticate and not await request.authorize():
        return

    if not for_us:  # from a local user to another domain
        request.headers.add("P-hint", "outbound")
        request.relay()
        return

    # Only users of the same domain and sources in the `address` table may make a phone reboot,
    # place a call or auto-answer.
    method = request.method
    if not request.is_same_domain and request.source_group is None:
        if method not in METHODS_OPEN_TO_ANY_SENDER:
            request.reply(403, f"{method.title()} Forbidden")
            return
        request.remove_auto_answer()

    if method in {"PUBLISH", "SUBSCRIBE"}:
        if not request.accept_quality_report():
            request.reply(489)  # no other event package is supported
    elif method == "REFER":  # do not fork: only one phone should place the call
        request.relay(request.lookup()[:1])
    elif contacts := request.lookup():
        request.relay(contacts)
    elif not request.uri.user:
        request.reply(484, "Address Incomplete")
    elif request.is_registered:  # registered, but the connection is down
        request.reply(480)
    else:
        request.reply(404, "Not Found")

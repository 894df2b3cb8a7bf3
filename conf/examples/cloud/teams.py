"""Connects Microsoft Teams Direct Routing to a carrier. Not tried with Teams itself."""

from proxy.routing.request import Request


async def on_request(request: Request) -> None:
    """Route a new SIP request."""
    sender = request.gateway
    is_from_teams = sender is not None and sender.name.startswith("teams")
    if is_from_teams and request.transport != "tls":  # a UDP source address can be forged
        request.reply(403)
    elif request.in_dialog:
        if not request.came_by_our_route:
            request.reply(404, "Not here")
        elif request.method != "REFER":
            request.relay()
        elif not is_from_teams:
            request.reply(403, "Transfer Forbidden")
        elif call := await request.transfer():
            # Teams expects the new INVITE back, with its Refer-To as the Request-URI.
            call.record_route()
            call.anchor_media("rtp", "srtp")
            await call.relay_to("teams")
    elif sender is None or request.has_route:
        request.reply(403)
    elif request.method == "OPTIONS":
        request.reply(200)
    elif request.method != "INVITE":
        request.reply(405, headers=b"Allow: INVITE, ACK, CANCEL, BYE, OPTIONS\r\n")
    elif is_from_teams:
        request.record_route()
        request.anchor_media("srtp", "rtp")
        await request.relay_to("carrier")
    else:
        request.record_route()
        request.anchor_media("rtp", "srtp")
        await request.relay_to("teams")

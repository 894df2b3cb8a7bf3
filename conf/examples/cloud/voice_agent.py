"""Sends a carrier's calls to a hosted voice agent. Not tried with a real service."""

from proxy.routing.request import Request

# A caller can talk the agent into a transfer, so only these numbers are allowed as its target.
STAFF_NUMBERS = {b"+4930123456"}


async def on_request(request: Request) -> None:
    """Route a new SIP request."""
    sender = request.gateway.name if request.gateway else ""
    if request.in_dialog:
        if not request.came_by_our_route:
            request.reply(404, "Not here")
        elif request.method != "REFER":
            request.relay()
        elif sender != "agent":
            request.reply(403, "Transfer Forbidden")
        elif call := await request.transfer():
            await call_staff(call)
    elif not sender or request.has_route:
        request.reply(403)
    elif request.method == "OPTIONS":
        request.reply(200)
    elif request.method == "INVITE" and sender == "carrier":
        request.record_route()
        request.anchor_media("rtp", "srtp")
        await request.relay_to("agent")  # To tells the agent which number was dialled
    else:
        request.reply(403)


async def call_staff(call: Request) -> None:
    """Route the INVITE with which the agent transfers its caller."""
    if call.uri.user in STAFF_NUMBERS:
        call.record_route()
        await call.relay_to("carrier")
    else:
        call.reply(403, "Transfer Target Forbidden")

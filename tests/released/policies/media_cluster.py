"""Load balancing: send each call to the media server with the most relative free capacity.

All calls to a conference room use the room name as their key, so they reach the same server.
"""

from proxy.routing.request import Request

ROOMS = b"room-"


async def on_request(request: Request) -> None:
    """Route a new SIP request."""
    if request.in_dialog:
        if request.came_by_our_route:
            request.relay()
        else:
            request.reply(404, "Not here")
    elif request.method == "OPTIONS" and not request.uri.user:
        request.reply(200)
    elif request.method != "INVITE":
        request.reply(405, headers=b"Allow: INVITE, ACK, CANCEL, BYE, OPTIONS\r\n")
    elif request.has_route or not request.is_for_us:
        request.reply(403, "Relay Forbidden")
    else:
        request.record_route()
        user = request.uri.user
        await request.relay_to("media", key=user if user.startswith(ROOMS) else None)

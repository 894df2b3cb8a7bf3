"""Load balancing: send each call to the media server with the most relative free capacity.

All calls to a conference room use the room name as their key, so they reach the same server.
"""

import sipherd

CONFERENCE_ROOM_PREFIX = "room-"


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    """Send a call to a media server."""
    if request.is_for_us:
        user = request.uri.user
        await request.relay_to("media", key=user if user.startswith(CONFERENCE_ROOM_PREFIX) else None)
    else:
        request.reply(403, "Relay Forbidden")


@sipherd.on_in_dialog("REFER")
async def refer(request: sipherd.Request) -> None:
    """Leave transfers to the media servers."""
    request.relay()

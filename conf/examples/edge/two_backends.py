"""An edge proxy in front of two PBXs, which authenticate and register the phones."""

from proxy.routing.request import Request


async def on_request(request: Request) -> None:
    """Route a new SIP request."""
    if request.in_dialog:
        if request.came_by_our_route:
            request.relay()
        else:
            request.reply(404, "Not here")
        return
    has_route_to_us = bool(request.message.named(b"Route"))
    if request.method == "OPTIONS" and not request.uri.user and not has_route_to_us:
        request.reply(200)  # a keepalive of a phone, or a health check of a PBX
    elif request.gateway and has_route_to_us:  # a PBX reaches one of its phones along the Path
        request.record_route()
        request.relay()
    elif request.gateway:
        request.reply(404, "No Path")
    elif request.has_route or not request.is_for_us:
        request.reply(403, "Relay Forbidden")
    else:
        if request.method == "REGISTER":
            request.add_path()
        else:
            request.record_route()
        await request.relay_to("pbx")  # each user stays on one PBX

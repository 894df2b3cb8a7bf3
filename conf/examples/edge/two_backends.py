"""An edge proxy in front of two PBXs, which authenticate and register the phones."""

import sipherd


# A PBX sends more than one Route if the phone's REGISTER already had a Path.
@sipherd.on_request(preloaded_route=True)
async def forward(request: sipherd.Request) -> None:
    """Forward the phones' requests to a PBX, and a PBX's requests to its phones."""
    if request.gateway and "Route" in request.headers:  # the Path leads to the phone
        request.relay()
    elif request.gateway:  # Asterisk often omits the Path
        request.relay(request.lookup())
    elif request.has_route or not request.is_for_us:
        request.reply(403, "Relay Forbidden")
    else:
        if request.method == "REGISTER":
            request.add_path()
        await request.relay_to("pbx")  # each user stays on one PBX


@sipherd.on_request("OPTIONS", preloaded_route=True)
async def ping(request: sipherd.Request) -> None:
    """Respond to keepalives and health checks, but forward a PBX's ping of a phone."""
    if request.uri.user or "Route" in request.headers:
        await forward(request)
    else:
        request.reply(200)


@sipherd.on_in_dialog("REFER")
async def refer(request: sipherd.Request) -> None:
    """Relay a REFER, because the PBX carries out transfers itself."""
    request.relay()

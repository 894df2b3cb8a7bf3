"""A provider with two carriers for outbound and inbound PSTN calls."""

from proxy.routing.request import Request


async def on_request(request: Request) -> None:
    """Route a new SIP request."""
    if request.in_dialog:
        if not request.came_by_our_route:
            request.reply(404, "Not here")
        elif request.method == "REFER" and not request.other_side.takes("REFER"):
            if call := await request.transfer():  # the other party cannot handle REFER
                await on_request(call)
        else:
            request.relay()
        return
    if request.method == "REGISTER":
        if await request.authorize() is not None:
            request.save()
        return
    if request.method == "OPTIONS" and not request.uri.user:
        request.reply(200)  # OPTIONS ping from a carrier
        return
    if request.method not in ("INVITE", "MESSAGE", "OPTIONS"):  # REFER can make a phone call, and NOTIFY can reboot it
        request.reply(405, headers=b"Allow: INVITE, ACK, CANCEL, BYE, MESSAGE, OPTIONS\r\n")
        return
    if request.has_route or not request.is_for_us:
        request.reply(403, "Relay Forbidden")
        return

    # PSTN calls cost money, so local users must authenticate, even if they withhold their caller
    # ID.
    to_number = request.is_emergency or is_number(request.uri.user)
    is_ours = request.is_from_us or (to_number and request.is_anonymous)
    if is_ours and not request.gateway and await request.authorize() is None:
        return

    request.record_route()
    if not request.is_from_colleague:
        request.remove_auto_answer()
    phones = request.lookup()
    if phones:
        await request.follow(await request.relay(phones))  # follow 3xx call forwarding
    elif request.gateway or not to_number:
        request.reply(404)  # no transit between carriers
    elif not request.is_from_us:
        request.reply(403, "Not from here")
    else:
        way = await request.relay_to("carriers")
        if way.gateway and request.dialog:
            request.dialog.set_variable(b"carrier", way.gateway.name.encode())


def is_number(user: bytes) -> bool:
    """Return True if the user part of a URI is a PSTN number."""
    return user.removeprefix(b"+").isdigit()

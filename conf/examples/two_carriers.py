"""A provider with two carriers for outbound and inbound PSTN calls."""

import sipherd


@sipherd.on_request("REGISTER")
async def register(request: sipherd.Request) -> None:
    """Store the contact of an authenticated phone."""
    if await request.authorize():
        request.save()


# Other methods get 405, because REFER can make a phone call, and NOTIFY can reboot it.
@sipherd.on_request("INVITE", "MESSAGE")
async def route(request: sipherd.Request) -> None:
    """Route to a local user's phones, or to a carrier."""
    if not request.is_for_us:
        request.reply(403, "Relay Forbidden")
        return

    # PSTN calls cost money, so local users must authenticate, even if they withhold their caller
    # ID.
    to_number = request.is_emergency or is_number(request.uri.user)
    is_local_caller = request.is_from_us or (to_number and request.is_anonymous)
    if is_local_caller and not request.gateway and not await request.authorize():
        return

    if phones := request.lookup():
        if not request.transferred_by:
            request.screen_caller_id()
        await request.follow_redirect(await request.relay(phones))  # 3xx call forwarding
    elif request.gateway or not to_number:
        request.reply(404)  # no transit between carriers
    elif request.method != "INVITE" and not request.is_emergency:
        request.reply(404)  # only calls have a CDR
    elif not request.is_from_us:
        request.reply(403, "Not from here")
    else:
        request.screen_caller_id()
        result = await request.relay_to("carriers")
        if result.gateway and request.dialog:
            request.dialog.set_variable("carrier", result.gateway.name)


def is_number(user: str) -> bool:
    """Return True if the user part of a URI is a PSTN number."""
    return user.isascii() and user.removeprefix("+").isdigit()

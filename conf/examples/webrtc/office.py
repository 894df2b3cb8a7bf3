"""Browsers and desk phones in one office, with voicemail, call parking and pickup."""

import sipherd

PARKING_SLOTS = {str(number) for number in range(700, 800)}
PICKUP_PREFIX = "*8"


@sipherd.on_request("REGISTER")
async def register(request: sipherd.Request) -> None:
    """Store the contacts of an authenticated user."""
    if await request.authorize():
        request.save()


@sipherd.on_request("INVITE")
async def call(request: sipherd.Request) -> None:
    """Route a user's call. The calls of transfers and click-to-dial come here too."""
    if not await request.authorize():
        return
    request.screen_caller_id()
    request.anchor_media()  # every call, because any call may later be transferred to a browser
    number = request.uri.user
    if number in PARKING_SLOTS:
        if request.transferred_by or not await request.unpark(number):
            request.park(number)
    elif number.startswith(PICKUP_PREFIX):
        if not await request.pick_up(number.removeprefix(PICKUP_PREFIX)):
            request.reply(404)
    elif not (await request.relay(request.lookup(), timeout=30)).ok and not request.is_emergency:
        await request.relay_to("voicemail")

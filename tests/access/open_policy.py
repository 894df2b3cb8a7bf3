"""A policy that authenticates local senders and then forwards anything, so only the server separates the tenants."""

import sipherd


@sipherd.on_request(preloaded_route=True)
async def route(request):
    is_for_phone = request.headers.get("Expires") == "0"
    if request.method == "SUBSCRIBE" and not is_for_phone and await request.accept_subscription():
        return
    if request.must_authenticate and not await request.authorize():
        return
    number = request.uri.user
    if request.method == "REGISTER":
        request.save()
    elif number.startswith("*8"):
        if not await request.pick_up(number.removeprefix("*8")):
            request.reply(404)
    elif number == "*7" or (number == "701" and request.transferred_by):
        request.park("701")
    elif number == "*9" and request.method == "INVITE":
        await request.forward("+4930555101", by=await request.find_user("+4930555100"))
    elif number == "701":
        if not await request.unpark(number):
            request.reply(404)
    elif request.is_for_us:
        await request.follow_redirect(await request.relay(request.lookup()))
    else:
        request.relay()


@sipherd.on_in_dialog("REFER")
async def refer(request):
    if "+49900" in request.headers["Refer-To"]:
        request.relay()
    else:
        await request.transfer()

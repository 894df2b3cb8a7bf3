"""A provider without subscriber features: our numbers ring phones, then voicemail, and others go to a carrier.

It does the same work as PROVIDER in kamailio.cfg, so the benchmarks compare these two. Earlier releases run it too.
"""

import sipherd

DOMAINS = ("example.com", "example.net")
OURS = "+4930555"  # the prefix of our numbers
MOBILE = ("+4915", "+4916", "+4917")
PARKING = ("701", "702", "703")  # a transfer parks a call there, and dialling retrieves it
CALL_LIMITS = {"+4930555900@example.com": 30}  # PBX accounts need more than two concurrent calls


@sipherd.on_request("REGISTER")
async def register(request):
    if await request.authorize():
        request.save()


@sipherd.on_request("SUBSCRIBE")
async def busy_lamp(request):
    if not await request.accept_subscription():
        request.reply(489)


@sipherd.on_request("INVITE", "MESSAGE")
async def call(request):
    if not request.is_for_us:
        request.reply(403)
    elif request.gateway:
        await route(request, request.uri.user, None)
    elif user := await request.authorize():  # also the user who forwards or transfers a call
        await route(request, request.uri.user, user)


async def route(request, number, user):
    if request.method == "INVITE":
        request.create_dialog("Pp")  # ping both parties, and end the call if one is gone
    request.screen_caller_id()  # users present their own number, or withhold it
    if number.startswith(OURS):
        phones = request.lookup(f"sip:{number}@{user.domain}") if user else []
        if not phones:  # not the caller's tenant, so the call must not switch on a speakerphone
            request.remove_auto_answer()
            phones = [each for domain in DOMAINS for each in request.lookup(f"sip:{number}@{domain}")]
        if not phones:  # a further number of a user or a PBX; this may query the database
            phones = [each for domain in DOMAINS for each in await request.lookup_number(f"sip:{number}@{domain}")]
        result = await request.relay(phones, timeout=25)
        if request.method == "INVITE" and not (await request.follow_redirect(result)).ok:
            await request.relay_to("voicemail")
    elif number in PARKING and request.method == "INVITE":
        if user:
            request.change_uri(host=user.domain)  # the slots of the user's own tenant
        if request.transferred_by or not await request.unpark(number):
            request.park(number)
    elif user is None or request.method == "MESSAGE":
        request.reply(404)  # only calls of our users go to a carrier
    elif request.join_profile("caller", user.aor, limit=CALL_LIMITS.get(user.aor, 2)):
        await request.relay_to("mobile" if number.startswith(MOBILE) else "carriers")
    elif request.is_emergency:  # never rejected, not even if the dialog table is full
        await request.relay_to("carriers")
    else:
        request.reply(486, "Too many calls")

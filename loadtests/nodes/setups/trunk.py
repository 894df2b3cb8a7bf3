"""SIP trunking: PBXs identified by source address call out, with limits and cleaned headers."""

import sipherd

_PBX_GROUP = 1  # in the `address` table
MAX_CALLS = MAX_CPS = 100_000  # per PBX; checked on every call, but never reached
_ASSERTED_IDENTITY = "<sip:+49305550@example.com>"


@sipherd.on_request("INVITE")
async def route_pbx_call(request: sipherd.Request) -> None:
    pbx = request.check_source_address(_PBX_GROUP)
    if pbx is None:
        request.reply(403)
        return
    account = pbx.context_info
    if not request.rate_limit(account, MAX_CPS, "TAILDROP"):
        request.reply(503)
    elif not request.join_profile("account", account, limit=MAX_CALLS):
        request.reply(486)
    else:
        number = request.uri.user
        if number.startswith("00"):
            request.change_uri(user="+" + number[2:])
        elif number.startswith("0"):
            request.change_uri(user="+49" + number[1:])
        del request.headers["User-Agent"]
        request.headers["P-Asserted-Identity"] = _ASSERTED_IDENTITY
        request.headers.add("X-Account", account)
        await request.relay_to("carriers")

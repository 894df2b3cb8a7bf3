"""Sends a carrier's calls to a hosted voice agent. Not tried with a real service."""

import sipherd

# A caller can talk the agent into a transfer, so only these numbers are allowed as its target.
STAFF_NUMBERS = {"+4930123456"}
# Headers in the agent's Refer-To that reach the staff member's system, besides User-to-User.
HANDOVER_HEADERS = ["X-*"]


@sipherd.on_request("OPTIONS")
async def on_options(request: sipherd.Request) -> None:
    """Respond only to the OPTIONS pings of the carrier and the agent."""
    request.reply(200 if request.gateway else 403)


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    """Route a carrier's INVITE to the AI voice agent. If the voice agent transfers the call, route
    the INVITE of the transfer to a staff number.
    """
    sender = request.gateway.name if request.gateway else ""
    if sender == "carrier":
        request.anchor_media(caller="rtp", callee="srtp")
        await request.relay_to("agent")  # To tells the agent which number was dialled
    elif sender != "agent" or not is_transfer(request):
        request.reply(403)
    elif request.uri.user in STAFF_NUMBERS:
        request.screen_caller_id()
        await request.relay_to("carrier")
    else:
        request.reply(403, "Transfer Target Forbidden")


@sipherd.on_in_dialog("REFER")
async def on_refer(request: sipherd.Request) -> None:
    """Accept a REFER only from the voice agent; `on_invite` then routes the transfer."""
    if request.gateway and request.gateway.name == "agent":
        await request.transfer(headers=HANDOVER_HEADERS)
    else:
        request.reply(403, "Transfer Forbidden")


def is_transfer(request: sipherd.Request) -> bool:
    """Return True if this server generated the INVITE to carry out a call transfer. Such an INVITE
    already has a dialog when the handler runs; a new call has none yet.
    """
    return request.dialog is not None

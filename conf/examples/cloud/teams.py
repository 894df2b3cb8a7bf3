"""Connects Microsoft Teams Direct Routing to a carrier. Not tried with Teams itself."""

import sipherd


@sipherd.on_request("OPTIONS")
async def ping(request: sipherd.Request) -> None:
    """Reply 200 to an OPTIONS ping from Teams or the carrier, and 403 to any other OPTIONS."""
    request.reply(200 if request.gateway and not is_teams_source_without_tls(request) else 403)


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    """Route a call from Teams to the carrier, and a call from the carrier to Teams."""
    if not request.gateway or is_teams_source_without_tls(request):
        request.reply(403)
    elif is_from_teams(request) and not is_transfer(request):
        if not request.create_dialog():  # with a full table, this could be an untracked transfer
            request.reply(503)
            return
        request.anchor_media(caller="srtp", callee="rtp")
        request.screen_caller_id()  # trusts Teams; pass a number and `allowed` to restrict its numbers
        await request.relay_to("carrier")
    else:
        # Teams expects the INVITE of its own transfer back, with its Refer-To as the Request-URI.
        request.anchor_media(caller="rtp", callee="srtp")
        await request.relay_to("teams")


@sipherd.on_in_dialog()
async def on_in_dialog_request(request: sipherd.Request) -> None:
    """Transfer the call on a REFER from Teams, and reject any other REFER. The server relays the
    other in-dialog requests by itself, unless they are rejected here as spoofable.
    """
    if is_teams_source_without_tls(request):
        request.reply(403)
    elif request.method == "REFER":
        if is_from_teams(request):
            await request.transfer()
        else:
            request.reply(403, "Transfer Forbidden")


def is_from_teams(request: sipherd.Request) -> bool:
    """Return True if the source address belongs to Teams."""
    return request.gateway is not None and request.gateway.name.startswith("teams")


def is_teams_source_without_tls(request: sipherd.Request) -> bool:
    """Return True if a request comes from a Teams IP address but not over TLS. Such a request is
    not trusted, because a UDP source address can be forged.
    """
    return is_from_teams(request) and request.transport != "tls"


def is_transfer(request: sipherd.Request) -> bool:
    """Return True if an initial INVITE belongs to a call transfer. Only such an INVITE already has
    a dialog when the policy receives it.
    """
    return request.dialog is not None

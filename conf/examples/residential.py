"""Residential service: authenticated phones, voicemail and PSTN calls.

This follows OpenSIPS' residential script step by step and fixes these problems in it:

- Unauthenticated callers could reach the PSTN, because only the Request-URI domain was checked.
  Here PSTN calls require authentication, even if the caller ID is withheld.
- A call from the gateway to an unknown number was sent back to the gateway and looped. Here the
  gateway can reach local users only.
- In-dialog requests with an invalid CSeq were logged and forwarded. Here they are rejected. (The
  Request-URI is not checked: phones often get it wrong, and the server knows their addresses.)
- A phone's P-Asserted-Identity was forwarded as if it had been verified. Here the server sets it,
  and hides it from phones if the caller requests privacy. Phones cannot assert an identity in
  responses or in-dialog requests either (RFC 3325 §5).
- Numbers dialled without a +, including emergency numbers, were treated as user names and went to
  voicemail. Here all numbers go to the gateway, unless a local phone has registered under that
  name.
- Any user could subscribe to any mailbox, and send a MESSAGE through the gateway without a CDR. Here
  both are rejected.
- Calls to an unregistered user got 420 "Bad Extension" or 404, which reveals which users exist.
  Here both cases get 404, or voicemail.
- Contacts behind NAT were marked for keepalives with a flag that was never read, and Contact was
  rewritten in calls. Here the core tracks the real address of each party.

Requires [auth], [dialog] and the gateway's addresses in group 1 of the `address` table: see
residential.toml.
"""

import re

import sipherd

GATEWAY_GROUP = 1  # the gateway's group in the `address` table
GATEWAY = "192.0.2.50:5060"
VOICEMAIL = "192.0.2.20:5060"
RING_SECONDS = 25
IDENTITY_HEADERS = ("P-Asserted-Identity", "P-Preferred-Identity", "Remote-Party-ID")
NO_ANSWER_STATUSES = {408, 480, 486}
# Dialled numbers: 030123456, +49-30-123456, 110, *21#. A URI escapes # as %23.
NUMBER_PATTERN = re.compile(r"(?:[+*(]|%23)*\d(?:[\d*.()-]|%23)*(?:;.*)?", re.ASCII)
EMERGENCY_NUMBER = "112"  # number sent to the gateway for urn:service:sos


@sipherd.on_request("REGISTER")
async def register(request: sipherd.Request) -> None:
    """Store the contact of an authenticated phone."""
    if await request.authorize():
        request.save()


@sipherd.on_request()
async def route(request: sipherd.Request) -> None:
    """Identify the sender of an initial request other than REGISTER, and route the request."""
    method = request.method
    if method == "SUBSCRIBE" and await request.accept_subscription():  # BLF
        return

    # MWI from the voicemail server, whose From may be the user's own address.
    if method == "NOTIFY" and str(request.source) == VOICEMAIL:
        request.relay(request.lookup(), authenticate=False)
        return

    # The sender is a local user, the gateway, or an outside caller of a local user.
    from_gateway = request.check_source_address(GATEWAY_GROUP) is not None
    user = None
    to_number = request.is_emergency or is_number(request.uri.user)
    for_us = request.is_for_us or request.uri.scheme == "tel"
    if not from_gateway and (request.is_from_us or (to_number and request.is_anonymous)):
        user = await request.authorize()
        if user is None:
            return
    if user is None and not for_us:
        request.reply(403, "Relay Forbidden")
        return

    # Only this server and the gateway may assert an identity.
    if not from_gateway and request.transferred_by is None:
        request.screen_caller_id()
    if method == "INVITE" and not request.create_dialog("B") and not request.is_emergency:
        request.reply(503, headers={"Retry-After": "5"})
        return
    request.anchor_media()  # NAT traversal for RTP, if [media] configures a relay

    if for_us:
        await route_to_user(request, user)
    elif user is None or method != "INVITE":  # the other domain could be the gateway, and only calls have a CDR
        request.reply(403, "Relay Forbidden")
    else:
        request.relay()  # a local user calls another domain


async def route_to_user(request: sipherd.Request, user: sipherd.User | None) -> None:
    """Route to a local user's contacts, or to the PSTN number that a local user dialled."""
    if request.method in ("PUBLISH", "SUBSCRIBE"):
        route_event_request(request, user)
        return
    is_same_domain = user is not None and request.is_same_domain
    if request.method in ("NOTIFY", "REFER"):  # these can reboot a phone or make it call
        if is_same_domain:
            request.relay(request.lookup()[:1])
        else:
            request.reply(403, "Not Yours")
        return
    if request.method not in ("INVITE", "MESSAGE", "OPTIONS"):
        request.reply(405, headers={"Allow": "INVITE, ACK, CANCEL, BYE, MESSAGE, OPTIONS"})
        return
    if not is_same_domain:  # also the gateway, which the server trusts
        request.remove_auto_answer()
    if not request.uri.user:
        request.reply(484)
        return
    await request.alias_lookup()
    phones = request.lookup()
    if not request.is_emergency and (phones or not is_number(request.uri.user)):
        await ring_phones(request, phones)
    elif user is None or (request.method != "INVITE" and not request.is_emergency):
        request.reply(404)  # only our users reach the PSTN, and only calls have a CDR
    else:
        if request.transferred_by:  # carriers reject identities they do not serve
            request.screen_caller_id()
            request.headers["P-Asserted-Identity"] = f"<sip:{user.name}@{user.domain}>"
        number = EMERGENCY_NUMBER if request.uri.scheme == "urn" else request.uri.user
        request.relay(f"sip:{number}@{GATEWAY}")


def route_event_request(request: sipherd.Request, user: sipherd.User | None) -> None:
    """Forward a local user's MWI subscription to that user's own mailbox, and accept quality reports.

    All other event packages get 489.
    """
    if user is None or request.headers.get("Event") != "message-summary":
        if not request.accept_quality_report():
            request.reply(489)
    # Some voicemail servers select the mailbox by To.
    elif request.is_same_domain and request.uri.user == user.name and request.to_uri.user == user.name:
        request.change_to(uri=f"sip:{user.name}@{user.domain}")
        request.relay(voicemail_uri(request))
    else:
        request.reply(403, "Not Yours")


async def ring_phones(request: sipherd.Request, phones: list[sipherd.Target]) -> None:
    """Ring the user's contacts, then forward to voicemail on busy or no answer."""
    if request.method != "INVITE":
        if phones:
            request.relay(phones)
        else:
            request.reply(404)
        return
    result = await request.follow_redirect(await request.relay(phones, timeout=RING_SECONDS))
    if result.status in NO_ANSWER_STATUSES:
        reason = "user-busy" if result.status == 486 else "no-answer"
        request.headers.add("Diversion", f"<{request.original_uri}>;reason={reason}")
        request.relay(voicemail_uri(request), authenticate=False)  # outside callers may leave messages too


@sipherd.on_in_dialog()
async def on_in_dialog_request(request: sipherd.Request) -> None:
    """Validate an in-dialog request. The server then relays it, or carries out a REFER."""
    if request.dialog is not None and request.validate_dialog() == sipherd.Validity.BAD_CSEQ:
        request.reply(403, "Out of order")


@sipherd.on_reply
def strip_asserted_identity(request: sipherd.Request, reply: sipherd.Reply) -> None:
    """Remove identity headers from responses, unless they come from the gateway."""
    if reply.source is None or reply.source.host != GATEWAY.partition(":")[0]:
        for name in IDENTITY_HEADERS:
            del reply.headers[name]


def voicemail_uri(request: sipherd.Request) -> str:
    """Return the URI of the called user's mailbox."""
    return str(sipherd.Uri(f"sip:{VOICEMAIL}").replace(user=request.uri.user))


def is_number(user: str) -> bool:
    """Return True if the user part of a URI is a dialled number."""
    return NUMBER_PATTERN.fullmatch(user) is not None

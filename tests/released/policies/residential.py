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
- Calls to an unregistered user got 420 "Bad Extension" or 404, which reveals which users exist.
  Here both cases get 404, or voicemail.
- Contacts behind NAT were marked for keepalives with a flag that was never read, and Contact was
  rewritten in calls. Here the core tracks the real address of each party.

Requires [auth], [dialog] and the gateway's addresses in group 1 of the `address` table: see
residential.toml.
"""

import re

from proxy.dialog.validation import Validity
from proxy.registrar.lookup import Target, target_for
from proxy.routing.auth.authentication import User
from proxy.routing.reply import Reply
from proxy.routing.request import Request
from proxy.sip.uri import parse_uri

GATEWAYS = 1  # the gateway's group in the `address` table
GATEWAY = b"192.0.2.50:5060"
VOICEMAIL = b"192.0.2.20:5060"
RING_SECONDS = 25
IDENTITY = (b"P-Asserted-Identity", b"P-Preferred-Identity", b"Remote-Party-ID")
NO_ANSWER = {408, 480, 486}
# Dialled numbers: 030123456, +49-30-123456, 110, *21#. A URI escapes # as %23.
NUMBER = re.compile(rb"(?:[+*(]|%23)*\d(?:[\d*.()-]|%23)*(?:;.*)?")
EMERGENCY = b"112"  # number sent to the gateway for urn:service:sos


async def on_request(request: Request) -> None:
    """Route a new SIP request."""
    method = request.method
    if request.last_hop and not (method in ("REGISTER", "OPTIONS") and request.is_for_us):
        request.reply(483, "Too Many Hops")
        return
    if method == "SUBSCRIBE" and await request.watch():  # BLF subscription
        return
    if request.in_dialog:
        await inside_a_call(request)
        return

    # MWI from the voicemail server, whose From may be the user's own address.
    if method == "NOTIFY" and request.source.hostport == VOICEMAIL:
        request.relay(request.lookup())
        return

    # Identify the sender: a local user, the gateway, or an outside caller of a local user.
    from_gateway = request.check_source_address(GATEWAYS) is not None
    user = None
    if method == "REGISTER":
        if await request.authorize() is not None:
            request.save()
        return
    to_number = request.is_emergency or is_number(request.uri.user)
    for_us = request.is_for_us or request.uri.scheme == b"tel"
    if not from_gateway and (request.is_from_us or (to_number and request.is_anonymous)):
        user = await request.authorize()
        if user is None:
            return
    if user is None and not for_us:
        request.reply(403, "Relay Forbidden")
        return
    if request.has_route:
        request.reply(403, "Preload Route denied")
        return

    # Only this server and the gateway may assert an identity.
    if not from_gateway:
        request.remove_identity()
    if user is not None and request.transferred_by is None:
        assert_identity(request, user)
    if method != "MESSAGE":
        request.record_route()
    if method == "INVITE" and not request.create_dialog("B") and not request.is_emergency:
        request.reply(503, headers=b"Retry-After: 5\r\n")
        return
    request.anchor_media()  # NAT traversal for RTP, if [media] configures a relay

    if not for_us:
        request.relay()  # a local user calls another domain
        return
    await to_our_user(request, user is not None)


async def to_our_user(request: Request, from_user: bool) -> None:
    """Route to a local user's contacts, or to the PSTN number that a local user dialled."""
    if request.method in ("PUBLISH", "SUBSCRIBE"):
        about_events(request, from_user)
        return
    is_colleague = from_user and request.is_from_colleague
    if request.method in ("NOTIFY", "REFER"):  # these can reboot a phone or make it call
        if is_colleague:
            request.relay(request.lookup()[:1])
        else:
            request.reply(403, "Not Yours")
        return
    if request.method not in ("INVITE", "MESSAGE", "OPTIONS"):
        request.reply(405, headers=b"Allow: INVITE, ACK, CANCEL, BYE, MESSAGE, OPTIONS\r\n")
        return
    if not is_colleague:
        request.remove_auto_answer()
    if not request.uri.user:
        request.reply(200 if request.method == "OPTIONS" else 484)
        return
    await request.alias_lookup()
    phones = request.lookup()
    if not request.is_emergency and (phones or not is_number(request.uri.user)):
        await to_phones(request, phones)
    elif not from_user:
        request.reply(404)
    else:
        if request.transferred_by is not None:  # carriers reject identities they do not serve
            assert_identity(request, request.transferred_by)
        number = EMERGENCY if request.uri.scheme == b"urn" else request.uri.user
        request.relay([target_for(b"sip:%b@%b" % (number, GATEWAY))])


def about_events(request: Request, from_user: bool) -> None:
    """Forward a local user's MWI subscription to voicemail, and accept quality reports.

    All other event packages get 489.
    """
    if from_user and b"message-summary" in request.message.named("Event"):
        request.relay([target_for(b"sip:%b@%b" % (request.uri.user, VOICEMAIL))])
    elif not request.take_report():  # call quality report
        request.reply(489)


def assert_identity(request: Request, user: User) -> None:
    """Add P-Asserted-Identity for the calling or billed user."""
    request.add_header(b"P-Asserted-Identity", b"<sip:%b@%b>" % (user.name, user.realm))


async def inside_a_call(request: Request) -> None:
    """Validate an in-dialog request and forward it along its route set."""
    if not request.came_by_our_route:
        if not request.take_report():
            request.reply(404, "Not here")
    elif request.dialog is not None and request.validate_dialog() == Validity.BAD_CSEQ:
        request.reply(403, "Out of order")
    elif request.method == "REFER" and not request.other_side.takes("REFER"):
        if call := await request.transfer():  # the other party cannot handle REFER
            await on_request(call)
    else:
        if request.check_source_address(GATEWAYS) is None:
            request.remove_identity()
        request.relay()


def on_reply(request: Request, reply: Reply) -> None:
    """Remove identity headers from responses, unless they come from the gateway."""
    sender = reply.target
    if sender.received or parse_uri(sender.uri).host != GATEWAY.partition(b":")[0]:
        for name in IDENTITY:
            reply.remove_header(name)


async def to_phones(request: Request, targets: list[Target]) -> None:
    """Ring the user's contacts, then forward to voicemail on busy or no answer."""
    if request.method != "INVITE":
        if targets:
            request.relay(targets)
        else:
            request.reply(404)
        return
    status = 480
    if targets:
        outcome = await request.relay(targets, timeout=RING_SECONDS)
        status = (await request.follow(outcome)).status  # follow a 3xx redirect
    if status in NO_ANSWER:
        reason = b"user-busy" if status == 486 else b"no-answer"
        request.add_header(b"Diversion", b"<%b>;reason=%b" % (request.message.request_uri, reason))
        request.relay([target_for(b"sip:%b@%b" % (request.uri.user, VOICEMAIL))])


def is_number(user: bytes) -> bool:
    """Return True if the user part of a URI is a dialled number."""
    return NUMBER.fullmatch(user) is not None

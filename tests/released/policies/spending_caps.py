"""Spending caps per account, to limit what a stolen password can cost.

Every call to a carrier passes three checks: blocked prefixes, concurrent international calls, and
calls per day. Emergency calls are exempt.

- The checks see the number in E.164 form, and the carrier receives exactly that number. Spellings
  that cannot be normalised are rejected, so no spelling bypasses a check.
- A forwarded call (3xx) or a transfer (REFER) enters `on_request` again and counts against the
  account that forwarded or transferred it.

Needs [auth], [dialog] and [tables.calls_today]: see spending_caps.toml. Adapt the numbering plan
below to your country.
"""

import re
import time
from urllib.parse import unquote_to_bytes

from proxy.routing.auth.authentication import User
from proxy.routing.request import Request

COUNTRY_CODE = b"+49"
INTERNATIONAL_PREFIX = b"00"
NATIONAL_PREFIX = b"0"
EMERGENCY_NUMBERS = (b"110", b"112")

CALLS_PER_DAY = 200  # attempts per account and UTC day, answered or not
CONCURRENT_INTERNATIONAL_CALLS = 2  # per account
BLOCKED_PREFIXES = (
    *(b"+49900", b"+49137", b"+49118"),  # premium rate, televoting, directory enquiries
    b"+4910",  # carrier selection (010xy), which could be followed by any other number
    *(b"+870", b"+881", b"+882", b"+883", b"+979"),  # satellite, international networks, premium
)

E164 = re.compile(rb"\+[1-9]\d{6,14}")
VISUAL_SEPARATORS = b"-.()"  # RFC 3966 §3


async def on_request(request: Request) -> None:
    """Route a new request."""
    if request.in_dialog:
        await route_in_dialog(request)
    elif request.method == "REGISTER":
        if await request.authorize() is not None:
            request.save()
    elif request.method == "OPTIONS" and not request.uri.user:
        request.reply(200)
    elif request.method != "INVITE":
        request.reply(405, headers=b"Allow: INVITE, ACK, CANCEL, BYE, OPTIONS, REGISTER\r\n")
    elif request.has_route or not request.is_for_us:
        request.reply(403, "Relay Forbidden")
    elif request.gateway and request.transferred_by is None:
        await route_call(request, None)
    # After a 3xx or a REFER, authorize() returns the user who forwarded or transferred the call.
    elif account := await request.authorize():
        await route_call(request, account)


async def route_in_dialog(request: Request) -> None:
    """Relay an in-dialog request, but never a REFER: a carrier would dial its target unchecked."""
    if not request.came_by_our_route:
        request.reply(404, "Not here")
    elif request.method != "REFER":
        request.relay()
    elif call := await request.transfer():
        await on_request(call)


async def route_call(request: Request, account: User | None) -> None:
    """Ring registered phones, or call a carrier. `account` is None for a call from a carrier."""
    request.record_route()
    if not request.is_from_colleague:
        request.remove_auto_answer()
    uri = request.uri
    calls_for_help = uri.user in EMERGENCY_NUMBERS or uri.raw.startswith(b"urn:service:sos")
    phones = request.lookup()
    if phones and not calls_for_help:
        await request.follow(await request.relay(phones))
    elif account is None:
        request.reply(404)  # never from one carrier to another
    elif calls_for_help:
        await request.relay_to("carriers")
    elif request.is_emergency:
        # A forwarded call that a carrier marked in To or Resource-Priority would have no limit.
        request.reply(403, "Not an emergency number")
    elif uri.is_sip and (number := to_e164(uri.user)):
        await call_carrier(request, account, number)
    else:
        request.reply(404)


async def call_carrier(request: Request, account: User, number: bytes) -> None:
    """Send the call to a carrier if the account's caps allow it."""
    if number.startswith(BLOCKED_PREFIXES):
        request.reply(403, "Destination blocked")
        return
    # Joining the profile checks and counts in one step, so simultaneous calls cannot both pass.
    if not number.startswith(COUNTRY_CODE) and not request.join_profile(
        "international", account.aor, limit=CONCURRENT_INTERNATIONAL_CALLS
    ):
        request.reply(403, "Too many international calls")
        return
    today = time.strftime("%Y-%m-%d ", time.gmtime()).encode()
    if request.table("calls_today").increment(today + account.aor) > CALLS_PER_DAY:
        request.reply(403, "Daily call limit reached")
        return
    request.change_uri(user=number)
    # Some carriers route by the To header.
    request.change_to(uri=b"sip:%b@%b" % (number, request.uri.host))
    await request.relay_to("carriers")


def to_e164(user: bytes) -> bytes | None:
    """Return the dialled number as +<country code><number>, or None if it is not valid."""
    number = unquote_to_bytes(user).translate(None, VISUAL_SEPARATORS)
    if number.startswith(INTERNATIONAL_PREFIX):
        number = b"+" + number.removeprefix(INTERNATIONAL_PREFIX)
    elif number.startswith(NATIONAL_PREFIX):
        number = COUNTRY_CODE + number.removeprefix(NATIONAL_PREFIX)
    # Some carriers would drop the 0 of +49 0900... and connect the blocked number.
    if number.startswith(COUNTRY_CODE + NATIONAL_PREFIX) or not E164.fullmatch(number):
        return None
    return number

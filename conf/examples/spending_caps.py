"""Spending caps per account, to limit what a stolen password can cost.

Every call to a carrier passes three checks: blocked prefixes, concurrent international calls, and
calls per day. Emergency calls are exempt.

- The checks see the number in E.164 form, and the carrier receives exactly that number. Spellings
  that cannot be normalised are rejected, so no spelling bypasses a check.
- A forwarded call (3xx) or a transfer (REFER) enters the INVITE handler and counts against the
  account that forwarded or transferred it.

Needs [auth], [dialog] and [tables.calls_today]: see spending_caps.toml. Adapt the numbering plan
below to your country.
"""

import re
import time

import sipherd

COUNTRY_CODE = "+49"
INTERNATIONAL_PREFIX = "00"
NATIONAL_PREFIX = "0"
EMERGENCY_NUMBERS = ("110", "112")

CALLS_PER_DAY = 200  # attempts per account and UTC day, answered or not
CONCURRENT_INTERNATIONAL_CALLS = 2  # per account
BLOCKED_PREFIXES = (
    *("+49900", "+49137", "+49118"),  # premium rate, televoting, directory enquiries
    "+4910",  # carrier selection (010xy), which could be followed by any other number
    *("+870", "+881", "+882", "+883", "+979"),  # satellite, international networks, premium
)

E164 = re.compile(r"\+[1-9][0-9]{6,14}")
VISUAL_SEPARATORS = re.compile(r"[-.()]")  # RFC 3966 §3


@sipherd.on_request("REGISTER")
async def register(request: sipherd.Request) -> None:
    """Store the contact of an authenticated phone."""
    if await request.authorize():
        request.save()


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    """Identify the account that pays for a call, and then route the call."""
    if not request.is_for_us:
        request.reply(403, "Relay Forbidden")
    elif request.gateway:
        await route_call(request, None)
    # After a 3xx or a REFER, authorize() returns the user who forwarded or transferred the call.
    elif account := await request.authorize():
        await route_call(request, account)


@sipherd.on_in_dialog("REFER")
async def refer(request: sipherd.Request) -> None:
    """Perform a call transfer in this server, so that the spending caps apply to the new call. If
    the REFER were relayed, a carrier would dial the transfer target without these checks.
    """
    await request.transfer()


async def route_call(request: sipherd.Request, account: sipherd.User | None) -> None:
    """Ring registered phones, or call a carrier. `account` is None for a call from a carrier."""
    request.screen_caller_id()
    uri = request.uri
    is_emergency = uri.user in EMERGENCY_NUMBERS or str(uri).startswith("urn:service:sos")
    phones = request.lookup()
    if phones and not is_emergency:
        await request.follow_redirect(await request.relay(phones))
    elif account is None:
        request.reply(404)  # never from one carrier to another
    elif is_emergency:
        await request.relay_to("carriers")
    elif request.is_emergency:
        # A forwarded call that a carrier marked in To or Resource-Priority would have no limit.
        request.reply(403, "Not an emergency number")
    elif uri.scheme in ("sip", "sips") and (number := to_e164(uri.user)):
        await call_carrier(request, account, number)
    else:
        request.reply(404)


async def call_carrier(request: sipherd.Request, account: sipherd.User, number: str) -> None:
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
    today = time.strftime("%Y-%m-%d", time.gmtime())
    if request.table("calls_today").increment(f"{today} {account.aor}") > CALLS_PER_DAY:
        request.reply(403, "Daily call limit reached")
        return
    request.change_uri(user=number)
    # Some carriers route by the To header.
    request.change_to(uri=f"sip:{number}@{request.uri.host}")
    await request.relay_to("carriers")


def to_e164(user: str) -> str | None:
    """Return the dialled number as +<country code><number>, or None if it is not valid."""
    number = VISUAL_SEPARATORS.sub("", user)
    if number.startswith(INTERNATIONAL_PREFIX):
        number = "+" + number.removeprefix(INTERNATIONAL_PREFIX)
    elif number.startswith(NATIONAL_PREFIX):
        number = COUNTRY_CODE + number.removeprefix(NATIONAL_PREFIX)
    # Some carriers would drop the 0 of +49 0900... and connect the blocked number.
    if number.startswith(COUNTRY_CODE + NATIONAL_PREFIX) or not E164.fullmatch(number):
        return None
    return number

"""SIP trunks for businesses: each customer's PBX is a user, and its contract is that user's settings.

The PBX is known by its source address or by a password; the policy is the same for both. docs/business-trunks.md shows
how to add a customer.
"""

import re
from typing import Literal

from pydantic import BaseModel, Field

import sipherd

COUNTRY_CODE = "49"
OURS = "+4930555"  # the prefix of our numbers
SHORT_CODES = ("115", "116116", "116117")  # sent to a carrier as they are dialled
PORTED_OUT = "ported-out"  # the user who has those of them that another provider now serves

NumberFormat = Literal["plus", "digits", "national"]  # +49305552123, 49305552123 or 0305552123


@sipherd.user_settings
class Trunk(BaseModel):
    """The terms of each customer."""

    channels: int = Field(10, ge=0)  # concurrent calls, in both directions
    calls_per_second: int = Field(5, ge=1)  # outgoing
    number_format: NumberFormat = "plus"  # the PBX gets this; it may also send "plus" and "national"
    outage_number: str = Field("", pattern=r"^(\+[1-9][0-9]{7,14})?$")  # takes the calls while the PBX is down


@sipherd.on_request("REGISTER")
async def register(request: sipherd.Request) -> None:
    """Store the contact of a PBX that has a password."""
    if await request.authorize():
        request.save()


@sipherd.on_request("INVITE")
async def call(request: sipherd.Request) -> None:
    """Accept calls from the carriers and the customers."""
    if not request.is_for_us:
        request.reply(403)
    elif request.gateway:
        await route(request, to_e164(request.uri.user, "digits"), None)
    elif customer := await request.authorize():  # also a customer who forwards or transfers a call
        terms: Trunk = customer.settings
        if not request.rate_limit(f"cps {customer.aor}", terms.calls_per_second, "SECOND"):
            request.reply(503, "Too Many Calls per Second", headers={"Retry-After": "1"})
        elif not request.join_profile("trunk", customer.aor, limit=terms.channels):
            request.reply(503, "Trunk Full", headers={"Retry-After": "5"})
        else:
            request.screen_caller_id()
            await route(request, to_e164(request.uri.user, terms.number_format), customer)


async def route(request: sipherd.Request, number: str, payer: sipherd.User | None) -> None:
    """Route by the dialled number. `payer` is None if a carrier has sent the call."""
    is_public = number.startswith("+") or number in SHORT_CODES
    if payer and request.is_emergency:
        await request.relay_to("carriers")
    elif (callee := await request.find_user(number)) and callee.name != PORTED_OUT:
        await call_customer(request, callee, number, payer)
    elif payer and is_public and (callee or not number.startswith(OURS)):
        request.change_uri(user=number)
        await request.relay_to("carriers")
    else:
        request.reply(404)


async def call_customer(
    request: sipherd.Request, customer: sipherd.User, number: str, payer: sipherd.User | None
) -> None:
    """Call a customer's PBX, then its spare, and if both are down the outage number."""
    terms: Trunk = customer.settings
    if not request.join_profile("trunk", customer.aor, limit=terms.channels):
        request.reply(486, "Trunk Full")
        return
    request.change_uri(user=number, host=customer.domain)
    result = await request.relay(await request.lookup_number(number_format=terms.number_format), timeout=90)
    is_down = result.response is None or result.status in (408, 500, 502, 503, 504)
    if is_down and not result.had_ringing and terms.outage_number:
        await request.forward(terms.outage_number, by=customer, reason="unavailable")
    else:
        await request.follow_redirect(result)


def to_e164(number: str, number_format: NumberFormat) -> str:
    """Convert a public number. Without a leading + or 0, it is one only in the format "digits"."""
    match = re.fullmatch(r"(\+|00|0|)([1-9][0-9]{5,19})", number.partition(";")[0])
    if match is None or (not match[1] and (number_format != "digits" or len(match[2]) < 8)):
        return number
    return f"+{COUNTRY_CODE}{match[2]}" if match[1] == "0" else f"+{match[2]}"

"""SIP trunks for businesses: each customer's PBX is a user, and its contract is that user's settings.

The PBX is known by its source address or by a password; the policy is the same for both. docs/business-trunks.md shows
how to add a customer.
"""

import re
from typing import Literal

from pydantic import BaseModel, Field

import sipherd

DOMAIN, COUNTRY_CODE = "example.com", "49"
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
    claimed = list_caller_numbers(request)  # `authorize` replaces a number that it cannot verify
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
            await screen(request, customer, claimed)
            await route(request, to_e164(request.uri.user, terms.number_format), customer)


async def screen(request: sipherd.Request, customer: sipherd.User, claimed: list[str]) -> None:
    """Present a verified caller ID in E.164 format. `authorize` knows the customer's numbers only in that format."""
    number_format = customer.settings.number_format
    request.screen_caller_id()
    number = to_e164(list_caller_numbers(request)[0], number_format)
    if number == customer.name and not request.transferred_by:
        for each in (to_e164(text, number_format) for text in claimed):
            if each.startswith("+") and (owner := await request.find_user(each)) and owner.aor == customer.aor:
                number = each
                break
    present(request, number)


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
    if not request.is_anonymous:
        present(request, from_e164(to_e164(list_caller_numbers(request)[0], "digits"), terms.number_format))
    request.change_uri(user=number, host=customer.domain)
    request.values["called"] = from_e164(number, terms.number_format)
    result = await request.relay(await request.lookup_number(), timeout=90)
    is_down = result.response is None or result.status in (408, 500, 502, 503, 504)
    if is_down and not result.had_ringing and terms.outage_number:
        await request.forward(terms.outage_number, by=customer, reason="unavailable")
    else:
        await request.follow_redirect(result)


@sipherd.on_branch
def format_called_number(request: sipherd.Request, branch: sipherd.Branch) -> None:
    """Give each of a customer's PBXs the called number in the agreed format."""
    if branch.aor and branch.uri.user == request.uri.user:  # otherwise it is a phone, and no PBX
        branch.uri = branch.uri.replace(user=request.values["called"])


def list_caller_numbers(request: sipherd.Request) -> list[str]:
    """Return the numbers in the identity headers and in From."""
    values = " ".join(request.headers.get(name, "") for name in ("P-Preferred-Identity", "P-Asserted-Identity"))
    return [*re.findall(r"(?:sips?|tel):([^@;>]*)", values), request.from_uri.user]


def present(request: sipherd.Request, number: str) -> None:
    """Put another spelling of the verified number into P-Asserted-Identity, and into From unless it is withheld."""
    if not re.fullmatch(r"\+?[0-9]+", number) or number == list_caller_numbers(request)[0]:
        return
    if "P-Asserted-Identity" in request.headers:
        request.headers["P-Asserted-Identity"] = f"<sip:{number}@{DOMAIN}>"
    if not request.is_anonymous:
        request.change_from(name="", user=number)


def to_e164(number: str, number_format: NumberFormat) -> str:
    """Convert a public number. Without a leading + or 0, it is one only in the format "digits"."""
    match = re.fullmatch(r"(\+|00|0|)([1-9][0-9]{5,19})", number.partition(";")[0])
    if match is None or (not match[1] and (number_format != "digits" or len(match[2]) < 8)):
        return number
    return f"+{COUNTRY_CODE}{match[2]}" if match[1] == "0" else f"+{match[2]}"


def from_e164(number: str, number_format: NumberFormat) -> str:
    """Convert a number in E.164 format to a customer's format."""
    if number_format == "plus" or not number.startswith("+"):
        return number
    if number_format == "digits":
        return number[1:]
    is_national = number.startswith(f"+{COUNTRY_CODE}")
    return "0" + number.removeprefix(f"+{COUNTRY_CODE}") if is_national else "00" + number[1:]

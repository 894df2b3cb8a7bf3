"""A telephone service: dial plan, call forwarding, barring, voicemail and emergency calls.

docs/provider.md installs this policy, and docs/service.md describes its features.
"""

import math
import re
from typing import Annotated, Any, Literal
from urllib.parse import quote, unquote
from zoneinfo import ZoneInfo

import phonenumbers
from pydantic import AfterValidator, BaseModel, Field

import sipherd

# -- Adapt these to your country, your numbers and your prices -----------------------------------

COUNTRY, AREA_CODE, TIME_ZONE = "DE", "030", "Europe/Berlin"  # the server knows the emergency numbers of COUNTRY
OURS = "+4930555"  # the prefix of our numbers
PORTED_OUT = "ported-out"  # the user who has those of them that another provider now serves
MOBILE = ("+4915", "+4916", "+4917")
PREMIUM = ("+49900", "+49137", "+49118", "+4910")  # and those that `phonenumbers` knows, in any country
SHORT_CODES = ("115", "116111", "116116", "116117", "116123")  # sent to a carrier as they are dialled
PARKING = ("701", "702", "703")  # a transfer parks a call there, and dialling retrieves it
EMERGENCY_PREFIXES = {"berlin": "+4930198", "hamburg": "+4940198"}  # examples: your carrier assigns them
CALLBACK_SECONDS = 1800  # after a user's emergency call, that user's phones ring whatever the settings say
CENTS_PER_MINUTE = {"national": 1, "mobile": 5, "international": 20, "premium": 200, "satellite": 800}
FORWARD_CODES = {"21": "forward_always", "67": "forward_busy", "61": "forward_no_answer", "62": "forward_unreachable"}
SWITCH_CODES = {"26": "do_not_disturb", "77": "reject_anonymous"}

# A mistake in those must fail `sipherd check`, and not the calls.
if COUNTRY not in phonenumbers.SUPPORTED_REGIONS:
    raise ValueError(f"COUNTRY must be a code of ISO 3166, such as DE or GB, not {COUNTRY}")
for prefix in (*([OURS] if isinstance(OURS, str) else OURS), *MOBILE, *PREMIUM):
    if not re.fullmatch(r"\+[1-9][0-9]*", prefix):
        raise ValueError(f"OURS, MOBILE and PREMIUM need the country code, as in +4915, which {prefix} lacks")
ZONE = ZoneInfo(TIME_ZONE)


def matching(pattern: str, example: str) -> AfterValidator:
    """Return a validator for a text setting, whose error message shows an example."""

    def check(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise ValueError(f"write it as in {example}")
        return text

    return AfterValidator(check)


TIME = "([01][0-9]|2[0-3]):[0-5][0-9]"
Number = Annotated[str, matching(rf"(\+[1-9][0-9]{{7,14}}|{'|'.join(SHORT_CODES)})?", "+4915112345678")]
Hours = Annotated[str, matching(f"{TIME}-({TIME}|24:00)", "08:00-18:00")]
Day = Literal["mon", "tue", "wed", "thu", "fri", "sat", "sun"]
DAYS: tuple[Day, ...] = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
ALL_DAY = "00:00-24:00"
NumberClass = Literal["national", "mobile", "international", "premium", "satellite"]


@sipherd.user_settings
class Service(BaseModel, frozen=True):
    """The settings of each user. They are immutable, so all users without any of their own share one object."""

    forward_always: Number = ""
    forward_busy: Number = ""
    forward_no_answer: Number = ""
    forward_unreachable: Number = ""
    forward_closed: Number = ""
    ring_seconds: int = Field(25, ge=5, le=120)
    do_not_disturb: bool = False
    reject_anonymous: bool = False
    open_days: tuple[Day, ...] = DAYS
    open_hours: Hours = ALL_DAY
    barred: tuple[NumberClass, ...] = ("premium", "satellite")
    call_limit: int = Field(2, ge=0)  # concurrent calls to carriers
    daily_cents: int = Field(2000, ge=0)  # the spending cap
    caller_id: Annotated[str, matching(r"(\+[1-9][0-9]{6,14})?", "+4930555100")] = ""  # for an extension
    location: str = Field("", pattern=f"^({'|'.join(EMERGENCY_PREFIXES)})?$")


# -- Requests ------------------------------------------------------------------------------------


@sipherd.on_request("REGISTER")
async def register(request: sipherd.Request) -> None:
    """Store the contact of an authenticated phone."""
    if await request.authorize():
        request.save()


@sipherd.on_request("INVITE", "MESSAGE")
async def call(request: sipherd.Request) -> None:
    """Accept calls and messages from our gateways and our users."""
    if not request.is_for_us:
        request.reply(403)
    elif request.gateway:
        await route(request, None)
    elif caller := await request.authorize():  # also the user who forwards or transfers a call
        await route(request, caller)


async def route(request: sipherd.Request, caller: sipherd.User | None) -> None:
    """Route by the dialled number. `caller` is None if a gateway has sent the request."""
    is_call = request.method == "INVITE"
    dialled = unquote(request.uri.user.partition(";")[0])
    number = to_e164(dialled, is_from_gateway=caller is None)
    if is_call:
        request.create_dialog("Pp")  # ping both parties, and end the call if one is gone
        request.anchor_media()
    request.screen_caller_id()  # users present their own number, or withhold it
    if is_call and caller and request.is_emergency:
        await call_emergency_centre(request, caller, dialled)
    elif is_call and dialled in PARKING:
        if caller:
            request.change_uri(host=caller.domain)  # the slots of the user's own tenant
        if request.transferred_by or not await request.unpark(dialled):
            request.park(dialled)
    elif is_call and caller and dialled.startswith(("*", "#")):
        await run_star_code(request, caller, dialled)
    elif (callee := await request.find_user(number)) and callee.name != PORTED_OUT:
        request.change_uri(user=quote(number, safe="+"), host=callee.domain)
        if not (caller and request.is_same_domain):
            request.remove_auto_answer()  # only the callee's own tenant may switch on a speakerphone
            await present_public_number(request)
            if caller and request.is_anonymous:  # To has the caller's domain
                request.change_to(host=callee.domain)
        await call_user(request, callee)
    elif is_call and caller and (callee or not number.startswith(OURS)):
        await call_carrier(request, caller, number)
    else:
        request.reply(404)  # only calls of our users go to a carrier


# -- Incoming calls ------------------------------------------------------------------------------


async def call_user(request: sipherd.Request, callee: sipherd.User) -> None:
    """Ring a user's phones, or forward the call as the user's settings say. Voicemail takes what is left."""
    settings: Service = callee.settings
    if request.method == "MESSAGE" or may_be_emergency_callback(request, callee):
        await request.relay([*await request.lookup_number(), *find_other_emergency_caller(request, callee)])
        return
    if settings.reject_anonymous and request.is_anonymous:
        request.reply(433)
        return
    if settings.forward_always:
        reason, target = "unconditional", settings.forward_always
    elif settings.do_not_disturb:
        reason, target = "do-not-disturb", ""
    elif not is_open(request, settings):
        reason, target = "time-of-day", settings.forward_closed
    else:
        result = await request.relay(await request.lookup_number(), timeout=settings.ring_seconds)
        reason, target = choose_forward(result, settings)
        is_wrong_extension = result.response and result.status in (403, 404, 484) and request.uri.user != callee.name
        if is_wrong_extension or (await request.follow_redirect(result)).ok:
            return
    if not (target and (await request.forward(target, by=callee, reason=reason)).ok):
        mailbox = quote(callee.name, safe="+")
        request.change_uri(user=mailbox)
        request.headers.add("Diversion", f"<sip:{mailbox}@{callee.domain}>;reason={reason};counter=1")
        if dialog := request.dialog:
            dialog.set_variable("price", None)  # that of a failed forward
        await request.relay_to("voicemail")


def may_be_emergency_callback(request: sipherd.Request, callee: sipherd.User) -> bool:
    """Return True for a call that no setting may divert. Most emergency centres do not mark their callbacks."""
    is_marked = request.gateway and request.headers.get("Priority", "").lower() == "psap-callback"  # RFC 7090
    return bool(request.is_emergency or is_marked or request.table("spent").get(f"emergency {callee.aor}"))


def find_other_emergency_caller(request: sipherd.Request, callee: sipherd.User) -> list[sipherd.Target]:
    """Return the phones of an extension that has just presented a number of `callee` to an emergency centre."""
    aor = request.table("spent").get(f"emergency {callee.aor}")
    is_other = request.method == "INVITE" and isinstance(aor, str) and aor != callee.aor
    return request.lookup(f"sip:{quote(str(aor), safe='+@')}") if is_other else []


def choose_forward(result: sipherd.RelayResult, settings: Service) -> tuple[str, str]:
    """Return why the phones have not answered (RFC 5806), and the number that the user has set for that case."""
    if 300 <= result.status < 400:  # the phone forwards the call itself
        return "deflection", ""
    if result.status in (486, 600, 603):
        return "user-busy", settings.forward_busy
    if result.had_ringing:
        return "no-answer", settings.forward_no_answer
    return "unavailable", settings.forward_unreachable


def is_open(request: sipherd.Request, settings: Service) -> bool:
    """Return True during a user's opening hours, which may run past midnight."""
    if settings.open_hours == ALL_DAY and settings.open_days == DAYS:
        return True
    now = request.now(ZONE)
    time, (start, end) = f"{now:%H:%M}", settings.open_hours.split("-")
    if start >= end > time:  # the hours that began yesterday
        return DAYS[now.weekday() - 1] in settings.open_days
    return DAYS[now.weekday()] in settings.open_days and start <= time and (time < end or end <= start)


# -- Outgoing calls ------------------------------------------------------------------------------


async def call_carrier(request: sipherd.Request, payer: sipherd.User, number: str) -> None:
    """Send a call to a carrier, within the barring and the limits of the user who pays for it."""
    settings: Service = payer.settings
    classes = classify(number)
    price = max((CENTS_PER_MINUTE[name] for name in classes), default=0)
    cents_left = settings.daily_cents - int(request.table("spent").get(spending_key(request, payer.aor), 0))
    if not classes or number.startswith(tuple(EMERGENCY_PREFIXES.values())):  # no forward may reach those
        request.reply(404)
    elif classes.intersection(settings.barred):
        request.reply(403, "Number barred")
    elif price and cents_left < price:
        request.reply(403, "Spending cap reached")
    elif not request.join_profile("caller", payer.aor, limit=settings.call_limit):
        request.reply(486, "Too many calls")
    else:
        if price and (dialog := request.dialog):
            dialog.set_variable("price", str(price))
            # Timeouts are checked once a second, and a late BYE must not start another minute.
            if (seconds_left := 60 * (cents_left // price) - 3) < dialog.timeout:
                dialog.set_timeout(seconds_left)
        await present_public_number(request)
        if request.transferred_by:
            await name_diverters_publicly(request)
        request.change_uri(user=number)
        if request.to_uri.user != number and not request.transferred_by:  # a forward keeps the original callee
            request.change_to(user=number)
        await request.relay_to("mobile" if number.startswith(MOBILE) else "carriers")


async def call_emergency_centre(request: sipherd.Request, caller: sipherd.User, dialled: str) -> None:
    """Send an emergency call to the centre of the caller's location. Nothing bars or limits it."""
    prefix = EMERGENCY_PREFIXES.get(caller.settings.location, "")
    if prefix or dialled.endswith("#"):  # some adapters send the key that ends the dialling
        number = "112" if request.uri.scheme == "urn" else dialled.strip("+#")
        request.uri = f"sip:{prefix}{number}@{caller.domain}"
    await present_public_number(request, caller)  # the centre finds the address by it, and calls it back
    await request.relay_to("carriers")
    request.table("spent").set(f"emergency {caller.aor}", caller.aor, seconds=CALLBACK_SECONDS)
    if caller.settings.caller_id and (owner := await request.find_user(caller.settings.caller_id)):
        request.table("spent").set(f"emergency {owner.aor}", caller.aor, seconds=CALLBACK_SECONDS)


async def present_public_number(request: sipherd.Request, caller: sipherd.User | None = None) -> None:
    """Replace an extension in the caller ID, for a call that leaves its tenant. With `caller`, it cannot fail."""
    if extension := EXTENSION.search(request.headers.get("P-Asserted-Identity", "")):
        user = caller if caller and not request.transferred_by else await find_extension(request, extension)
        if number := await find_public_number(user):
            request.screen_caller_id(number)


async def name_diverters_publicly(request: sipherd.Request) -> None:
    """Replace the extensions in Diversion, because a carrier may check or bill the diverting number."""
    values = request.headers.get_all("Diversion")
    if any(map(EXTENSION.search, values)):
        del request.headers["Diversion"]
        for value in values:
            extension = EXTENSION.search(value)
            if extension and (number := await find_public_number(await find_extension(request, extension))):
                value = value.replace(extension[0], f"<sip:{number}@{extension['domain']}>")
            request.headers.add("Diversion", value, below_added=True)


async def find_extension(request: sipherd.Request, uri: re.Match[str]) -> sipherd.User | None:
    """Return the user whom a match of `EXTENSION` names, or None if it is of another network."""
    user = await request.find_user(uri["name"], domain=uri["domain"])
    return user if user and user.domain == uri["domain"].lower() else None


async def find_public_number(user: sipherd.User | None) -> str:
    """Return the number that stands for a user's extension outside the tenant, or "" if there is none."""
    return user.settings.caller_id or await user.find_public_number() if user else ""


@sipherd.on_event("call_ended", profile="caller")
async def add_to_spending(server: sipherd.Server, event: sipherd.Event) -> None:
    """Add the price of a call through `call_carrier` to what its payer has spent today."""
    cdr = event.data
    if ["caller", cdr["billed_to"]] in cdr["profiles"]:
        cents = math.ceil(cdr["duration"] / 60) * int(cdr["variables"].get("price", 0))
        server.table("spent").increment(spending_key(server, cdr["billed_to"]), cents)


def spending_key(server: sipherd.Server, aor: str) -> str:
    """Return the key of a user's spending of today."""
    return f"{server.now(ZONE).date().isoformat()} {aor}"


# -- Star codes and message waiting --------------------------------------------------------------


async def run_star_code(request: sipherd.Request, user: sipherd.User, dialled: str) -> None:
    """Connect *97 to the user's mailbox, or change a setting: *21*NUMBER# and *26# switch on, #21# and #26# off."""
    code, argument = dialled[1:3], dialled[3:].removesuffix("#")
    changes: dict[str, object] = {}
    if code in FORWARD_CODES and dialled[0] == "*" and argument.startswith("*"):
        changes[FORWARD_CODES[code]] = to_e164(argument[1:]) or "no number"
    elif code in FORWARD_CODES and dialled[0] == "#" and not argument:
        changes[FORWARD_CODES[code]] = ""
    elif code in SWITCH_CODES and not argument:
        changes[SWITCH_CODES[code]] = dialled[0] == "*"
    if request.transferred_by or not (changes or dialled == "*97"):  # a forwarded caller is not the user
        request.reply(404)
        return
    try:
        if changes:
            await user.change(**changes)
    except ValueError:
        request.reply(484)
        return
    request.change_uri(user="saved" if changes else "*97")  # the voicemail server plays the confirmation
    if not (await request.relay_to("voicemail")).ok and changes:
        request.reply(603, "Setting Stored")


@sipherd.on_request("SUBSCRIBE")
async def subscribe(request: sipherd.Request) -> None:
    """Serve BLF, and pass a user's subscription to that user's own mailbox on to the voicemail server."""
    if not is_message_summary(request):
        if not await request.accept_subscription():
            request.reply(489)
    elif user := await request.authorize():
        if request.is_for_us and unquote(request.uri.user) == unquote(request.to_uri.user) == user.name:
            request.screen_caller_id()
            request.change_to(host=user.domain)
            await request.relay_to("voicemail")
        else:
            request.reply(403, "Not your mailbox")


@sipherd.on_request("NOTIFY")
async def notify(request: sipherd.Request) -> None:
    """Pass the voicemail server's unsolicited MWI on to the owner of the mailbox."""
    is_from_voicemail = request.gateway and request.find_gateway(request.source.host, gateways="voicemail")
    if not (is_from_voicemail and is_message_summary(request)):
        request.reply(403)
    elif owner := await request.find_user(request.uri.user):
        await request.relay(request.lookup(f"sip:{quote(owner.name, safe='+')}@{owner.domain}"))
    else:
        request.reply(404)


def is_message_summary(request: sipherd.Request) -> bool:
    """Return True for the event package of message waiting indication (MWI, RFC 3842)."""
    return request.headers.get("Event", "").partition(";")[0].strip() == "message-summary"


# -- The dial plan -------------------------------------------------------------------------------


def compile_ordinary_numbers(country: str) -> re.Pattern[str]:
    """Return a pattern for a country's own numbers that cannot be premium-rate. Its group has the national number.

    Those need no `phonenumbers`, which takes as long as the rest of a call. With unusual prefixes, or a country code
    that others share, nothing matches.
    """
    plan: Any = phonenumbers.PhoneMetadata.metadata_for_region(country)
    is_shared_code = len(phonenumbers.region_codes_for_country_code(plan.country_code)) > 1
    if is_shared_code or (plan.national_prefix_for_parsing, plan.international_prefix) != ("0", "00"):
        return re.compile("(?!)")
    not_premium = f"(?!{plan.premium_rate.national_number_pattern})" if plan.premium_rate else ""
    national = plan.general_desc.national_number_pattern
    return re.compile(rf"(?:\+{plan.country_code}|0)(?=[1-9].{{4}}){not_premium}({national})", re.ASCII)


ORDINARY = compile_ordinary_numbers(COUNTRY)
EXTENSION = re.compile(r"<sip:(?!\+|[0-9]{7})(?P<name>[^@>]+)@(?P<domain>[^:;>]+)[^>]*>")  # or any name but a number
PUBLIC_NUMBER = re.compile(r"\+[0-9]{6,15}")
COUNTRY_PREFIX = f"+{phonenumbers.country_code_for_region(COUNTRY)}"


def to_e164(dialled: str, is_from_gateway: bool = False) -> str:
    """Return a number in E.164 format, or "" if it is malformed. Extensions, short codes and names stay as they are."""
    if ordinary := ORDINARY.fullmatch(dialled):
        return COUNTRY_PREFIX + ordinary[1]
    digits = re.sub(r"[-.() /]", "", dialled)
    if is_from_gateway and re.fullmatch(r"[1-9][0-9]{6,}", digits):  # some carriers omit the +
        digits = "+" + digits
    elif re.fullmatch(r"[2-9][0-9]{4,}", digits):  # a local number
        digits = AREA_CODE + digits
    elif not re.fullmatch(r"[+0][0-9]{5,}", digits):
        return dialled
    try:
        number = phonenumbers.parse(digits, COUNTRY)
    except phonenumbers.NumberParseException:
        return ""
    if number.italian_leading_zero and not phonenumbers.is_valid_number(number):
        return ""  # a carrier might drop the zeros of +49 00900…, and connect a barred number
    return phonenumbers.format_number(number, phonenumbers.PhoneNumberFormat.E164)


def is_foreign(number: phonenumbers.PhoneNumber) -> bool:
    """Return True for a number of another country, even if that shares our country code, as Jamaica and Canada do."""
    if f"+{number.country_code}" != COUNTRY_PREFIX:
        return True
    # Freephone and similar numbers are valid in each of those countries. A new area code is in none yet.
    is_ours = phonenumbers.is_valid_number_for_region(number, COUNTRY)
    return not is_ours and phonenumbers.region_code_for_number(number) not in (COUNTRY, None)


def classify(number: str) -> set[str]:
    """Return the classes of a number, for barring and prices. There are none if it is not a public number."""
    if not PUBLIC_NUMBER.fullmatch(number):
        return {"national"} if number in SHORT_CODES else set()
    domestic = "mobile" if number.startswith(MOBILE) else "national"
    classes = {"premium"} if number.startswith(PREMIUM) else set()
    if ORDINARY.fullmatch(number):
        return classes | {domestic}
    parsed = phonenumbers.parse(number)
    phonenumbers.truncate_too_long_number(parsed)  # a network ignores extra digits, so they must not hide the class
    classes.add("international" if is_foreign(parsed) else domestic)
    region = phonenumbers.region_code_for_country_code(parsed.country_code or 0)
    if phonenumbers.number_type(parsed) == phonenumbers.PhoneNumberType.PREMIUM_RATE:
        classes.add("premium")
    if region == "001" and parsed.country_code != 800:  # a code that belongs to no country, and is not freephone
        classes.add("satellite")
    return classes

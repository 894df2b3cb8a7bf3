"""Reads what queries need from a CDR of any release. A missing or invalid field counts as empty."""

from __future__ import annotations

import re
from typing import Final

from proxy.dialog.billing.duplicate_cdrs import CdrFields
from proxy.dialog.billing.rate import MICROS_PER_UNIT

NO_AMOUNT: Final = -1  # the duration of an unanswered call, or the cost of one without a price
_COST: Final = re.compile(r"([0-9]{1,12})(?:\.([0-9]{1,6})0*)?")
_URI_USER: Final = re.compile(r"(?i:sips?):([^@]*)@|(?i:tel):(.*)")
_MAX_DURATION_S: Final = 1 << 40


def read_text(cdr: CdrFields, name: str) -> str:
    """Return a field that is a string."""
    value = cdr.get(name)
    return value if type(value) is str else ""


def _read_list(cdr: CdrFields, name: str) -> list[object]:
    value = cdr.get(name)
    return value if type(value) is list else []


def read_end_ms(cdr: CdrFields) -> int:
    """Return when the call ended, which decides the period that it belongs to."""
    return round(float(cdr.get("end") or 0) * 1_000)


def read_payer(cdr: CdrFields) -> str:
    """Return `billed_to`, or for an older CDR what that field would have been."""
    return (
        read_text(cdr, "billed_to")
        or read_text(cdr, "forwarded_by")
        or read_text(cdr, "account")
        or read_text(cdr, "source").rpartition(":")[0].strip("[]")
    )


def list_forwarders(cdr: CdrFields) -> list[str]:
    """Return the users who forwarded the call, also if the target did not answer."""
    return [read_text(each, "user") for each in _read_list(cdr, "forwards") if type(each) is dict]


def list_called_users(cdr: CdrFields) -> list[str]:
    """Return the users who were called, also if they then forwarded or missed the call, or if a colleague answered."""
    users = [cdr.get("called_user"), *_read_list(cdr, "addressed_users"), *list_forwarders(cdr)]
    return [user for user in users if type(user) is str and user]


def list_calling_users(cdr: CdrFields) -> list[str]:
    """Return the users who placed or transferred the call. After a forward, another user pays for it."""
    return [user for name in ("account", "transferor") if (user := read_text(cdr, name))]


def find_tenant(party: str) -> str:
    """Return the domain of `user@domain`, or "" for an IP address."""
    _, at_sign, domain = party.rpartition("@")
    return domain if at_sign else ""


def read_carrier(cdr: CdrFields) -> str:
    """Return the gateway that accepted or rejected the call; "" if there is none, or if a phone answered."""
    is_answered_by_phone = cdr.get("number") == "" and cdr.get("answer") is not None
    return "" if is_answered_by_phone else read_text(cdr, "gateways").rpartition(" ")[2]


def read_uri_user(cdr: CdrFields, name: str) -> str:
    """Return the user part of the URI in a field."""
    match = _URI_USER.match(read_text(cdr, name))
    return match[1] or match[2] or "" if match else ""


def read_calling_number(cdr: CdrFields) -> str:
    """Return `caller_id`, or else what the caller wrote in From."""
    return read_text(cdr, "caller_id") or read_uri_user(cdr, "caller")


def read_called_number(cdr: CdrFields) -> str:
    """Return `dialled`, or else the number that was sent on, or else what the caller wrote in To."""
    return read_text(cdr, "dialled") or read_text(cdr, "number") or read_uri_user(cdr, "callee")


def read_duration_ms(cdr: CdrFields) -> int:
    """Return the call's duration, or `NO_AMOUNT` if it was not answered."""
    if cdr.get("answer") is None:
        return NO_AMOUNT
    seconds = cdr.get("duration")
    return round(seconds * 1_000) if isinstance(seconds, int | float) and 0 <= seconds < _MAX_DURATION_S else 0


def read_cost(cdr: CdrFields) -> int:
    """Return the call's cost in millionths of the currency unit, or `NO_AMOUNT` if it has no price."""
    match = _COST.fullmatch(read_text(cdr, "cost"))
    return int(match[1]) * MICROS_PER_UNIT + int((match[2] or "").ljust(6, "0")) if match else NO_AMOUNT

"""Converts rows of Kamailio's tables to the columns of OpenSIPS' tables, without any I/O."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

import orjson

from proxy.features.policy_tools.dialplan import MATCH_EQUAL, MATCH_REGEX

Row = Mapping[str, Any]

SHA256_HEX_DIGITS: Final = 64
_DIALPLAN_MATCH_OP_FNMATCH: Final = 2  # dialplan.match_op
# Kamailio tries the rules for the number's length before all others, whatever their priority.
_PRIORITY_OFFSET_FOR_MATCH_LEN_RULES: Final = -(1 << 32)
_UACREG_DISABLED_FLAG: Final = 1  # a bit of uacreg.flags
_UNIX_EPOCH_JULIAN_DAY: Final = 2_440_587.5
_LEADING_REGEX_FLAGS: Final = re.compile(r"(\(\?[a-z]+\))?(.*)", re.DOTALL)


def convert_subscriber(row: Row) -> Row:
    """Convert a Kamailio `subscriber` row to OpenSIPS' columns.

    Kamailio stores any kind of hash in `ha1`, so a SHA-256 hash found there is moved to
    `ha1_sha256`.
    """
    if len(row.get("ha1") or "") != SHA256_HEX_DIGITS or row.get("ha1_sha256"):
        return row
    return {**row, "ha1": "", "ha1b": "", "ha1_sha256": row["ha1"]}


def convert_address_row_to_opensips(row: Row) -> Row:
    """Convert a row of Kamailio's `address` table to OpenSIPS' columns.

    A row that is already in OpenSIPS' format is returned unchanged.
    """
    if "ip_addr" not in row:
        return row
    # In Kamailio a mask of 0 means a single host, not all addresses. Here an empty mask does.
    address = str(row["ip_addr"]).strip("[] ")
    return {**row, "ip": address, "mask": row["mask"] or None, "context_info": row["tag"]}


def convert_dialplan(row: Row) -> Row:
    """Convert a row of Kamailio's `dialplan` table to OpenSIPS' columns.

    A row that is already in OpenSIPS' format is returned unchanged.
    """
    if "match_len" not in row:
        return row
    operator, expression, length = row["match_op"], str(row["match_exp"]), row["match_len"]
    if operator == _DIALPLAN_MATCH_OP_FNMATCH:
        operator, expression = MATCH_REGEX, _shell_pattern_to_regex(expression)
    priority = row["pr"]
    if length and isinstance(length, int) and isinstance(priority, int):
        priority += _PRIORITY_OFFSET_FOR_MATCH_LEN_RULES
        if operator == MATCH_EQUAL and len(expression) != length:
            return {**row, "disabled": 1}  # no number can satisfy both
        if operator == MATCH_REGEX:
            expression = _LEADING_REGEX_FLAGS.sub(
                lambda match: rf"{match[1] or ''}\A(?=.{{{length}}}\Z).*?(?:{match[2]})", expression, count=1
            )
    return {**row, "pr": priority, "match_op": operator, "match_exp": expression}


def _shell_pattern_to_regex(pattern: str) -> str:
    """Translate an fnmatch(3) shell pattern, such as `49*`, to a regular expression.

    Unlike Python's `fnmatch`, the C function supports `[^…]` and backslash escapes, so these are
    converted first.
    """
    pattern = re.sub(r"\\([*?\[])|\\(.)", lambda match: match[2] or f"[{match[1]}]", pattern)
    return r"\A" + fnmatch.translate(pattern.replace("[^", "[!"))


def convert_uacreg(row: Row, default_contact_address: str) -> Row:
    """Convert a row of Kamailio's `uacreg` table to a row of OpenSIPS' `registrant` table.

    Raise ValueError if the row has an HA1 hash but no plain-text password.
    """
    if row.get("auth_ha1") and not row["auth_password"]:
        raise ValueError("auth_ha1 is not supported: set auth_password")
    contact_address = row.get("contact_addr") or default_contact_address
    return {
        "id": row["id"],
        "registrar": f"sip:{row['r_domain']}",
        "proxy": row["auth_proxy"],
        "aor": f"sip:{row['r_username']}@{row['r_domain']}",
        "username": row["auth_username"],
        "password": row["auth_password"],
        "binding_URI": f"sip:{row['l_uuid']}@{contact_address}",
        "expiry": row["expires"],
        "forced_socket": row.get("socket"),
        "state": int(row.get("flags") or 0) & _UACREG_DISABLED_FLAG,
    }


def convert_dr_gateway(row: Row) -> Row:
    """Convert a row of Kamailio's `dr_gateways` table to OpenSIPS' columns.

    In Kamailio, `gwid` is both the primary key and the gateway's name, so it is copied to `id`.
    """
    return {**row, "id": row["gwid"]}


def convert_dr_gateway_list(row: Row) -> Row:
    """Convert a row of Kamailio's `dr_gw_lists` table to a row of OpenSIPS' `dr_carriers`
    table. The row's `id` becomes the carrier ID, because routing rules refer to the list as `#ID`.
    """
    return {**row, "carrierid": row["id"]}


def convert_dr_rule(row: Row) -> Row:
    """Convert a row of Kamailio's `dr_rules` table to OpenSIPS' columns.

    In `timerec`, OpenSIPS has an end time field after the start time and Kamailio does not, so an
    empty field is inserted.
    """
    start, separator, rest = str(row["timerec"] or "").partition("|")
    return {**row, "timerec": f"{start}|{separator}{rest}" if separator else start}


def convert_kamailio_location_row(row: Row) -> dict[str, Any]:
    """Convert a `location` row. `expires` and `last_modified` become Unix times."""
    reg_id = row.get("reg_id")
    return {
        **row,
        "expires": _to_unix_time(row["expires"]),
        "last_modified": _to_unix_time(row["last_modified"]),
        "sip_instance": row.get("instance"),
        "kv_store": orjson.dumps({"_ri": str(reg_id)}).decode() if reg_id else None,
        "cflags": None,  # their meaning is defined by the routing script
    }


def _to_unix_time(value: Any) -> int:
    """Convert a time as Kamailio writes it: local time, or a Julian day in SQLite.

    An invalid value gives 1, a time that has long passed.
    """
    try:
        if isinstance(value, int | float):
            return max(round((value - _UNIX_EPOCH_JULIAN_DAY) * 86_400), 1)
        timestamp = value if isinstance(value, datetime) else datetime.fromisoformat(value)
        return max(int(timestamp.timestamp()), 1)
    except (ValueError, TypeError, OverflowError, OSError):
        return 1

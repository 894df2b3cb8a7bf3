"""Validation of dialog records that come from a peer or a database.

`is_sound` checks only lengths and offsets, which is enough for records that this node wrote.
Strings from other sources end up in SIP messages and their numbers in arithmetic, so a record may
contain nothing that sipherd would not have written.
"""

from __future__ import annotations

import cython

from proxy.dialog.layout import (
    AT_CREATED,
    AT_END_REASON,
    AT_INVITE_CSEQ,
    AT_LEGS,
    AT_LENGTHS,
    AT_PROFILES,
    HEAD,
    LATER,
    LEG,
    LEG_ANSWERED,
    LEG_AT_STRINGS,
    LEG_CALLER_CSEQ,
    LEG_CALLER_GENERATED,
    LEG_CALLER_SINCE,
    LEG_CSEQ,
    LEG_END_REASON,
    LEG_GENERATED,
    LEG_LATER,
    LEG_LENGTHS,
    LEG_SDP,
    LEG_SINCE,
    PROFILES,
    SDP,
    VARIABLES,
)
from proxy.dialog.record import is_sound
from proxy.dialog.states import EndReason
from proxy.limits.bounds import (
    CALL_ID_BYTES,
    CSEQ,
    DIALOG_CONTACT_BYTES,
    DIALOG_LEGS,
    DIALOG_PROFILES,
    DIALOG_ROUTES_BYTES,
    DIALOG_SDP_BYTES,
    DIALOG_URI_BYTES,
    DIALOG_VARIABLES_LISTED,
    PROFILE_NAME_BYTES,
    PROFILE_VALUE_BYTES,
    TAG_BYTES,
    TAG_NAME_BYTES,
)

if not cython.compiled:
    from proxy.shm.named_values import pairs_in
    from proxy.shm.words import get_u16, get_u32, get_u64

LAST_REASON = int(max(EndReason))
LAST_MOMENT = 0xFFFFFFFF * 1000  # the latest time whose seconds fit into 32 bits
HOST_PORT_BYTES = 64
PAIR_OVERHEAD = 3  # bytes per list entry in addition to the name and value
ALL_VARIABLES = DIALOG_VARIABLES_LISTED
ALL_PROFILES = DIALOG_PROFILES * (PAIR_OVERHEAD + PROFILE_NAME_BYTES + PROFILE_VALUE_BYTES)
# Maximum length of each string, in layout order.
MOST = (
    DIALOG_URI_BYTES,
    DIALOG_URI_BYTES,
    DIALOG_CONTACT_BYTES,
    DIALOG_ROUTES_BYTES,
    HOST_PORT_BYTES,
    TAG_NAME_BYTES,
    ALL_VARIABLES,
    ALL_PROFILES,
    HOST_PORT_BYTES,
    DIALOG_SDP_BYTES,
    HOST_PORT_BYTES,
    DIALOG_URI_BYTES,
    DIALOG_URI_BYTES,
)
MOST_OF_LEG = (
    TAG_BYTES,
    DIALOG_CONTACT_BYTES,
    DIALOG_ROUTES_BYTES,
    HOST_PORT_BYTES,
    HOST_PORT_BYTES,
    DIALOG_SDP_BYTES,
    HOST_PORT_BYTES,
)

HIGHEST_CSEQ = CSEQ
LONGEST_NAME = 0xFF
LATER_BYTES = 0xFFFF  # the content of extension fields is not validated
NUMBERS = (
    LEG_CSEQ,
    LEG_CALLER_CSEQ,
    LEG_GENERATED,
    LEG_CALLER_GENERATED,
    LEG_SINCE,
    LEG_CALLER_SINCE,
)
TAB = 0x09
SPACE = 0x20
DELETE = 0x7F


def is_plausible(key: bytes, payload: bytes) -> bool:
    """Return True if a dialog key and record could have been created by a sipherd node."""
    return is_plausible_key(key) and is_plausible_record(payload)


def is_plausible_key(key: bytes) -> bool:
    """Return True if `key` is a Call-ID, a tag and an optional dialog ID, all printable."""
    parts = key.split(b"\0")
    if not 2 <= len(parts) <= 3 or len(parts[1]) > TAG_BYTES:
        return False
    for part in parts:
        if len(part) > CALL_ID_BYTES or not part or not is_text(part, 0, len(part)):
            return False
    return True


def is_plausible_record(payload: bytes) -> bool:
    """Return True if a record is well formed, with header-safe strings and in-range numbers."""
    if not is_sound(payload):
        return False
    p = payload
    legs = p[AT_LEGS]
    if legs > DIALOG_LEGS or get_u16(p, AT_END_REASON) > LAST_REASON:
        return False
    if not _are_moments(payload, AT_CREATED, 3) or get_u32(p, AT_INVITE_CSEQ) > HIGHEST_CSEQ:
        return False
    start = HEAD + legs * LEG
    for field in range(LATER):
        end = start + get_u16(p, AT_LENGTHS + 2 * field)
        if end - start > MOST[field]:
            return False
        if field == VARIABLES:
            if pairs_in(payload, start, end, LONGEST_NAME, ALL_VARIABLES) < 0:
                return False
        elif field == PROFILES:
            if p[AT_PROFILES] > DIALOG_PROFILES or p[AT_PROFILES] != pairs_in(
                payload, start, end, PROFILE_NAME_BYTES, PROFILE_VALUE_BYTES
            ):
                return False
        elif field != SDP and not is_text(payload, start, end):
            return False
        start = end
    end = start + get_u16(p, AT_LENGTHS + 2 * LATER)
    if end <= len(payload) and pairs_in(payload, start, end, LONGEST_NAME, LATER_BYTES) < 0:
        return False
    leg = HEAD
    while leg < HEAD + legs * LEG and _is_plausible_leg(payload, leg):
        start = HEAD + legs * LEG + get_u32(p, leg + LEG_AT_STRINGS)
        if start < end:  # overlapping strings would be corrupted by a later change
            return False
        end = start
        for field in range(LEG_LATER + 1):
            end += get_u16(p, leg + LEG_LENGTHS + 2 * field)
        leg += LEG
    return leg == HEAD + legs * LEG


def _is_plausible_leg(payload: bytes, leg: int) -> bool:
    p = payload
    if get_u16(p, leg + LEG_END_REASON) > LAST_REASON or not _are_moments(
        payload, leg + LEG_ANSWERED, 2
    ):
        return False
    for at in NUMBERS:
        if get_u32(p, leg + at) > HIGHEST_CSEQ:
            return False
    start = HEAD + p[AT_LEGS] * LEG + get_u32(p, leg + LEG_AT_STRINGS)
    for field in range(LEG_LATER):
        end = start + get_u16(p, leg + LEG_LENGTHS + 2 * field)
        if end - start > MOST_OF_LEG[field]:
            return False
        if field != LEG_SDP and not is_text(payload, start, end):
            return False
        start = end
    end = start + get_u16(p, leg + LEG_LENGTHS + 2 * LEG_LATER)
    return pairs_in(payload, start, end, LONGEST_NAME, LATER_BYTES) >= 0


def _are_moments(payload: bytes, at: int, count: int) -> bool:
    """Return True if `count` millisecond timestamps at offset `at` fit into 32-bit seconds."""
    while count > 0 and get_u64(payload, at) <= LAST_MOMENT:
        count -= 1
        at += 8
    return count == 0


def is_text(payload: bytes, start: int, end: int) -> bool:
    """Return True if a byte range is safe in a header: no control characters except tab."""
    p = payload
    for index in range(start, end):
        if (p[index] < SPACE and p[index] != TAB) or p[index] == DELETE:
            return False
    return True

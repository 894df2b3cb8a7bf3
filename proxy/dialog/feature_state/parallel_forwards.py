"""The terms of the forwards that ring beside other branches. The forward that answers decides (rule R41).

A call's terms are the fields that depend on who answers: the payer, the maximum duration, the variables, the gateways
and so on. Each parallel forward has a copy in `PARALLEL_FORWARDS_FIELD`. A `Dialog` with a `forward_key` shows that
copy in place of the call's own, so the handler and the features work on it as on any call.

The record lists the profiles of all ringing forwards, so that they are counted, replicated and released as usual. A
forward's terms say which of them it holds.

A key is "/" and a number, after the key of any parallel forward that has started this one: "/1", "/1/3".
"""

from __future__ import annotations

from typing import Final

import orjson

from proxy.dialog.encoding import optional_fields as fields
from proxy.dialog.encoding.branch_hash import hash_via_branch
from proxy.dialog.encoding.optional_fields import FORWARDS_FIELD, PARALLEL_FORWARDS_FIELD, SETUP_STATE_FIELD
from proxy.dialog.encoding.setup_blocks import list_via_branches
from proxy.dialog.view import DialogView, Party
from proxy.limits.bounds import MAX_DIALOG_LEGS, MAX_FROM_TO_TAG_BYTES
from proxy.shm.named_values import decode_pairs, encode_pairs

Terms = dict[bytes, bytes]
Profile = tuple[bytes, bytes]

KEY_PREFIX: Final = b"/"
_CALL_KEY: Final = b""  # the call's own terms, while a view shows those of a forward
_ROUTING_FIELDS: Final = (  # a forward starts without these
    *(fields.GATEWAYS_TRIED_FIELD, fields.CALLED_NUMBER_FIELD, fields.INVOICE_NUMBERS_FIELD),
    *(fields.FAILED_ATTEMPTS_FIELD, fields.REMOTE_PHONES_FIELD, SETUP_STATE_FIELD),
)
_INHERITED_FIELDS: Final = (
    *(fields.FORWARDED_BY_FIELD, fields.IDENTITY_HEADERS_FIELD),
    *(fields.ATTEST_FIELD, fields.ORIGID_FIELD),
)
# The other terms, whose names no optional field has
_LIFETIME, _VARIABLES, _FROM_URI, _TO_URI = b":lifetime", b":variables", b":from", b":to"
_CALL_VARIABLES: Final = b":base"  # the call's variables when the forward began
_PROFILES: Final = b":profiles"
_CALLEE_TAGS: Final = b":tags"  # of its early dialogs, as the names of a list
_HAS_ENDED: Final = b":ended"  # it has failed or was cancelled, but a late 2xx may still come
_STATUS_CANCELLED: Final = 487


def list_terms(call: DialogView) -> dict[bytes, Terms]:
    """Return the terms of an unanswered call's parallel forwards, by key."""
    entries = decode_pairs(call.get_optional_field(PARALLEL_FORWARDS_FIELD))
    return {key: dict(decode_pairs(terms)) for key, terms in entries}


def _put_terms(call: DialogView, forwards: dict[bytes, Terms]) -> None:
    entries = [(key, encode_pairs([pair for pair in terms.items() if pair[1]])) for key, terms in forwards.items()]
    call.put_optional_field(PARALLEL_FORWARDS_FIELD, encode_pairs(entries))


def _read_shown_terms(call: DialogView) -> Terms:
    terms: Terms = {name: call.get_optional_field(name) for name in (*_ROUTING_FIELDS, *_INHERITED_FIELDS)}
    terms |= {_LIFETIME: b"%d" % call.lifetime_s, _VARIABLES: call.encoded_variables}
    return terms | {_FROM_URI: call.mangled_from_uri, _TO_URI: call.mangled_to_uri}


def _show_terms(call: DialogView, terms: Terms) -> None:
    for name in (*_ROUTING_FIELDS, *_INHERITED_FIELDS):
        call.put_optional_field(name, terms.get(name, b""))
    call.lifetime_s = fields.INTEGER.decode(terms.get(_LIFETIME, b"")) or call.lifetime_s
    call.encoded_variables = terms.get(_VARIABLES, b"")
    call.mangled_from_uri, call.mangled_to_uri = terms.get(_FROM_URI, b""), terms.get(_TO_URI, b"")


def _list_values(terms: Terms, name: bytes) -> list[tuple[bytes, bytes]]:
    return decode_pairs(terms.get(name, b""))


def has_ended(call: DialogView, key: bytes) -> bool:
    """Return True if a forward has failed or was cancelled, or if the call has been answered."""
    return _HAS_ENDED in list_terms(call).get(key, {_HAS_ENDED: b"1"})


# -- changes for `Dialog.update` ---------------------------------------------------------------------------------------


def add_forward(call: DialogView, key: bytes, payer: bytes, cdr_entry: bytes) -> bool:
    """Give a new forward a copy of the terms that `call` shows. Return False if the call has been answered."""
    forwards = list_terms(call)
    starter = forwards.get(key.rpartition(KEY_PREFIX)[0] or KEY_PREFIX, {_CALL_VARIABLES: call.encoded_variables})
    terms = {name: value for name, value in _read_shown_terms(call).items() if name not in _ROUTING_FIELDS}
    terms |= {name: starter.get(name, b"") for name in (_CALL_VARIABLES, _PROFILES)}
    _put_terms(call, forwards | {key: terms | {fields.FORWARDED_BY_FIELD: payer}})
    call.put_entry(FORWARDS_FIELD, key, cdr_entry)
    return not call.answered_ms


def end_forward(call: DialogView, key: bytes, status: int) -> bool:
    """Note that a forward has failed, and leave its profiles. Return False if that changes nothing."""
    forwards = list_terms(call)
    if key not in forwards or _HAS_ENDED in forwards[key]:
        return False
    forwards[key][_HAS_ENDED] = b"1"
    _put_terms(call, forwards)
    _remove_unheld_profiles(call, forwards, _list_values(forwards[key], _PROFILES))
    _put_status(call, key, status)
    return True


def end_forwards_to(call: DialogView, gateway: bytes) -> bool:
    """End the forwards that have called a gateway. Return False if that changes nothing."""
    tried = {key: terms.get(fields.GATEWAYS_TRIED_FIELD, b"").split() for key, terms in list_terms(call).items()}
    ended = [key for key in tried if gateway in tried[key] and end_forward(call, key, _STATUS_CANCELLED)]
    return bool(ended)


def share_profile(call: DialogView, key: bytes, profile: Profile) -> bool:
    """Add a forward to a profile that another one has joined. Return False if that changes nothing."""
    forwards = list_terms(call)
    if key not in forwards or profile not in _list_held_profiles(forwards):
        return False
    held = _list_values(forwards[key], _PROFILES)
    forwards[key][_PROFILES] = encode_pairs([*held, profile])
    _put_terms(call, forwards)
    return profile not in held


def release_profile(call: DialogView, key: bytes, profile: Profile) -> bool:
    """Remove a forward from a profile. Return False if it did not hold it."""
    forwards = list_terms(call)
    held = _list_values(forwards.get(key, {}), _PROFILES)
    if profile not in held:
        return False
    forwards[key][_PROFILES] = encode_pairs([each for each in held if each != profile])
    _put_terms(call, forwards)
    _remove_unheld_profiles(call, forwards, [profile])
    return True


def assign_callee(call: DialogView, key: bytes, tag: bytes) -> bool:
    """Note that the callee with a To tag belongs to a forward, or with an empty key to none. False if it was known."""
    forwards = list_terms(call)
    if not 0 < len(tag) <= MAX_FROM_TO_TAG_BYTES or _find_by_tag(forwards, tag) == key:
        return False
    if _find_by_tag(forwards, tag) and (callee := call.find_party(tag)) is not None:
        callee.own_cseq = callee.shift_base = callee.prior_shift = 0  # a carrier has used one tag for two INVITEs
    for each_key, terms in forwards.items():
        tags = [pair for pair in _list_values(terms, _CALLEE_TAGS) if pair[0] != tag]
        terms[_CALLEE_TAGS] = encode_pairs([*tags, (tag, b"")][-MAX_DIALOG_LEGS:] if each_key == key else tags)
    _put_terms(call, forwards)
    return True


def assign_callee_by_branch(call: DialogView, branch_hash: int, tag: bytes) -> None:
    """Apply a 2xx that only a peer has seen to the forward that has sent the Via branch with this hash."""
    for key, terms in list_terms(call).items():
        if branch_hash in map(hash_via_branch, list_via_branches(terms.get(SETUP_STATE_FIELD, b""))):
            assign_callee(call, key, tag)
            if (leg := _find_answered_leg(call)) is not None and leg.tag == tag:  # its ACK was applied first
                _settle(call, list_terms(call), key)
            return


def _list_held_profiles(forwards: dict[bytes, Terms]) -> list[Profile]:
    return [each for terms in forwards.values() if _HAS_ENDED not in terms for each in _list_values(terms, _PROFILES)]


def _remove_unheld_profiles(call: DialogView, forwards: dict[bytes, Terms], profiles: list[Profile]) -> None:
    held = _list_held_profiles(forwards)
    call.put_profiles([each for each in call.profiles() if each in held or each not in profiles])


def _put_status(call: DialogView, key: bytes, status: int) -> None:
    """Put a failure into the CDR entries of a forward and of those that it has made. 0 removes its own."""
    for entry_key, encoded in decode_pairs(call.get_optional_field(FORWARDS_FIELD)):
        if entry_key.partition(b".")[0] == key:
            entry = orjson.loads(encoded)
            if status:
                entry.setdefault("code", status)
            elif entry_key == key:
                entry.pop("code", None)
            call.put_entry(FORWARDS_FIELD, entry_key, orjson.dumps(entry))


# -- reading and writing a record --------------------------------------------------------------------------------------


def show_forward(record: bytes, key: bytes) -> bytes | None:
    """Return a stored record with a forward's terms in place of the call's; None if it has no such forward."""
    call = DialogView(b"", record)
    forwards = list_terms(call)
    if key not in forwards:
        return None
    _put_terms(call, forwards | {_CALL_KEY: _read_shown_terms(call)})
    _show_terms(call, forwards[key])
    return call.encoded_record


def prepare_for_storage(before: bytes, changed: bytes, key: bytes) -> bytes:
    """Return the record to store after a change by the forward `key`, or with an empty key by anything else."""
    old, call = DialogView(b"", before), DialogView(b"", changed)
    forwards = list_terms(call)
    if key:
        terms = forwards[key]
        terms |= _read_shown_terms(call)
        terms[_PROFILES] = terms.get(_PROFILES, b"") + encode_pairs(
            [each for each in call.profiles() if each not in old.profiles()]
        )
        _show_terms(call, forwards.pop(_CALL_KEY))
        _put_terms(call, forwards)
    if call.answered_ms:
        _settle(call, forwards, key or _find_answering_forward(call, forwards, old.gateways_tried))
    return call.encoded_record


def _find_answered_leg(call: DialogView) -> Party | None:
    return min((leg for leg in call.callees if leg.answered_at_ms), key=lambda leg: leg.answered_at_ms, default=None)


def _find_by_tag(forwards: dict[bytes, Terms], tag: bytes) -> bytes:
    return next((key for key, terms in forwards.items() if (tag, b"") in _list_values(terms, _CALLEE_TAGS)), b"")


def _find_answering_forward(call: DialogView, forwards: dict[bytes, Terms], own_gateways: bytes) -> bytes:
    """Return the key of the forward whose callee has answered; empty if it is a branch of the call itself.

    Without a known To tag, a gateway that the call itself has not tried is that of a ringing forward.
    """
    leg = _find_answered_leg(call)
    if leg is None:
        return b""
    if key := _find_by_tag(forwards, leg.tag):
        return key
    gateway = call.gateways_tried.rpartition(b" ")[2]
    if not leg.is_gateway() or gateway in own_gateways.split():
        return b""
    ringing = {key: terms.get(fields.GATEWAYS_TRIED_FIELD, b"") for key, terms in forwards.items()}
    keys = [key for key, gateways in ringing.items() if gateways and _HAS_ENDED not in forwards[key]]
    return max(keys, key=lambda key: gateway in ringing[key].split(), default=b"")


def _settle(call: DialogView, forwards: dict[bytes, Terms], winner: bytes) -> None:
    """Give an answered call the terms of the forward `winner`, if there is one, and drop those of all others.

    While the callee is unknown, the forwards end but keep their terms, because a peer may still report the 2xx.
    """
    terms, held = forwards.get(winner, {}), _list_held_profiles(forwards)
    own_profiles = [each for each in call.profiles() if each not in held]
    call.put_profiles([*dict.fromkeys([*own_profiles, *_list_values(terms, _PROFILES)])])
    for key in forwards:
        _put_status(call, key, 0 if (winner + KEY_PREFIX).startswith(key + KEY_PREFIX) else _STATUS_CANCELLED)
    is_unknown = not winner and (leg := _find_answered_leg(call)) is not None and not leg.address
    _put_terms(call, {key: each | {_HAS_ENDED: b"1"} for key, each in forwards.items() if is_unknown})
    if terms:
        setup_state = terms.get(SETUP_STATE_FIELD, b"") and call.get_optional_field(SETUP_STATE_FIELD)
        base, chosen = dict(_list_values(terms, _CALL_VARIABLES)), dict(_list_values(terms, _VARIABLES))
        variables = decode_pairs(call.encoded_variables)
        _apply_terms(call, terms | {SETUP_STATE_FIELD: setup_state})
        for name, value in variables:
            if chosen.get(name) == base.get(name):  # only the call may have changed it
                call.put_variable(name, value)


def _apply_terms(call: DialogView, terms: Terms) -> None:
    _show_terms(call, terms)
    call.timeout_at = call.answered_ms // 1_000 + call.lifetime_s
    if call.is_live:
        call.next_check_at = min(call.next_check_at, call.timeout_at)


def with_answering_forward(winner: bytes, loser: bytes) -> bytes:
    """Return the answered replica `winner` with the terms of the forward that has answered, if it lacks them."""
    call, other = DialogView(b"", winner), DialogView(b"", loser)
    leg, other_leg, forwards = _find_answered_leg(call), _find_answered_leg(other), list_terms(call)
    if leg is None or _has_answering_forward(call):
        return winner
    if other_leg is not None and other_leg.tag == leg.tag and _has_answering_forward(other):
        call.put_optional_field(PARALLEL_FORWARDS_FIELD, b"")
        call.put_optional_field(FORWARDS_FIELD, other.get_optional_field(FORWARDS_FIELD))
        call.put_profiles(other.profiles())
        _apply_terms(call, _read_shown_terms(other))
        return call.encoded_record
    unknown = {key: terms for key, terms in list_terms(other).items() if not call.get_entry(FORWARDS_FIELD, key)}
    candidates = list_terms(other) | forwards
    key = _find_by_tag(candidates, leg.tag) or _find_answering_forward(call, unknown | forwards, other.gateways_tried)
    if key or forwards:
        for each in unknown:
            call.put_entry(FORWARDS_FIELD, each, other.get_entry(FORWARDS_FIELD, each))
        _settle(call, candidates, key)
    return call.encoded_record


def _has_answering_forward(call: DialogView) -> bool:
    entries = decode_pairs(call.get_optional_field(FORWARDS_FIELD))
    is_settled = not call.get_optional_field(PARALLEL_FORWARDS_FIELD)
    return is_settled and any(key.startswith(KEY_PREFIX) and "code" not in orjson.loads(each) for key, each in entries)

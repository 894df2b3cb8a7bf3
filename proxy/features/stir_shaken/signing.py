"""STIR/SHAKEN call signing: adds Identity headers with PASSporTs to an outgoing INVITE. RFC 8224
§6.1 calls this role the authentication service.
"""

from __future__ import annotations

from email.utils import formatdate, mktime_tz, parsedate_tz
from functools import lru_cache
from hashlib import blake2b
from typing import Final, NamedTuple

from proxy.core.forwarding import ForwardingState
from proxy.core.proxy_request import ProxyRequest
from proxy.features.stir_shaken.diversion import PassportChain
from proxy.features.stir_shaken.numbers import (
    SERVICE_URN_PREFIX,
    called_number,
    calling_number,
    destination_in_uri,
    is_emergency_destination,
    is_same_number,
    number_in_uri,
    received_calling_number,
)
from proxy.features.stir_shaken.passport import PPT_DIV, PPT_SHAKEN, Passport, PassportEncoder, parse_identity_headers
from proxy.limits.counters import STIR_DIV_PASSPORTS_CREATED, STIR_SIGNED
from proxy.sip.header_ids import DATE, IDENTITY

_MAX_DATE_ERROR_S: Final = 1  # verifiers compare Date with `iat` (RFC 8224 §6.2, step 4)


class SigningResult(NamedTuple):
    """The result of signing a request; `origid` is empty unless it got a `shaken` PASSporT."""

    has_passport: bool  # the request has a `shaken` PASSporT, ours or a received one
    origid: str = ""


class AuthenticationService:
    """The STIR/SHAKEN authentication service, which signs outgoing calls with one key.

    Each call's origination identifier (`origid`) is a keyed hash; `secret` provides its key.
    With `prefers_from`, the calling number in From has priority over that in P-Asserted-Identity.
    """

    def __init__(self, encoder: PassportEncoder, secret: bytes, fresh_seconds: int, prefers_from: bool) -> None:
        self._prefers_from = prefers_from
        self._passport_encoder = encoder
        self._origid_hash_key = blake2b(secret, person=b"stir origid", digest_size=32).digest()
        self._max_passport_age_s = fresh_seconds

    def sign(
        self, request: ProxyRequest, attestation_level: str, origid: str, allow_div_passport: bool, received_at: int
    ) -> SigningResult:
        """Sign a call for STIR/SHAKEN. An unsigned request gets a `shaken` PASSporT with the given
        attestation level. An already signed request that is forwarded to another number gets a
        `div` (diversion) PASSporT.

        `allow_div_passport` is False if the received PASSporTs have failed verification. They must
        have been fresh at the Unix time `received_at`.
        """
        forwarding = request.forwarding
        caller = calling_number(forwarding, self._prefers_from)
        passports = _passports_of(forwarding)
        original = next((passport for passport in passports if passport.ppt == PPT_SHAKEN), None)
        if original is not None:
            if original.orig == caller:
                if allow_div_passport:
                    chain = PassportChain(original, [item for item in passports if item.ppt == PPT_DIV])
                    self._extend_chain(forwarding, chain, received_at)
                return SigningResult(True)
            if not caller or caller == received_calling_number(forwarding, self._prefers_from):
                return SigningResult(True)
            # The policy has replaced the calling number, so the call is signed as a new one.
            forwarding.header_changes().remove(b"Identity")
        callee = called_number(forwarding)
        if not caller or not callee:
            return SigningResult(False)
        origid = origid or self._origid_of(forwarding)
        self._add_passport(forwarding, PPT_SHAKEN, caller, callee, {"attest": attestation_level, "origid": origid})
        # After a 3xx, To still has the number of the forwarding user.
        if request.forwarded_by is not None and request.aors_tried_in_redirects is not None:
            self._add_diversion(forwarding, caller, callee)
        return SigningResult(True, origid)

    def _extend_chain(self, forwarding_state: ForwardingState, chain: PassportChain, received_at: int) -> None:
        """Add a `div` PASSporT to a signed call if the policy has diverted it (RFC 8946 §4.1).

        The chain must be fresh and end at the number for which the call arrived. Otherwise this server would vouch
        for a diversion that it knows nothing about.
        """
        dialled = destination_in_uri(forwarding_state.message.request_uri)
        if not chain.is_linked or is_same_number(dialled, destination_in_uri(forwarding_state.request_uri)):
            return
        for target in chain.targets:
            is_dialled = not dialled or is_same_number(target, dialled)
            if is_dialled and chain.is_fresh(target, received_at, self._max_passport_age_s):
                self._add_diversion(forwarding_state, chain.original.orig, target)
                return

    def _add_diversion(self, forwarding_state: ForwardingState, caller: str, diverted_number: str) -> None:
        """Add a `div` PASSporT (RFC 8946) for a call that is forwarded from `diverted_number` to
        the number in the Request-URI.

        Nothing is added if the Request-URI has the same number or none, or if an emergency call is routed.
        """
        target = number_in_uri(forwarding_state.request_uri)
        if ":" in diverted_number or is_emergency_destination(forwarding_state, diverted_number):
            return
        if target and not is_same_number(target, diverted_number):
            self._add_passport(forwarding_state, PPT_DIV, caller, target, {"div": {"tn": diverted_number}})

    def _add_passport(
        self, forwarding_state: ForwardingState, ppt: str, caller: str, callee: str, claims: dict[str, object]
    ) -> None:
        """Add an Identity header whose PASSporT has `claims` plus `orig`, `dest` and `iat`.

        A missing or wrong Date header is replaced (RFC 8224 §6.1, step 3).
        """
        worker, changes = forwarding_state.worker, forwarding_state.header_changes()
        kind = "uri" if callee.startswith(SERVICE_URN_PREFIX) else "tn"
        claims.update(dest={kind: [callee]}, iat=worker.wall, orig={"tn": caller})
        may_have_date = changes.lines_to_insert or forwarding_state.message.has(DATE)
        dates = changes.values_after_changes(b"Date") if may_have_date else []
        tolerance_s = _MAX_DATE_ERROR_S if ppt == PPT_SHAKEN else self._max_passport_age_s
        if len(dates) != 1 or not _is_date_accurate(dates[0], worker.wall, tolerance_s):
            if dates:
                changes.remove(b"Date")
            changes.add(b"Date", _sip_date(worker.wall))
        changes.add(b"Identity", self._passport_encoder.encode(ppt, claims))
        worker.counters.add(STIR_SIGNED if ppt == PPT_SHAKEN else STIR_DIV_PASSPORTS_CREATED, 1)

    def _origid_of(self, forwarding_state: ForwardingState) -> str:
        """Return a version 4 UUID for a call; every worker and node computes the same one."""
        call = forwarding_state.message.call_id + b" " + forwarding_state.message.from_tag
        text = blake2b(call, key=self._origid_hash_key, digest_size=16).hexdigest()
        variant = "89ab"[int(text[16], 16) & 3]
        return f"{text[:8]}-{text[8:12]}-4{text[13:16]}-{variant}{text[17:20]}-{text[20:]}"


def _passports_of(forwarding_state: ForwardingState) -> list[Passport]:
    """Return the PASSporTs in a request's Identity headers, taking into account the headers that
    the policy has added or removed. Malformed ones are skipped.
    """
    changes = forwarding_state.header_changes()
    if not changes.lines_to_insert and not forwarding_state.message.has(IDENTITY):
        return []
    return parse_identity_headers(changes.values_after_changes(b"Identity"))[0]


def _is_date_accurate(value: bytes, now: int, tolerance_s: int) -> bool:
    try:
        date = parsedate_tz(value.decode())
        return date is not None and value.endswith(b" GMT") and abs(mktime_tz(date) - now) <= tolerance_s
    except (ValueError, OverflowError, IndexError):
        return False


@lru_cache(1)
def _sip_date(now: int) -> bytes:
    return formatdate(now, usegmt=True).encode()

"""STIR/SHAKEN call signing: adds Identity headers with PASSporTs to an outgoing INVITE. RFC 8224
§6.1 calls this role the authentication service.
"""

from __future__ import annotations

from email.utils import formatdate
from functools import lru_cache
from hashlib import blake2b
from typing import NamedTuple

from proxy.core.forwarding import ForwardingState
from proxy.core.proxy_request import ProxyRequest
from proxy.features.stir_shaken.numbers import called_number, calling_number, number_in_uri, received_calling_number
from proxy.features.stir_shaken.passport import PPT_DIV, PPT_SHAKEN, Passport, PassportEncoder, parse_identity_headers
from proxy.features.stir_shaken.verification import follow_div_passport_chain
from proxy.limits.counters import STIR_DIV_PASSPORTS_CREATED, STIR_SIGNED
from proxy.sip.header_ids import DATE, IDENTITY


class SigningResult(NamedTuple):
    """The result of signing a request; `origid` is empty unless it got a `shaken` PASSporT."""

    has_passport: bool  # the request has a `shaken` PASSporT, ours or a received one
    origid: str = ""


class AuthenticationService:
    """The STIR/SHAKEN authentication service, which signs outgoing calls with this provider's key.

    Each call's origination identifier (`origid`) is a keyed hash; `secret` provides its key.
    """

    def __init__(self, encoder: PassportEncoder, secret: bytes, fresh_seconds: int) -> None:
        self._passport_encoder = encoder
        self._origid_hash_key = blake2b(secret, person=b"stir origid", digest_size=32).digest()
        self._max_passport_age_s = fresh_seconds

    def sign(
        self, request: ProxyRequest, attestation_level: str, origid: str, allow_div_passport: bool
    ) -> SigningResult:
        """Sign a call for STIR/SHAKEN. An unsigned request gets a `shaken` PASSporT with the given
        attestation level. An already signed request that is forwarded to another number gets a
        `div` (diversion) PASSporT.

        `allow_div_passport` is False if the received PASSporTs have failed verification.
        """
        forwarding = request.forwarding
        caller = calling_number(forwarding)
        passports = _passports_of(forwarding)
        original = next((passport for passport in passports if passport.ppt == PPT_SHAKEN), None)
        if original is not None:
            if original.orig == caller:
                if allow_div_passport:
                    self._add_div_passport_to_signed_call(forwarding, original, passports)
                return SigningResult(True)
            if not caller or caller == received_calling_number(forwarding):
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

    def _add_div_passport_to_signed_call(
        self, forwarding_state: ForwardingState, original: Passport, passports: list[Passport]
    ) -> None:
        """Add a `div` PASSporT to an already signed call that is forwarded to another number.

        Nothing is added if one of the received PASSporTs is too old.
        """
        now = forwarding_state.worker.wall
        if any(abs(now - passport.iat) > self._max_passport_age_s for passport in passports):
            return
        diversions = [passport for passport in passports if passport.ppt == PPT_DIV]
        destinations, _ = follow_div_passport_chain(original, diversions)
        if not diversions and number_in_uri(forwarding_state.request_uri) in destinations:
            return
        dialled = number_in_uri(forwarding_state.message.request_uri)
        diverted_number = dialled if dialled in destinations else destinations[-1]
        self._add_diversion(forwarding_state, original.orig, diverted_number)

    def _add_diversion(self, forwarding_state: ForwardingState, caller: str, diverted_number: str) -> None:
        """Add a `div` PASSporT (RFC 8946) for a call that is forwarded from `diverted_number` to
        the number in the Request-URI.

        Nothing is added if the Request-URI has the same number or none.
        """
        target = number_in_uri(forwarding_state.request_uri)
        if target and target != diverted_number:
            self._add_passport(forwarding_state, PPT_DIV, caller, target, {"div": {"tn": diverted_number}})

    def _add_passport(
        self, forwarding_state: ForwardingState, ppt: str, caller: str, callee: str, claims: dict[str, object]
    ) -> None:
        """Add an Identity header whose PASSporT has `claims` plus `orig`, `dest` and `iat`. Add a
        Date header too if the request has none.
        """
        worker, changes = forwarding_state.worker, forwarding_state.header_changes()
        claims.update(dest={"tn": [callee]}, iat=worker.wall, orig={"tn": caller})
        may_have_date = changes.lines_to_insert or forwarding_state.message.has(DATE)
        if not (may_have_date and changes.values_after_changes(b"Date")):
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


@lru_cache(1)
def _sip_date(now: int) -> bytes:
    return formatdate(now, usegmt=True).encode()

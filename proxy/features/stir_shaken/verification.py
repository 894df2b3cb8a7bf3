"""The verification service: checks the PASSporTs of a received INVITE (RFC 8224 §6.2)."""

from __future__ import annotations

from contextlib import suppress

import cython

from proxy.core.forwarding import ForwardingState
from proxy.core.proxy_request import ProxyRequest
from proxy.features.stir_shaken.certificates import SignerCertificate, SignerCertificateCache
from proxy.features.stir_shaken.diversion import PassportChain
from proxy.features.stir_shaken.numbers import (
    called_number,
    destination_in_uri,
    is_emergency_destination,
    is_same_number,
)
from proxy.features.stir_shaken.passport import PPT_DIV, PPT_SHAKEN, Passport, parse_identity_headers
from proxy.features.stir_shaken.verdict import (
    STATUS_INVALID_IDENTITY_HEADER,
    STATUS_STALE_DATE,
    STATUS_USE_IDENTITY_HEADER,
    STATUS_VERIFIED,
    Verdict,
    VerificationError,
)
from proxy.sip.header_ids import IDENTITY

UNSIGNED_VERDICT = Verdict(STATUS_USE_IDENTITY_HEADER, detail="the call has no SHAKEN PASSporT")


class VerificationService:
    """The STIR/SHAKEN verification service, which checks the PASSporTs of incoming calls."""

    def __init__(self, credentials: SignerCertificateCache, fresh_seconds: int) -> None:
        self.certificate_cache = credentials
        self._max_passport_age_s = fresh_seconds

    @cython.locals(request=ProxyRequest, passport=Passport, passports=list)  # type: ignore[untyped-decorator]
    async def verify(self, request: ProxyRequest, caller: str, received_at: int) -> Verdict:
        """Return the verdict on a request from the number `caller` that arrived at the Unix time `received_at`.

        One valid `shaken` PASSporT is enough. If there is none, the first failure is reported.
        """
        passports, errors = parse_identity_headers(request.message.headers(IDENTITY))
        diversions = [item for item in passports if item.ppt == PPT_DIV]
        failures: list[Verdict] = []
        for passport in passports:
            if passport.ppt == PPT_SHAKEN:
                try:
                    # The claims come first, so that a replayed PASSporT causes no certificate download.
                    self._check_claims(request, caller, PassportChain(passport, diversions), received_at)
                    signer = await self._check_signature(request, passport)
                    for diversion in diversions:
                        await self._check_signature(request, diversion)
                    return Verdict(STATUS_VERIFIED, passport.attest, passport.origid, signer.service_provider_code)
                except VerificationError as error:
                    failures.append(Verdict(error.status, detail=error.detail))
        failures += [Verdict(item.status, detail=item.detail) for item in errors]
        return failures[0] if failures else UNSIGNED_VERDICT

    def _check_claims(self, request: ProxyRequest, caller: str, chain: PassportChain, now: int) -> None:
        """Raise VerificationError unless the times and numbers of a chain's PASSporTs match the request."""
        target = _find_target(request.forwarding, chain)
        if not chain.is_linked:
            detail = "a div PASSporT forwards a number that was not called"
            raise VerificationError(STATUS_INVALID_IDENTITY_HEADER, detail)
        if not chain.is_fresh(target or chain.targets[-1], now, self._max_passport_age_s):
            detail = f"iat is more than {self._max_passport_age_s} seconds from the current time"
            raise VerificationError(STATUS_STALE_DATE, detail)
        for passport in chain.passports:
            if passport.orig != caller:
                raise VerificationError(STATUS_INVALID_IDENTITY_HEADER, "orig is not the calling number")
        if not target:
            raise VerificationError(STATUS_INVALID_IDENTITY_HEADER, "dest is not the called number")

    @cython.locals(request=ProxyRequest, passport=Passport, cache=SignerCertificateCache)  # type: ignore[untyped-decorator]
    async def _check_signature(self, request: ProxyRequest, passport: Passport) -> SignerCertificate:
        """Verify a PASSporT's signature and return the signer's certificate; raise VerificationError if that fails."""
        url, cache = passport.certificate_url, self.certificate_cache
        credential = cache.get_cached_certificate(url, request.worker.wall) or await cache.fetch(request, url)
        if credential.signature_verifier(passport.signed_data, passport.signature):
            return credential
        with suppress(VerificationError):  # the signer may have published a new certificate at the same URL
            credential = await cache.fetch(request, url, refresh=True)
            if credential.signature_verifier(passport.signed_data, passport.signature):
                return credential
        detail = f"the signature of the {passport.ppt} PASSporT is wrong"
        raise VerificationError(STATUS_INVALID_IDENTITY_HEADER, detail)


def _find_target(forwarding_state: ForwardingState, chain: PassportChain) -> str:
    """Return the chain's target that the request is for, as received or as changed by the policy; "" if none."""
    message = forwarding_state.message
    dialled = destination_in_uri(message.request_uri)
    called = [destination_in_uri(message.to_uri) or dialled, called_number(forwarding_state)]
    if chain.diversions:
        # To usually keeps the number first called, so only the Request-URI shows where the call has ended up.
        if dialled:
            called = [dialled, destination_in_uri(forwarding_state.request_uri)]
        matches = [target for target in chain.targets if any(is_same_number(target, number) for number in called)]
    else:
        matches = [target for target in chain.targets if target in called]
    if not matches and is_emergency_destination(forwarding_state, dialled):
        # Networks translate between emergency numbers and URNs without a `div` PASSporT.
        matches = [target for target in chain.targets if is_emergency_destination(forwarding_state, target)]
    return matches[0] if matches else ""

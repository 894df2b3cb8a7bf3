"""The verification service: checks the PASSporTs of a received INVITE (RFC 8224 §6.2)."""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.core.proxy_request import ProxyRequest
from proxy.features.stir_shaken.certificates import SignerCertificate, SignerCertificateCache
from proxy.features.stir_shaken.numbers import called_number, number_in_uri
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
        self._certificate_cache = credentials
        self._max_passport_age_s = fresh_seconds

    async def verify(self, request: ProxyRequest, caller: str) -> Verdict:
        """Return the verdict on a request whose calling number is `caller`.

        One valid `shaken` PASSporT is enough. If there is none, the first failure is reported.
        """
        passports, errors = parse_identity_headers(request.message.headers(IDENTITY))
        diversions = [item for item in passports if item.ppt == PPT_DIV]
        failures: list[Verdict] = []
        for passport in passports:
            if passport.ppt == PPT_SHAKEN:
                try:
                    return await self._verify_passport_chain(request, caller, passport, diversions)
                except VerificationError as error:
                    failures.append(Verdict(error.status, detail=error.detail))
        failures += [Verdict(item.status, detail=item.detail) for item in errors]
        return failures[0] if failures else UNSIGNED_VERDICT

    async def _verify_passport_chain(
        self, request: ProxyRequest, caller: str, original: Passport, diversions: list[Passport]
    ) -> Verdict:
        """Verify a `shaken` PASSporT and its `div` PASSporTs; raise VerificationError on failure.

        The claims (time and numbers) are checked before the signatures, so that a replayed PASSporT
        causes no certificate download.
        """
        now = request.worker.wall
        for passport in (original, *diversions):
            if abs(now - passport.iat) > self._max_passport_age_s:
                detail = f"iat is more than {self._max_passport_age_s} seconds from the current time"
                raise VerificationError(STATUS_STALE_DATE, detail)
            if passport.orig != caller:
                raise VerificationError(STATUS_INVALID_IDENTITY_HEADER, "orig is not the calling number")
        destinations, unlinked = follow_div_passport_chain(original, diversions)
        if unlinked:
            detail = "a div PASSporT forwards a number that was not called"
            raise VerificationError(STATUS_INVALID_IDENTITY_HEADER, detail)
        if not _is_called_number_in(request.forwarding, destinations):
            raise VerificationError(STATUS_INVALID_IDENTITY_HEADER, "dest is not the called number")
        credential = await self._check_signature(request, original)
        for passport in diversions:
            await self._check_signature(request, passport)
        return Verdict(STATUS_VERIFIED, original.attest, original.origid, credential.service_provider_code)

    async def _check_signature(self, request: ProxyRequest, passport: Passport) -> SignerCertificate:
        """Verify a PASSporT's signature and return the signer's certificate; raise VerificationError if that fails."""
        url = passport.certificate_url
        credential = self._certificate_cache.get_cached_certificate(url, request.worker.wall)
        if credential is None:
            credential = await self._certificate_cache.fetch(request, url)
        if not credential.signature_verifier(passport.signed_data, passport.signature):
            detail = f"the signature of the {passport.ppt} PASSporT is wrong"
            raise VerificationError(STATUS_INVALID_IDENTITY_HEADER, detail)
        return credential


def follow_div_passport_chain(
    original_passport: Passport, div_passports: list[Passport]
) -> tuple[list[str], list[Passport]]:
    """Link `div` PASSporTs, in any header order, to the original call (RFC 8946 §4.2).

    Returns:
        Two lists. The first has the numbers that the call was sent to, the most recent
        last. The second has the `div` PASSporTs that could not be linked, because they
        divert a number that was never called.
    """
    destinations, unlinked = list(original_passport.dest), list(div_passports)
    while linked := [item for item in unlinked if item.diverted_number in destinations]:
        # If a call was forwarded back to an earlier number, the older PASSporT comes first.
        earliest = min(linked, key=lambda item: item.iat)
        unlinked.remove(earliest)
        destinations += earliest.dest
    return destinations, unlinked


def _is_called_number_in(forwarding_state: ForwardingState, numbers: list[str]) -> bool:
    """Return True if the request's called number is in `numbers`, either as received or as changed by the policy."""
    message = forwarding_state.message
    received = number_in_uri(message.to_uri) or number_in_uri(message.request_uri)
    return received in numbers or called_number(forwarding_state) in numbers

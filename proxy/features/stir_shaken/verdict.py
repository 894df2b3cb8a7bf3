"""The result of verifying a call, and the SIP status codes for failures (RFC 8224 §6.2.2)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

STATUS_VERIFIED: Final = 200
STATUS_STALE_DATE: Final = 403
STATUS_USE_IDENTITY_HEADER: Final = 428
STATUS_BAD_IDENTITY_INFO: Final = 436
STATUS_UNSUPPORTED_CREDENTIAL: Final = 437
STATUS_INVALID_IDENTITY_HEADER: Final = 438

VERSTAT_PASSED: Final = "TN-Validation-Passed"
VERSTAT_FAILED: Final = "TN-Validation-Failed"
VERSTAT_NOT_VALIDATED: Final = "No-TN-Validation"

REASON_PHRASES: Final = {
    STATUS_VERIFIED: "OK",
    STATUS_STALE_DATE: "Stale Date",
    STATUS_USE_IDENTITY_HEADER: "Use Identity Header",
    STATUS_BAD_IDENTITY_INFO: "Bad Identity Info",
    STATUS_UNSUPPORTED_CREDENTIAL: "Unsupported Credential",
    STATUS_INVALID_IDENTITY_HEADER: "Invalid Identity Header",
}


@dataclass(slots=True)
class Verdict:
    """The result of `verify_caller()`; it is true only if the call was verified.

    Attributes:
        status: 200, or the SIP status with which a policy may reject the call.
        attest: The attestation level, "A", "B" or "C". Empty unless the call was verified.
        origid: The signer's origination identifier. Empty unless the call was verified.
        provider: The signer's service provider code. Empty unless the call was verified.
        detail: The exact cause of a failure, for logs. It is not meant to be sent to the caller.
    """

    status: int
    attest: str = ""
    origid: str = ""
    provider: str = ""
    detail: str = ""

    def __bool__(self) -> bool:
        return self.status == STATUS_VERIFIED

    @property
    def ok(self) -> bool:
        """True if a trusted provider has signed this call."""
        return self.status == STATUS_VERIFIED

    @property
    def reason(self) -> str:
        """The SIP reason phrase for `status`."""
        return REASON_PHRASES[self.status]

    @property
    def verstat(self) -> str:
        """The value of the `verstat` URI parameter, which tells phones the result.

        Only level A counts as passed, because at B and C the signer does not vouch for the number.
        """
        if self.status == STATUS_VERIFIED:
            return VERSTAT_PASSED if self.attest == "A" else VERSTAT_NOT_VALIDATED
        return VERSTAT_NOT_VALIDATED if self.status == STATUS_USE_IDENTITY_HEADER else VERSTAT_FAILED


class VerificationError(Exception):
    """A failed verification step, with its SIP status and its cause."""

    def __init__(self, status: int, detail: str) -> None:
        super().__init__(detail)
        self.status = status
        self.detail = detail

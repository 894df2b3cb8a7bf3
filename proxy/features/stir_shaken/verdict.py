"""The result of verifying a call, and the SIP status codes for failures (RFC 8224 §6.2.2)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

VERIFIED: Final = 200
STALE_DATE: Final = 403
USE_IDENTITY_HEADER: Final = 428
BAD_IDENTITY_INFO: Final = 436
UNSUPPORTED_CREDENTIAL: Final = 437
INVALID_IDENTITY_HEADER: Final = 438

REASON_PHRASES: Final = {
    VERIFIED: "OK",
    STALE_DATE: "Stale Date",
    USE_IDENTITY_HEADER: "Use Identity Header",
    BAD_IDENTITY_INFO: "Bad Identity Info",
    UNSUPPORTED_CREDENTIAL: "Unsupported Credential",
    INVALID_IDENTITY_HEADER: "Invalid Identity Header",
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
        return self.status == VERIFIED

    @property
    def ok(self) -> bool:
        """True if a trusted provider has signed this call."""
        return self.status == VERIFIED

    @property
    def reason(self) -> str:
        """The SIP reason phrase for `status`."""
        return REASON_PHRASES[self.status]

    @property
    def verstat(self) -> str:
        """The value of the `verstat` URI parameter, which tells phones the result."""
        if self.status == VERIFIED:
            return "TN-Validation-Passed"
        return "No-TN-Validation" if self.status == USE_IDENTITY_HEADER else "TN-Validation-Failed"


class VerificationError(Exception):
    """A failed verification step, with its SIP status and its cause."""

    def __init__(self, status: int, detail: str) -> None:
        super().__init__(detail)
        self.status = status
        self.detail = detail

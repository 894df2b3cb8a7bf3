"""The measurements of a demo, and its verdict."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple


class DemoResults(NamedTuple):
    """The phones' measurements, and the CDRs of both nodes."""

    call_ids: list[str]  # of the calls that were established before the failure
    kept_calls: int
    signalling_gap_s: float
    audio_gaps_s: list[float] | None  # of the calls whose audio works afterwards; None without rtpengine
    is_new_call_answered: bool
    cdrs: list[dict[str, Any]]

    @property
    def is_success(self) -> bool:
        """True if every call has survived with its audio and has exactly one CDR, and a new call works."""
        has_audio = self.audio_gaps_s is None or len(self.audio_gaps_s) == len(self.call_ids)
        is_billed = sorted(cdr["call_id"] for cdr in self.cdrs if cdr["duration"]) == sorted(self.call_ids)
        return self.kept_calls == len(self.call_ids) and has_audio and is_billed and self.is_new_call_answered

    def format_lines(self) -> Iterator[str]:
        """Yield the report."""
        total, gaps = len(self.call_ids), self.audio_gaps_s
        yield "\nWhat the phones saw"
        yield f"  Calls kept      {self.kept_calls} of {total}"
        yield f"  Signalling gap  {self.signalling_gap_s:.1f} s without a response to OPTIONS"
        if gaps is None:
            yield "  Audio           not measured: install rtpengine to see calls move to another media relay"
        else:
            silence = f"; longest silence per call {min(gaps):.1f} to {max(gaps):.1f} s" if gaps else ""
            yield f"  Audio           works in {len(gaps)} of {total} calls{silence}"
        yield f"  New call        {'answered, without registering again' if self.is_new_call_answered else 'failed'}"
        yield f"\nCDRs: {len(self.cdrs)} for {total} calls"
        for cdr in sorted(self.cdrs, key=lambda cdr: cdr["caller"]):
            caller, callee = (cdr[party].removeprefix("sip:").partition("@")[0] for party in ("caller", "callee"))
            yield f"  {caller} -> {callee:<13} {cdr['duration']:5.1f} s  ended by the {cdr['hung_up']}"
        yield "\nNo call was lost." if self.is_success else "\nThe failover FAILED."

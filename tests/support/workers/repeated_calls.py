"""CDRs that have the same identifiers, for the tests of `sipherd cdr merge` and of the CDR tables."""

from __future__ import annotations

START = 1_700_000_000


def _cdr(start: float, duration: float | None, **more: object) -> dict[str, object]:
    """Return a CDR that starts so many seconds after `START`. Without a duration, the call has timed out."""
    call = {"did": "1.7.9", "call_id": "c", "caller_tag": "a", "callee_tag": f"b{start}", "variables": {}}
    answer = None if duration is None else START + start + 1
    times = {"start": START + start, "answer": answer, "end": START + start + 1 + (duration or 0)}
    return call | times | {"duration": duration or 0, "code": 408 if answer is None else 200} | more


# The CDRs, and the durations of those that must remain.
REPEATED_CALLS = {
    "next day": ([_cdr(0, 1), _cdr(86_400, 600)], [1, 600]),
    "just after the hang-up": ([_cdr(0, 1), _cdr(7, 600), _cdr(608.5 + 4, 2)], [1, 2, 600]),
    "concurrent": ([_cdr(0, 900), _cdr(37, 600), _cdr(74, 300)], [300, 600, 900]),
    "after an inferred end": ([_cdr(0, 0, inferred=["end"]), _cdr(37, 600)], [0, 600]),
    "retransmission at another node": ([_cdr(0, None), _cdr(31.5, 60)], [60]),
    "retransmission with a clock that is ahead": ([_cdr(0, 1), _cdr(5, 9, inferred=["end"])], [1]),
    "inferred end before the retransmission": ([_cdr(0, 0, inferred=["end"]), _cdr(15.5, 60)], [60]),
    "each at two nodes": ([_cdr(0, 5), _cdr(1, None), _cdr(100, 60), _cdr(103, 90, inferred=["end"])], [5, 60]),
}

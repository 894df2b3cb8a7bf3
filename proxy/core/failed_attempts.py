"""Lists the branches of an INVITE that have failed, for the CDR field `failed_attempts` and the history."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import orjson

from proxy.core.branch import CHALLENGE_STATUSES
from proxy.core.reject_reasons import explain_branch_failure
from proxy.dialog.billing.call_detail import decode_utf8_for_json
from proxy.dialog.encoding.optional_fields import FAILED_ATTEMPTS_FIELD
from proxy.shm.history_codec import MAX_SUMMARY_JSON_BYTES

if TYPE_CHECKING:
    from proxy.core.branch import Branch
    from proxy.core.forwarding import ForwardingState
    from proxy.dialog.dialog import Dialog

_REQUEST_TERMINATED: Final = 487
_MAX_TEXT_BYTES: Final = 100
_MAX_ATTEMPTS: Final = 32
_PHRASE_OFFSET: Final = len(b"SIP/2.0 503 ")


def stage_failed_attempts(
    dialog: Dialog, forwarding: ForwardingState, branches: list[Branch], final_status: int = 0
) -> None:
    """Store the failed branches with the dialog's next write, unless the caller has got the only branch's status."""
    if len(branches) != 1 or branches[0].failure_status != final_status:
        dialog.queue_optional_field_for_next_write(FAILED_ATTEMPTS_FIELD, _encode_attempts(forwarding, branches))


def _encode_attempts(forwarding: ForwardingState, branches: list[Branch]) -> bytes:
    """Return the failed branches as JSON, or b"". A long list loses its details, its phrases and then its end."""
    failed = [each for index, each in enumerate(branches[:_MAX_ATTEMPTS]) if _has_failed(each, branches[index + 1 :])]
    attempts = [_describe_attempt(forwarding, branch) for branch in failed]
    for field in ("details", "phrase"):
        if len(orjson.dumps(attempts)) > MAX_SUMMARY_JSON_BYTES:
            attempts = [{name: value for name, value in each.items() if name != field} for each in attempts]
    while len(orjson.dumps(attempts)) > MAX_SUMMARY_JSON_BYTES:
        attempts.pop()
    return orjson.dumps(attempts) if attempts else b""


def _has_failed(branch: Branch, later_branches: list[Branch]) -> bool:
    """Return False for a branch that is open, was cancelled, was repeated with credentials, or is in `forwards`."""
    if branch.target.forward is not None:
        return False
    if branch.failure_status in CHALLENGE_STATUSES:
        return not any(later.target is branch.target for later in later_branches)
    return branch.failure_status not in (0, _REQUEST_TERMINATED)


def _describe_attempt(forwarding: ForwardingState, branch: Branch) -> dict[str, object]:
    gateway = next((name for target, name in forwarding.gateways_tried or () if target is branch.target), b"")
    cause, details = explain_branch_failure(forwarding, branch)
    texts = {
        "gateway": gateway,
        "destination": branch.target.uri if branch.destination is None else branch.destination.hostport,
        "cause": cause,
        "phrase": branch.failure_response.partition(b"\n")[0][_PHRASE_OFFSET:].strip(),
        "details": details,
    }
    code = {"code": branch.failure_status} if branch.failure_response else {}
    return {**{name: decode_utf8_for_json(text[:_MAX_TEXT_BYTES]) for name, text in texts.items() if text}, **code}

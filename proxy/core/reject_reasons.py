"""CDR fields that say why a call was rejected and which route it took.

Policies need not set them. Any API call that denies a request (`join_profile`, `pipe`, `lookup` and
so on) stores its own name in `request.rejected_by`. That name is recorded with the response.
"""

from __future__ import annotations

from proxy.core.branch import CHALLENGE_STATUSES, Branch
from proxy.core.diagnosis import diagnose_branch, diagnose_local_rejection
from proxy.core.forwarding import ForwardingState
from proxy.dialog.billing.default_cause import default_cause
from proxy.dialog.billing.rejection_sources import (
    REJECTED_BY_GATEWAY,
    REJECTED_BY_PHONE,
    REJECTED_BY_POLICY,
    REJECTED_BY_REMOTE_SERVER,
    REJECTED_FORBIDDEN_TARGET,
    REJECTED_MEDIA_RELAY_FAILURE,
    REJECTED_NO_ANSWER,
    REJECTED_NO_REGISTERED_PHONE,
    REJECTION_SOURCES,
)
from proxy.dialog.encoding.optional_fields import (
    CALLED_NUMBER_FIELD,
    CAUSE_FIELD,
    EMERGENCY_FIELD,
    FAILURE_DETAILS_FIELD,
    GATEWAYS_TRIED_FIELD,
    REJECTED_BY_FIELD,
    REJECTION_PHRASE_FIELD,
)
from proxy.errors import BadMessage
from proxy.limits.counters import SHM_COLUMN_BY_COUNTER_NAME
from proxy.registrar.layout import TARGET_DENIED_AS_TOLL_FRAUD_FLAG
from proxy.registrar.lookup import Target
from proxy.sip.header_ids import REASON, WARNING
from proxy.sip.uri import parse_uri

# only these statuses are attributed to an empty lookup
_UNREGISTERED_USER_STATUSES = frozenset({404, 410, 480, 604})
MAX_CDR_FIELD_BYTES = 200  # maximum bytes kept of values from the network
COUNTER_BY_REJECTION_SOURCE = {
    kind.strip(): SHM_COLUMN_BY_COUNTER_NAME["sipherd:refusals_" + kind.decode().strip().replace(" ", "_")]
    for kind in REJECTION_SOURCES
}

CdrFields = dict[bytes, bytes]  # optional fields of a dialog record


def record_rejection(
    forwarding_state: ForwardingState,
    branch: Branch | None,
    rejected_by: bytes,
    status: int,
    phrase: bytes,
    cause: bytes = b"",
) -> CdrFields:
    """Count a rejected call, and return the CDR fields that say who rejected it and why.

    `rejected_by` names the check that denied the call, if one did. `branch` is the branch that was
    tried, if any. `cause` is given if the check has determined it (proxy/limits/causes.py).
    """
    if not cause and (rejected_by or branch is None):
        cause = diagnose_local_rejection(forwarding_state, rejected_by, status, phrase)
    if rejected_by == REJECTED_NO_REGISTERED_PHONE and status not in _UNREGISTERED_USER_STATUSES:
        rejected_by = REJECTED_BY_POLICY
    fields = {} if branch is None else gateway_cdr_fields(forwarding_state, branch.target)
    if not rejected_by and branch is not None:
        rejected_by = _rejected_by_cdr_value(forwarding_state, branch)
        cause = diagnose_branch(branch, rejected_by)
    rejected_by = rejected_by or REJECTED_BY_POLICY
    if cause and cause != default_cause(rejected_by, status):
        fields[CAUSE_FIELD] = cause
    kind = rejected_by if rejected_by in COUNTER_BY_REJECTION_SOURCE else rejected_by.partition(b" ")[0]
    forwarding_state.worker.counters.add(COUNTER_BY_REJECTION_SOURCE[kind])
    if branch is not None and branch.status == status and (details := _failure_details(branch)):
        fields[FAILURE_DETAILS_FIELD] = details
    fields[REJECTED_BY_FIELD], fields[REJECTION_PHRASE_FIELD] = (
        _truncate_cdr_field(rejected_by),
        _truncate_cdr_field(phrase),
    )
    return fields


def record_branch_failure(forwarding_state: ForwardingState, branch: Branch) -> CdrFields:
    """Count a branch failure that is forwarded upstream, and return its CDR fields."""
    phrase = b"" if branch.response is None else branch.response.reason
    # a challenge is not a rejection, so it has no source and is not counted
    if is_challenge_meant_for_caller(forwarding_state, branch):
        return {
            **gateway_cdr_fields(forwarding_state, branch.target),
            REJECTION_PHRASE_FIELD: _truncate_cdr_field(phrase),
        }
    return record_rejection(forwarding_state, branch, b"", branch.status, phrase)


def is_challenge_meant_for_caller(forwarding_state: ForwardingState, branch: Branch) -> bool:
    """Return True if a branch ended with a 401 or 407 that the caller may have credentials for.

    Such a challenge is passed to the caller and does not count as a call failure.

    The result is False if the caller has already authenticated to this server, because such a
    caller has no credentials for the next hop. The usual cause is a trunk whose `username` is not
    configured. The result is also False if the challenge came from a registered phone.
    """
    is_challenge = branch.status in CHALLENGE_STATUSES and branch.response is not None
    return is_challenge and not forwarding_state.authenticated_caller and not branch.target.methods


def explain_branch_failure(forwarding_state: ForwardingState, branch: Branch) -> tuple[bytes, bytes]:
    """Return the cause of a branch's failure, and the Reason and Warning headers of its response."""
    return diagnose_branch(branch, _rejected_by_cdr_value(forwarding_state, branch)), _failure_details(branch)


def _failure_details(branch: Branch) -> bytes:
    """Return the Reason (RFC 3326) and Warning headers of a branch's response, as one line."""
    response = branch.response
    if response is None or not (response.has(REASON) or response.has(WARNING)):
        return b""
    lines = [
        b"%b: %b" % (name, b" ".join(value.split()))
        for name in (b"Reason", b"Warning")
        for value in response.named(name)
    ]
    return _truncate_cdr_field(b", ".join(lines))


def _rejected_by_cdr_value(forwarding_state: ForwardingState, branch: Branch) -> bytes:
    """Return the CDR's `refused_by` value for a failed branch, such as "phone" or "no answer"."""
    target, client = branch.target, branch.client_transaction
    if target.uri_source_flags & TARGET_DENIED_AS_TOLL_FRAUD_FLAG:
        return REJECTED_FORBIDDEN_TARGET
    if branch.response is None or client is None:
        return (
            REJECTED_NO_ANSWER
            if forwarding_state.is_media_relay_available or branch.status != 503
            else REJECTED_MEDIA_RELAY_FAILURE
        )
    for tried_target, name in forwarding_state.gateways_tried or ():
        if tried_target is target:
            return REJECTED_BY_GATEWAY + name
    return REJECTED_BY_PHONE if target.methods else REJECTED_BY_REMOTE_SERVER + client.address.hostport


def gateway_cdr_fields(forwarding_state: ForwardingState, target: Target) -> CdrFields:
    """Return the CDR fields that describe how a call was routed.

    They list the gateways that were tried, ending with that of `target`, and give the number that
    was sent to the gateway.
    """
    fields: dict[bytes, bytes] = {}
    if forwarding_state.gateways_tried is not None and len(forwarding_state.gateways_tried) == 1:
        fields[GATEWAYS_TRIED_FIELD] = forwarding_state.gateways_tried[0][1]
    elif forwarding_state.gateways_tried is not None:
        names = [name for tried, name in forwarding_state.gateways_tried if tried is not target]
        names += [name for tried, name in forwarding_state.gateways_tried if tried is target]
        fields[GATEWAYS_TRIED_FIELD] = b" ".join(names)
    try:
        number = b"" if target.methods else parse_uri(target.uri).user
    except BadMessage:
        number = b""
    if number:
        fields[CALLED_NUMBER_FIELD] = _truncate_cdr_field(number)
        if forwarding_state.worker.emergency_call_matcher.has_emergency_request_uri(forwarding_state.message):
            fields[EMERGENCY_FIELD] = b"1"
    return fields


def _truncate_cdr_field(text: bytes) -> bytes:
    """Truncate a value from the network to the maximum length of a CDR field."""
    return text if len(text) <= MAX_CDR_FIELD_BYTES else text[:MAX_CDR_FIELD_BYTES]

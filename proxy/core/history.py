"""Recording of rejected registrations and unsuccessful calls in the event history.

Only calls without dialog tracking are recorded here. The end of a tracked call is recorded by the
background process `timekeeper`, and binding changes by the registrar.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.core.privacy import is_anonymous_uri
from proxy.core.reject_reasons import CdrFields, is_challenge_meant_for_caller, record_branch_failure
from proxy.core.withheld import is_withheld
from proxy.dialog.billing.account import extract_user_at_host
from proxy.dialog.billing.call_accounts import add_callee
from proxy.dialog.billing.default_cause import default_cause
from proxy.dialog.billing.rejection_sources import REJECTED_NO_REGISTERED_PHONE
from proxy.dialog.encoding.optional_fields import (
    CALLED_NUMBER_FIELD,
    CALLEES_FIELD,
    CAUSE_FIELD,
    FAILURE_DETAILS_FIELD,
    GATEWAYS_TRIED_FIELD,
    REJECTED_BY_FIELD,
    REJECTION_PHRASE_FIELD,
    WITHHELD_FIELD,
)
from proxy.errors import BadMessage
from proxy.limits import causes
from proxy.shm.history import EventKind, HistoryEvent
from proxy.sip.uri import parse_uri

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.core.request import ServerRequest

_MAX_NOTED_CALLEES: Final = 1_024


class NotedCallees(dict[int, tuple[bytes, bytes]]):
    """A worker's latest INVITEs with a callee but no dialog record: each datagram and AoR, by the datagram's ID."""


def note_callee(request: ServerRequest, aor: bytes) -> None:
    """Record that an initial INVITE is addressed to a local user."""
    features, dialog = request.worker.features, request.forwarding.dialog
    if dialog is not None:
        dialog.update_or_retry(add_callee, aor)
        return
    if NotedCallees not in features:
        features[NotedCallees] = NotedCallees()
    callees = features[NotedCallees]
    callees.setdefault(id(request.datagram), (request.datagram, aor))
    if len(callees) > _MAX_NOTED_CALLEES:
        del callees[next(iter(callees))]


def build_party_fields(request: ServerRequest) -> CdrFields:
    """Return what the record of a rejected call lacks about its parties, because no branch may have been sent."""
    dialog = request.forwarding.dialog
    fields: CdrFields = {WITHHELD_FIELD: b"1"} if _is_caller_withheld(request) else {}
    if dialog is not None and not dialog.get_optional_field(CALLEES_FIELD) and (callee := _find_callee(request)):
        fields[CALLEES_FIELD] = callee
    return fields


def _find_callee(request: ServerRequest) -> bytes:
    """Return the local user whom the policy has named, called or looked up in vain; empty if there is none."""
    noted = request.worker.features.get(NotedCallees)
    if noted and id(request.datagram) in noted:
        return noted[id(request.datagram)][1]
    for branch in () if request.fork is None else request.fork.branches:
        if branch.target.aor:
            return branch.target.aor
    is_offline = request.rejected_by == REJECTED_NO_REGISTERED_PHONE and request.fork is None
    return find_local_aor(request.worker, request.forwarding.request_uri) if is_offline else b""


def find_local_aor(worker: WorkerContext, uri: bytes) -> bytes:
    """Return the AoR of a URI in a local domain; empty for any other URI."""
    domains = worker.registrar.rules.domains
    try:
        parsed = parse_uri(uri)
        return domains.aor_key_for_uri(parsed) if parsed.user and domains.is_local_host(parsed.host) else b""
    except BadMessage:
        return b""


def _is_caller_withheld(request: ServerRequest) -> bool:
    try:
        return is_withheld(request.message, request.forwarding.pending_header_changes)
    except BadMessage:
        return True


def add_rejection_event(request: ServerRequest, cdr_fields: CdrFields, status: int) -> None:
    """Record a rejected REGISTER, or a rejected INVITE without dialog tracking, in the event history.

    An overloaded worker records only some, because an event costs several times as much as the rejection.
    """
    worker = request.worker
    if request.method not in ("INVITE", "REGISTER"):
        return
    cause = cdr_fields.get(CAUSE_FIELD) or default_cause(cdr_fields.get(REJECTED_BY_FIELD, b""), status)
    if worker.load_shedder.shed_fraction and not worker.log.admit_event_in_overload(cause, worker.now):
        return
    message = request.message
    is_call = request.method == "INVITE"
    account = request.forwarding.authenticated_caller
    party_uri = message.from_uri if is_call else message.to_uri
    is_anonymous = is_call and account and is_anonymous_uri(parse_uri(party_uri))
    if is_call:
        callee = _find_callee(request)
    else:
        callee = b"" if cause == causes.UNKNOWN_USER else find_local_aor(worker, party_uri)
    worker.log.add_to_event_history(
        HistoryEvent(
            EventKind.CALL if is_call else EventKind.REFUSED,
            worker.wall_ms,
            account if is_anonymous else extract_user_at_host(party_uri),
            extract_user_at_host(message.to_uri) if is_call else b"",
            request.source.hostport,
            message.call_id if is_call else b"",
            cdr_fields.get(REJECTED_BY_FIELD, b""),
            cdr_fields.get(REJECTION_PHRASE_FIELD, b""),
            cdr_fields.get(GATEWAYS_TRIED_FIELD, b""),
            cdr_fields.get(CALLED_NUMBER_FIELD, b""),
            status,
            details=cdr_fields.get(FAILURE_DETAILS_FIELD, b""),
            cause=cause,
            caller_account=account if is_call else b"",
            callee_account=callee,
            is_withheld=is_call and _is_caller_withheld(request),
        )
    )


def add_failed_call_event(request: ServerRequest) -> None:
    """Record a failed call without dialog tracking in the event history.

    This is called when the best failure response is forwarded upstream. An ordinary authentication
    challenge is not recorded.
    """
    fork = request.fork
    if fork is None or not fork.branches:
        return
    if is_challenge_meant_for_caller(request.forwarding, fork.best_failed_branch()):
        return
    details = {} if request.cancelled else record_branch_failure(request.forwarding, fork.best_failed_branch())
    add_rejection_event(request, details, fork.best_failure_status())

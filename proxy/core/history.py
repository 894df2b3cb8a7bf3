"""Recording of rejected registrations and unsuccessful calls in the event history.

Only calls without dialog tracking are recorded here. The end of a tracked call is recorded by the
background process `timekeeper`, and binding changes by the registrar.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.core.privacy import is_anonymous_uri
from proxy.core.reject_reasons import CdrFields, is_challenge_meant_for_caller, record_branch_failure
from proxy.dialog.billing.account import extract_user_at_host
from proxy.dialog.billing.default_cause import default_cause
from proxy.dialog.encoding.optional_fields import (
    CALLED_NUMBER_FIELD,
    CAUSE_FIELD,
    FAILURE_DETAILS_FIELD,
    GATEWAYS_TRIED_FIELD,
    REJECTED_BY_FIELD,
    REJECTION_PHRASE_FIELD,
)
from proxy.shm.history import EventKind, HistoryEvent
from proxy.sip.uri import parse_uri

if TYPE_CHECKING:
    from proxy.core.request import ServerRequest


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

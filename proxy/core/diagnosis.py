"""Finds the cause of a failure (proxy/limits/causes.py) where the source of the rejection does not show it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.core.next_hop.flows import filter_reachable_targets
from proxy.core.privacy import is_trusted_address
from proxy.dialog.billing.default_cause import default_cause
from proxy.dialog.billing.rejection_sources import (
    REJECTED_BAD_REQUEST,
    REJECTED_NO_ANSWER,
    REJECTED_NO_GATEWAY,
    REJECTED_NO_REGISTERED_PHONE,
)
from proxy.errors import BadMessage
from proxy.limits import causes
from proxy.registrar.domains import is_ip_address
from proxy.sip.uri import parse_uri

if TYPE_CHECKING:
    from proxy.core.branch import Branch
    from proxy.core.forwarding import ForwardingState

_CAUSE_BY_LOCAL_STATUS: Final = {423: causes.EXPIRY_TOO_SHORT, 482: causes.LOOP, 483: causes.LOOP}
# for a branch whose response was never received, was unusable, or has been replaced
_CAUSE_BY_BRANCH_STATUS: Final = {
    401: causes.TRUNK_CREDENTIALS,
    407: causes.TRUNK_CREDENTIALS,
    416: causes.INVALID_REQUEST,
    430: causes.CONNECTION_CLOSED,
    440: causes.LOOP,
    487: causes.CANCELLED,
    502: causes.REMOTE_ERROR,
}
_NOT_FOUND_STATUSES: Final = (404, 480)


def diagnose_local_rejection(forwarding: ForwardingState, rejected_by: bytes, status: int, phrase: bytes) -> bytes:
    """Return the cause of a rejection by this server, or b"" if `default_cause` applies."""
    if rejected_by == REJECTED_NO_GATEWAY:
        return causes.NO_ROUTE if status == 404 else b""
    if rejected_by not in (b"", REJECTED_BAD_REQUEST, REJECTED_NO_REGISTERED_PHONE):
        return b""
    is_register = forwarding.message.method == "REGISTER"
    if is_register and status == 503 and phrase == b"Too Many Contacts":
        return causes.TOO_MANY_CONTACTS
    if is_register and status == 503 and rejected_by == REJECTED_BAD_REQUEST:
        return causes.LOCATION_FULL
    try:
        if status in (403, 404) and _is_foreign(forwarding):
            return causes.UNKNOWN_DOMAIN
        if not is_register and status in _NOT_FOUND_STATUSES and _has_only_closed_connections(forwarding):
            return causes.CONNECTION_CLOSED
    except BadMessage:
        return causes.INVALID_REQUEST
    return _CAUSE_BY_LOCAL_STATUS.get(status, b"")


def diagnose_branch(branch: Branch, rejected_by: bytes) -> bytes:
    """Return the cause of a branch's failure. `rejected_by` is the CDR value for that branch."""
    if rejected_by != REJECTED_NO_ANSWER:
        return default_cause(rejected_by, branch.status)
    status, target = branch.failure_status, branch.target
    if status // 100 == 3 or (target.forward is not None and not branch.has_provisional_response):
        return causes.REDIRECTED
    if target.push_notification_data is not None and branch.client_transaction is None:
        return causes.PUSH_TIMEOUT
    if status in _CAUSE_BY_BRANCH_STATUS:
        return _CAUSE_BY_BRANCH_STATUS[status]
    if branch.has_provisional_response or not status:  # without a status, the policy has stopped waiting
        return causes.NO_ANSWER
    if has_unresolved_host(branch):
        return causes.DNS_FAILURE
    if target.methods:
        return causes.PHONE_TIMEOUT
    return causes.NO_RESPONSE if status == 408 else causes.UNREACHABLE


def has_unresolved_host(branch: Branch) -> bool:
    """Return True if a branch's next hop is a host name for which it has no address."""
    has_address = branch.address_without_dns_lookup or branch.resolved_addresses or branch.destination
    target = branch.target
    return not has_address and not target.received and _has_host_name(target.next_hop or target.uri)


def _is_foreign(forwarding: ForwardingState) -> bool:
    """Return True for a REGISTER to a domain that is not local, and for a call between two such domains.

    A carrier's call does not count, because carriers address this server by its IP address.
    """
    message, domains = forwarding.message, forwarding.worker.server_identity.domains
    if message.method != "REGISTER" and is_trusted_address(forwarding.worker, forwarding.source):
        return False
    uris = (message.to_uri,) if message.method == "REGISTER" else (message.request_uri, message.from_uri)
    return not any(domains.is_local_host(parse_uri(uri).host) for uri in uris)


def _has_only_closed_connections(forwarding: ForwardingState) -> bool:
    worker = forwarding.worker
    if worker.open_connection_tables is None:
        return False
    targets = worker.registrar.lookup_targets(parse_uri(forwarding.request_uri), "", worker.wall)
    return bool(targets) and not filter_reachable_targets(worker, targets)


def _has_host_name(uri: bytes) -> bool:
    try:
        return not is_ip_address(parse_uri(uri).host)
    except BadMessage:
        return False

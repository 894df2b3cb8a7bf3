"""Decides which calls get the last records of the dialog table, and what happens to the others (rule R31)."""

from __future__ import annotations

from typing import Final

from proxy.core.forwarding import ForwardingState
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.dialog.store import DialogStore
from proxy.features.dialog_tracking.in_dialog.gateway_legs import leads_to_gateway
from proxy.features.toll_fraud.destinations import is_trusted_source, parse_ip_address_from_uri
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses, canonical_uri_host
from proxy.registrar.lookup import Target, target_for

_RESERVE_FROM_FILL_LEVEL: Final = 0.9  # where the health check starts to report the table
_RECORDS_PER_SHARE: Final = 1_000  # an account's share of the reserve, per worker, is this part of the capacity
_MAX_SHARE: Final = 64
_MAX_ACCOUNTS: Final = 10_000  # beyond this, the oldest gets a new share
_FREE_RECORDS_PER_UNCHECKED_CALL: Final = 256  # allows for other workers, and for records of many times the usual size
_UNCHECKED_CALLS_IN_SMALL_TABLE: Final = 16  # at most, because a check costs 3 % of a call's instructions


class DialogTableReserve:
    """One worker's guard of the last tenth of the dialog table, of which each account gets only a small share."""

    def __init__(self, store: DialogStore) -> None:
        self._store = store
        self._keys_by_account: dict[bytes, list[bytes]] = {}

    def count_calls_before_reserve(self) -> int:
        """Return how many calls may be tracked before the fill level must be checked again; 0 within the reserve."""
        table = self._store.table
        free_records = (_RESERVE_FROM_FILL_LEVEL - table.fill_level) * table.capacity
        if free_records <= 0:
            return 0
        in_small_table = min(free_records / _UNCHECKED_CALLS_IN_SMALL_TABLE, _UNCHECKED_CALLS_IN_SMALL_TABLE)
        return 1 + int(max(free_records / _FREE_RECORDS_PER_UNCHECKED_CALL, in_small_table))

    def has_share(self, forwarding: ForwardingState) -> bool:
        """Return True if the caller may have another record from the reserve."""
        keys = self._keys_by_account.get(_account_of(forwarding), [])
        keys[:] = [
            key for key in keys if (record := self._store.read_record(key)[0]) and not is_dialog_tombstone(record)
        ]
        share = min(self._store.table.capacity // _RECORDS_PER_SHARE + 1, _MAX_SHARE)
        return len(keys) < share or is_emergency_call(forwarding)

    def add_call(self, forwarding: ForwardingState, key: bytes) -> None:
        """Count the record under `key` against the caller's share. Gateways carry many accounts, so they have none."""
        if forwarding.authenticated_caller or not is_trusted_source(forwarding.worker, forwarding.source):
            if len(self._keys_by_account) >= _MAX_ACCOUNTS:
                del self._keys_by_account[next(iter(self._keys_by_account))]
            self._keys_by_account.setdefault(_account_of(forwarding), []).append(key)


def _account_of(forwarding: ForwardingState) -> bytes:
    return forwarding.authenticated_caller or forwarding.source.host


def is_emergency_call(forwarding: ForwardingState) -> bool:
    """Return True for a call to an emergency number, or one that a trusted sender has marked as an emergency."""
    matcher, message = forwarding.worker.emergency_call_matcher, forwarding.message
    if matcher.has_emergency_request_uri(message):
        return True
    return matcher.matches_request(message) and is_trusted_source(forwarding.worker, forwarding.source)


def goes_to_gateway(forwarding: ForwardingState, targets: list[Target] | None) -> bool:
    """Return True if any target of an INVITE is a gateway. With None, the target is its Request-URI."""
    protected = forwarding.worker.features[GatewayAndTrustedAddresses]
    names = () if protected.gateways is None else protected.gateways.configured_host_names
    return any(
        leads_to_gateway(protected, forwarding, target, parse_ip_address_from_uri(target.uri))
        or (not target.methods and canonical_uri_host(target.uri) in names)
        for target in ([target_for(forwarding.request_uri)] if targets is None else targets)
    )


def admit_untracked_call(forwarding: ForwardingState, needs_record: bool) -> bool:
    """Log a call for which the dialog table has no room, and return True if it may be forwarded nevertheless."""
    if is_emergency_call(forwarding):
        event, is_admitted = "dialog table full: emergency call has no CDR", True
    elif needs_record:
        event, is_admitted = "dialog table full: call rejected", False
    else:
        event, is_admitted = "dialog table full: call has no CDR", True
    message = forwarding.message
    forwarding.worker.log.warning(event, user=_account_of(forwarding), to=message.request_uri, call_id=message.call_id)
    return is_admitted

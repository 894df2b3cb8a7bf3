"""Schedules this node's outbound registrations with carriers.

A REGISTER is sent before expiry, after a failure and when the account changes. Disabled or removed
gateways are unregistered.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

import orjson

from proxy.features.gateways.registration import (
    CSEQS_RESERVED_PER_REGISTRATION,
    FAILED_REGISTRATION_STATES,
    STATE_NOT_REGISTERED,
    STATE_REGISTERED,
    STATE_REGISTERING,
    STATE_UNREGISTERING,
    STATE_WRONG_CREDENTIALS,
    UNREGISTERING_STATES,
    GatewayRegistration,
)
from proxy.gateways.gateway import GatewayEntry
from proxy.shm.gateway_table import (
    REGISTER_CSEQ_FIELD,
    REGISTERED_AT_FIELD,
    REGISTERED_UNTIL_FIELD,
    REGISTRATION_ACCOUNT_HASH_FIELD,
    REGISTRATION_STATE_FIELD,
)
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateways import GatewaySetsByName, unique_gateway_entries
from workers.runtime.internal_messages import InternalMessage, send_to_worker_owning_call

# fraction of the lifetime left when a registration is refreshed
_LIFETIME_FRACTION_LEFT_AT_REFRESH: Final = 0.1
# The time between failed attempts doubles from the first value to the second. Each goes to the next address.
_FIRST_RETRY_DELAY_S: Final = 5
_REGISTER_RETRY_DELAY_S: Final = 60
# longer than two transactions, so the sending worker must have died
_PENDING_REGISTER_TIMEOUT_S: Final = 80
_MAX_REGISTERS_PER_TICK: Final = 50


class OutboundRegisterScheduler:
    """Checks once a second which outbound registrations are due, and starts them."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._gateway_table = process_context.tables.gateways
        # by gateway: registrations that may be active
        self._sent_registrations: dict[str, GatewayRegistration] = {}

    def start_due_registrations(self, gateway_sets: GatewaySetsByName, is_active_node: bool, wall_time: int) -> None:
        """Start the outbound REGISTERs that are due for the gateways in `gateway_sets`, and
        unregister from gateways that were disabled or removed. `is_active_node` tells whether this
        node is the active one in its cluster, which decides which node registers.
        """
        entries = {entry.name: entry for entry in unique_gateway_entries(gateway_sets) if entry.register}
        for name in self._sent_registrations.keys() - entries.keys():
            self._unregister_old_account(self._sent_registrations.pop(name))
        register_budget = _MAX_REGISTERS_PER_TICK
        for entry in entries.values():
            row = self._gateway_table.find_row(entry.name.encode())
            if row < 0 or not register_budget:
                continue
            if not self._should_this_node_register(entry, is_active_node):
                self._gateway_table.write_u32(row, REGISTRATION_STATE_FIELD, STATE_NOT_REGISTERED)
                self._sent_registrations.pop(entry.name, None)
            elif self._gateway_table.is_disabled(row):
                register_budget -= self._unregister(entry, row, wall_time)
            else:
                register_budget -= self._register(entry, row, wall_time)

    def _should_this_node_register(self, entry: GatewayEntry, is_active_node: bool) -> bool:
        cluster_state, tag = self._process_context.tables.cluster_state, entry.tag.encode()
        return (
            cluster_state.is_sharing_tag_active_here(tag)
            if cluster_state is not None and cluster_state.has_sharing_tag(tag)
            else is_active_node
        )

    def _register(self, entry: GatewayEntry, row: int, wall_time: int) -> bool:
        """Send an outbound REGISTER to a gateway if one is needed, and return True if so.

        One is needed for the first registration, a refresh, a retry after a failure, or changed
        account settings. `row` is the gateway's row in the shared gateway table, and `wall_time` is
        the current Unix time.
        """
        previous = self._sent_registrations.get(entry.name)
        registration = self._build_registration(entry)
        is_new = self._gateway_table.read_u64(row, REGISTRATION_ACCOUNT_HASH_FIELD) != _carrier_account_settings_hash(
            registration.gateway
        )
        if not is_new and not self._is_register_due(row, wall_time, 1 if previous is None else previous.attempt_number):
            return False
        if previous is not None and previous.registrar_aor_and_contact != registration.registrar_aor_and_contact:
            self._unregister_old_account(previous)
        has_failed = (
            previous is not None
            and self._gateway_table.read_u32(row, REGISTRATION_STATE_FIELD) in FAILED_REGISTRATION_STATES
        )
        attempt = 1 + previous.attempt_number if previous is not None and has_failed and not is_new else 1
        self._send_register(registration._replace(attempt_number=attempt), row, STATE_REGISTERING, wall_time)
        return True

    def _is_register_due(self, row: int, wall_time: int, failure_count: int) -> bool:
        state = self._gateway_table.read_u32(row, REGISTRATION_STATE_FIELD)
        sent_at = self._gateway_table.read_u64(row, REGISTERED_AT_FIELD)
        if state in {STATE_NOT_REGISTERED, *UNREGISTERING_STATES}:
            return True
        if state == STATE_REGISTERED:
            registered_until = self._gateway_table.read_u64(row, REGISTERED_UNTIL_FIELD)
            lifetime = registered_until - sent_at
            return wall_time >= registered_until - max(
                int(_LIFETIME_FRACTION_LEFT_AT_REFRESH * lifetime), min(2, lifetime // 2)
            )
        if state not in FAILED_REGISTRATION_STATES:
            return wall_time >= sent_at + _PENDING_REGISTER_TIMEOUT_S
        if state == STATE_WRONG_CREDENTIALS:  # another host would reject them too, and carriers ban quick retries
            return wall_time >= sent_at + _REGISTER_RETRY_DELAY_S
        return wall_time >= sent_at + min(_FIRST_RETRY_DELAY_S << min(failure_count - 1, 8), _REGISTER_RETRY_DELAY_S)

    def _unregister(self, entry: GatewayEntry, row: int, wall_time: int) -> bool:
        """Send a REGISTER that removes the binding at a disabled gateway, if such a request is due.

        Return True if one was sent. A failed attempt is repeated until the binding expires. `row`
        is the gateway's row in the shared gateway table, and `wall_time` is the current Unix time.
        """
        state = self._gateway_table.read_u32(row, REGISTRATION_STATE_FIELD)
        if state == STATE_NOT_REGISTERED:
            return False
        if state != STATE_REGISTERED:
            wait_s = _REGISTER_RETRY_DELAY_S if state in FAILED_REGISTRATION_STATES else _PENDING_REGISTER_TIMEOUT_S
            if wall_time < self._gateway_table.read_u64(row, REGISTERED_AT_FIELD) + wait_s:
                return False
            if wall_time >= self._gateway_table.read_u64(row, REGISTERED_UNTIL_FIELD):
                self._gateway_table.write_u32(row, REGISTRATION_STATE_FIELD, STATE_NOT_REGISTERED)
                return False
        registration = self._sent_registrations.get(entry.name) or self._build_registration(entry)
        self._send_register(registration.as_unregistration, row, STATE_UNREGISTERING, wall_time)
        return True

    def _unregister_old_account(self, previous: GatewayRegistration) -> None:
        """Unregister a carrier account that was changed or removed in the configuration.

        There is no retry: if the request fails, the binding at the carrier simply expires.
        """
        row = self._gateway_table.find_row(previous.gateway.name.encode())
        cseq = previous.cseq + CSEQS_RESERVED_PER_REGISTRATION
        if row >= 0:
            self._gateway_table.write_u32(row, REGISTER_CSEQ_FIELD, cseq)
            self._gateway_table.write_u32(row, REGISTRATION_STATE_FIELD, STATE_NOT_REGISTERED)
        self._send_to_worker(previous.as_unregistration._replace(cseq=cseq))

    def _build_registration(self, entry: GatewayEntry) -> GatewayRegistration:
        started_at = self._process_context.tables.process_table.read_row(0).started_at
        node_id = self._process_context.config.node.id
        call_id = f"register-{started_at:x}-{entry.name.encode().hex()}@node{node_id}"
        entry = entry._replace(registrar=entry.registrar or entry.uri)
        return GatewayRegistration(call_id, 0, 1, entry)

    def _send_register(self, registration: GatewayRegistration, row: int, state: int, wall_time: int) -> None:
        """Ask a worker to send an outbound REGISTER.

        The registration's new `state` is first written to the gateway's `row` in the shared gateway
        table, because a later write could overwrite the worker's result. `wall_time` is the current
        Unix time.
        """
        table = self._gateway_table
        old_state = table.read_u32(row, REGISTRATION_STATE_FIELD)
        registration = registration._replace(
            cseq=table.read_u32(row, REGISTER_CSEQ_FIELD) + CSEQS_RESERVED_PER_REGISTRATION
        )
        table.write_u32(row, REGISTER_CSEQ_FIELD, registration.cseq)
        table.write_u32(row, REGISTRATION_STATE_FIELD, state)
        if not self._send_to_worker(registration):
            table.write_u32(row, REGISTRATION_STATE_FIELD, old_state)
            return
        table.write_u64(row, REGISTERED_AT_FIELD, wall_time)
        if registration.gateway.register:
            table.write_u64(row, REGISTRATION_ACCOUNT_HASH_FIELD, _carrier_account_settings_hash(registration.gateway))
            self._sent_registrations[registration.gateway.name] = registration

    def _send_to_worker(self, registration: GatewayRegistration) -> bool:
        call_id = registration.call_id.encode()
        return send_to_worker_owning_call(
            self._process_context, call_id, InternalMessage.REGISTER_TRUNK, registration.as_json
        )


def _carrier_account_settings_hash(entry: GatewayEntry) -> int:
    """Return a hash of a gateway's account settings that is stable across restarts."""
    text = orjson.dumps(entry.outbound_registration_settings)
    return int.from_bytes(blake2b(text, digest_size=8).digest(), "little")

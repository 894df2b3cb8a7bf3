"""Gateway health checks: schedules OPTIONS pings and shares the results between nodes.

Health is tracked per site (data centre). One node of a site sends the pings: the node active for
`[dialog] sharing_tag` or, without a tag, the lowest-numbered node that is up. Every node also
judges a gateway by the responses to its own calls, and adopts newer results from the other nodes of
its site.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

import orjson

from proxy.cluster.gateway_states import (
    RECORD_KIND_GATEWAY_HEALTH,
    RECORD_KIND_SITE_NAME_OF_NODE,
    GatewayStateRecord,
    GatewayStateStore,
)
from proxy.errors import ShmError
from proxy.gateways import health
from proxy.gateways.gateway import PROBE_NEVER, PROBE_WHILE_DOWN, GatewayEntry
from proxy.limits.counters import LOCK_TIMEOUTS
from proxy.shm.flows import STREAMS_PROCESS_STATE_ACCEPTING
from proxy.shm.gateway_table import (
    CONSECUTIVE_TIMEOUTS_FIELD,
    IS_DOWN_FIELD,
    LAST_RESPONSE_AT_FIELD,
    STATE_CHANGED_AT_FIELD,
    GatewayTable,
)
from proxy.shm.history import EventKind, HistoryEvent
from proxy.versions.hlc import HybridClock
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateways import (
    GatewayDefinitionSource,
    find_outdated_admin_state_overrides,
    sync_gateway_disabled_flags,
    unique_gateway_entries,
)
from workers.runtime.internal_messages import InternalMessage, send_to_worker_owning_call
from workers.runtime.media_relays import MediaRelaySets, build_media_relay_sets
from workers.runtime.recurrence import RoutingScheduleEvaluator
from workers.timekeeper.history import EventHistoryWriter
from workers.timekeeper.registrations import OutboundRegisterScheduler

_HEALTH_REPLICATION_INTERVAL_S: Final = 1.0
# ping interval for a gateway that has not responded
_PING_INTERVAL_WHILE_UNRESPONSIVE_S: Final = 1.0
# ping interval for a gateway that has been down for long
_PING_INTERVAL_IN_LONG_OUTAGE_S: Final = 10.0
_FAILED_PINGS_BEFORE_LONG_OUTAGE: Final = 60  # unanswered pings before the slower interval applies
MAX_PINGS_PER_TICK: Final = 100  # maximum pings per loop iteration


class GatewayHealthMonitor:
    """Schedules OPTIONS pings to gateways and shares their health with other nodes."""

    def __init__(self, process_context: ChildProcessContext, history: EventHistoryWriter | None = None) -> None:
        tables = process_context.tables
        self._event_history_writer = history
        self._process_context = process_context
        self._gateway_table: GatewayTable = tables.gateways
        self._gateway_definitions = GatewayDefinitionSource(process_context.config.node.runtime_dir, tables.gateways)
        self._node_id = process_context.config.node.id
        self._own_site_name = process_context.config.node.site.encode()
        self._gateway_state_store = GatewayStateStore(tables.gateway_states, self._node_id, HybridClock())
        # per gateway: the down state last shared within the site
        self._replicated_down_flag_by_gateway: dict[str, int] = {}
        self._health_record_version_by_gateway: dict[str, int] = {}  # per gateway: the version of that shared state
        # superseded operator overrides
        self._outdated_operator_overrides: set[GatewayStateRecord] = set()
        self._last_ping_at: dict[str, float] = {}
        # pings since the last response
        self._unanswered_pings: defaultdict[str, int] = defaultdict(int)
        self._ping_sequence_number = 0
        self._next_health_replication_at = 0.0
        self._this_node_sends_pings = self._is_tcp_tls_ready = False
        self._time_based_rule_activator = RoutingScheduleEvaluator()
        self._outbound_register_scheduler = OutboundRegisterScheduler(process_context)

    def tick(self, now: float, wall_ms: int) -> None:
        """Schedule OPTIONS pings to the gateways whose ping interval has passed.

        Once a second, also exchange gateway up/down states with the other nodes and renew outbound
        registrations.
        """
        self._is_tcp_tls_ready = self._is_tcp_tls_ready or self._can_open_connections()
        if not self._is_tcp_tls_ready:
            return
        self._gateway_definitions.reload_if_changed(self._process_context.config.gateways)
        if now >= self._next_health_replication_at:
            self._next_health_replication_at = now + _HEALTH_REPLICATION_INTERVAL_S
            try:
                self._sync_health_with_cluster(wall_ms)
            except ShmError:  # retried in the next iteration
                self._process_context.tables.process_table.counters(self._process_context.process_table_row).add(
                    LOCK_TIMEOUTS
                )
            self._time_based_rule_activator.update_active_time_conditions(self._gateway_definitions, wall_ms // 1_000)
            self._outbound_register_scheduler.start_due_registrations(
                self._gateway_definitions.gateway_sets, self._this_node_sends_pings, wall_ms // 1_000
            )
        if self._this_node_sends_pings:
            self._send_due_pings(now)

    def list_media_relays(self) -> MediaRelaySets:
        """Return the media relays, which are loaded with the gateways."""
        return build_media_relay_sets(self._process_context.config.media, self._gateway_definitions.data_from_database)

    def list_gateway_names(self) -> list[bytes]:
        """Return the names of the configured gateways."""
        return [entry.name.encode() for entry in unique_gateway_entries(self._gateway_definitions.gateway_sets)]

    def _can_open_connections(self) -> bool:
        """Return True once TCP/TLS connections can be made; earlier pings would wrongly fail."""
        streams = self._process_context.stream_tables
        return streams is None or any(
            table.owner_process_state == STREAMS_PROCESS_STATE_ACCEPTING for table in streams.flow_tables.tables
        )

    # -- OPTIONS pings ------------------------------------------------------------------------

    def _send_due_pings(self, now: float) -> None:
        ping_budget = MAX_PINGS_PER_TICK
        for group in self._gateway_definitions.gateway_sets.values():
            for entry in group.members if group.probe_interval_s else ():
                if ping_budget and self._is_ping_due(entry, float(group.probe_interval_s), now):
                    self._send_ping(entry, now)
                    ping_budget -= 1

    def _is_ping_due(self, entry: GatewayEntry, interval: float, now: float) -> bool:
        """Return True if a gateway should be pinged now.

        `interval` is the normal time between pings. A gateway that is down or has timed out
        repeatedly is pinged more often. A response to a call postpones the next ping. The exception
        is a gateway to which this server advertises a special host name (`our_name`), because such
        a gateway expects regular pings.
        """
        row = self._gateway_table.find_row(entry.name.encode())
        if row < 0 or self._gateway_table.is_disabled(row):
            return False
        last_ping_at = self._last_ping_at.get(entry.name, -1e9)
        is_suspect = (
            self._gateway_table.read_u32(row, IS_DOWN_FIELD)
            or self._gateway_table.read_u32(row, CONSECUTIVE_TIMEOUTS_FIELD) >= health.FAILURES_BEFORE_FASTER_PINGS
        )
        if not is_suspect:
            self._unanswered_pings[entry.name] = 0
        if entry.probing == PROBE_NEVER or (entry.probing == PROBE_WHILE_DOWN and not is_suspect):
            return False
        if is_suspect:
            is_long_outage = self._unanswered_pings[entry.name] >= _FAILED_PINGS_BEFORE_LONG_OUTAGE
            return now - last_ping_at >= min(
                interval, _PING_INTERVAL_IN_LONG_OUTAGE_S if is_long_outage else _PING_INTERVAL_WHILE_UNRESPONSIVE_S
            )
        if entry.our_name:  # such a gateway expects pings even while calls are flowing
            return now - last_ping_at >= interval
        last_response_at = self._gateway_table.read_u64(row, LAST_RESPONSE_AT_FIELD) / 1_000
        return now - max(last_ping_at, last_response_at) >= interval

    def _send_ping(self, entry: GatewayEntry, now: float) -> None:
        self._ping_sequence_number += 1
        call_id = f"probe-{self._ping_sequence_number}-{int(now * 1_000):x}@node{self._node_id}".encode()
        message = call_id + b"\0" + entry.name.encode()
        if send_to_worker_owning_call(self._process_context, call_id, InternalMessage.PROBE_GATEWAY, message):
            self._last_ping_at[entry.name] = now
            self._unanswered_pings[entry.name] += 1

    # -- other nodes --------------------------------------------------------------------------

    def _sync_health_with_cluster(self, wall_ms: int) -> None:
        state_store = self._gateway_state_store
        self._outdated_operator_overrides = find_outdated_admin_state_overrides(
            self._gateway_definitions, state_store, self._outdated_operator_overrides, wall_ms
        )
        sync_gateway_disabled_flags(self._gateway_definitions, self._gateway_table, state_store)
        if not self._gateway_definitions.gateway_sets:
            self._this_node_sends_pings = False
            return
        state_store.write_state(RECORD_KIND_SITE_NAME_OF_NODE, b"%d" % self._node_id, self._own_site_name, wall_ms)
        self._this_node_sends_pings = self._should_this_node_send_pings()
        record_by_name = {
            item.gateway_or_node_key[-1]: item
            for item in state_store.iter_states_of_type(RECORD_KIND_GATEWAY_HEALTH)
            if item.gateway_or_node_key[0] == self._own_site_name
        }
        for entry in unique_gateway_entries(self._gateway_definitions.gateway_sets):
            name = entry.name.encode()
            row = self._gateway_table.find_row(name)
            if row < 0:
                continue
            is_down = self._gateway_table.read_u32(row, IS_DOWN_FIELD)
            record = record_by_name.get(name)
            is_newer = record is not None and record.version > self._health_record_version_by_gateway.get(entry.name, 0)
            # after a restart, adopt the previously shared state
            is_first = entry.name not in self._replicated_down_flag_by_gateway
            if record is not None and is_newer and (is_first or record.writer_node != self._node_id):
                self._apply_replicated_health_state(entry.name, row, record, wall_ms)
                is_down = self._gateway_table.read_u32(row, IS_DOWN_FIELD)
            elif is_down != self._replicated_down_flag_by_gateway.get(entry.name, 0):
                # first, so that it is repeated if this process is killed here
                self._record_state_change(name, row, is_down)
                payload = bytes((is_down,)) + self._gateway_table.down_reason(row)
                state_store.write_state(
                    RECORD_KIND_GATEWAY_HEALTH, self._own_site_name + b"\0" + name, payload, wall_ms
                )
                record = state_store.get(RECORD_KIND_GATEWAY_HEALTH, self._own_site_name + b"\0" + name)
            if record is not None:
                self._health_record_version_by_gateway[entry.name] = record.version
            self._replicated_down_flag_by_gateway[entry.name] = is_down

    def _record_state_change(self, name: bytes, row: int, is_down: int) -> None:
        """Record a gateway-down or gateway-up event in the history."""
        kind = EventKind.GATEWAY_DOWN if is_down else EventKind.GATEWAY_UP
        reason = self._gateway_table.down_reason(row) if is_down else b""
        if self._event_history_writer is not None:
            at_ms = self._gateway_table.read_u64(row, STATE_CHANGED_AT_FIELD) * 1_000
            self._event_history_writer.record_event(HistoryEvent(kind, at_ms, name, phrase=reason))

    def _apply_replicated_health_state(self, name: str, row: int, record: GatewayStateRecord, wall_ms: int) -> None:
        """Mark a gateway as up or down according to a replicated health check result.

        `record` is the result for this node's site (data centre). It comes from another node of the
        site, or from this node before a restart. `row` is the gateway's row in the shared gateway
        table.
        """
        is_down, reason = record.payload[:1] == b"\1", record.payload[1:]
        if health.set_gateway_health(self._gateway_table, row, is_down, reason, wall_ms):
            state = "gateway is down" if is_down else "gateway is up again"
            detected_by = "this node, before its restart" if record.writer_node == self._node_id else "another node"
            self._process_context.log.notice(state, gateway=name, reason=reason, found_by=detected_by)

    def _should_this_node_send_pings(self) -> bool:
        """Return True if this node is the one in its site (data centre) that sends OPTIONS pings to the gateways."""
        cluster_state = self._process_context.tables.cluster_state
        tag = self._process_context.config.dialog.sharing_tag.encode()
        if cluster_state is None:
            return True
        if cluster_state.has_sharing_tag(tag):
            return cluster_state.is_sharing_tag_active_here(tag)
        sites = {
            int(item.gateway_or_node_key[0]): item.payload
            for item in self._gateway_state_store.iter_states_of_type(RECORD_KIND_SITE_NAME_OF_NODE)
        }
        return not any(node < self._node_id and sites.get(node) == self._own_site_name for node in self._live_peers())

    def _live_peers(self) -> set[int]:
        """Return the IDs of the other cluster nodes that are reachable.

        They are read from the latest status report of the clusterer, the process that talks to the
        other nodes.
        """
        page = self._process_context.tables.cluster_status
        status = page.read() if page is not None else b""
        if not status:
            return set()
        return {
            peer["node_id"]
            for cluster in orjson.loads(status)["clusters"]
            for peer in cluster["status"]["peers"]
            if peer["next_hop"]
        }

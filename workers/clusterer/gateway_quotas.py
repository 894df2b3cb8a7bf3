"""Storage of this node's share (quota) of each gateway's concurrent call limit, and of its usage.

Each gateway has a dedicated entry in the shared dialog profile table, which lists the calls through
that gateway. This is as crash-safe as any other dialog profile.

The quota is stored indirectly: all capacity outside the quota is entered as the call count of a
placeholder peer node. The table includes peer counts in its limit check. A worker therefore checks
the current quota and adds its call in one atomic step.
"""

from __future__ import annotations

import time
from collections import Counter
from typing import Final

from proxy.cluster.quota_leader import GatewayUsage
from proxy.dialog.profiles import (
    COUNT_WHEN_QUOTA_IS_FULL,
    GATEWAY_CALLS_PROFILE,
    GATEWAY_QUOTA_KEY_PREFIX,
    gateway_quota_key,
)
from proxy.errors import ShmError
from proxy.limits.counters import LOCK_TIMEOUTS
from proxy.shm.gateway_table import CALL_LIMIT_OVERRIDE_FIELD, OVER_CALL_LIMIT_COUNTER, GatewayTable
from proxy.shm.little_endian import get_u16
from proxy.shm.profile_table import DialogProfileTable
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateways import GatewayDefinitionSource, unique_gateway_entries

# pseudo node ID that holds all channels outside our quota
OTHER_NODES_PLACEHOLDER_NODE_ID: Final = 1
NEVER_EXPIRES: Final = 0xFFFF_FFFF
UNLIMITED_QUOTA: Final = COUNT_WHEN_QUOTA_IS_FULL - 1
_PROFILE_KEY_PREFIX_OF_GATEWAY_CALLS: Final = GATEWAY_CALLS_PROFILE + b"\0"
_NODE_ID_OFFSET_IN_DIALOG_ID: Final = 12


class GatewayChannelCounters:
    """Access to this node's gateway channel quotas and usage in shared memory.

    The cluster's quota protocol uses it, as its `GatewayCallCounters`, to read the calls per
    gateway and to set the quotas that workers enforce.
    """

    def __init__(self, process_context: ChildProcessContext, profile_table: DialogProfileTable) -> None:
        self._process_context = process_context
        self._profile_table = profile_table
        self._gateway_table: GatewayTable = process_context.tables.gateways
        self._gateway_definitions = GatewayDefinitionSource(
            process_context.config.node.runtime_dir, self._gateway_table
        )
        # call limit of each gateway; 0 = unlimited
        self._call_limit_by_gateway: dict[bytes, int] = {}
        self._last_rejection_count_by_gateway: dict[bytes, int] = {}
        self._quota_by_gateway: dict[bytes, int] = {}  # quotas as stored for the workers
        # quotas that could not be stored yet
        self._quota_to_retry_storing_by_gateway: dict[bytes, int] = {}
        self._call_count_scanner = BackgroundGatewayCallCounter(profile_table, process_context.config.node.id)

    def active_calls_by_gateway(self, offline_nodes: frozenset[int]) -> dict[bytes, GatewayUsage] | None:
        """Return this node's usage of each gateway that has a concurrent call limit, by name.

        `offline_nodes` are the nodes that no longer route calls; their remaining calls are counted
        separately. A background scan counts them, and the result is None until that scan has
        completed for the current gateways and departed nodes.
        """
        if self._gateway_definitions.reload_if_changed(self._process_context.config.gateways):
            gateway_entries = list(unique_gateway_entries(self._gateway_definitions.gateway_sets))
            self._call_limit_by_gateway = {gateway.name.encode(): gateway.calls for gateway in gateway_entries}
            for gateway in gateway_entries:
                self._call_limit_by_gateway |= gateway.resource_limits
        limits = {
            name: self._cluster_call_limit(name)
            for name in self._call_limit_by_gateway.keys() | self._quota_by_gateway.keys()
        }
        limits = {n: limit for n, limit in limits.items() if limit < UNLIMITED_QUOTA or n in self._quota_by_gateway}
        if not self._call_count_scanner.tick(frozenset(limits), offline_nodes, time.monotonic()):
            return None
        for name, quota in list(self._quota_to_retry_storing_by_gateway.items()):
            self.set_quota(name, quota)
        return {
            name: GatewayUsage(
                limit,
                self._channels_in_use(name),
                self._rejections_since_last_read(name),
                self._call_count_scanner.orphaned_call_count_by_gateway[name],
            )
            for name, limit in limits.items()
        }

    def set_quota(self, name: bytes, quota: int) -> int:
        """Set how many concurrent calls this node may send to the gateway `name`. `quota` is this
        node's share of the gateway's cluster-wide call limit. Return the number of channels (calls)
        that this node is using.
        """
        channels_elsewhere = COUNT_WHEN_QUOTA_IS_FULL - min(quota, UNLIMITED_QUOTA)
        now = int(time.time())
        try:
            self._profile_table.store_peer_dialog_count(
                gateway_quota_key(name), OTHER_NODES_PLACEHOLDER_NODE_ID, 1, channels_elsewhere, NEVER_EXPIRES, now
            )
        except ShmError:
            self._process_context.tables.process_table.counters(self._process_context.process_table_row).add(
                LOCK_TIMEOUTS
            )
            self._quota_to_retry_storing_by_gateway[name] = quota
        else:
            self._quota_to_retry_storing_by_gateway.pop(name, None)
            self._quota_by_gateway[name] = min(quota, UNLIMITED_QUOTA)
        return self._channels_in_use(name)

    def _channels_in_use(self, name: bytes) -> int:
        """Return the number of a gateway's channels that this node's calls occupy.

        If a new quota could not be stored in shared memory, workers may still use up the whole old
        quota. To be safe, all channels of the old quota are then reported as occupied.
        """
        quota = self._quota_by_gateway.get(name, 0)
        if name in self._quota_to_retry_storing_by_gateway:
            return quota
        size = self._profile_table.member_count(gateway_quota_key(name), int(time.time()))
        return max(0, size - (COUNT_WHEN_QUOTA_IS_FULL - quota))

    def _cluster_call_limit(self, name: bytes) -> int:
        """Return a gateway's cluster-wide call limit."""
        row = self._gateway_table.find_row(name)
        override = self._gateway_table.read_u32(row, CALL_LIMIT_OVERRIDE_FIELD) if row >= 0 else 0
        return override - 1 if override else self._call_limit_by_gateway.get(name) or UNLIMITED_QUOTA

    def _rejections_since_last_read(self, name: bytes) -> int:
        """Return the number of calls rejected because a gateway was full, since the previous check."""
        row = self._gateway_table.find_row(name)
        rejections = self._gateway_table.read_counter(row, OVER_CALL_LIMIT_COUNTER) if row >= 0 else 0
        previous, self._last_rejection_count_by_gateway[name] = (
            self._last_rejection_count_by_gateway.get(name, rejections),
            rejections,
        )
        return max(0, rejections - previous)


class BackgroundGatewayCallCounter:
    """Background scan of the calls through gateways that have a call limit.

    It counts the calls of dead nodes. It also assigns a channel (one unit of the gateway's call
    limit) to each local call that lacks one. A local call lacks a channel in three cases:

    - The server has just started.
    - The gateway had no limit when the call began.
    - A worker of the previous version set up the call. Such workers keep running for
      half a minute after an upgrade.
    """

    CALLS_PER_SCAN_BATCH: Final = 20_000  # members per batch, a few milliseconds of work
    RESCAN_INTERVAL_S: Final = 5.0
    RESCAN_PERIOD_AFTER_UPGRADE_S: Final = 60.0

    def __init__(self, members: DialogProfileTable, node: int) -> None:
        self.orphaned_call_count_by_gateway: Counter[bytes] = Counter()
        self._profile_table = members
        self._own_node_id = node
        self._gateways_and_dead_nodes_of_scan: tuple[frozenset[bytes], frozenset[int]] = (frozenset(), frozenset())
        self._first_scan_at = -1.0
        self._next_scan_at = 0.0
        self._cursor = 0
        self._orphan_counts_of_current_scan: Counter[bytes] = Counter()
        self._has_completed_a_scan = False
        self._needs_rescan = False  # a call could not be assigned a channel in this scan

    def tick(self, gateway_names: frozenset[bytes], dead_nodes: frozenset[int], now: float) -> bool:
        """Continue the background scan with the next batch of calls, if a scan is due. Only calls
        through gateways that have a call limit are examined.

        `gateway_names` are those gateways, and `dead_nodes` are the nodes that no longer route
        calls. The scan restarts when either argument changes. Return True if a scan has been
        completed since the last such change.
        """
        if self._first_scan_at < 0:
            self._first_scan_at = now
        if (gateway_names, dead_nodes) != self._gateways_and_dead_nodes_of_scan:
            self._gateways_and_dead_nodes_of_scan = (gateway_names, dead_nodes)
            self._has_completed_a_scan = False
            self._next_scan_at = self._cursor = 0
            self._orphan_counts_of_current_scan.clear()
        if not gateway_names:
            return True
        if self._cursor == 0 and now < self._next_scan_at:
            return self._has_completed_a_scan
        rows, self._cursor = self._profile_table.scan_members(self._cursor, self.CALLS_PER_SCAN_BATCH)
        for _, key, did, dialog_hash, _ in rows:
            if (
                key.startswith(_PROFILE_KEY_PREFIX_OF_GATEWAY_CALLS)
                and key[len(_PROFILE_KEY_PREFIX_OF_GATEWAY_CALLS) :] in gateway_names
            ):
                self._assign_channel_or_count_dead_node_call(key, did, dialog_hash)
        if self._cursor == 0:
            self.orphaned_call_count_by_gateway, self._orphan_counts_of_current_scan = (
                self._orphan_counts_of_current_scan,
                Counter(),
            )
            self._has_completed_a_scan = True
            is_needed = (
                dead_nodes or self._needs_rescan or now - self._first_scan_at < self.RESCAN_PERIOD_AFTER_UPGRADE_S
            )
            self._needs_rescan = False
            self._next_scan_at = now + self.RESCAN_INTERVAL_S if is_needed else float("inf")
        return self._has_completed_a_scan

    def _assign_channel_or_count_dead_node_call(self, key: bytes, did: bytes, dialog_hash: int) -> None:
        node = get_u16(did, _NODE_ID_OFFSET_IN_DIALOG_ID)
        if node == self._own_node_id:
            try:
                self._profile_table.add_dialog_within_limit(
                    GATEWAY_QUOTA_KEY_PREFIX + key, did, dialog_hash, 0, int(time.time()), True
                )
            except ShmError:  # the table is full or locked
                self._needs_rescan = True
        elif node in self._gateways_and_dead_nodes_of_scan[1]:
            self._orphan_counts_of_current_scan[key[len(_PROFILE_KEY_PREFIX_OF_GATEWAY_CALLS) :]] += 1

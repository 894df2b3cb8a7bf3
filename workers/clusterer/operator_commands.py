"""The `sipherd ctl` commands that run inside the clusterer process. Their results are returned in
the status report that the clusterer writes to shared memory.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import orjson

from proxy.cluster.cluster import Cluster
from workers.clusterer.lease.keeper import LeaseKeeper
from workers.clusterer.topology import ClusterTopology
from workers.runtime.internal_messages import InternalMessage
from workers.settings.replicated_data import OPENSIPS_CAPABILITY_BY_COUNTER_TYPE, OPENSIPS_CAPABILITY_BY_TABLE_ID
from workers.system.clocks import monotonic_ms

MAX_STORED_COMMAND_RESULTS: Final = 32
_NO_ERROR: Final = ""
_REMOVE_NODE_COMMAND: Final = "remove_node"
# Commands that persist until the server stops, even across clusterer restarts. A later command
# replaces an earlier one whose arguments are equal apart from `_ENABLE_OR_DISABLE_ARGUMENT_NAME`.
_COMMANDS_REPLAYED_AFTER_RESTART: Final = {"set_status", "set_cap_status", _REMOVE_NODE_COMMAND}
_ENABLE_OR_DISABLE_ARGUMENT_NAME: Final = "status"


class ClusterCommandError(Exception):
    """Raised with the reason why a control command cannot be executed."""


class ClusterCommandExecutor:
    """Executes the cluster commands of `sipherd ctl` inside the clusterer process.

    Each command arrives as a message with a request number, a name and arguments.
    """

    def __init__(
        self,
        topology: ClusterTopology,
        activate: Callable[[Cluster, str], None],
        report_soon: Callable[[], None],
        lease_keeper: LeaseKeeper | None = None,
    ) -> None:
        self._topology, self._lease_keeper = topology, lease_keeper
        self._tag_activation_callback = activate
        self._status_report_callback = report_soon
        # reloads the nodes; takes the request number
        self.node_list_reload_callback: Callable[[int], None] = self.publish_command_result
        self.error_by_command_id: dict[str, str] = {}  # the latest results; "" means success
        self._handler_by_command_name: dict[str, Callable[..., None]] = {
            "set_status": self._set_node_enabled,
            "set_cap_status": self._set_capability_enabled,
            _REMOVE_NODE_COMMAND: self._remove_node,
            "activate": self._activate_sharing_tag,
            "synchronize": self._resync_table,
            "hand_over": self._hand_over,
            "maintenance": self._set_maintenance,
        }

    def on_message(self, message: bytes) -> None:
        """Handle a message that another local process has sent to the clusterer. An operator
        command is executed. Any other message is passed to `AnycastForwarder`, which forwards SIP
        messages to other nodes.
        """
        if message[:1] != bytes((InternalMessage.CLUSTER_COMMAND,)):
            self._topology.anycast_relay.relay_to_peers(message)
            return
        request: dict[str, Any] = orjson.loads(message[1:])
        request_id: int = request["number"]
        if request["name"] == "reload":
            self.node_list_reload_callback(request_id)
            return
        try:
            self._handler_by_command_name[request["name"]](**request["arguments"])
        except ClusterCommandError as error:
            self.publish_command_result(request_id, str(error))
        else:
            self._save_command_for_replay(request["name"], request["arguments"])
            self.publish_command_result(request_id)

    def _save_command_for_replay(self, name: str, arguments: dict[str, Any]) -> None:
        if name not in _COMMANDS_REPLAYED_AFTER_RESTART:
            return
        saved_state = self._topology.saved_state
        other_commands = [
            persistent_command
            for persistent_command in saved_state.operator_commands_in_effect
            if _command_without_status(*persistent_command) != _command_without_status(name, arguments)
        ]
        saved_state.operator_commands_in_effect = [*other_commands, (name, arguments)]
        saved_state.write()

    def replay_saved_commands(self) -> None:
        """Repeat the operator's cluster commands after the clusterer process has restarted.

        This covers commands with a lasting effect, such as disabling or removing a node.
        """
        for name, arguments in self._topology.saved_state.operator_commands_in_effect:
            if name in _COMMANDS_REPLAYED_AFTER_RESTART:
                with suppress(ClusterCommandError, TypeError):
                    self._handler_by_command_name[name](**arguments)

    def discard_saved_remove_node_commands(self) -> None:
        """Discard the saved `clusterer_remove_node` commands after the node list has been reloaded,
        so that they are not replayed.
        """
        saved_state = self._topology.saved_state
        remaining = [
            persistent_command
            for persistent_command in saved_state.operator_commands_in_effect
            if persistent_command[0] != _REMOVE_NODE_COMMAND
        ]
        if remaining != saved_state.operator_commands_in_effect:
            saved_state.operator_commands_in_effect = remaining
            saved_state.write()

    def publish_command_result(self, command_id: int, failure: str = _NO_ERROR) -> None:
        """Add the result of an operator command to the clusterer's status report, where the control
        process waits for it. `failure` is the error message, or empty on success.
        """
        self.error_by_command_id[str(command_id)] = failure
        while len(self.error_by_command_id) > MAX_STORED_COMMAND_RESULTS:
            del self.error_by_command_id[next(iter(self.error_by_command_id))]
        self._status_report_callback()

    def _get_cluster(self, cluster: int) -> Cluster:
        local_cluster = self._topology.clusters.get(cluster)
        if local_cluster is None:
            raise ClusterCommandError("Cluster not found")
        return local_cluster

    def _set_node_enabled(self, cluster: int, node: int, status: bool) -> None:
        topology = self._topology
        self._get_cluster(cluster)
        if topology.find_node(cluster, node) is None:
            raise ClusterCommandError("Node not found")
        if status:
            topology.disabled_nodes.discard((cluster, node))
        else:
            topology.disabled_nodes.add((cluster, node))
        topology.set_nodes(topology.nodes)

    def _set_capability_enabled(self, cluster: int, capability: str, status: bool) -> None:
        local_cluster = self._get_cluster(cluster)
        for table in local_cluster.settings.all_replicated_table_ids:
            if OPENSIPS_CAPABILITY_BY_TABLE_ID[table] == capability:
                local_cluster.set_table_replication(table, status, self._topology.last_tick_at)
                return
        for kind in self._topology.replicated_counter_types(cluster):
            if OPENSIPS_CAPABILITY_BY_COUNTER_TYPE[kind] == capability:
                local_cluster.profile_and_rate_limit_counts.set_replication_enabled(kind, status)
                return
        raise ClusterCommandError("Capability not found")

    def _remove_node(self, cluster: int, node: int) -> None:
        topology = self._topology
        self._get_cluster(cluster)
        if node == topology.process_context.config.node.id:
            raise ClusterCommandError("This node cannot remove itself")
        if topology.find_node(cluster, node) is None:
            raise ClusterCommandError("Node not found")
        remaining = [
            cluster_node
            for cluster_node in topology.nodes
            if (cluster_node.cluster_id, cluster_node.node_id) != (cluster, node)
        ]
        topology.set_nodes(remaining)

    def _activate_sharing_tag(self, tag: str) -> None:
        name, _, cluster = tag.partition("/")
        clusters = [
            item
            for number, item in self._topology.clusters.items()
            if name in item.sharing_tags.names and cluster in {"", str(number)}
        ]
        if not clusters:
            raise ClusterCommandError("Sharing tag not found")
        self._tag_activation_callback(clusters[0], name)

    def _get_lease_keeper(self) -> LeaseKeeper:
        if self._lease_keeper is None:
            raise ClusterCommandError("No sharing tag has a virtual IP: see [cluster] tags")
        return self._lease_keeper

    def _hand_over(self, tag: str = "", node: int = 0) -> None:
        if reason := self._get_lease_keeper().hand_over(monotonic_ms(), tag, node):
            raise ClusterCommandError(reason)

    def _set_maintenance(self, status: bool) -> None:
        self._get_lease_keeper().set_maintenance(status)
        if error := self._topology.saved_state.write_error:
            raise ClusterCommandError(f"The change would not survive a restart: {error}")

    def _resync_table(self, table: int) -> None:
        clusters = [b for b in self._topology.clusters.values() if table in b.settings.all_replicated_table_ids]
        if not clusters:
            raise ClusterCommandError("No cluster of this node replicates this data: see [cluster] contents")
        results = [cluster.resync_now(self._topology.last_tick_at) for cluster in clusters]
        if not any(results):
            raise ClusterCommandError("No other node can be reached")


def _command_without_status(name: str, arguments: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    return name, {key: value for key, value in arguments.items() if key != _ENABLE_OR_DISABLE_ARGUMENT_NAME}

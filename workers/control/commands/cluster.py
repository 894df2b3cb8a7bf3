"""Cluster commands: the OpenSIPS `clusterer_*`, `ul_cluster_sync` and `dlg_cluster_sync`."""

from __future__ import annotations

import time
from typing import Any, Final

import orjson

from proxy.shm import table_ids
from workers.control.commands.command import (
    INVALID_PARAMS,
    NOT_FOUND,
    SERVER_ERROR,
    CommandError,
    CommandGroup,
)
from workers.control.commands.declaration import Scope, command
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage

CLUSTERER_TIMEOUT_S: Final = 8.0
# below this the clusterer may just be slow; above it, it is hung and gets replaced
_STATUS_STALE_AFTER_S: Final = 10.0
_NO_CLUSTER_MESSAGE: Final = "This node is not in a cluster: set [cluster] bind and peers"
_CLUSTERER_NOT_RESPONDING: Final = "The clusterer process is not responding"


class ClusterCommands(CommandGroup):
    """Management commands that show and change this node's cluster state."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        super().__init__(process_context)

    # -- Status ------------------------------------------------------------------------------------

    @command(
        changes=False,
        is_fast=True,
        fields={
            "ready": "Whether there is no problem that would prevent or endanger a failover.",
            "problems": "The text of each such problem.",
            "problem_details": "Each problem with its kind, its node (0 for the whole cluster) and its text.",
            "role": "active, standby, maintenance, or unknown for an unreachable node.",
            "version": "The node's sipherd version.",
            "has_virtual_ip": "Whether the node has a virtual IP, as of its last report.",
            "maintenance": "Whether cluster_maintenance keeps this node from taking a lease.",
            "tag": "A sharing tag that has a virtual IP.",
            "address": "That virtual IP.",
            "lease_state": "This node's state of the lease; see proxy/cluster/lease/README.md.",
            "verdict": "Whether this node receives all traffic for it: sole, contested, isolated or standby.",
            "is_served": "False if no node seems to have served it for five seconds.",
            "responses": "The best response that this node's probes get: round trip, link (only ARP) or none.",
            "holder": "The node that holds its lease; 0 if none is known to.",
            "is_held": "Whether this node holds it.",
            "may_have_address": "Whether keepalived or Pacemaker may give this node the virtual IP.",
            "reason": "Why this node has no lease.",
            "guarantee": "What keeps two nodes from serving at once: witness, router, peer or none.",
            "guarantee_text": "What that means.",
            "Epoch": "A number that increases at each start, so that peers notice a restart.",
            "cluster_id": "The number of the cluster.",
            "node_id": "The ID of this node, or of a peer.",
            "enabled": "False if clusterer_set_status has disabled this node.",
            "synced": "Whether this node has the cluster's data.",
            "why": "The reason for that.",
            "nodes": "The state of each peer, in one sentence.",
            "records": "The replicated records on this node.",
            "tombstones": "The removed records that it still remembers.",
            "digest": "A checksum of all records. It is equal on nodes that agree.",
            "last_repair": "The last snapshot received: its node, its records, how many were new, and seconds_ago.",
            "frames": "Counters of cluster messages, by kind.",
            "state": "How the peer's changes are received: down, greeting, catching_up or following.",
            "next_hop": "The node through which the peer is reached; 0 if there is none.",
            "heard_ms_ago": "The time since the peer's last heartbeat.",
            "clock_offset_ms": "The difference between the peer's clock and this node's.",
            "behind": "The peer's changes that this node has not yet applied.",
            "it_is_behind": "This node's changes that the peer has not yet acknowledged.",
            "lag_ms": "How long this node has been waiting for that acknowledgement.",
            "equal_ms_ago": "The time since the checksums of both nodes last matched.",
            "link_fault": "Why the peer is unreachable, if the cause is a key or its host name.",
            "trouble": "Why replication with the peer has stalled; empty if it has not.",
        },
    )
    def cluster_status(self, cluster_id: int = 0) -> dict[str, Any]:
        """Show whether a failover would succeed, this node's synchronisation state, and each peer's replication lag."""
        status = self._read_status()
        statuses = [item["status"] for item in status["clusters"]]
        if cluster_id:
            statuses = [item for item in statuses if item["cluster_id"] == cluster_id]
            if not statuses:
                raise CommandError(NOT_FOUND, "Cluster not found")
        failover = {key: value for key, value in status.get("failover", {}).items() if key != "lasting"}
        return {**({"Failover": failover} if failover else {}), "Epoch": status["epoch"], "Clusters": statuses}

    @command(
        changes=False,
        is_fast=True,
        fields={
            "cluster_id": "The number of the cluster.",
            "node_id": "The peer's ID.",
            "db_id": "The id of its row in the clusterer table.",
            "url": "Its cluster address.",
            "link_state": "Up; Probe if it is alive but cannot be reached; or Down.",
            "state": "enabled or disabled.",
            "next_hop": "The node through which it is reached, or none.",
            "description": "Its description in the clusterer table.",
        },
    )
    def clusterer_list(self) -> dict[str, Any]:
        """List the other nodes of each cluster with their link state and next hop."""
        return {"Clusters": self._status_field_per_cluster("list")}

    @command(
        changes=False,
        is_fast=True,
        fields={
            "cluster_id": "The number of the cluster.",
            "node_id": "A node.",
            "Neighbours": "The nodes with which it exchanges heartbeats directly.",
        },
    )
    def clusterer_list_topology(self) -> dict[str, Any]:
        """List each node with the neighbours that it is connected to, this node first."""
        return {"Clusters": self._status_field_per_cluster("topology")}

    @command(
        changes=False,
        is_fast=True,
        fields={
            "cluster_id": "The number of the cluster.",
            "name": "A replicated table.",
            "state": "Ok or not synced.",
            "enabled": "no if clusterer_set_cap_status has disabled it.",
        },
    )
    def clusterer_list_cap(self) -> dict[str, Any]:
        """List the replication capabilities of each cluster and their synchronisation state."""
        return {"Clusters": self._status_field_per_cluster("capabilities")}

    @command(
        changes=False,
        is_fast=True,
        fields={
            "Tag": "The sharing tag.",
            "Cluster": "The number of its cluster.",
            "State": "active or backup.",
        },
    )
    def clusterer_list_shtags(self) -> list[Any]:
        """List the sharing tags and whether each is active or backup on this node."""
        return [tag for tags in self._status_field_per_cluster("tags") for tag in tags]

    # -- Actions -----------------------------------------------------------------------------------

    @command(
        changes=True,
        scope=Scope.THIS_NODE,
        parameters={"status": "0 disables, and 1 enables.", "node_id": "Change only the link to this peer."},
    )
    def clusterer_set_status(self, cluster_id: int, status: int, node_id: int = 0) -> str:
        """Disable (0) or enable (1) this node in a cluster, or this node's link to `node_id`."""
        node = node_id or self._process_context.config.node.id
        return self._send_to_clusterer("set_status", cluster=cluster_id, node=node, status=_parse_status_flag(status))

    @command(changes=True, scope=Scope.THIS_NODE, parameters={"status": "0 disables, and 1 enables."})
    def clusterer_set_cap_status(self, cluster_id: int, capability: str, status: int) -> str:
        """Disable (0) or enable (1) replication of one capability, in both directions."""
        arguments = {"cluster": cluster_id, "capability": capability, "status": _parse_status_flag(status)}
        return self._send_to_clusterer("set_cap_status", **arguments)

    @command(changes=True, scope=Scope.THIS_NODE)
    def clusterer_reload(self) -> str:
        """Reload the node list from the `clusterer` table."""
        return self._send_to_clusterer("reload")

    @command(changes=True, scope=Scope.THIS_NODE, parameters={"node_id": "The peer's ID."})
    def clusterer_remove_node(self, cluster_id: int, node_id: int) -> str:
        """Remove a peer from this node's list until the node list is reloaded."""
        return self._send_to_clusterer("remove_node", cluster=cluster_id, node=node_id)

    @command(changes=True, scope=Scope.THIS_NODE, parameters={"tag": "The sharing tag, as name or name/cluster_id."})
    def clusterer_shtag_set_active(self, tag: str) -> str:
        """Activate a sharing tag on this node. `tag` is `name` or `name/cluster_id`.

        A tag with a virtual IP gets its lease without any vote, if this node has the address or gets it within ten
        seconds.
        """
        return self._send_to_clusterer("activate", tag=tag)

    @command(
        changes=True,
        scope=Scope.ACTIVE_NODE,
        parameters={
            "tag": "Hand over only the virtual IP of this sharing tag, on the node that has it.",
            "node": "The ID of the peer that is to take over; any peer by default.",
        },
    )
    def cluster_hand_over(self, tag: str = "", node: int = 0) -> str:
        """Give the virtual IP and its lease to a peer. This node takes them back if no peer has after five seconds."""
        arguments = {name: value for name, value in (("tag", tag), ("node", node)) if value}
        return self._send_to_clusterer("hand_over", **arguments)

    @command(changes=True, scope=Scope.THIS_NODE, parameters={"status": "1 begins maintenance, and 0 ends it."})
    def cluster_maintenance(self, status: int) -> str:
        """Keep this node from taking a lease, also after a restart (1), or end that (0). A holder first hands over."""
        return self._send_to_clusterer("maintenance", status=_parse_status_flag(status))

    @command(changes=True, scope=Scope.THIS_NODE)
    def ul_cluster_sync(self) -> str:
        """Compare the registrations with those of the other nodes and repair any differences."""
        return self._send_to_clusterer("synchronize", table=table_ids.LOCATION_TABLE_ID)

    @command(changes=True, scope=Scope.THIS_NODE)
    def dlg_cluster_sync(self) -> str:
        """Compare the dialogs with those of the other nodes and repair any differences."""
        return self._send_to_clusterer("synchronize", table=table_ids.DIALOGS_TABLE_ID)

    # -- Communication with the clusterer process --------------------------------------------------

    def _status_field_per_cluster(self, field_name: str) -> list[Any]:
        return [item[field_name] for item in self._read_status()["clusters"]]

    def _read_status(self) -> dict[str, Any]:
        page = self._process_context.tables.cluster_status
        if page is None:
            raise CommandError(SERVER_ERROR, _NO_CLUSTER_MESSAGE)
        text = page.read()
        status: dict[str, Any] = orjson.loads(text) if text else {"at": 0}
        if time.time() - status["at"] / 1_000 > _STATUS_STALE_AFTER_S:
            raise CommandError(SERVER_ERROR, _CLUSTERER_NOT_RESPONDING)
        return status

    def _send_to_clusterer(self, name: str, **arguments: Any) -> str:
        """Run the command `name` in the `clusterer` process, which handles all communication with other nodes.

        Wait for that process to publish the result in shared memory. Return "OK", or raise
        CommandError if the command fails or times out.
        """
        self._read_status()
        request_id = time.time_ns()
        message = orjson.dumps({"number": request_id, "name": name, "arguments": arguments})
        mailbox = self._process_context.clusterer_mailbox
        if mailbox is None or not mailbox.put(bytes((InternalMessage.CLUSTER_COMMAND,)) + message):
            raise CommandError(SERVER_ERROR, "The clusterer process is busy: try again")

        def read_result() -> str | None:
            error: str | None = self._read_status()["answers"].get(str(request_id))
            return error

        error = self._poll_until(read_result, CLUSTERER_TIMEOUT_S)
        if error is None:
            raise CommandError(SERVER_ERROR, _CLUSTERER_NOT_RESPONDING)
        if error:
            raise CommandError(_error_code(error), error)
        return "OK"


def _parse_status_flag(status: int) -> bool:
    if status not in {0, 1}:
        raise CommandError(INVALID_PARAMS, "Invalid params: status must be 0 or 1")
    return bool(status)


def _error_code(error_message: str) -> int:
    return NOT_FOUND if error_message.endswith("not found") else SERVER_ERROR

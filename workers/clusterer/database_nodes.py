"""Node list from OpenSIPS' `clusterer` table, read through the storage process and cached."""

from __future__ import annotations

from typing import Final

from proxy.storage.queries import (
    FieldValues,
    QueryKind,
    QueryStatus,
    StorageQuery,
    decode_query_result_chunk,
    encode_storage_query,
)
from workers.clusterer.nodes import parse_node_rows
from workers.clusterer.operator_commands import ClusterCommandExecutor
from workers.clusterer.topology import ClusterTopology
from workers.runtime.internal_messages import CLUSTERER_PSEUDO_WORKER_INDEX, InternalMessage
from workers.runtime.storage_client import mailbox_for_storage_queries

QUERY_TIMEOUT_MS: Final = 2_000  # query timeout before a retry
NODE_LIST_POLL_INTERVAL_MS: Final = 10_000  # interval between reads of the table
QUERY_ID_MASK: Final = 0xFFFF_FFFF


class NodeListLoader:
    """Loads the cluster nodes from the database at startup, periodically and on reload."""

    def __init__(self, topology: ClusterTopology, commands: ClusterCommandExecutor) -> None:
        self._topology = topology
        self._command_executor = commands
        self._uses_database = topology.process_context.config.cluster.from_database
        self._query_id = 0
        self._query_sent_at = 0
        self._next_poll_at = 0
        self._needs_database_query = self._uses_database
        self._received_node_rows: list[FieldValues] = []
        # the rows last applied by this process
        self._applied_node_rows: list[list[str | None]] | None = None
        self._waiting_reload_command_ids: list[int] = []  # commands that wait for the query result
        self._has_loaded_cached_node_list = False

    def tick(self, now: int) -> None:
        """Query the `clusterer` database table for the node list when a poll or a retry is due."""
        if not self._uses_database:
            return
        if not self._has_loaded_cached_node_list:
            self._has_loaded_cached_node_list = True
            saved_rows = self._topology.saved_state.node_rows
            if saved_rows is not None:
                self._topology.set_nodes(parse_node_rows(saved_rows)[0])
                self._command_executor.replay_saved_commands()
        if now >= self._next_poll_at:
            self._next_poll_at = now + NODE_LIST_POLL_INTERVAL_MS
            self._needs_database_query = True
        if self._needs_database_query and now >= self._query_sent_at + QUERY_TIMEOUT_MS:
            self._query_sent_at = now
            self._query_id = self._query_id + 1 & QUERY_ID_MASK
            self._received_node_rows = []
            query = StorageQuery(QueryKind.READ_CLUSTER_NODES, CLUSTERER_PSEUDO_WORKER_INDEX, self._query_id, [])
            mailbox_for_storage_queries(self._topology.process_context).put(encode_storage_query(query))

    def reload(self, command_id: int) -> None:
        """Start rereading the node list from the database for the `clusterer_reload` command, which
        completes when the rows arrive.
        """
        if not self._uses_database:
            reason = "The nodes are defined in the configuration file: use `sipherd reload`"
            self._command_executor.publish_command_result(command_id, reason)
            return
        self._waiting_reload_command_ids.append(command_id)
        self._needs_database_query = True
        # ignore the result of any earlier query
        self._query_id = self._query_id + 1 & QUERY_ID_MASK
        self._query_sent_at = -QUERY_TIMEOUT_MS

    def on_query_result(self, message: bytes) -> bool:
        """Handle one part of the storage process's result for the query of the `clusterer` table.

        The node list is applied once the result is complete. Return False if `message` is not a
        query result.
        """
        if message[:1] != bytes((InternalMessage.STORAGE_RESULT,)):
            return False
        try:
            part = decode_query_result_chunk(message[1:])
        except ValueError:
            return True
        if part.query_id != self._query_id or not self._needs_database_query:
            return True
        self._received_node_rows += part.rows
        if part.status != QueryStatus.ANSWERED:
            self._complete_waiting_commands("The database is not responding: the node list is unchanged")
        elif not part.has_more:
            self._apply_rows()
        return True

    def _apply_rows(self) -> None:
        topology = self._topology
        rows = [
            [None if item is None else item.decode("utf-8", "replace") for item in row]
            for row in self._received_node_rows
        ]
        self._needs_database_query = False
        if not self._waiting_reload_command_ids and (
            rows == self._applied_node_rows or (not rows and topology.saved_state.node_rows)
        ):
            return  # unchanged, or empty because the table may be in the middle of a reload
        self._applied_node_rows = rows
        nodes, errors = parse_node_rows(rows)
        for error in errors:
            topology.process_context.log.error("invalid node row", reason=error)
        if topology.saved_state.node_rows != rows:
            topology.saved_state.node_rows = rows
            topology.saved_state.write()
        if self._waiting_reload_command_ids:  # an operator's reload, not the startup
            self._command_executor.discard_saved_remove_node_commands()
        topology.set_nodes(nodes)
        self._command_executor.replay_saved_commands()
        node_id = topology.process_context.config.node.id
        for cluster in topology.clusters:
            if topology.find_node(cluster, node_id) is None:
                topology.process_context.log.error(
                    "this node is not in the clusterer table", cluster=cluster, node=node_id
                )
        self._complete_waiting_commands("")

    def _complete_waiting_commands(self, failure: str) -> None:
        for command_id in self._waiting_reload_command_ids:
            self._command_executor.publish_command_result(command_id, failure)
        if self._waiting_reload_command_ids and failure:
            self._needs_database_query = self._topology.saved_state.node_rows is None
        self._waiting_reload_command_ids = []

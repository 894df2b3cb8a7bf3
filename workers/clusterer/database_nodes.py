"""Node list from OpenSIPS' `clusterer` table, read through the storage process and cached."""

from __future__ import annotations

from typing import Final

from proxy.storage.queries import (
    Fields,
    Kind,
    Status,
    StorageQuery,
    decode_part,
    encode_question,
)
from workers.clusterer.nodes import from_rows
from workers.clusterer.operator_commands import OperatorCommands
from workers.clusterer.topology import Topology
from workers.runtime.internal_messages import CLUSTERER, InternalMessage
from workers.runtime.storage_client import storage_mailbox

PATIENCE_MS: Final = 2_000  # query timeout before a retry
LOOK_MS: Final = 10_000  # interval between reads of the table
NUMBERS: Final = 0xFFFF_FFFF


class DatabaseNodes:
    """Loads the cluster nodes from the database at startup, periodically and on reload."""

    def __init__(self, topology: Topology, orders: OperatorCommands) -> None:
        self._topology = topology
        self._orders = orders
        self._in_database = topology.child.config.cluster.from_database
        self._number = 0
        self._asked_at = 0
        self._look_at = 0
        self._wanted = self._in_database
        self._rows: list[Fields] = []
        self._taken: list[list[str | None]] | None = None  # the rows last applied by this process
        self._waiting: list[int] = []  # commands that wait for the query result
        self._began = False

    def tick(self, now: int) -> None:
        """Send or retry the query for the node table when it is due."""
        if not self._in_database:
            return
        if not self._began:
            self._began = True
            remembered = self._topology.memory.nodes
            if remembered is not None:
                self._topology.set_nodes(from_rows(remembered)[0])
                self._orders.resume()
        if now >= self._look_at:
            self._look_at = now + LOOK_MS
            self._wanted = True
        if self._wanted and now >= self._asked_at + PATIENCE_MS:
            self._asked_at = now
            self._number = self._number + 1 & NUMBERS
            self._rows = []
            question = StorageQuery(Kind.NODES, CLUSTERER, self._number, [])
            storage_mailbox(self._topology.child).put(encode_question(question))

    def reload(self, order: int) -> None:
        """Handle `clusterer_reload`; the command completes when the query result arrives."""
        if not self._in_database:
            words = "The nodes are defined in the configuration file: use `sipherd reload`"
            self._orders.answer(order, words)
            return
        self._waiting.append(order)
        self._wanted = True
        self._number = self._number + 1 & NUMBERS  # ignore the result of any earlier query
        self._asked_at = -PATIENCE_MS

    def receive(self, message: bytes) -> bool:
        """Handle part of a query result; return False if the message is of another kind."""
        if message[:1] != bytes((InternalMessage.ANSWER,)):
            return False
        try:
            part = decode_part(message[1:])
        except ValueError:
            return True
        if part.number != self._number or not self._wanted:
            return True
        self._rows += part.rows
        if part.status != Status.ANSWERED:
            self._finish("The database is not responding: the node list is unchanged")
        elif not part.more:
            self._take()
        return True

    def _take(self) -> None:
        topology = self._topology
        rows = [
            [None if each is None else each.decode("utf-8", "replace") for each in row]
            for row in self._rows
        ]
        self._wanted = False
        if not self._waiting and (rows == self._taken or (not rows and topology.memory.nodes)):
            return  # unchanged, or empty because the table may be in the middle of a reload
        self._taken = rows
        nodes, wrong = from_rows(rows)
        for sentence in wrong:
            topology.child.log.error("invalid node row", reason=sentence)
        if topology.memory.nodes != rows:
            topology.memory.nodes = rows
            topology.memory.write()
        if self._waiting:  # an operator's reload, not the startup
            self._orders.read_anew()
        topology.set_nodes(nodes)
        self._orders.resume()
        me = topology.child.config.node.id
        for cluster in topology.clusters:
            if topology.node(cluster, me) is None:
                topology.child.log.error(
                    "this node is not in the clusterer table", cluster=cluster, node=me
                )
        self._finish("")

    def _finish(self, failure: str) -> None:
        for order in self._waiting:
            self._orders.answer(order, failure)
        if self._waiting and failure:
            self._wanted = self._topology.memory.nodes is None
        self._waiting = []

"""Control commands (`sipherd ctl`) that the clusterer executes and reports on its status page."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import orjson

from proxy.cluster.cluster import Cluster
from workers.clusterer.topology import Topology
from workers.runtime.internal_messages import InternalMessage
from workers.settings.contents import CAPABILITIES, COUNTS

ANSWERS: Final = 32
DONE: Final = ""
REMOVE_NODE: Final = "remove_node"
# Commands that persist until the server stops, even across clusterer restarts. A later command
# replaces an earlier one whose arguments are equal apart from `WORD`.
STANDING: Final = {"set_status", "set_cap_status", REMOVE_NODE}
WORD: Final = "status"


class CommandRefusal(Exception):
    """Raised with the reason why a control command cannot be executed."""


class OperatorCommands:
    """Executes control commands; each message has a request number, a name and arguments."""

    def __init__(
        self,
        topology: Topology,
        activate: Callable[[Cluster, str], None],
        report_soon: Callable[[], None],
    ) -> None:
        self._topology = topology
        self._activate_tag = activate
        self._report_soon = report_soon
        # reloads the nodes; takes the request number
        self.reload: Callable[[int], None] = self.answer
        self.answers: dict[str, str] = {}  # the latest results; "" means success
        self._known: dict[str, Callable[..., None]] = {
            "set_status": self._set_status,
            "set_cap_status": self._set_cap_status,
            REMOVE_NODE: self._remove_node,
            "activate": self._activate,
            "synchronize": self._synchronize,
        }

    def receive(self, message: bytes) -> None:
        """Execute a control command, or pass any other message on to the anycast relay."""
        if message[:1] != bytes((InternalMessage.ORDER,)):
            self._topology.strays.send(message)
            return
        order: dict[str, Any] = orjson.loads(message[1:])
        number: int = order["number"]
        if order["name"] == "reload":
            self.reload(number)
            return
        try:
            self._known[order["name"]](**order["arguments"])
        except CommandRefusal as refusal:
            self.answer(number, str(refusal))
        else:
            self._note(order["name"], order["arguments"])
            self.answer(number)

    def _note(self, name: str, arguments: dict[str, Any]) -> None:
        if name not in STANDING:
            return
        memory = self._topology.memory
        others = [each for each in memory.standing if _thing(*each) != _thing(name, arguments)]
        memory.standing = [*others, (name, arguments)]
        memory.write()

    def resume(self) -> None:
        """Apply again the persistent commands saved by an earlier clusterer process."""
        for name, arguments in self._topology.memory.standing:
            if name in STANDING:
                with suppress(CommandRefusal, TypeError):
                    self._known[name](**arguments)

    def read_anew(self) -> None:
        """Discard the saved remove_node commands, because the node list has been reloaded."""
        memory = self._topology.memory
        left = [each for each in memory.standing if each[0] != REMOVE_NODE]
        if left != memory.standing:
            memory.standing = left
            memory.write()

    def answer(self, number: int, failure: str = DONE) -> None:
        """Publish a command's result: success, or the reason for its failure."""
        self.answers[str(number)] = failure
        while len(self.answers) > ANSWERS:
            del self.answers[next(iter(self.answers))]
        self._report_soon()

    def _found(self, cluster: int) -> Cluster:
        found = self._topology.clusters.get(cluster)
        if found is None:
            raise CommandRefusal("Cluster not found")
        return found

    def _set_status(self, cluster: int, node: int, status: bool) -> None:
        topology = self._topology
        self._found(cluster)
        if topology.node(cluster, node) is None:
            raise CommandRefusal("Node not found")
        if status:
            topology.switched_off.discard((cluster, node))
        else:
            topology.switched_off.add((cluster, node))
        topology.set_nodes(topology.nodes)

    def _set_cap_status(self, cluster: int, capability: str, status: bool) -> None:
        found = self._found(cluster)
        for table in found.settings.shared:
            if CAPABILITIES[table] == capability:
                found.set_capability(table, status, self._topology.ticked_at)
                return
        for kind in self._topology.kinds(cluster):
            if COUNTS[kind] == capability:
                found.counts.set_enabled(kind, status)
                return
        raise CommandRefusal("Capability not found")

    def _remove_node(self, cluster: int, node: int) -> None:
        topology = self._topology
        self._found(cluster)
        if node == topology.child.config.node.id:
            raise CommandRefusal("This node cannot remove itself")
        if topology.node(cluster, node) is None:
            raise CommandRefusal("Node not found")
        left = [each for each in topology.nodes if (each.cluster, each.node) != (cluster, node)]
        topology.set_nodes(left)

    def _activate(self, tag: str) -> None:
        name, _, cluster = tag.partition("/")
        found = [
            each
            for number, each in self._topology.clusters.items()
            if name in each.tags.names and cluster in {"", str(number)}
        ]
        if not found:
            raise CommandRefusal("Sharing tag not found")
        self._activate_tag(found[0], name)

    def _synchronize(self, table: int) -> None:
        found = [b for b in self._topology.clusters.values() if table in b.settings.shared]
        if not found:
            raise CommandRefusal(
                "No cluster of this node replicates this data: see [cluster] contents"
            )
        reached = [each.compare_now(self._topology.ticked_at) for each in found]
        if not any(reached):
            raise CommandRefusal("No other node can be reached")


def _thing(name: str, arguments: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    return name, {key: value for key, value in arguments.items() if key != WORD}

"""Carries management commands to the peers' control processes, and their results back.

The body of a PEER_COMMAND frame is the JSON array [ID, method, params, operator]. The peer responds twice with a
PEER_COMMAND_RESULT frame: with [ID, null] at once, and with [ID, JSON-RPC response] when the command has ended. Later
versions may append fields. Nothing is retransmitted, because the requester reports what it could not confirm. The
peer's control process decides which commands it accepts this way.

A lasting command has its `LastingCommand` as a fifth field. The list of them travels as the result ["lasting", null,
commands].
"""

from __future__ import annotations

import os
import socket
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import orjson

from proxy.cluster.cluster import Cluster
from proxy.cluster.frames import ClusterFrame
from proxy.cluster.link import PeerLink
from proxy.cluster.messages import FrameKind
from proxy.errors import BadClusterFrame
from workers.clusterer.lasting_commands import MAX_LASTING_COMMANDS, LastingCommand, LastingCommands
from workers.clusterer.nodes import links_to_reachable_peers
from workers.clusterer.topology import ClusterTopology
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.peer_commands import (
    MAX_PEER_MESSAGE_BYTES,
    PEER_ACK_TIMEOUT_S,
    PEER_NODE_MEMBER,
    PEER_RESULT_TIMEOUT_S,
    PeerOutcome,
    PeerRequest,
)
from workers.system.clocks import monotonic_ms, wall_ms
from workers.tables.runtime_dir import CONTROL_SOCKET

_MESSAGE_PREFIX: Final = bytes((InternalMessage.PEER_COMMAND,))
_ACK_TIMEOUT_MS: Final = int(PEER_ACK_TIMEOUT_S * 1_000)
_RESULT_TIMEOUT_MS: Final = int(PEER_RESULT_TIMEOUT_S * 1_000)
MAX_RUNNING_PEER_COMMANDS: Final = 16
_MAX_RESPONSE_BYTES: Final = 1_000  # those of 63 peers fit into one datagram
_LASTING_ID: Final = "lasting"
_LASTING_INTERVAL_MS: Final = 2_000
_LASTING_COMMANDS_PER_FRAME: Final = 50
_MAX_CATCH_UP_ATTEMPTS: Final = 5  # a starting node may not have loaded its gateways yet


@dataclass
class _Outgoing:
    """A request of this node. The forks of the control process limit their number."""

    reply_address: bytes
    request: PeerRequest
    nodes: set[int]  # those without an outcome
    ring_position: int  # the table changes before it must reach the peers first
    step_started_at: int
    backlog_positions: dict[int, int] | None = None  # the same position by cluster, once those changes are read
    is_sent: bool = False
    accepted_by: set[int] = field(default_factory=set)
    outcomes: list[PeerOutcome] = field(default_factory=list)
    lasting: LastingCommand | None = None

    def end(self, node: int, problem: str = "", response: dict[str, Any] | None = None) -> None:
        """Record the outcome for a peer."""
        self.nodes.discard(node)
        self.outcomes.append(PeerOutcome(node, problem, response, node in self.accepted_by))


@dataclass
class _Incoming:
    """A peer's command that this node's control process is running."""

    node: int
    request_id: str
    connection: socket.socket
    deadline: int
    lasting: LastingCommand | None


class PeerCommandRelay:
    """Sends this node's commands to the peers, and passes theirs to the control process."""

    def __init__(self, topology: ClusterTopology) -> None:
        self._topology, self._context = topology, topology.process_context
        self._outgoing: dict[str, _Outgoing] = {}
        self._incoming: list[_Incoming] = []
        self._lasting = LastingCommands(topology.saved_state)
        self._next_lasting_at = 0
        self._missed: dict[str, tuple[LastingCommand, int]] = {}  # by key, with the node that has reported each
        self._failed_attempts: Counter[tuple[str, int]] = Counter()
        topology.cluster_created_callbacks.append(self._register_handlers)

    def _register_handlers(self, cluster: Cluster) -> None:
        cluster.register_frame_handler(FrameKind.PEER_COMMAND, self._on_command_frame)
        cluster.register_frame_handler(FrameKind.PEER_COMMAND_RESULT, self._on_result_frame)

    def tick(self, now: int) -> None:
        """Advance the pending commands. Call this in each iteration, before the frames are sent."""
        for request_id in list(self._outgoing):
            self._advance(request_id, now)
        for incoming in list(self._incoming):
            self._read_response(incoming, now)
        if self._lasting.commands and now >= self._next_lasting_at and not self._outgoing:
            self._next_lasting_at = now + _LASTING_INTERVAL_MS
            self._send_lasting_commands()
        if self._missed and not self._incoming:
            self._catch_up(now)

    def _send_frame(self, nodes: set[int], kind: FrameKind, fields: list[Any]) -> None:
        for cluster, link in links_to_reachable_peers(self._topology.clusters.values()):
            if link.peer_node_id in nodes:
                cluster.outbox.send_frame(link, kind, 0, orjson.dumps(fields))

    # -- this node's commands ----------------------------------------------------------------------

    def send(self, message: bytes) -> bool:
        """Accept a request from the control process. Return False if `message` is of another kind."""
        if message[:1] != _MESSAGE_PREFIX:
            return False
        request_id, reply_address, fields = orjson.loads(message[1:])
        request = PeerRequest(*fields)
        position = self._context.tables.change_ring.head_position
        nodes = self._select_nodes(request)
        outgoing = _Outgoing(bytes.fromhex(reply_address), request, nodes, position, monotonic_ms())
        if request.lasting_key:
            issued_at = self._lasting.choose_time(wall_ms())
            outgoing.lasting = LastingCommand(
                issued_at, request.lasting_key, request.ends, request.method, request.params or {}, request.operator
            )
            self._lasting.add(outgoing.lasting)
        self._outgoing[request_id] = outgoing
        return True

    def _select_nodes(self, request: PeerRequest) -> set[int]:
        clusters = self._topology.clusters.values()
        tag = request.tag or self._context.config.dialog.sharing_tag
        if not request.is_for_active_node:
            return {node for cluster in clusters for node in cluster.link_by_peer}
        tags = [cluster.sharing_tags.get(tag) for cluster in clusters if tag in cluster.sharing_tags.names]
        return {state.active_node for state in tags[:1]} - {0, self._context.config.node.id}

    def _advance(self, request_id: str, now: int) -> None:
        outgoing = self._outgoing[request_id]
        reachable = {link.peer_node_id for _, link in links_to_reachable_peers(self._topology.clusters.values())}
        for node in outgoing.nodes - reachable:
            outgoing.end(node, "is unreachable")
        waited_ms = now - outgoing.step_started_at
        if not outgoing.is_sent:
            lagging = self._list_lagging_nodes(outgoing)
            if lagging and waited_ms < _ACK_TIMEOUT_MS:
                return
            self._send_command(request_id, outgoing, lagging, now)
        elif waited_ms >= _ACK_TIMEOUT_MS:
            for node in outgoing.nodes - outgoing.accepted_by:
                outgoing.end(node, "does not confirm changes: it is failing")
            for node in set(outgoing.nodes) if waited_ms >= _RESULT_TIMEOUT_MS else ():
                outgoing.end(node, f"has not finished within {PEER_RESULT_TIMEOUT_S:.0f} s")
        if not outgoing.nodes:
            del self._outgoing[request_id]
            reply = b"%b %b" % (request_id.encode(), orjson.dumps([tuple(each) for each in sorted(outgoing.outcomes)]))
            with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
                sender.sendto(reply, outgoing.reply_address)

    def _list_lagging_nodes(self, outgoing: _Outgoing) -> set[int]:
        """Return the peers that have yet to acknowledge the table changes from before a request."""
        clusters = self._topology.clusters
        if outgoing.backlog_positions is None:
            if any(store.position_in_change_log < outgoing.ring_position for store in self._topology.table_stores):
                return set(outgoing.nodes)
            outgoing.backlog_positions = {
                cluster_id: cluster.replication.backlog_of_local_changes.next_change_position
                for cluster_id, cluster in clusters.items()
            }
        return {
            node
            for cluster_id, cluster in clusters.items()
            for node, link in cluster.link_by_peer.items()
            if node in outgoing.nodes
            and link.sender.acked_backlog_position < outgoing.backlog_positions.get(cluster_id, 0)
        }

    def _send_command(self, request_id: str, outgoing: _Outgoing, lagging: set[int], now: int) -> None:
        request, outgoing.is_sent, outgoing.step_started_at = outgoing.request, True, now
        if request.method:
            fields = [request_id, request.method, request.params or {}, request.operator]
            if outgoing.lasting is not None:
                fields.append(list(outgoing.lasting))
            self._send_frame(outgoing.nodes, FrameKind.PEER_COMMAND, fields)
            return
        for node in set(outgoing.nodes):
            outgoing.end(node, "is still catching up" if node in lagging else "")

    def _on_result_frame(self, link: PeerLink, frame: ClusterFrame, _now: int, _wall: int) -> None:
        match _decode(frame):
            case [str(request_id), None, list(commands), *_] if request_id == _LASTING_ID:
                self._note_missed(link.peer_node_id, commands)
                return
            case [str(request_id), None | {"result": _} | {"error": {"code": int(), "message": str()}} as response, *_]:
                outgoing = self._outgoing.get(request_id)
            case _:
                raise BadClusterFrame("malformed PEER_COMMAND_RESULT frame")
        if outgoing is not None and link.peer_node_id in outgoing.nodes:
            outgoing.accepted_by.add(link.peer_node_id)
            if response is not None:
                outgoing.end(link.peer_node_id, response=response)

    # -- the peers' commands -----------------------------------------------------------------------

    def _on_command_frame(self, link: PeerLink, frame: ClusterFrame, now: int, _wall: int) -> None:
        node = link.peer_node_id
        match _decode(frame):
            case [str(request_id), str(method), list() | dict() as params, str(operator), *more]:
                lasting = LastingCommand.parse(more[0]) if more else None
            case _:
                raise BadClusterFrame("malformed PEER_COMMAND frame")
        if len(self._incoming) >= MAX_RUNNING_PEER_COMMANDS:
            self._send_error(node, request_id, "too many commands are in progress")
            return
        if self._start_command(node, request_id, PeerRequest(method, params, operator), lasting, now):
            self._send_frame({node}, FrameKind.PEER_COMMAND_RESULT, [request_id, None])
        else:
            self._send_error(node, request_id, "the control process is not responding")

    def _start_command(
        self, node: int, request_id: str, command: PeerRequest, lasting: LastingCommand | None, now: int
    ) -> bool:
        """Pass a peer's command to the control process. Return False if that does not accept it."""
        request = {"jsonrpc": "2.0", "id": 1, "method": command.method, "params": command.params}
        try:
            connection = self._send_to_control_process(request | {PEER_NODE_MEMBER: node, "operator": command.operator})
        except OSError:
            return False
        self._topology.peer_connections.poller.register(connection.fileno())
        self._incoming.append(_Incoming(node, request_id, connection, now + _RESULT_TIMEOUT_MS, lasting))
        return True

    def _send_to_control_process(self, request: dict[str, Any]) -> socket.socket:
        """Send a JSON-RPC request without blocking, and return the connection. Raise OSError on failure."""
        directory_fd = os.open(self._context.config.node.runtime_dir, os.O_PATH | os.O_DIRECTORY)
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            connection.connect(f"/proc/self/fd/{directory_fd}/{CONTROL_SOCKET}")
            connection.sendall(orjson.dumps(request, option=orjson.OPT_APPEND_NEWLINE))
        except OSError:
            connection.close()
            raise
        finally:
            os.close(directory_fd)
        return connection

    def _read_response(self, incoming: _Incoming, now: int) -> None:
        """Return a finished command's response to the peer. The control process sends it in one piece."""
        line = b""
        try:
            line = incoming.connection.recv(_MAX_RESPONSE_BYTES)
        except OSError as error:
            if isinstance(error, BlockingIOError) and now < incoming.deadline:
                return
        self._incoming.remove(incoming)
        self._topology.peer_connections.poller.unregister(incoming.connection.fileno())
        incoming.connection.close()
        try:
            response = orjson.loads(line)
        except orjson.JSONDecodeError:
            self._send_error(incoming.node, incoming.request_id, "the outcome is unknown: see that node's log")
            return
        if incoming.lasting is not None:
            self._on_lasting_result(incoming.lasting, "result" in response)
        self._send_frame({incoming.node}, FrameKind.PEER_COMMAND_RESULT, [incoming.request_id, response])

    def _send_error(self, node: int, request_id: str, text: str) -> None:
        self._send_frame({node}, FrameKind.PEER_COMMAND_RESULT, [request_id, {"error": {"code": 503, "message": text}}])

    # -- lasting commands --------------------------------------------------------------------------

    def _send_lasting_commands(self) -> None:
        nodes = self._select_nodes(PeerRequest())
        commands = [list(command) for command in self._lasting.commands]
        for start in range(0, len(commands), _LASTING_COMMANDS_PER_FRAME):
            portion = commands[start : start + _LASTING_COMMANDS_PER_FRAME]
            self._send_frame(nodes, FrameKind.PEER_COMMAND_RESULT, [_LASTING_ID, None, portion])

    def _note_missed(self, node: int, commands: list[Any]) -> None:
        for command in filter(None, map(LastingCommand.parse, commands)):
            if self._lasting.is_missing(command) and len(self._missed) < MAX_LASTING_COMMANDS:
                self._missed[command.key] = command, node

    def _catch_up(self, now: int) -> None:
        """Run the oldest missed command. If that fails, the peer's next list has it again."""
        command, node = min(self._missed.values(), key=lambda each: each[0].issued_at)
        del self._missed[command.key]
        if not self._lasting.has_effect(command):
            self._lasting.add(command)
        elif self._lasting.is_missing(command):
            self._start_command(node, "", PeerRequest(command.method, command.params, command.operator), command, now)

    def _on_lasting_result(self, command: LastingCommand, has_succeeded: bool) -> None:
        attempt = command.key, command.issued_at
        self._failed_attempts[attempt] += 1
        if has_succeeded or self._failed_attempts[attempt] >= _MAX_CATCH_UP_ATTEMPTS:
            del self._failed_attempts[attempt]
            self._lasting.add(command)


def _decode(frame: ClusterFrame) -> Any:
    """Return the JSON value of a frame's body; None if it is malformed or too long."""
    with suppress(orjson.JSONDecodeError):
        return orjson.loads(frame.body) if len(frame.body) <= MAX_PEER_MESSAGE_BYTES else None
    return None

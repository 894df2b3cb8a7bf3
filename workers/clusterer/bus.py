"""The cluster bus: a ZeroMQ ROUTER socket for incoming frames and a DEALER for each peer.

Data and heartbeats have separate sockets, so that a snapshot never delays a heartbeat. Nothing
blocks: a frame that a socket does not accept at once is dropped and counted, and the protocol
retransmits it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Mapping
from typing import Final, NamedTuple

import zmq
from zmq.utils import z85
from zmq.utils.monitor import parse_monitor_message

from proxy.cluster.cluster_outbox import DATA_SOCKET_ID, HEARTBEAT_SOCKET_ID
from proxy.cluster.frames import FRAME_HEADER_BYTES
from proxy.errors import SipherdError
from proxy.limits import bounds
from workers.clusterer.keys import derive_public_key
from workers.clusterer.poller import ZmqEpollPoller, has_message
from workers.settings.value_types import Endpoint

# in the order in which they are read
_CHANNELS_IN_READ_ORDER: Final = (HEARTBEAT_SOCKET_ID, DATA_SOCKET_ID)
# Queue sizes per peer. The data queue holds a full send window plus a busy second of history
# events, because a lost change delays all later ones. A queued heartbeat is obsolete once the next
# one is due.
QUEUE_SIZE_BY_CHANNEL: Final = {DATA_SOCKET_ID: 400, HEARTBEAT_SOCKET_ID: 4}
_RECONNECT_INTERVAL_MS: Final = 100
_MAX_RECONNECT_INTERVAL_MS: Final = 200  # short, so that a returning node is connected at once
# Connect timeout. TCP's own backoff doubles up to minutes, which would hide that a link has
# recovered.
_CONNECT_TIMEOUT_MS: Final = 1_000
_TCP_ACK_TIMEOUT_MS: Final = 3_000  # a connection is dead if data stays unacknowledged this long
_HANDSHAKE_TIMEOUT_MS: Final = 3_000  # a connection that has not authenticated by then is closed
_TCP_KEEPALIVE_OPTIONS: Final = (10, 3, 3)  # idle seconds, probe interval in seconds, probe count
LISTEN_BACKLOG: Final = 128
CLOSE_LINGER_MS: Final = 200
MAX_LOGGED_REJECTED_ADDRESSES: Final = 16
REOPEN_FAILED_CONNECTION_AFTER_MS: Final = 2_000
_SEND_FAILURE_TIME_UNSET: Final = -1
_MONITORED_SOCKET_EVENTS: Final = (
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)
_WRONG_KEY_ERRORS: Final = (zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC, zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH)

ZmqSocket = zmq.Socket[bytes]


_ZAP_ENDPOINT: Final = "inproc://zeromq.zap.01"
ZAP_DOMAIN: Final = "sipherd"
_CURVE_MECHANISM: Final = b"CURVE"
_NULL_MECHANISM: Final = b"NULL"
_ZAP_VERSION: Final = b"1.0"
_ZAP_REJECTION: Final = [b"400", b"not on the list"]
_EMPTY_NODE_ID_SET: Final[frozenset[int]] = frozenset()


class ZapAuthenticator:
    """Authenticator that admits only configured peers to the cluster bus, using ZeroMQ's ZAP.

    With CURVE encryption, a peer is identified by its public key. Without keys it is identified by
    its source address, which is why every node connects from its own address.
    """

    def __init__(self, uses_curve: bool) -> None:
        self.uses_curve = uses_curve
        self._node_ids_by_zap_user_id: dict[bytes, frozenset[int]] = {}

    def set_peers(self, peers: Mapping[int, Endpoint], keys: Mapping[int, str]) -> None:
        """Replace the allowed peers. Messages on connections of removed peers are then rejected."""
        node_ids_by_user: dict[bytes, set[int]] = {}
        for node, url in peers.items():
            if not self.uses_curve:
                node_ids_by_user.setdefault(url.host.encode(), set()).add(node)
            elif node in keys:
                node_ids_by_user.setdefault(keys[node].encode(), set()).add(node)
        self._node_ids_by_zap_user_id = {name: frozenset(nodes) for name, nodes in node_ids_by_user.items()}

    def node_ids_for_zap_user_id(self, user: bytes) -> frozenset[int]:
        """Return the node IDs that an authenticated connection may use as the sender of its frames.

        `user` is the connection's ZeroMQ user ID: its public key or, without keys, its source
        address.
        """
        return self._node_ids_by_zap_user_id.get(user, _EMPTY_NODE_ID_SET)

    def handle_zap_request(self, request: list[bytes]) -> tuple[list[bytes], str]:
        """Decide whether a connecting client is an allowed peer (ZeroMQ ZAP authentication).

        Return (ZAP reply, address). The address is that of the client if it was rejected,
        and empty otherwise.
        """
        envelope = request[: request.index(b"") + 1] if b"" in request else []
        fields = request[len(envelope) :]
        if len(fields) < 6 or fields[0] != _ZAP_VERSION:
            return [], ""
        request_id, _domain, address, _identity, mechanism = fields[1:6]
        address = address.removeprefix(b"::ffff:")
        user = self._user_id_of_client(mechanism, address, fields[6:])
        status = [b"200", b"OK"] if self.node_ids_for_zap_user_id(user) else _ZAP_REJECTION
        reply = [
            *envelope,
            _ZAP_VERSION,
            request_id,
            *status,
            user if self.node_ids_for_zap_user_id(user) else b"",
            b"",
        ]
        return reply, "" if self.node_ids_for_zap_user_id(user) else address.decode("ascii", "replace")

    def _user_id_of_client(self, mechanism: bytes, address: bytes, credentials: list[bytes]) -> bytes:
        if self.uses_curve:
            if mechanism == _CURVE_MECHANISM and len(credentials) == 1 and len(credentials[0]) == 32:
                return z85.encode(credentials[0])
            return b""
        return address if mechanism == _NULL_MECHANISM else b""


class PeerAddress(NamedTuple):
    """A peer's node ID, listening address and CURVE public key (None if it has none)."""

    node_id: int
    url: Endpoint
    public_key: str | None


def _channel_url(endpoint: Endpoint, channel: int) -> str:
    """Return a node's ZeroMQ URL for a channel; heartbeats use the port after the data port."""
    return f"tcp://{Endpoint(endpoint.host, endpoint.port + channel)}"


class ClusterBus:
    """All ZeroMQ connections between this node and its cluster peers."""

    def __init__(self, own_node_id: int, bind_endpoint: Endpoint, secret_key: str | None) -> None:
        self.own_node_id = own_node_id
        self.bind_endpoint = bind_endpoint
        self.traffic_counters: Counter[str] = Counter()
        self._rejected_addresses: list[str] = []
        self._secret_key = secret_key
        self.public_key = derive_public_key(secret_key) if secret_key is not None else ""
        self._peers: dict[int, PeerAddress] = {}
        self._dealer_sockets: dict[tuple[int, int], ZmqSocket] = {}
        # time at which `ClusterBus.reopen_failed_connections` first saw the failure
        self._send_failing_since: dict[tuple[int, int], int] = {}
        self._authenticator = ZapAuthenticator(secret_key is not None)
        self.poller = ZmqEpollPoller()
        self._context = zmq.Context(io_threads=1)
        self._zap_socket = self._context.socket(zmq.ROUTER)
        self._zap_socket.linger = 0
        self._zap_socket.bind(_ZAP_ENDPOINT)
        self.poller.register(self._zap_socket)
        self._router_sockets: dict[int, ZmqSocket] = {}
        self._socket_monitors: list[ZmqSocket] = []
        # monitors that report which peer rejected our authentication
        self._auth_monitors: dict[ZmqSocket, int] = {}
        self._peers_rejecting_our_auth: set[int] = set()
        self._created_socket_monitor_count = 0
        try:
            for channel in _CHANNELS_IN_READ_ORDER:
                self._open_router(channel)
        except zmq.ZMQError as error:
            self._context.destroy(linger=0)
            raise SipherdError(
                f"[cluster] cannot bind {_channel_url(bind_endpoint, DATA_SOCKET_ID)} "
                "and the next port: "
                f"{error.strerror}."
            ) from None

    # -- sockets -----------------------------------------------------------------------------------

    def _open_router(self, channel: int) -> None:
        socket = self._context.socket(zmq.ROUTER)
        self._router_sockets[channel] = socket
        _set_common_options(socket, receive_queue_size=QUEUE_SIZE_BY_CHANNEL[DATA_SOCKET_ID], send_queue_size=1)
        socket.setsockopt(zmq.ROUTER_HANDOVER, 1)  # a reconnecting node replaces its old connection
        socket.setsockopt(zmq.BACKLOG, LISTEN_BACKLOG)
        socket.setsockopt_string(zmq.ZAP_DOMAIN, ZAP_DOMAIN)
        if self._secret_key is not None:
            socket.curve_server = True
            socket.curve_secretkey = self._secret_key.encode()
        monitor = socket.get_monitor_socket(_MONITORED_SOCKET_EVENTS)
        self._socket_monitors.append(monitor)
        self.poller.register(monitor)
        socket.bind(_channel_url(self.bind_endpoint, channel))
        self.poller.register(socket)

    def _open_dealer(self, peer: PeerAddress, channel: int) -> ZmqSocket:
        socket = self._context.socket(zmq.DEALER)
        _set_common_options(socket, receive_queue_size=1, send_queue_size=QUEUE_SIZE_BY_CHANNEL[channel])
        socket.setsockopt(zmq.ROUTING_ID, str(self.own_node_id).encode())
        socket.setsockopt(zmq.IMMEDIATE, 1)  # queue nothing for a disconnected node
        socket.setsockopt(zmq.RECONNECT_IVL, _RECONNECT_INTERVAL_MS)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, _MAX_RECONNECT_INTERVAL_MS)
        socket.setsockopt(zmq.CONNECT_TIMEOUT, _CONNECT_TIMEOUT_MS)
        if self._secret_key is not None and peer.public_key is not None:
            socket.curve_serverkey = peer.public_key.encode()
            socket.curve_publickey = self.public_key.encode()
            socket.curve_secretkey = self._secret_key.encode()
        # a unique name, because that of a just closed monitor is still in use
        self._created_socket_monitor_count += 1
        name = f"inproc://door-{self._created_socket_monitor_count}"
        monitor = socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_FAILED_AUTH, name)
        self._auth_monitors[monitor] = peer.node_id
        self.poller.register(monitor)
        source = Endpoint(self.bind_endpoint.host, 0)
        socket.connect(f"tcp://{source};{_channel_url(peer.url, channel).removeprefix('tcp://')}")
        return socket

    def _close_dealer(self, node_and_channel: tuple[int, int], linger_ms: int) -> None:
        socket = self._dealer_sockets.pop(node_and_channel)
        monitor = socket.get_monitor_socket()
        del self._auth_monitors[monitor]
        self.poller.unregister(monitor)
        socket.disable_monitor()
        monitor.close(linger=0)
        socket.close(linger=linger_ms)

    def set_peers(self, urls: Mapping[int, Endpoint], keys: Mapping[int, str]) -> None:
        """Connect to the listed peers and disconnect from all others."""
        peers = {
            node: PeerAddress(node, url, keys.get(node))
            for node, url in urls.items()
            if self._secret_key is None or node in keys
        }
        self._authenticator.set_peers(urls, keys)
        for node in [n for n, peer in self._peers.items() if peers.get(n) != peer]:
            for channel in _CHANNELS_IN_READ_ORDER:
                self._close_dealer((node, channel), 0)
        for node, peer in peers.items():
            if self._peers.get(node) != peer:
                for channel in _CHANNELS_IN_READ_ORDER:
                    self._dealer_sockets[node, channel] = self._open_dealer(peer, channel)
        self._peers = peers

    @property
    def is_sending_to_any_peer_failing(self) -> bool:
        """True if there is at least one peer connection whose most recent send failed."""
        return len(self._send_failing_since) > 0

    def is_connected(self, node: int) -> bool:
        """Return True if a peer has accepted this node's connection, whether or not it responds."""
        socket = self._dealer_sockets.get((node, HEARTBEAT_SOCKET_ID))
        return socket is not None and socket.poll(0, zmq.POLLOUT) != 0

    def reopen_failed_connections(self, now: int) -> None:
        """Reopen the connections on which sending has failed for a while.

        ZeroMQ abandons a connection permanently after an authentication or protocol failure, such
        as a peer without keys, but an operator may fix the peer later.
        """
        for node_and_channel, failing_since in list(self._send_failing_since.items()):
            node, channel = node_and_channel
            if node not in self._peers:
                del self._send_failing_since[node_and_channel]
            elif failing_since == _SEND_FAILURE_TIME_UNSET:
                self._send_failing_since[node_and_channel] = now
            elif now - failing_since >= REOPEN_FAILED_CONNECTION_AFTER_MS:
                del self._send_failing_since[node_and_channel]
                self._close_dealer(node_and_channel, 0)
                self._dealer_sockets[node_and_channel] = self._open_dealer(self._peers[node], channel)

    def close(self) -> None:
        """Close all sockets, allowing a short time for the last frames to be sent."""
        for monitor in self._socket_monitors:
            monitor.close(linger=0)
        for socket in self._router_sockets.values():
            socket.close(linger=0)
        for node_and_channel in list(self._dealer_sockets):
            self._close_dealer(node_and_channel, CLOSE_LINGER_MS)
        self._zap_socket.close(linger=0)
        self._context.term()

    # -- frames ------------------------------------------------------------------------------------

    def send(self, node: int, channel: int, frame: bytes) -> bool:
        """Queue a frame for a peer; return False if it was dropped (no connection or full queue)."""
        node_and_channel = node, channel
        socket = self._dealer_sockets.get(node_and_channel)
        try:
            if socket is None:
                raise zmq.Again
            socket.send(frame, zmq.NOBLOCK)
        except zmq.Again:
            self.traffic_counters["dropped_beats" if channel == HEARTBEAT_SOCKET_ID else "dropped_frames"] += 1
            self._send_failing_since.setdefault(node_and_channel, _SEND_FAILURE_TIME_UNSET)
            return False
        if self._send_failing_since:
            self._send_failing_since.pop(node_and_channel, None)
        self.traffic_counters["sent"] += 1
        self.traffic_counters["sent_bytes"] += len(frame)
        return True

    def receive(self, limit: int, ready_sockets: Container[object]) -> list[bytes]:
        """Read and return the frames waiting on the readable cluster sockets, at most `limit` per
        socket. Heartbeats come first.
        """
        frames: list[bytes] = []
        for channel in _CHANNELS_IN_READ_ORDER:
            socket = self._router_sockets[channel]
            if socket not in ready_sockets:
                continue
            for _ in range(limit):
                if not has_message(socket):  # cheaper than an exception from recv
                    self.poller.mark_drained(socket)
                    break
                try:
                    parts = [socket.recv(zmq.NOBLOCK, copy=False)]
                    while parts[-1].more:  # `recv_multipart` would query the socket for this
                        parts.append(socket.recv(zmq.NOBLOCK, copy=False))
                except zmq.Again:
                    break
                self._accept_frame(parts, frames)
        return frames

    def _accept_frame(self, parts: list[zmq.Frame], accepted_frames: list[bytes]) -> None:
        frame = parts[-1].bytes
        self.traffic_counters["received"] += 1
        self.traffic_counters["received_bytes"] += len(frame)
        if len(parts) != 2 or len(frame) < FRAME_HEADER_BYTES:
            self.traffic_counters["bad_frames"] += 1
            return
        allowed_node_ids = self._authenticator.node_ids_for_zap_user_id(_zap_user_id(parts[-1]))
        sender, hops = frame[8] | frame[9] << 8, frame[12]
        # A relayed frame keeps its original sender, which the relaying node has verified.
        if not allowed_node_ids or (not hops and sender not in allowed_node_ids):
            self.traffic_counters["impostors"] += 1
            return
        accepted_frames.append(frame)

    # -- authentication ----------------------------------------------------------------------------

    def authenticate_peers(self, ready_sockets: Container[object]) -> None:
        """Accept or reject the clients that are connecting to the cluster bus.

        Pending ZeroMQ authentication (ZAP) requests get their replies, and rejections are counted.
        """
        while self._zap_socket in ready_sockets and (request := _receive_nowait(self._zap_socket)):
            reply, rejected_address = self._authenticator.handle_zap_request(request)
            if reply:
                self._zap_socket.send_multipart(reply, zmq.NOBLOCK)
            if rejected_address and len(self._rejected_addresses) < MAX_LOGGED_REJECTED_ADDRESSES:
                self._rejected_addresses.append(rejected_address)
        for monitor in self._socket_monitors:
            while monitor in ready_sockets and (event := _receive_nowait(monitor)):
                self.traffic_counters["refused_connections"] += 1
                if parse_monitor_message(event)["value"] in _WRONG_KEY_ERRORS:
                    self.traffic_counters["wrong_keys"] += 1

        for monitor, node in self._auth_monitors.items():
            while monitor in ready_sockets and _receive_nowait(monitor):
                self._peers_rejecting_our_auth.add(node)

    def pop_peers_that_rejected_our_auth(self) -> set[int]:
        """Return and clear the IDs of the peers that have rejected this node's authentication."""
        node_ids, self._peers_rejecting_our_auth = self._peers_rejecting_our_auth, set()
        return node_ids

    def pop_rejected_client_addresses(self) -> list[str]:
        """Return and clear the addresses of rejected clients, for the log."""
        addresses, self._rejected_addresses = self._rejected_addresses, []
        return addresses


def _receive_nowait(socket: ZmqSocket) -> list[bytes]:
    """Return a socket's next message, or [] if there is none."""
    try:
        return socket.recv_multipart(zmq.NOBLOCK)
    except zmq.Again:
        return []


def _zap_user_id(message_part: zmq.Frame) -> bytes:
    """Return the user ID that ZeroMQ authentication (ZAP) has assigned to a message's sender."""
    user = message_part.get("User-Id")
    return user.encode() if isinstance(user, str) else b""


def _set_common_options(socket: ZmqSocket, receive_queue_size: int, send_queue_size: int) -> None:
    """Set the socket options common to all cluster sockets."""
    idle, interval, count = _TCP_KEEPALIVE_OPTIONS
    for option, value in (
        (zmq.IPV6, 1),
        (zmq.LINGER, 0),
        (zmq.RCVHWM, receive_queue_size),
        (zmq.SNDHWM, send_queue_size),
        (zmq.MAXMSGSIZE, bounds.MAX_CLUSTER_FRAME_BYTES),
        (zmq.HANDSHAKE_IVL, _HANDSHAKE_TIMEOUT_MS),
        (zmq.TCP_MAXRT, _TCP_ACK_TIMEOUT_MS),
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_KEEPALIVE_IDLE, idle),
        (zmq.TCP_KEEPALIVE_INTVL, interval),
        (zmq.TCP_KEEPALIVE_CNT, count),
    ):
        socket.setsockopt(option, value)

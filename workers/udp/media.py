"""A worker's control sockets to media relays (rtpengine), one each, opened on demand."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from proxy.cluster.gateway_states import GatewayStateStore
from proxy.core.context import WorkerContext
from proxy.core.next_hop.locate import NextHopResult
from proxy.core.proxy_core import ProxyCore
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.relay_location import is_loopback_relay
from proxy.features.media.relays import MediaRelayClient
from proxy.features.media_moves.former_sessions import FormerSessionCleanup
from proxy.features.media_moves.mover import MediaMover, MoveSettings
from proxy.features.uac.leg import Legs
from proxy.shm.gateway_table import IS_DISABLED_FIELD
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC
from workers.runtime.child import ChildProcessContext
from workers.runtime.dialogs import request_media_check
from workers.runtime.features import install_media_features
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.media_relays import (
    MediaRelaySets,
    is_relay_enabled,
    is_relay_enabled_in_any_set,
    iter_media_relays,
    wrap_media_relays_as_gateways,
)
from workers.settings.host_values import is_host_name
from workers.settings.media import DEFAULT_RTPENGINE_NG_PORT
from workers.settings.value_types import Endpoint, parse_endpoint, parse_remote_endpoint
from workers.udp.datagram_calls import receive_datagram, send_datagram

_MAX_RESPONSES_PER_READ: Final = 64  # maximum responses read in one go
RECEIVE_BUFFER_BYTES: Final = 1 << 20  # the kernel caps it at net.core.rmem_max


class MediaRelaySockets:
    """Connected UDP sockets to media relays, so that only the relays' datagrams are received."""

    def __init__(self, watch: Callable[[int], None]) -> None:
        self._socket_opened_callback = watch
        self._fd_by_relay_address: dict[str, int] = {}
        self.socket_by_fd: dict[int, socket.socket] = {}
        self._relay_address_by_fd: dict[int, str] = {}
        self.on_port_closed: Callable[[str], None] = lambda _: None  # gets the relay's address

    def send(self, relay_address: str, datagram: bytes) -> None:
        """Send a command datagram to a media relay.

        Send errors are ignored, because a command that gets no response is retransmitted.
        """
        fd = self._fd_by_relay_address.get(relay_address)
        if fd is None:
            try:
                fd = self._open_socket(relay_address, parse_endpoint(relay_address, DEFAULT_RTPENGINE_NG_PORT))
            except (OSError, ValueError):  # a name that has not resolved, or an invalid address from another node
                return
        if not send_datagram(fd, datagram):
            self.on_port_closed(relay_address)

    def connected_host(self, relay_address: str) -> str:
        """Return the IP address to which a relay's commands go; empty if none has been sent."""
        sock = self.socket_by_fd.get(self._fd_by_relay_address.get(relay_address, -1))
        return "" if sock is None else str(sock.getpeername()[0])

    def on_name_resolved(self, relay_address: str, result: NextHopResult) -> None:
        """Connect the socket of a relay with a host name. It keeps its address while DNS lists that one, or none."""
        found = sorted([(target.host.decode(), target.port) for target in result.targets])
        sock = self.socket_by_fd.get(self._fd_by_relay_address.get(relay_address, -1))
        for address in found:
            with suppress(OSError):  # no route, or the other IP version
                if sock is None:
                    self._open_socket(relay_address, Endpoint(*address))
                elif sock.getpeername()[:2] not in found:
                    sock.connect(address)
                return

    def _open_socket(self, relay_address: str, endpoint: Endpoint) -> int:
        family = socket.AF_INET6 if ":" in endpoint.host else socket.AF_INET
        sock = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
            sock.connect((endpoint.host, endpoint.port))
        except OSError:
            sock.close()
            raise
        fd = self._fd_by_relay_address[relay_address] = sock.fileno()
        self.socket_by_fd[fd], self._relay_address_by_fd[fd] = sock, relay_address
        self._socket_opened_callback(fd)
        return fd

    def receive(self, fd: int, client: MediaRelayClient, core: ProxyCore) -> None:
        """Read a media relay's responses from the socket `fd` and pass each to `client`. If one
        raises an exception, it is logged through `core`, and the remaining responses are still
        processed.
        """
        for _ in range(_MAX_RESPONSES_PER_READ):
            datagram = receive_datagram(fd)
            if datagram is None:  # nothing more to read, or the relay is unreachable
                return
            if not datagram:
                self.on_port_closed(self._relay_address_by_fd[fd])
                return
            try:
                client.on_datagram(datagram)
            except Exception as error:  # noqa: BLE001 - as for any datagram
                core.log_internal_error(error)
            if not client.pending_commands:  # saves the call that would find nothing
                return


class MediaRelayListUpdater:
    """Keeps a worker's media relay sets and their enabled state up to date."""

    def __init__(self, process_context: ChildProcessContext, worker: WorkerContext, sockets: MediaRelaySockets) -> None:
        self._process_context = process_context
        self._relay_status_table = process_context.tables.gateways
        self._worker, self._sockets = worker, sockets
        self._named_relays: dict[str, Endpoint] = {}
        self._relay_sets: MediaRelaySets = {}
        self._cleanups: dict[str, FormerSessionCleanup] = {}  # by loopback relay
        # (set, relay) pairs disabled in that set but enabled in another
        self._partly_disabled_set_relay_pairs: set[tuple[int, str]] | None = None
        self._relay_enabled_states = GatewayStateStore(
            process_context.tables.gateway_states, process_context.config.node.id, worker.record_version_clock
        )
        name = f"{process_context.config.node.id:x}.{os.getpid():x}.{time.time_ns():x}"
        self._relay_client = MediaRelayClient(worker, self._relay_status_table, sockets.send, name)
        self._relay_client.liveness.is_on_failed_node = self._is_on_failed_node
        self._relay_client.liveness.are_peers_running = self._are_peers_running
        sockets.on_port_closed = self._relay_client.liveness.on_port_closed
        self._media_anchoring_feature = install_media_features(worker, self._relay_client, process_context.config.media)
        if Legs in worker.features:
            _enable_moves(process_context, worker, self._media_anchoring_feature)

    def _is_on_failed_node(self, relay_address: str) -> bool:
        """Return True if a cluster peer has stopped responding, and a relay may be on its machine."""
        state, cluster = self._process_context.tables.cluster_state, self._process_context.config.cluster
        if state is None or state.peer_sync_state() == PEERS_IN_SYNC or is_loopback_relay(relay_address):
            return False
        peer_hosts = [url.host for url in cluster.peers.values()]
        has_unknown_hosts = cluster.from_database or any(map(is_host_name, peer_hosts))
        return has_unknown_hosts or self._sockets.connected_host(relay_address) in peer_hosts

    def _are_peers_running(self) -> bool:
        state = self._process_context.tables.cluster_state
        return state is not None and state.peer_sync_state() == PEERS_IN_SYNC

    def configure_media_relays(self, relay_sets: MediaRelaySets, hold_music_path: str) -> None:
        """Set the media relay sets to use for new calls, and the path of the music on hold file."""
        self._media_anchoring_feature.music_on_hold_path = hold_music_path
        self._media_anchoring_feature.relays_with_playback_error.clear()
        self._relay_sets = relay_sets
        for relay in iter_media_relays(relay_sets):
            endpoint = parse_remote_endpoint(relay.uri, DEFAULT_RTPENGINE_NG_PORT)
            if is_host_name(endpoint.host):
                self._named_relays[relay.uri] = endpoint
        self._partly_disabled_set_relay_pairs = None
        self.tick()

    def tick(self) -> None:
        """Follow the relays' host names, and apply the operator's commands that enable or disable relays.

        This is called once a second and whenever the list of relays changes.
        """
        for relay_address, endpoint in self._named_relays.items():
            on_resolved = partial(self._sockets.on_name_resolved, relay_address)
            self._worker.next_hop_resolver(endpoint.host.encode(), endpoint.port, b"udp", on_resolved)
        sets, state_store = self._relay_sets, self._relay_enabled_states
        disabled = {
            (set_id, entry.uri)
            for set_id, entries in sets.items()
            for entry in entries
            if not is_relay_enabled(set_id, entry, state_store)
            and is_relay_enabled_in_any_set(sets, entry, state_store)
        }
        if disabled != self._partly_disabled_set_relay_pairs:
            self._partly_disabled_set_relay_pairs = disabled
            self._relay_client.set_relays(wrap_media_relays_as_gateways(sets, self._relay_status_table), disabled)
        for entry in iter_media_relays(sets) if self._process_context.has_committed_revision else ():
            row = self._relay_status_table.find_row(entry.name.encode())
            if row >= 0:
                self._relay_status_table.write_u32(
                    row, IS_DISABLED_FIELD, not is_relay_enabled_in_any_set(sets, entry, state_store)
                )
        self._relay_client.tick()

    def ping_relays(self) -> None:
        """Ping all relays if this is the first worker, so that a node without calls knows their health too.

        That worker also deletes the sessions that a peer's calls have left.
        """
        if self._process_context.tables.worker_table.serving_slots()[:1] == [self._process_context.index]:
            for relay_name in self._relay_client.relays_by_name:
                self._relay_client.liveness.ping(relay_name)
            self._delete_former_sessions()

    def _delete_former_sessions(self) -> None:
        """Clean up the relays that a peer cannot reach."""
        tracker = self._worker.dialog_tracker
        if tracker is None or tracker.store.cluster is None or not tracker.store.rules.replicated:
            return
        for name in filter(is_loopback_relay, self._relay_client.relays_by_name):
            if name not in self._cleanups:
                self._cleanups[name] = FormerSessionCleanup(self._relay_client, tracker, name)
            self._cleanups[name].tick(tracker.store.cluster.sharing_tag_change_count())


def _enable_moves(process_context: ChildProcessContext, worker: WorkerContext, media: MediaAnchor) -> None:
    config = process_context.config
    workers = process_context.tables.worker_table
    settings = MoveSettings(config.media.move_calls, config.media.move_timeout, config.media.move_rate)
    send_check_request = partial(request_media_check, process_context)
    mover = MediaMover(media, settings, lambda: len(workers.serving_slots()), send_check_request)
    worker.internal_message_handlers[int(InternalMessage.CHECK_MEDIA)] = mover.on_check_request

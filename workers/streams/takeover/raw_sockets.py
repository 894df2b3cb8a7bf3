"""`sipherd reset-helper`: the only process that needs CAP_NET_RAW.

It is a service of its own, so the supervisor and its children never have the capability. It reports the SYN-ACKs that
the listeners send, and sends empty ACKs from their ports. It reads no packet from the network.
"""

from __future__ import annotations

import select
import socket
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NoReturn

from proxy.errors import SipherdError
from workers.settings.file import load_config
from workers.settings.secret_values import NeededSecrets
from workers.settings.value_types import Endpoint
from workers.streams.takeover import segments
from workers.streams.takeover.segments import Segment
from workers.system import bpf
from workers.system.stream_listeners import stream_endpoints

_MAX_CLIENTS: Final = 32
_BATCH_DELAY_S: Final = 0.005  # a Unix socket queues few messages, however small they are
_SNIFFER_BUFFER_BYTES: Final = 4 << 20
_ETH_P_ALL, _ETH_P_IP, _ETH_P_IPV6 = 0x0003, 0x0800, 0x86DD
_SKF_AD_PROTOCOL, _SKF_AD_PKTTYPE = 0xFFFF_F000, 0xFFFF_F004  # linux/filter.h
_ALL_BITS: Final = 0xFFFF_FFFF
_DROP: Final = (bpf.OP_RETURN_CONSTANT, 0, 0, 0)


def _accept_syn_acks(ether_type: int, header_bytes: int, *ip_tests: tuple[int, int, int]) -> list[bpf.Instruction]:
    """Return BPF code that accepts outgoing SYN-ACKs, and falls through for other packets.

    A test is the offset of a word, a mask and the expected value.
    """
    flags = (segments.SYN_FLAG | segments.ACK_FLAG) << 16
    tests = [(_SKF_AD_PKTTYPE, _ALL_BITS, socket.PACKET_OUTGOING), (_SKF_AD_PROTOCOL, _ALL_BITS, ether_type), *ip_tests]
    code = [(bpf.OP_RETURN_CONSTANT, 0, 0, header_bytes + segments.TCP_HEADER_BYTES)]
    for offset, mask, value in reversed([*tests, (header_bytes + 12, flags, flags)]):
        load = [(bpf.OP_LOAD_PACKET_WORD, 0, 0, offset), (bpf.OP_AND, 0, 0, mask)]
        code = [*load, (bpf.OP_JUMP_IF_EQUAL, 0, len(code), value), *code]
    return code


def _open_sniffer() -> socket.socket:
    tcp = socket.IPPROTO_TCP
    code = _accept_syn_acks(_ETH_P_IP, segments.IPV4_HEADER_BYTES, (8, 0xFF << 16, tcp << 16), (0, 0xF << 24, 5 << 24))
    code += _accept_syn_acks(_ETH_P_IPV6, segments.IPV6_HEADER_BYTES, (4, 0xFF << 8, tcp << 8))
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, socket.htons(_ETH_P_ALL))
    bpf.attach_bpf_program(sock.fileno(), bpf.SO_ATTACH_FILTER, [*code, _DROP])
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SNIFFER_BUFFER_BYTES)
    with suppress(BlockingIOError):
        while True:
            sock.recv(1)  # what arrived before the filter
    return sock


class ResetHelper:
    """The raw sockets, and the Unix socket on which the streams processes connect. `stack` closes them."""

    def __init__(self, endpoints: Iterable[Endpoint], runtime_dir: Path, stack: ExitStack) -> None:
        self._endpoints = {(ip_address(endpoint.host).packed, endpoint.port) for endpoint in endpoints}
        try:
            self._sniffer = stack.enter_context(_open_sniffer())
        except PermissionError:
            raise SipherdError("the reset helper needs CAP_NET_RAW: start it as sipherd-reset.service") from None
        self._server = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        self._clients: list[socket.socket] = []
        stack.callback(self._close_clients)
        path = runtime_dir / segments.HELPER_SOCKET_NAME
        path.unlink(missing_ok=True)
        self._server.bind(str(path))
        path.chmod(0o660)  # in a container, the helper runs as root and shares only the server's group
        self._server.listen()

    def poll(self) -> None:
        """Wait for handshakes, clients or their requests, and handle them."""
        for sock in select.select([self._server, self._sniffer, *self._clients], [], [])[0]:
            if sock is self._sniffer:
                self._report_handshakes()
            elif sock is not self._server:
                self._on_request(sock)
            elif len(self._clients) < _MAX_CLIENTS:
                self._clients.append(sock.accept()[0])
            else:
                sock.accept()[0].close()

    def _close_clients(self) -> None:
        for client in self._clients:
            client.close()

    def _report_handshakes(self) -> None:
        select.select(self._clients, [], [], _BATCH_DELAY_S)  # collect more, unless a request is waiting
        handshakes = []
        with suppress(BlockingIOError):
            for _ in range(segments.SEGMENTS_PER_MESSAGE):
                handshakes.append(Segment.from_packet(self._sniffer.recv(128)))
        if message := segments.encode_segments(each for each in handshakes if each[:2] in self._endpoints):
            for client in self._clients:
                with suppress(OSError):  # these connections get a SYN instead
                    client.send(message, socket.MSG_DONTWAIT)

    def _on_request(self, client: socket.socket) -> None:
        message = b""
        with suppress(ConnectionError):
            message = client.recv(segments.MAX_MESSAGE_BYTES)
        if not message:
            self._clients.remove(client)
            client.close()
        for segment in segments.decode_segments(message):
            if segment[:2] in self._endpoints and len(segment.peer_ip) == len(segment.local_ip):
                with suppress(OSError):  # the address has moved on, or there is no route
                    _send_ack(segment)


def _send_ack(segment: Segment) -> None:
    family = socket.AF_INET if len(segment.local_ip) == 4 else socket.AF_INET6
    with socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_TCP) as sock:
        sock.bind((socket.inet_ntop(family, segment.local_ip), 0))
        sock.sendto(segment.build_ack(), (socket.inet_ntop(family, segment.peer_ip), 0))


def run_reset_helper(config_path: Path) -> NoReturn:
    """Serve the streams processes until this process is terminated."""
    config = load_config(config_path, NeededSecrets.NONE)
    with ExitStack() as stack:
        helper = ResetHelper((endpoint for _, endpoint in stream_endpoints(config)), config.node.runtime_dir, stack)
        while True:
            helper.poll()

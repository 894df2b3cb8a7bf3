"""Lossy and delayed network links between cluster nodes.

Besides its normal interface (namespaces.py), each node has a TUN device. A thread forwards the
packets between these devices and can delay or drop them per direction, so the nodes' real TCP
stacks see realistic network faults.
"""

from __future__ import annotations

import fcntl
import heapq
import itertools
import os
import random
import select
import struct
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from loadtests.machine.namespaces import NamespaceNetwork, NamespacesNotPermitted

_TUN_DEVICE_NAME: Final = "link0"
_TUNSETIFF: Final = 0x400454CA
_IFF_TUN, _IFF_NO_PI = 0x0001, 0x1000
MAX_PACKET_BYTES: Final = 65_536
_IPV4_DESTINATION_SLICE: Final = slice(16, 20)  # destination address in an IPv4 header
POLL_INTERVAL_S: Final = 0.05
LinkDirection = tuple[int, int]  # (source node, destination node)


@dataclass(frozen=True)
class LinkQuality:
    """Packet loss and delay of one direction of a link."""

    loss_fraction: float = 0.0
    delay_ms: float = 0.0


PERFECT_LINK_QUALITY: Final = LinkQuality()
TOTAL_LOSS_LINK_QUALITY: Final = LinkQuality(loss_fraction=1.0)


def node_ip_on_lossy_link(node_number: int) -> str:
    """Return a node's IP address on the inter-node links."""
    return f"10.78.0.{node_number}"


class LossyNodeLinks(NamespaceNetwork):
    """Network namespaces connected by links with adjustable loss and delay."""

    def __init__(self, nodes: int, seed: int) -> None:
        super().__init__(nodes)
        self.ordered_node_pairs = list(itertools.permutations(self.nodes, 2))
        self.quality_by_direction: dict[LinkDirection, LinkQuality] = dict.fromkeys(
            self.ordered_node_pairs, PERFECT_LINK_QUALITY
        )
        self.forwarded_packet_count = self.dropped_packet_count = 0
        self._random = random.Random(seed)
        self._tun_fd_by_node: dict[int, int] = {}
        self._delayed_packets: list[tuple[float, int, int, bytes]] = []
        self._packet_sequence = itertools.count()
        self._stop_event = threading.Event()
        self._forwarding_thread = threading.Thread(target=self._forward_packets, name="links")

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            for node in self.nodes:
                self._tun_fd_by_node[node] = self._open_tun_device(node)
        except OSError as error:
            self._close()
            raise NamespacesNotPermitted(f"no TUN devices here: {error.strerror}") from None
        self._forwarding_thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_event.set()
        self._forwarding_thread.join()
        self._close()

    def _close(self) -> None:
        for device in self._tun_fd_by_node.values():
            os.close(device)
        self._remove_namespaces()

    def _open_tun_device(self, node: int) -> int:
        with self.enter_namespace(node):
            device = os.open(Path("/dev/net/tun"), os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
            ifreq = struct.pack("16sH22x", _TUN_DEVICE_NAME.encode(), _IFF_TUN | _IFF_NO_PI)
            fcntl.ioctl(device, _TUNSETIFF, ifreq)
        self.run_ip_command(node, "addr", "add", f"{node_ip_on_lossy_link(node)}/24", "dev", _TUN_DEVICE_NAME)
        self.run_ip_command(node, "link", "set", _TUN_DEVICE_NAME, "up")
        return device

    # -- link quality ------------------------------------------------------------------------------

    def set_quality_of_all_links(self, quality: LinkQuality) -> None:
        """Set the quality of all links in both directions."""
        self.quality_by_direction = dict.fromkeys(self.ordered_node_pairs, quality)

    def set_quality_between_nodes(self, node_a: int, node_b: int, quality: LinkQuality) -> None:
        """Set the quality of both directions between two nodes."""
        self.quality_by_direction = {**self.quality_by_direction, (node_a, node_b): quality, (node_b, node_a): quality}

    def set_one_way_quality(self, source: int, target: int, quality: LinkQuality) -> None:
        """Set the quality of one direction between two nodes."""
        self.quality_by_direction = {**self.quality_by_direction, (source, target): quality}

    # -- packet forwarding -------------------------------------------------------------------------

    def _forward_packets(self) -> None:
        source_of = {device: node for node, device in self._tun_fd_by_node.items()}
        target_of = {bytes(map(int, node_ip_on_lossy_link(n).split("."))): n for n in self.nodes}
        poller = select.poll()
        for device in source_of:
            poller.register(device, select.POLLIN)
        while not self._stop_event.is_set():
            for device, _ in poller.poll(self._poll_timeout_ms()):
                with suppress(OSError):
                    while packet := os.read(device, MAX_PACKET_BYTES):
                        target = target_of.get(packet[_IPV4_DESTINATION_SLICE])
                        if target is not None:
                            self._on_packet((source_of[device], target), packet)
            while self._delayed_packets and self._delayed_packets[0][0] <= time.monotonic():
                _, _, target, packet = heapq.heappop(self._delayed_packets)
                self._deliver(target, packet)

    def _poll_timeout_ms(self) -> int:
        if not self._delayed_packets:
            return int(POLL_INTERVAL_S * 1_000)
        return max(0, min(int((self._delayed_packets[0][0] - time.monotonic()) * 1_000), 50))

    def _on_packet(self, direction: LinkDirection, packet: bytes) -> None:
        quality = self.quality_by_direction.get(direction, TOTAL_LOSS_LINK_QUALITY)
        if self._random.random() < quality.loss_fraction:
            self.dropped_packet_count += 1
        elif quality.delay_ms:
            due_at = time.monotonic() + self._random.uniform(0.5, 1.5) * quality.delay_ms / 1_000
            heapq.heappush(self._delayed_packets, (due_at, next(self._packet_sequence), direction[1], packet))
        else:
            self._deliver(direction[1], packet)

    def _deliver(self, target: int, packet: bytes) -> None:
        with suppress(OSError):  # a full device drops packets too
            os.write(self._tun_fd_by_node[target], packet)
            self.forwarded_packet_count += 1

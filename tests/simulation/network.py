"""The simulated network, with loss, duplication, delay, reordering, stalls and partitions."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

Deliver = Callable[[int, int, bytes], None]
MAX_QUEUED_FRAMES = 400  # frames queued on a stalled link, like ZeroMQ's high-water mark


@dataclass
class SimulatedLink:
    """The fault state of one direction of a link between two nodes."""

    loss_rate: float = 0.0
    duplicate_rate: float = 0.0
    corrupt_rate: float = 0.0
    min_delay_ms: int = 0
    max_delay_ms: int = 1
    reorder_rate: float = 0.0  # fraction of frames that are delayed enough to be reordered
    partition_count: int = 0  # number of partitions that cut this link
    stall_count: int = 0
    queued_frames: list[tuple[int, int, bytes]] = field(default_factory=list)
    free_at: int = 0  # keeps frames in order unless they are reordered on purpose


class Network:
    """All links between the nodes. One random generator decides the fate of every frame."""

    def __init__(self, nodes: list[int], late_ms: int, rng: Random, call_at: Callable[..., None]) -> None:
        self.rng = rng
        self.late_ms = late_ms
        self.call_at = call_at
        self.links = {(a, b): SimulatedLink() for a in nodes for b in nodes if a != b}
        self.lost = self.repeated = self.reordered = self.held = self.corrupted = 0
        self.deliver: Deliver = lambda source, target, data: None

    def send(self, now: int, source: int, target: int, data: bytes) -> None:
        """Send a frame, applying the link's loss, corruption and duplication."""
        link = self.links[source, target]
        if link.partition_count or (link.loss_rate and self.rng.random() < link.loss_rate):
            self.lost += 1
            return
        if link.corrupt_rate and self.rng.random() < link.corrupt_rate:
            self.corrupted += 1
            data = self._corrupt(data)
        copies = 1
        if link.duplicate_rate and self.rng.random() < link.duplicate_rate:
            self.repeated += 1
            copies = 2
        for _ in range(copies):
            self._schedule_delivery(now, link, source, target, data)

    def _corrupt(self, data: bytes) -> bytes:
        """Return a frame with one byte changed or with its end cut off."""
        offset = self.rng.randrange(len(data))
        if self.rng.random() < 0.2:
            return data[:offset]
        changed_byte = bytes([data[offset] ^ self.rng.randint(1, 255)])
        return data[:offset] + changed_byte + data[offset + 1 :]

    def _schedule_delivery(self, now: int, link: SimulatedLink, source: int, target: int, data: bytes) -> None:
        if link.stall_count:
            if len(link.queued_frames) < MAX_QUEUED_FRAMES:
                self.held += 1
                link.queued_frames.append((source, target, data))
            else:
                self.lost += 1
            return
        spread = link.max_delay_ms - link.min_delay_ms + 1
        arrives_at = now + link.min_delay_ms + int(spread * self.rng.random())
        if link.reorder_rate and self.rng.random() < link.reorder_rate:
            self.reordered += 1
            arrives_at += self.rng.randint(5, self.late_ms)
        else:
            arrives_at = link.free_at = max(arrives_at, link.free_at)
        self.call_at(arrives_at, self.deliver, source, target, data)

    def release(self, now: int, link: SimulatedLink) -> None:
        """Deliver the frames queued on a stalled link, possibly reordered."""
        frames, link.queued_frames = link.queued_frames, []
        if self.rng.random() < 0.5:
            self.rng.shuffle(frames)
        for source, target, data in frames:
            self.call_at(now + self.rng.randint(0, 40), self.deliver, source, target, data)

    def heal(self, now: int) -> None:
        """End all network faults."""
        for link in self.links.values():
            link.loss_rate = link.duplicate_rate = link.reorder_rate = link.corrupt_rate = 0.0
            link.partition_count = link.stall_count = 0
            link.min_delay_ms, link.max_delay_ms = 0, 2
            self.release(now, link)

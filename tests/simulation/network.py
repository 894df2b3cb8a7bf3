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

    loss: float = 0.0
    repeat: float = 0.0
    corrupt: float = 0.0
    least_ms: int = 0
    most_ms: int = 1
    late: float = 0.0  # fraction of frames that are delayed enough to be reordered
    cut: int = 0  # number of partitions that cut this link
    clogged: int = 0
    held: list[tuple[int, int, bytes]] = field(default_factory=list)
    free_at: int = 0  # keeps frames in order unless they are reordered on purpose


class Network:
    """All links between the nodes. One random generator decides the fate of every frame."""

    def __init__(
        self, nodes: list[int], late_ms: int, chance: Random, at: Callable[..., None]
    ) -> None:
        self.chance = chance
        self.late_ms = late_ms
        self.at = at
        self.links = {(a, b): SimulatedLink() for a in nodes for b in nodes if a != b}
        self.lost = self.repeated = self.reordered = self.held = self.corrupted = 0
        self.deliver: Deliver = lambda source, target, data: None

    def send(self, now: int, source: int, target: int, data: bytes) -> None:
        """Send a frame, applying the link's loss, corruption and duplication."""
        way = self.links[source, target]
        if way.cut or (way.loss and self.chance.random() < way.loss):
            self.lost += 1
            return
        if way.corrupt and self.chance.random() < way.corrupt:
            self.corrupted += 1
            data = self._damaged(data)
        copies = 1
        if way.repeat and self.chance.random() < way.repeat:
            self.repeated += 1
            copies = 2
        for _ in range(copies):
            self._travel(now, way, source, target, data)

    def _damaged(self, data: bytes) -> bytes:
        """Return a frame with one byte changed or with its end cut off."""
        place = self.chance.randrange(len(data))
        if self.chance.random() < 0.2:
            return data[:place]
        wrong = bytes([data[place] ^ self.chance.randint(1, 255)])
        return data[:place] + wrong + data[place + 1 :]

    def _travel(self, now: int, way: SimulatedLink, source: int, target: int, data: bytes) -> None:
        if way.clogged:
            if len(way.held) < MAX_QUEUED_FRAMES:
                self.held += 1
                way.held.append((source, target, data))
            else:
                self.lost += 1
            return
        spread = way.most_ms - way.least_ms + 1
        arrives = now + way.least_ms + int(spread * self.chance.random())
        if way.late and self.chance.random() < way.late:
            self.reordered += 1
            arrives += self.chance.randint(5, self.late_ms)
        else:
            arrives = way.free_at = max(arrives, way.free_at)
        self.at(arrives, self.deliver, source, target, data)

    def release(self, now: int, way: SimulatedLink) -> None:
        """Deliver the frames queued on a stalled link, possibly reordered."""
        held, way.held = way.held, []
        if self.chance.random() < 0.5:
            self.chance.shuffle(held)
        for source, target, data in held:
            self.at(now + self.chance.randint(0, 40), self.deliver, source, target, data)

    def heal(self, now: int) -> None:
        """End all network faults."""
        for way in self.links.values():
            way.loss = way.repeat = way.late = way.corrupt = 0.0
            way.cut = way.clogged = 0
            way.least_ms, way.most_ms = 0, 2
            self.release(now, way)

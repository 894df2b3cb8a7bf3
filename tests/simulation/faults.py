"""The faults of one run, generated in advance as a list that can be shrunk."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from tests.simulation.shape import Shape

KINDS = (
    "loss",
    "repeat",
    "reorder",
    "delay",
    "partition",
    "one-way",
    "isolate",
    "clog",
    "crash",
    "crash-empty",
    "skew",
    "far-skew",
    "corrupt",
    "pause",
    "slow",
    "burst",
)


@dataclass(frozen=True)
class Fault:
    """A fault that lasts from `at` to `until`, on a node or on the links between two."""

    kind: str
    at: int
    until: int
    node: int
    other: int
    size: float

    def __str__(self) -> str:
        return f"{self.at:>6}-{self.until:<6} {self.kind} {self.node},{self.other} {self.size:.2f}"


def generate_faults(rng: Random, shape: Shape) -> list[Fault]:
    """Generate the faults of one run. One run in four uses only three kinds."""
    kinds = list(KINDS) if rng.random() < 0.75 else rng.sample(KINDS, 3)
    nodes = range(1, shape.nodes + 1)
    duration = shape.ms(shape.fault_phase_ms)
    faults = []
    for _ in range(rng.randint(shape.min_faults, shape.max_faults)):
        at = rng.randint(0, duration - shape.ms(500))
        until = min(duration, at + shape.ms(rng.choice((200, 800, 2000, 4500))))
        node, other = rng.sample(nodes, 2)
        faults.append(Fault(rng.choice(kinds), at, until, node, other, rng.random()))
    return sorted(faults, key=lambda fault: (fault.at, fault.kind, fault.node, fault.other))

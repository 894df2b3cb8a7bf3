"""Faults that concern the relay on each node. Each yields the seconds until its next step."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from loadtests.reliability.ledger.setup import NODE_IPS
from tests.simulation.nodes.faults import SYNC_S, Faults, Steps
from tests.simulation.nodes.link_faults import MAX_SILENCE_S


def _expect_recovery(faults: Faults) -> None:
    now = faults.network.scheduler.now
    faults.media_recoveries.append((now, now + MAX_SILENCE_S))


def _restart(faults: Faults) -> Steps:
    """The active node's relay loses its sessions."""
    _expect_recovery(faults)
    faults.network.relays[NODE_IPS[faults.active.number]].restart()
    yield SYNC_S


def _stall(faults: Faults) -> Steps:
    """A false alarm: the relay misses commands for up to three seconds, and forwards all RTP."""
    relay = faults.network.relays[NODE_IPS[faults.active.number]]
    started_at, relay.is_stalled = faults.network.scheduler.now, True
    yield faults.network.random.uniform(1, 3)
    relay.is_stalled = False
    faults.relay_stalls.append((started_at, faults.network.scheduler.now + 1))  # until the next ping
    yield SYNC_S


def _bounce(faults: Faults) -> Steps:
    """The virtual IP moves to the standby and back, so that each node's relay is left with sessions."""
    for _ in range(2):
        _expect_recovery(faults)
        yield from faults.move()
        yield faults.network.random.uniform(0, 8)


RELAY_FAULTS: Final[dict[str, Callable[[Faults], Steps]]] = {
    "relay-restart": _restart,
    "relay-stall": _stall,
    "relay-bounce": _bounce,
}

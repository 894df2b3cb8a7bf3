"""The faults of the layouts. Each is a context manager that strikes at the last place and repairs it on exit."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Final, NamedTuple

from loadtests.reliability.layouts.definitions import Layout
from loadtests.reliability.layouts.deployment import Deployment, Sleep

_DETECTION_S: Final = 1.0
_TAKEOVER_S: Final = 3.0  # until the peers count a node as down
_BLACKOUT_S: Final = 15.0
_PAUSE_S: Final = 2.0


class Fault(NamedTuple):
    """A fault, with the cases that must survive it."""

    inject: Callable[[Deployment], AbstractAsyncContextManager[None]]
    # tells from a scenario's state and its parties' places whether it must continue after its checkpoint
    preserves: Callable[[Layout, str, Sequence[int]], bool]
    needs_real_processes: bool = False
    is_repaired_mid_call: bool = False  # the cases continue after the fault, but talk and hang up after the repair


def _find_successor(deployment: Deployment) -> int:
    node = deployment.serving[-1]
    return next(peer for peer in deployment.layout.site_of(node) if peer != node)


@asynccontextmanager
async def _fail_node(deployment: Deployment, is_clean: bool, fails_back: bool = False) -> AsyncIterator[None]:
    layout, place, node = deployment.layout, len(deployment.serving) - 1, deployment.serving[-1]
    successor = _find_successor(deployment)
    if not is_clean:
        deployment.power_off(node)
        await Sleep(_DETECTION_S)
    deployment.route(place, successor)
    if is_clean:
        await deployment.stop(node)
    await (deployment.start_all([successor]) if layout.is_cold else Sleep(_TAKEOVER_S))
    yield
    if not layout.is_cold:
        await deployment.start_all([node])
    elif deployment.relays:
        await deployment.start_relay(node)
    if layout.is_anycast or fails_back:
        deployment.route(place, node)
    if fails_back:
        await Sleep(_DETECTION_S)


@asynccontextmanager
async def _move_address(deployment: Deployment) -> AsyncIterator[None]:
    """Send the traffic to another node, while both keep running."""
    place, node = len(deployment.serving) - 1, deployment.serving[-1]
    deployment.route(place, _find_successor(deployment))
    await Sleep(_DETECTION_S)
    yield
    if deployment.layout.is_anycast:
        deployment.route(place, node)


def survives_failover(layout: Layout, state: str, _places: Sequence[int]) -> bool:
    return state != "outage" and state not in layout.lost_in_failover


@asynccontextmanager
async def _pause_node(deployment: Deployment) -> AsyncIterator[None]:
    """Suspend a node. The cases continue at once, so their requests wait in its sockets."""
    deployment.pause(deployment.serving[-1], _PAUSE_S)
    yield
    await Sleep(_PAUSE_S)


@asynccontextmanager
async def _slow_node_down(deployment: Deployment) -> AsyncIterator[None]:
    """Suspend a node most of the time, but never for long enough to count as down."""
    is_slow = True

    async def keep_pausing() -> None:
        while is_slow:
            deployment.pause(deployment.serving[-1], 0.3)
            await Sleep(0.5)

    deployment.spawn(keep_pausing())
    yield
    is_slow = False
    await Sleep(_DETECTION_S)


@asynccontextmanager
async def _restart_node(deployment: Deployment) -> AsyncIterator[None]:
    """Restart a node that keeps its address."""
    node = deployment.serving[-1]
    await deployment.stop(node)
    await deployment.start_all([node], settling_s=0)  # calls are ringing
    yield


def _survives_interruption(_layout: Layout, state: str, _places: Sequence[int]) -> bool:
    return state != "outage"


@asynccontextmanager
async def _black_out(deployment: Deployment, erases_disks: bool = False) -> AsyncIterator[None]:
    """Cut the power of all nodes that have the last SIP address. They may return without their dialogs."""
    layout = deployment.layout
    nodes = [x for x in layout.nodes if layout.sip_ip_of(x) == layout.sip_ips[-1] and deployment.is_serving(x)]
    for node in nodes:
        deployment.power_off(node)
    yield
    await Sleep(_BLACKOUT_S)
    for node in nodes if erases_disks else ():
        for path in (deployment.directory / str(node) / "var").glob("dialogs.*"):
            path.unlink()
    await deployment.start_all(nodes)


def survives_blackout(layout: Layout, state: str, places: Sequence[int]) -> bool:
    is_down = [layout.sip_ips[place] == layout.sip_ips[-1] for place in places]
    return {"outage": is_down[0], "flows": not is_down[0]}.get(state, not any(is_down))


@asynccontextmanager
async def _separate_sites(deployment: Deployment) -> AsyncIterator[None]:
    deployment.set_site_link(False)
    await Sleep(_TAKEOVER_S)
    yield
    deployment.set_site_link(True)
    await Sleep(_BLACKOUT_S)


def _survives_separation(_layout: Layout, state: str, places: Sequence[int]) -> bool:
    return state == "flows" or (state != "outage" and len(set(places)) == 1)


@asynccontextmanager
async def _fail_database_and_node(deployment: Deployment) -> AsyncIterator[None]:
    deployment.set_database(False)
    async with _fail_node(deployment, is_clean=False):
        yield
        deployment.set_database(True)


def _survives_without_database(_layout: Layout, state: str, _places: Sequence[int]) -> bool:
    return state not in ("outage", "user", "push")  # in write-through mode, a REGISTER gets 503


@asynccontextmanager
async def _fail_relay(deployment: Deployment, restarts: bool) -> AsyncIterator[None]:
    node = deployment.serving[-1]
    deployment.relays[node].kill()
    if restarts:
        await deployment.start_relay(node)
    await Sleep(_TAKEOVER_S)
    yield
    await deployment.start_relay(node)


@asynccontextmanager
async def _cut_relay_control(deployment: Deployment) -> AsyncIterator[None]:
    relay = deployment.relays[deployment.serving[-1]]
    relay.set_control_link(False)
    await Sleep(_TAKEOVER_S)
    yield
    relay.set_control_link(True)


def _has_media(_layout: Layout, state: str, _places: Sequence[int]) -> bool:
    return state in ("call", "call setup", "push")


FAULTS: Final = {
    "power cut": Fault(partial(_fail_node, is_clean=False), survives_failover),
    "shutdown": Fault(partial(_fail_node, is_clean=True), survives_failover),
    "move": Fault(_move_address, survives_failover),
    "failback": Fault(
        partial(_fail_node, is_clean=False, fails_back=True), survives_failover, is_repaired_mid_call=True
    ),
    "blackout": Fault(_black_out, survives_blackout),
    "blackout and wipe": Fault(partial(_black_out, erases_disks=True), survives_blackout),
    "pause": Fault(_pause_node, _survives_interruption, needs_real_processes=True),
    "slow node": Fault(_slow_node_down, _survives_interruption, needs_real_processes=True),
    "restart": Fault(_restart_node, _survives_interruption),
    "site link": Fault(_separate_sites, _survives_separation),
    "database outage": Fault(_fail_database_and_node, _survives_without_database, needs_real_processes=True),
    "relay restart": Fault(partial(_fail_relay, restarts=True), _has_media, needs_real_processes=True),
    "relay crash": Fault(partial(_fail_relay, restarts=False), _has_media, needs_real_processes=True),
    "relay control cut": Fault(_cut_relay_control, _has_media, needs_real_processes=True),
}

"""The running nodes of a layout with the parties around them, and the coroutines that drive both."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator
from contextlib import suppress
from itertools import count, repeat
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from loadtests.nodes.cdr_file import read_cdr_file
from loadtests.nodes.node_relay import NodeRelay
from loadtests.reliability.layouts.definitions import Layout
from loadtests.reliability.layouts.parties import Party
from loadtests.reliability.ledger import setup
from loadtests.reliability.ledger.agent import Address
from loadtests.reliability.ledger.cdr_audit import Cdr
from loadtests.reliability.ledger.scheduler import Scheduler
from loadtests.reliability.ledger.traffic import GATEWAY_IP_BY_ROLE

PHONE_IPS: Final = ("198.51.100.1", "198.51.100.2", "198.51.100.3")  # by place
_POLL_INTERVAL_S: Final = 0.1
START_TIMEOUT_S: Final = 120.0
T = TypeVar("T")


class Failure(Exception):
    """Something that a party expected did not happen."""


class Sleep(NamedTuple):
    """An awaitable pause on the deployment's scheduler."""

    seconds: float

    def __await__(self) -> Generator[float, None, None]:
        yield self.seconds


async def expect(what: str, condition: Callable[[], T | None], timeout_s: float = 12.0) -> T:
    """Wait for a condition and return its value; raise `Failure` after the timeout."""
    for _ in range(int(timeout_s / _POLL_INTERVAL_S)):
        if value := condition():
            return value
        await Sleep(_POLL_INTERVAL_S)
    raise Failure(f"expected {what}")


class Deployment(ABC):
    """The base class of simulated and real nodes."""

    has_real_processes = False
    resume_interval_s = 0.0  # between the cases that continue after a fault

    def __init__(self, layout: Layout, directory: Path, scheduler: Scheduler, seed: int) -> None:
        self.layout, self.directory, self.scheduler = layout, directory, scheduler
        self.serving = [nodes[0] for nodes in layout.places]  # by place: the node that gets its datagrams
        self.parties: dict[Address, Party] = {}
        self.gateways: dict[str, Party] = {}
        self.paused_until: dict[int, float] = {}  # by node
        self.relays: dict[int, NodeRelay] = {}  # by node; only with real processes
        self.random = random.Random(seed)
        self.serials: dict[str, Iterator[int]] = defaultdict(lambda: count(1))  # by what they number
        self.events: list[tuple[str, bytes]] = []  # a description and the datagram, which is empty for other events

    def spawn(self, coroutine: Coroutine[Any, None, None]) -> None:
        """Run a coroutine on the scheduler."""
        with suppress(StopIteration):
            self.scheduler.call_later(coroutine.send(None), self.spawn, coroutine)

    def trace(self, text: str, data: bytes = b"") -> None:
        """Add an event or a datagram to the trace."""
        self.events.append((f"{self.scheduler.now:8.3f} {text}", data))

    def add_party(self, role: str, user: str, address: Address, place: int) -> Party:
        """Create a phone or a gateway."""
        party = self.parties[address] = Party(role, user, address, self.scheduler, self.transmit)
        party.place, party.server = place, self.layout.sip_ips[place]
        party.places = self.new_router() or repeat(place)
        return party

    def new_router(self) -> Iterator[int] | None:
        """Return the places at which successive datagrams arrive, or None if each party keeps its own."""
        size = len(self.serving)
        if self.layout.routing == "alternating":
            return (serial % size for serial in count(next(self.serials["routers"])))
        return (self.random.randrange(size) for _ in count()) if self.layout.routing == "random" else None

    def remove_party(self, party: Party) -> None:
        """Switch a phone off."""
        party.is_offline = True
        del self.parties[party.address]

    async def boot(self) -> None:
        """Create the gateways and start the nodes. The carrier south uses the last place."""
        for index, (role, host) in enumerate(GATEWAY_IP_BY_ROLE.items()):
            self.gateways[role] = self.add_party(role, f"+498900{index}", (host, 5060), index % len(self.serving))
        self.gateways["north"].requires_auth_for_calls = True
        for place, node in enumerate(self.serving):
            self.route(place, node)
        await self.start_all(self.serving if self.layout.is_cold else self.layout.nodes)

    async def start_all(self, nodes: Iterable[int], settling_s: float = 2.0) -> None:
        """Start nodes, and wait until they have been synchronised for `settling_s`."""
        started = list(nodes)
        for node in started:
            self.start(node)
        await expect(f"the nodes {started} to serve", lambda: all(map(self.is_serving, started)), START_TIMEOUT_S)
        await Sleep(settling_s)

    def route(self, place: int, node: int) -> None:
        """Send a place's datagrams to a node, as keepalived or BGP would."""
        self.trace(f"* place {place} is served by node {node}")
        self.serving[place] = node
        for member in sorted(self.layout.places[place], key=node.__eq__):
            self.set_address(member, self.layout.is_anycast or member == node)

    def find_end_of_pause(self, places: Iterable[int]) -> float:
        """Return when the latest pause ends among the nodes that get the datagrams of these places, or 0."""
        nodes = [self.serving[place] for place in places] if self.layout.routing == "fixed" else self.serving
        return max(self.paused_until.get(node, 0.0) for node in nodes)

    def read_cdrs(self) -> list[Cdr]:
        """Return the CDRs of all nodes, including duplicates."""
        return [cdr for path in self.directory.glob(f"*/{setup.CDR_FILE}") for cdr in read_cdr_file(path)]

    async def compare_nodes(self) -> str:
        """Return how the nodes of a site disagree about their calls, or ""; only real processes are compared."""
        return ""

    async def run_command(self, node: int, name: str, **parameters: object) -> Any:
        """Return the result of a control command; this needs real processes."""
        raise NotImplementedError

    def set_database(self, is_up: bool) -> None:
        """Kill or start the shared database; this needs real processes."""
        raise NotImplementedError

    def pause(self, node: int, seconds: float) -> None:
        """Suspend all processes of a node, and schedule their resumption; this needs real processes."""
        raise NotImplementedError

    async def start_relay(self, node: int) -> None:
        """Start a node's rtpengine unless it is running; this needs real processes."""
        raise NotImplementedError

    async def call_api(self, node: int, method: str, path: str, body: object = None) -> int:
        """Return the status of a request to a node's REST API; this needs real processes."""
        raise NotImplementedError

    @abstractmethod
    def transmit(self, party: Party, host: str, data: bytes) -> None:
        """Send a party's datagram to a SIP address."""

    @abstractmethod
    def start(self, node: int) -> None:
        """Begin to start a node."""

    @abstractmethod
    async def stop(self, node: int) -> None:
        """Shut a node down cleanly."""

    @abstractmethod
    def power_off(self, node: int) -> None:
        """End a node without warning."""

    @abstractmethod
    def is_serving(self, node: int) -> bool:
        """Return True if a node is running and synchronised."""

    @abstractmethod
    def set_address(self, node: int, has_address: bool) -> None:
        """Add or remove a node's SIP address."""

    @abstractmethod
    def set_site_link(self, is_up: bool) -> None:
        """Connect or separate the two sites."""

    @abstractmethod
    def was_pushed(self, token: str) -> bool:
        """Return True if the push service has had a request for a device token."""

    @abstractmethod
    def count_dialogs(self, node: int) -> int:
        """Return the number of ringing and established calls on a running node."""

    @abstractmethod
    def list_errors(self) -> list[str]:
        """Return the bugs that the nodes have logged."""

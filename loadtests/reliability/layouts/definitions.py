"""The high availability layouts, each built from the configuration on its page of the manual."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.nodes.tutorial import add_steps, edit_step, insert_route, tutorial_config
from loadtests.reliability.ledger import setup

Settings = dict[str, Any]
NAT_PING_INTERVAL_S: Final = 10
PICKUP_PREFIX: Final = "*8"
_PICKUP_LINES: Final = "if not await request.pick_up(dialled[2:]):\n    request.reply(404)"
LIFETIME_HEADER: Final = "X-Lifetime"  # the call's maximum duration in seconds
PINGS_HEADER: Final = "X-Pings"  # only such calls are pinged if the interval is not the default
NO_PINGS_HEADER: Final = "X-No-Pings"
SLOW_POLICY_HEADER: Final = "X-Slow"  # delays a MESSAGE, and an INVITE until it is cancelled
_SLOW_POLICY_LINES: Final = f"""
async def accept(self, request):
    if request.is_for_us and "{SLOW_POLICY_HEADER}" in request.headers:
        await request.sleep(0.5)
        while request.method == "INVITE" and not request.cancelled:
            await request.sleep(0.5)
        request.relay(request.lookup(), authenticate=False)  # the parties answer no challenge here
    else:
        await super().accept(request)
"""
_PARKING_LINES: Final = "await self.park_or_retrieve(request, caller, dialled)"


@dataclass(frozen=True)
class Layout:
    """A set of nodes. A *place* is where a party's datagrams arrive: a site, or a node with an anycast address."""

    name: str
    title: str
    page: str
    faults: tuple[str, ...]
    node_ips: tuple[str, ...] = ("10.0.0.1", "10.0.0.2")  # of the nodes 1, 2, …
    places: tuple[tuple[int, ...], ...] = ((1, 2),)  # the nodes of each place
    sip_ips: tuple[str, ...] = ("10.0.0.10",)  # of each place
    has_shared_database: bool = False
    is_cold: bool = False
    lost_in_failover: Mapping[str, str] = field(default_factory=dict)  # the reason, by `Scenario.state`
    has_own_addresses: bool = False  # each node has a SIP address that no other takes over, but all have all dialogs
    routing: str = "fixed"  # with anycast, "random" or "alternating" chooses a place for each datagram
    ping_interval_s: int = 30

    @property
    def nodes(self) -> range:
        return range(1, len(self.node_ips) + 1)

    @property
    def is_anycast(self) -> bool:
        return len(set(self.sip_ips)) < len(self.sip_ips)

    @property
    def party_places(self) -> range:
        """The places that make a difference to a party."""
        return range(len(self.places) if self.routing == "fixed" else 1)

    def spread(self, node_count: int, routing: str) -> Layout:
        """Return an anycast layout with that many nodes and that routing. Other layouts stay as they are."""
        if not self.is_anycast:
            return self
        nodes = range(1, node_count + 1)
        addresses, places = tuple(f"10.1.0.{node}" for node in nodes), tuple((node,) for node in nodes)
        return replace(self, node_ips=addresses, places=places, sip_ips=self.sip_ips[:1] * node_count, routing=routing)

    def place_of(self, node: int) -> int:
        return next(place for place, nodes in enumerate(self.places) if node in nodes)

    def sip_ip_of(self, node: int) -> str:
        return self.sip_ips[self.place_of(node)]

    def site_of(self, node: int) -> list[int]:
        """Return the nodes that have the same SIP address as a node, including itself."""
        return [peer for peer in self.nodes if self.sip_ip_of(peer) == self.sip_ip_of(node)]

    def build_settings(self, node: int, directory: Path, database_url: str) -> Settings:
        """Return the provider tutorial's settings with those of the layout's page, adapted to a node."""
        service, page = tomllib.loads(tutorial_config()), read_page_settings(self.page)
        del service["tls"], service["listen"]
        own = {
            "node": {"id": node, "secret": "of all nodes of a layout", "runtime_dir": str(directory / "var")},
            "listen": {"udp": [f"{self.sip_ip_of(node)}:5060"]},
            "dialog": {"profiles": service["dialog"]["profiles"], "cdr_file": str(directory / setup.CDR_FILE)},
            "storage": {"urls": [database_url]},
            "nat": {"ping": NAT_PING_INTERVAL_S},
        }
        pings = {"options_ping_interval": self.ping_interval_s, "ping_gateway_calls": False}  # each call chooses them
        settings = merge_settings(service, page, own, {"dialog": pings})
        if self.is_cold:
            del settings["cluster"]
            settings["dialog"].pop("sharing_tag", None)
        else:
            self._adapt_cluster(node, settings["cluster"])
        if self.has_own_addresses:
            del settings["cluster"]["anycast"]
            settings["cluster"]["homes"] = {f"{self.sip_ip_of(each)}:5060": [each] for each in self.nodes}
        return settings

    def _adapt_cluster(self, node: int, cluster: Settings) -> None:
        urls = {peer: f"tcp://{self.node_ips[peer - 1]}:5555" for peer in self.nodes}
        cluster.pop("shared_key", None)
        cluster["peer_keys"] = {}  # each node gets a key of its own
        cluster["bind"], cluster["provisioned"] = urls.pop(node), not self.has_shared_database
        members = self.nodes if self.has_own_addresses else self.site_of(node)
        cluster["peers"] = {peer: url for peer, url in urls.items() if peer in members}
        for further in cluster.get("further", ()):
            further["peers"] = urls
            cluster |= {"id": self.place_of(node) + 1, "tags": {"vip": {"address": self.sip_ip_of(node)}}}


_NODE_FAULTS: Final = (
    *("power cut", "shutdown", "blackout", "pause", "restart"),
    *("relay restart", "relay crash", "relay control cut"),
)
_PAIR_FAULTS: Final = (*_NODE_FAULTS, "move", "failback")
_SHARED_DATABASE: Final = "ha-virtual-ip.md#A shared database"
LAYOUTS: Final = {
    layout.name: layout
    for layout in (
        Layout("pair", "Virtual IP", "ha-virtual-ip.md", _PAIR_FAULTS),
        Layout("own-database", "Database per node", "ha-virtual-ip.md#A database per node", _PAIR_FAULTS),
        Layout(
            *("shared-database", "Shared database", _SHARED_DATABASE, (*_PAIR_FAULTS, "database outage")),
            has_shared_database=True,
        ),
        Layout(
            *("cold-standby", "Cold standby", _SHARED_DATABASE, _NODE_FAULTS),
            has_shared_database=True,
            is_cold=True,
            lost_in_failover={
                "push": "The database holds no call that is waiting for a push notification. The caller dials again.",
                "subscription": "The database holds no subscriptions. BLF keys work again when the phone resubscribes.",
            },
        ),
        Layout(
            *("sites", "Two data centres", "ha-data-centres.md", (*_PAIR_FAULTS, "site link")),
            node_ips=("10.0.0.1", "10.0.0.2", "10.1.0.1", "10.1.0.2"),
            places=((1, 2), (3, 4)),
            sip_ips=("10.0.0.10", "10.1.0.10"),
        ),
        Layout(
            *("anycast", "Anycast", "ha-anycast.md", (*_PAIR_FAULTS, "slow node")),
            node_ips=("10.1.0.1", "10.1.0.2"),
            places=((1,), (2,)),
            sip_ips=("10.0.0.10", "10.0.0.10"),
        ),
        Layout(
            *("own-addresses", "An address per node", "ha-anycast.md", ("blackout", "blackout and wipe", "restart")),
            node_ips=("10.0.0.1", "10.1.0.1"),
            places=((1,), (2,)),
            sip_ips=("10.0.0.10", "10.1.0.10"),
            has_own_addresses=True,
        ),
    )
}


def build_policy(layout: Layout) -> str:
    """Return the provider tutorial's policy, with call pickup, a parking slot for every test, and test headers."""
    flags = (
        '"Pp"' if layout.ping_interval_s == Layout.ping_interval_s else f'"Pp" * ("{PINGS_HEADER}" in request.headers)'
    )
    flags = f'{flags} * ("{NO_PINGS_HEADER}" not in request.headers)'
    timeout = f'int(request.headers.get("{LIFETIME_HEADER}") or 0)'
    policy = edit_step(setup.build_policy(), "prepare", ('"Pp"', f"{flags}, timeout={timeout}"))
    policy = insert_route(policy, f'dialled.startswith("{PICKUP_PREFIX}")', _PICKUP_LINES)
    policy = insert_route(policy, 'len(dialled) == 5 and dialled.startswith("7")', _PARKING_LINES)
    return add_steps(policy, _SLOW_POLICY_LINES)


def read_page_settings(link: str) -> Settings:
    """Return the first configuration on a page of the manual. `PAGE#HEADING` adds the settings of that section."""
    page, _, heading = link.partition("#")
    text = (PROJECT_ROOT / "docs" / page).read_text()
    parts = (text, text[text.index(f"# {heading}") :])
    return merge_settings(*(tomllib.loads(part.partition("```toml")[2].partition("```")[0]) for part in parts))


def merge_settings(*layers: Mapping[str, Any]) -> Settings:
    """Return the union of nested tables, in which the last value of each setting wins."""
    result: Settings = {}
    for layer in layers:
        for name, value in layer.items():
            result[name] = merge_settings(result.get(name, {}), value) if isinstance(value, dict) else deepcopy(value)
    return result


def format_toml(settings: Settings) -> str:
    """Return the text of a configuration file."""
    return "".join(f"{name} = {_format_value(section)}\n" for name, section in settings.items())


def _format_value(value: object) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f'"{name}" = {_format_value(item)}' for name, item in value.items()) + "}"
    return "[" + ", ".join(map(_format_value, value)) + "]" if isinstance(value, list) else json.dumps(value)

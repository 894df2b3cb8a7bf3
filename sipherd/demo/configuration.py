"""The configuration of the demo's nodes: the built-in service, alone or as a pair."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from sipherd.demo.population import DENTAL, HOME, LAB
from workers.settings.value_types import Endpoint

HTTP_PORT: Final = 18888
RELAY_PORT: Final = 12223
DATABASE_FILE: Final = "sipherd.db"
_CONFIG: Final = """\
[node]
id = "file:node.id"
domains = ["{home}", "{lab}"]
secret = "{secret}"

[listen]
udp = ["{sip}"]

[workers]
udp = 1
pure = true

[location]
capacity = 1000

[storage]
urls = ["sqlite:///{database}"]

[service]
country = "US"
time_zone = "America/Chicago"
defaults = {{ call_limit = 4 }}

[dialog]
capacity = 1000
cdr_file = "cdr.jsonl"

[gateways.carriers.members]
north = {{ uri = "sip:{carrier}", username = "3125550100", password = "demo", register_seconds = 600, calls = 20 }}

[gateways.voicemail.members]
voicemail = {{ uri = "sip:{voicemail}" }}

[control]
http = "{http}"

[[control.accounts]]
name = "portal"
token = "{portal_token}"
access = "full"
"""
_CLUSTER_CONFIG: Final = """\
[cluster]
peers = {{ 1 = "tcp://{network}.1:15555", 2 = "tcp://{network}.2:15555" }}
key_file = "../cluster.key"
shared_key = true
seed_fallback_interval = 1
tags = {{ vip = "backup" }}
provisioned = true
"""


class StaffAccount(NamedTuple):
    """An account for the console. An empty `tenant` is no restriction."""

    name: str
    access: str
    tenant: str
    description: str


STAFF: Final = (
    StaffAccount("admin", "full", "", "may change everything"),
    StaffAccount("support", "support", "", "may change customers"),
    StaffAccount("dental", "support", DENTAL, f"sees only {DENTAL}"),
)


class NodeSetup(NamedTuple):
    """The settings that all nodes share."""

    directory: Path
    is_pair: bool
    network: str  # the first three bytes of all addresses
    sip: Endpoint
    carrier: str
    voicemail: str
    secret: str
    portal_token: str
    passwords: dict[str, str]  # of `STAFF`, by name
    rtpengine: str  # the program; empty if it is not installed

    @property
    def node_numbers(self) -> tuple[int, ...]:
        """The node IDs, which are also the last bytes of the nodes' addresses."""
        return (1, 2) if self.is_pair else (1,)

    def format_config(self, number: int) -> str:
        """Return the text of a node's sipherd.toml."""
        http = f"{self.network}.{number}:{HTTP_PORT}"
        sections = [_CONFIG.format(**self._asdict(), http=http, home=HOME, lab=LAB, database=DATABASE_FILE)]
        for name, access, tenant, _ in STAFF:
            account = f'[[control.accounts]]\nname = "{name}"\npassword = "{self.passwords[name]}"\n'
            sections.append(f'{account}access = "{access}"\n' + (f'tenant = "{tenant}"\n' if tenant else ""))
        if self.rtpengine:
            relays = ", ".join(f'"{self.network}.{number}:{RELAY_PORT}"' for number in self.node_numbers)
            sections.append(f"[media]\nrtpengine = [{relays}]\n")
        if self.is_pair:
            sections.append(_CLUSTER_CONFIG.format(network=self.network))
        return "\n".join(sections)

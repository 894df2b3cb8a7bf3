"""Makes every third subscriber a trunk customer: a PBX without a password, at an address of its own."""

from __future__ import annotations

import json
from collections.abc import Iterable
from ipaddress import ip_network
from typing import Final

from sqlalchemy import Connection, insert, update

from loadtests.reliability.ledger.agent import DOMAIN, Address, UserAgent
from loadtests.reliability.ledger.audit import RING_TIMEOUT_S
from loadtests.reliability.ledger.traffic import (
    FORWARDING_PREFIXES,
    SUBSCRIBER_PREFIX,
    Call,
    SimulatedTraffic,
    settings_of_user,
)
from proxy.storage import schema

PBX_NETWORK: Final = "198.18.0.0/15"
_PBX_PORT, _DEAD_PORT = 5060, 5062
_SUSPENDED_SERIAL: Final = 65_001  # above those of the calls
SUSPENDED_USER: Final = f"{SUBSCRIBER_PREFIX}{_SUSPENDED_SERIAL}"
_CALLS_PER_SUSPENDED_CALL: Final = 20


def find_pbx_address(user: str) -> Address | None:
    """Return the address of a user's PBX; None for a user with a phone."""
    prefixes, (index, remainder) = (SUBSCRIBER_PREFIX, *FORWARDING_PREFIXES), divmod(int(user[-5:]), 3)
    if user[:-5] not in prefixes:
        return None
    host = ip_network(PBX_NETWORK)[index * len(prefixes) + prefixes.index(user[:-5])]
    return None if remainder else (str(host), _PBX_PORT)


def convert_to_trunks(connection: Connection, names: Iterable[str]) -> None:
    """Replace the passwords of the trunk customers among these users. Every other one is reached at its spare."""
    users = schema.subscriber_table
    for name in names:
        if (address := find_pbx_address(name)) is None:
            continue
        # A dead PBX takes four seconds, and after a failover four more, which a ring time of five does not allow for.
        has_spare = int(name[-5:]) % 2 and "ring_seconds" not in settings_of_user(name)
        ports = [_DEAD_PORT, _PBX_PORT] if has_spare else [_PBX_PORT]
        values: dict[str, object] = dict.fromkeys(("ha1", "ha1_sha256", "ha1_sha512t256", "ha1b"), "")
        values |= {"pbx": 1, "addresses": address[0], "suspended": 1 if name == SUSPENDED_USER else None}
        values["settings"] = json.dumps(
            {"ring_seconds": int(RING_TIMEOUT_S), **settings_of_user(name)}
        )  # else it rings on
        values["contacts"] = " ".join(f"sip:{address[0]}:{port}" for port in ports)
        connection.execute(update(users).where(users.c.username == name), values)
        block = {"alias_username": f"{name}*", "alias_domain": DOMAIN, "username": name, "domain": DOMAIN}
        connection.execute(insert(schema.dbaliases_table), block)


class TrunkTraffic(SimulatedTraffic):
    """The same calls, with a PBX in place of each trunk customer's phone, and the attempts of a suspended customer."""

    def start_call(self, scenario_names: list[str] | None = None, topology_hiding_fraction: float = 0.25) -> Call:
        """Start a test call, and now and then one of the suspended customer too."""
        if self._random.randrange(_CALLS_PER_SUSPENDED_CALL) == 0:
            call, address = self.plan_call("suspended", False), find_pbx_address(SUSPENDED_USER)
            assert address is not None
            self._dial(call, self._add_agent("phone", SUSPENDED_USER, (address[0], _PBX_PORT + len(self.agents))))
        return super().start_call(scenario_names, topology_hiding_fraction)

    def plan_call(self, kind: str, hides_topology: bool) -> Call:
        """Return a call that has a new number, with the result that a PBX has if the number is one's."""
        call = super().plan_call(kind, hides_topology)
        if kind == "busy" and find_pbx_address(call.dialled_number):
            call.scenario_name = "pbx busy"
        return call

    def _add_phone(self, call: Call, user: str) -> UserAgent:
        if (address := find_pbx_address(user)) is None:
            return super()._add_phone(call, user)
        pbx = self._add_agent("phone", user, address)
        self._call_by_phone[pbx] = call
        return pbx

    def _register_then_dial(self, call: Call, caller: UserAgent, phones: list[UserAgent]) -> None:
        super()._register_then_dial(call, caller, [each for each in phones if find_pbx_address(each.user) is None])

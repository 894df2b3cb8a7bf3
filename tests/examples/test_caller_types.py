"""Every shipped policy connects callers behind NAT, anonymous callers and emergency calls.

The caller's Via and Contact contain a private address.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from proxy.features.gateways.failover import Gateways
from proxy.gateways.routes import Routes
from sipherd.testing import PolicyKit
from sipherd.testing.policy_kit import credentials
from tests.support.calls.transcript import EXAMPLES

DEFAULT_POLICY = EXAMPLES.parent / "routing.py"
WITHOUT_CARRIERS = {"mobile"}  # its users only call each other
POLICIES = [DEFAULT_POLICY, *(p for p in sorted(EXAMPLES.glob("*.py")) if p.stem not in WITHOUT_CARRIERS)]
OUTSIDE, INSIDE = "198.51.100.7:40001", "192.168.1.5:5060"
CALLEE = "203.0.113.8:5062"  # callee of the default policy, also behind NAT
CARRIERS = {"members": {"north": {"uri": "sip:192.0.2.50"}, "south": {"uri": "sip:192.0.2.51"}}}
NUMBER = "sip:+4930123456@example.com"
AUTHENTICATING_POLICIES = ("residential", "spending_caps", "trunking", "two_carriers")
IP_AUTH_POLICIES = ("least_cost",)
EMERGENCY_URIS = ["sip:112@example.com", "urn:service:sos"]
NAMED, WITHHELD = "sip:alice@example.com", "sip:anonymous@anonymous.invalid"


class Rules:
    """A stub for the dynamic routing tables that gives every number the same carriers."""

    def __init__(self, kit: PolicyKit) -> None:
        self.members = kit.world.worker.features[Gateways].get_gateway_set("carriers").members
        self.gateways = {member.name: member for member in self.members}

    def find_caller_group(self, user: str, host: str) -> int:
        return 0

    def select_gateways(self, number: str, group: int, uniform: Any) -> Routes:
        return Routes(self.members if number.removeprefix("+").isdigit() else [])


def kit_of(policy: Path) -> PolicyKit:
    """Return a `PolicyKit` for a policy, with its configuration and a reachable callee."""
    if policy == DEFAULT_POLICY:
        kit = PolicyKit(policy)
        for user in ("+4930123456", "112"):
            kit.register(f"sip:{user}@example.com", f"sip:{user}@10.0.0.9:5060", source=CALLEE)
        return kit
    users = {"alice": "wonderland"} if policy.stem in AUTHENTICATING_POLICIES else None
    sets = {"carriers": CARRIERS, "media": CARRIERS}
    kit = PolicyKit(policy, users=users, profiles=["trunk"], gateways=sets)
    kit.world.worker.features[Gateways].dynamic_router = Rules(kit)
    if policy.stem in IP_AUTH_POLICIES:
        kit.add_address(1, OUTSIDE.partition(":")[0])
        kit.add_address(2, "192.0.2.0/24")
    return kit


@pytest.mark.parametrize("policy", POLICIES, ids=lambda path: path.stem)
@pytest.mark.parametrize("uri", [NUMBER, *EMERGENCY_URIS])
@pytest.mark.parametrize("caller", [NAMED, WITHHELD])
def test_call_is_established_and_ended(policy, uri, caller):
    kit = kit_of(policy)
    headers = {"Contact": f"<sip:alice@{INSIDE}>", "P-Preferred-Identity": f"<{NAMED}>"}
    *_, invite = kit.request("INVITE", uri, caller=caller, source=OUTSIDE, headers=headers)
    if policy.stem in AUTHENTICATING_POLICIES:  # the INVITE was challenged
        line = credentials(invite.message, "INVITE", uri, "alice", "wonderland")
        headers["Proxy-Authorization"] = line.partition(": ")[2]
        *_, invite = kit.request("INVITE", uri, caller=caller, source=OUTSIDE, headers=headers)
    destination = CALLEE if policy == DEFAULT_POLICY else "192.0.2.50:5060"
    user = "112" if uri in EMERGENCY_URIS else "+4930123456"
    assert str(invite).startswith(f"{destination} INVITE sip:{user}@")
    *_, answer = kit.answer(invite, 200)
    assert str(answer) == f"{OUTSIDE} 200 Answer"
    for method in ("ACK", "BYE"):
        *_, sent = kit.follow_up(answer, method)
        assert str(sent).startswith(f"{destination} {method} ")

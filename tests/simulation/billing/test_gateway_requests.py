"""Requests that the server originates to a gateway, beyond those of the tutorial's calls."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest

from loadtests.nodes.tutorial import edit_step
from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import DOMAIN
from proxy.features.blf.notify import NotifySender
from proxy.subscriptions.notification import Notification
from proxy.subscriptions.subscriptions import subscription_id
from tests.simulation.billing import node
from tests.simulation.billing.node import ALICE, BOB, describe_gateway_sets
from tests.simulation.billing.party import Party
from tests.simulation.billing.simulation import Scenario, Simulation
from tests.simulation.billing.sites import TRANSPORTS

HANDLERS = """
@sipherd.on_in_dialog("REFER")
async def transfer(request):
    await request.transfer()

@sipherd.on_request("PUBLISH")
async def message_waiting(request):
    request.reply(200)
    request.send_request("NOTIFY", request.headers["X-Gateway"])
"""


@pytest.fixture(autouse=True)
def extend_policy(monkeypatch) -> None:
    policy = (
        edit_step(node.build_policy(), "subscribe", (r"accept_subscription\(", r"\g<0>other_domains=True")) + HANDLERS
    )
    monkeypatch.setattr(node, "build_policy", lambda: policy)


def start(directory: Path, transport: str = "udp", network: str = "public") -> Simulation:
    simulation = Simulation(Scenario(0, "outgoing", "", "udp", "nat", transport, network, "", ""), directory)
    simulation.bob.register(lambda *_: None)
    simulation.register()
    return simulation


@pytest.mark.parametrize("rejections", [1, 3])
def test_bye_to_a_gateway_that_has_transferred_its_call_is_repeated(tmp_path, monkeypatch, rejections: int) -> None:
    call, statuses = start(tmp_path), [500] * rejections
    call.set_up_call()
    trunk = call.trunks[0]
    monkeypatch.setattr(
        call.misbehaviour, "reject", lambda _, request: statuses.pop() if statuses and request.method == "BYE" else 0
    )
    monkeypatch.setattr(trunk, "hang_up", lambda *_: None)
    trunk.send_request(trunk.legs[0], "REFER", lambda *_: None, f"Refer-To: <sip:{BOB}@{DOMAIN}>\r\n")
    call.wait(20)
    assert (statuses, [leg.agent for leg in call.list_connected_legs()]) == ([], [call.alice, call.bob])


def send(call: Simulation, trunk: Party, method: str, header: str) -> None:
    """Send a request about Alice from a trunk."""
    lines = (
        f"{method} sip:{ALICE}@{DOMAIN} SIP/2.0",
        f"Via: SIP/2.0/UDP {trunk.host}:{trunk.site.port};branch=z9hG4bK{method}",
        *("From: <sip:pbx@carrier.example>;tag=t", f"To: <sip:{ALICE}@{DOMAIN}>", "Call-ID: c", f"CSeq: 1 {method}"),
        *(f"Contact: <sip:{trunk.host}:{trunk.site.port}{trunk.site.uri_parameter}>", header, "Content-Length: 0"),
    )
    call.network.send(trunk, "\r\n".join((*lines, "", "")).encode())
    call.wait(0.1)


@pytest.mark.parametrize(("transport", "network"), [*product(TRANSPORTS, ("private", "ipv6", "cloud"))])
def test_notify_reaches_a_gateway_under_the_address_that_it_knows(tmp_path, monkeypatch, transport, network) -> None:
    call = start(tmp_path, transport, network)
    trunk, worker = call.trunks[0], call.node.worker
    received: list[ReceivedSipMessage] = []
    monkeypatch.setattr(trunk, "check_message", received.append)
    monkeypatch.setattr(trunk, "receive", lambda _: None)
    send(call, trunk, "SUBSCRIBE", "Event: dialog")
    call.network.disconnect(trunk)
    subscriptions, aor = worker.dialog_tracker.subscriptions, f"{ALICE}@{DOMAIN}".encode()
    watcher = subscriptions.find_subscription(aor, subscription_id(b"c", b"t"))
    NotifySender(worker, subscriptions).send_or_queue_notify(Notification(aor, watcher, 1, 60, b"").encode())
    members = describe_gateway_sets({each.role: each.site for each in call.trunks})["carriers"]["members"]
    send(call, call.trunks[1], "PUBLISH", f"X-Gateway: {members[trunk.role]['uri']}")
    assert [message.status or message.method for message in received] == [200, "NOTIFY", "NOTIFY"]
    assert all(trunk.site.server in message.get("contact") for message in received)

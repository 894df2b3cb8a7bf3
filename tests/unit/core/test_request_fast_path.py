"""Tests that the request fast path builds the same bytes as the general path."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.core.proxy_request import make_proxy_request
from proxy.core.stateless import forward_ack_fast, forward_ack_without_policy, handle_unmatched_ack
from proxy.limits import counters
from proxy.registrar.lookup import target_for
from proxy.sip.message import parse
from proxy.sip.patching import build_forwarded_request
from tests.support.calls.bench import forwarding_state_of, request
from tests.support.calls.world import World, address
from workers.settings.storage import DialogSettings

URI, BRANCH = b"sip:bob@192.0.2.2", b"z9hG4bK0123456789abcdef0123456789abcdef"
ROUTE = "Route: <sip:192.0.2.100;lr>"
LINES = [ROUTE, f"{ROUTE}, <sip:192.0.2.101;lr>", "X: 1", "Subject: a,b", "Expires: 5"]
BY_DEFAULT = partial(forward_ack_without_policy, False)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> World:
    directory: Path = tmp_path_factory.mktemp("node")
    return World(directory)


@settings(deadline=None)
@given(
    headers=st.lists(st.sampled_from(LINES), max_size=4, unique=True),
    hops=st.sampled_from(["", "1", "9", "10", "11", "070", "100", "101", "255"]),
    via=st.sampled_from(["192.0.2.1", "192.0.2.1;rport", "192.0.2.1:5070;received=192.0.2.9"]),
    extra=st.booleans(),
    dropped=st.integers(0, 2),
)
def test_forwarded_request_is_identical_on_both_paths(node, headers, hops, via, extra, dropped):
    vias = (f"{via};branch=z9hG4bKa", *(["198.51.100.7;branch=z9hG4bKb"] if extra else []))
    message = request("MESSAGE", headers="|".join(headers), vias=vias, max_forwards=hops)
    forwarding = forwarding_state_of(node, message)
    forwarding.own_route_count = dropped
    left = int(hops) - 1 if hops else 70
    expected = build_forwarded_request(
        message, URI, node.worker.server_identity.via_prefixes[0], forwarding.top_via, left, dropped, b"", (), BRANCH
    )
    assert forwarding.build_branch_request(target_for(URI), BRANCH, 0, 0) == expected


# -- The ACK fast path forwards what the general path would, or changes nothing --


ALICE, BOB = address("192.0.2.1:5060"), address("192.0.2.2:5060")
PLAIN, INSIDE = "sip:bob@192.0.2.2:5060", "sip:bob@10.0.0.7:5060"


class PathPair:
    """Two nodes with the same secret and the same call, which bob has answered."""

    def __init__(self, directory: Path, contact: str, *, tracked: bool) -> None:
        self.worlds = []
        for name in ("usual", "general"):
            (directory / name).mkdir()
            dialogs = DialogSettings(enabled=True, capacity=100) if tracked else None
            self.worlds.append(World(directory / name, dialogs=dialogs))
        self.alice, self.bob = ScriptedPhone("alice", ALICE), ScriptedPhone("bob", BOB)
        self.to_both(self.bob.register(contact=f"<{contact}>"), self.bob)
        invite = self.to_both(self.alice.request("INVITE", "sip:bob@example.com"), self.alice)[-1]
        self.bob.received.append(parse(invite))
        answer = self.to_both(self.bob.reply(200, "INVITE", contact=contact), self.bob)
        self.ack = self.alice.ack(parse(answer[0])).decode()

    def to_both(self, data: bytes, phone: ScriptedPhone) -> list[bytes]:
        """Deliver a message to both nodes, assert equal output, and return it."""
        outputs = [[datagram.data for datagram in world.deliver(data, phone.at)] for world in self.worlds]
        assert outputs[0] == outputs[1]
        return outputs[0]

    def compare_paths(self, text: str) -> tuple[bool, int]:
        """Deliver an ACK to both nodes; return (fast path taken, number of messages sent)."""
        fast, general = self.worlds
        ack = parse(text.encode())
        before = snapshot(fast)
        is_fast_path = forward_ack_fast(fast.worker, ack, ALICE, 0)
        if not is_fast_path:
            assert snapshot(fast) == before
            handle_unmatched_ack(make_proxy_request(fast.worker, ack, ALICE, 0), BY_DEFAULT)
        handle_unmatched_ack(make_proxy_request(general.worker, parse(text.encode()), ALICE, 0), BY_DEFAULT)
        assert snapshot(fast) == snapshot(general)
        sent = [[(datagram.data, datagram.to) for datagram in world.collect_sent_messages()] for world in self.worlds]
        assert sent[0] == sent[1]
        return is_fast_path, len(sent[0])


def snapshot(world: World) -> tuple[object, ...]:
    """Return a snapshot of all state that an ACK may change."""
    counts = [world.counters.get(counters.shm_column_for_counter(at)) for at in range(len(counters.COUNTER_NAMES))]
    return counts, len(world.layer.outbox), len(world.layer.timers)


@pytest.mark.parametrize("tracked", [False, True])
@pytest.mark.parametrize("contact", [PLAIN, INSIDE])
def test_ordinary_ack_takes_fast_path(tmp_path, contact, tracked):
    path_pair = PathPair(tmp_path, contact, tracked=tracked)
    assert path_pair.compare_paths(path_pair.ack) == (True, 1)
    assert path_pair.compare_paths(path_pair.ack) == (True, 1)  # the ACK for a retransmitted 2xx


@pytest.mark.parametrize(
    ("old", "new", "is_fast_path", "sent"),
    [
        ("Max-Forwards: 70", "Max-Forwards: 0", False, 0),
        ("Max-Forwards: 70\r\n", "", True, 1),
        ("Max-Forwards: 70", "Max-Breadth: 5\r\nMax-Forwards: 70", False, 1),
        ("Via: ", "Via: SIP/2.0/UDP 198.51.100.7;branch=z9hG4bKb\r\nVia: ", False, 1),
        (";tag=bob", "", False, 1),
        (";tag=bob", ";tag=0123456789abcdef", False, 1),
        (";k=", ";k=0", False, 0),
        ("Route: ", "X: ", False, 0),
        ("Route: ", "Route: <sip:198.51.100.7;lr>\r\nRoute: ", False, 0),
        (";lr", "", False, 1),
        ("ACK sip:bob@192.0.2.2:5060", "ACK sip:bob@phone.example.net", False, 0),
    ],
)
def test_unusual_ack_is_forwarded_identically(tmp_path, old, new, is_fast_path, sent):
    path_pair = PathPair(tmp_path, PLAIN, tracked=False)
    assert old in path_pair.ack
    assert path_pair.compare_paths(path_pair.ack.replace(old, new, 1)) == (is_fast_path, sent)

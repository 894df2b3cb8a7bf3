"""A webhook receiver that was down gets every event later, despite process crashes."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.phones.phone import Phone, establish_call, hang_up
from tests.support.servers.process_harness import SETTINGS, wait_for
from tests.support.servers.webhook_receiver import SECRET, receiving_events

NODE_SETTINGS = SETTINGS.replace("[node]", '[node]\ndomains = ["example.com"]')
MORE = f"""
[dialog]
enabled = true
capacity = 1000
delete_delay = 0
[webhook]
url = "http://127.0.0.1:PORT/events"
secret = "{SECRET}"
batch = 3
"""
KILLED_ROLES = ("timekeeper", "lookups", "udp worker 1", "udp worker 2", "udp worker 3")


@pytest.fixture
def port() -> int:
    return find_free_port()


@pytest.fixture
def receive(port: int) -> Iterator[Any]:
    """A function that starts the webhook receiver and returns its list of events."""
    with ExitStack() as stack:
        yield lambda: stack.enter_context(receiving_events(port))


def kill(server, *roles: str) -> None:
    children = server.children()
    for role in roles:
        os.kill(children[role], signal.SIGKILL)
    wait_for(lambda: all(server.children().get(each) not in (None, children[each]) for each in roles))


def statistic(server, name: str) -> int:
    return int(server.ctl("get_statistics", f"webhook_{name}")[f"sipherd:webhook_{name}"])


def test_no_event_is_lost_while_receiver_is_down(make_server, port, receive):
    server = make_server(NODE_SETTINGS + MORE.replace("PORT", str(port)), "sip").start()
    to = ("127.0.0.1", server.port)
    with Phone("alice", to) as alice, Phone("bob", to) as bob, Phone("carol", to) as carol:
        for phone in (alice, bob, carol):
            phone.register()
        kill(server, "timekeeper", "lookups")
        call = establish_call(alice, bob)
        carol.register(0)
        kill(server, *KILLED_ROLES)
        hang_up(alice, alice, bob, call)
        invite = alice.build_invite("nobody")
        alice.send(invite)
        alice.send_ack_for_failure(invite, alice.expect(404))
        kill(server, "timekeeper")
        wait_for(lambda: statistic(server, "waiting") == 7)
        events = receive()
        kill(server, "lookups")  # resets the retry backoff
        wait_for(lambda: len({event["id"] for event in events}) == 7)
    assert [event["number"] for event in events] == [1, 2, 3, 4, 5, 6, 7]
    assert sorted(event["type"] for event in events) == [
        *("call_ended", "call_failed", "call_started"),
        *("registered", "registered", "registered", "unregistered"),
    ]
    data_by_type = {event["type"]: event["data"] for event in events}
    assert data_by_type["unregistered"]["aor"] == "carol@example.com"
    assert data_by_type["call_started"]["did"] == data_by_type["call_ended"]["did"]
    assert data_by_type["call_failed"]["caller"] == data_by_type["call_ended"]["caller"] == alice.aor
    assert (data_by_type["call_ended"]["code"], data_by_type["call_ended"]["hung_up"]) == (200, "caller")
    assert (data_by_type["call_failed"]["code"], data_by_type["call_failed"]["refused_by"]) == (404, "no phone")
    assert server.stop() == 0

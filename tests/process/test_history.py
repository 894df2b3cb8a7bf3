"""A phone's history survives process crashes and is available on the other node."""

from __future__ import annotations

import os
import signal
from contextlib import suppress

from loadtests.phones.phone import Phone
from proxy.errors import SipherdError
from tests.process.cluster_harness import Pair, register, start_both
from tests.support.servers.process_harness import Server, wait_for

ROLES = ("timekeeper", "control", "udp worker 1")


def history_of(server: Server, subject: str) -> list[str]:
    """Return the history texts for a name, or [] while the control process is restarting."""
    with suppress(SipherdError):
        return [event["event"] for event in server.ctl("history", subject)["events"]]
    return []


def call_unknown_user(server: Server, caller: str) -> None:
    with Phone(caller, ("127.0.0.1", server.port)) as phone:
        invite = phone.build_invite("nobody")
        phone.send(invite)
        phone.send_ack_for_failure(invite, phone.expect(404))


def test_history_is_replicated_and_survives_crashes(make_server):
    pair = Pair(make_server)
    one, other = start_both(pair.node(1, pair.url(2)), pair.node(2, pair.url(1)))
    register(one, "4930111")
    register(one, "4930111", cseq=2)  # a refresh adds no event
    call_unknown_user(one, "4930111")
    for server in (one, other):
        wait_for(lambda server=server: len(history_of(server, "4930111")) == 2)
        call, registered = history_of(server, "4930111")
        assert call.startswith("called nobody@example.com: not reached: no phone is registered")
        assert registered.startswith("registered from 127.0.0.1:")
    before = history_of(one, "4930111")
    for role in ROLES:
        os.kill(one.children()[role], signal.SIGKILL)
        assert wait_for(lambda: history_of(one, "4930111")) == before
    call_unknown_user(one, "4930222")
    for server in (one, other):
        wait_for(lambda server=server: history_of(server, "4930222"))
        assert history_of(server, "4930111") == before
    other.stop()
    wait_for(lambda: history_of(one, "node 2") == ["unreachable from node 1"])


def test_erasure_reaches_a_node_that_was_down_and_spares_the_next_owner(make_server):
    pair = Pair(make_server)
    one, other = start_both(pair.node(1, pair.url(2)), pair.node(2, pair.url(1)))
    call_unknown_user(one, "4930111")
    wait_for(lambda: history_of(other, "4930111"))
    other.stop()
    assert one.ctl("history_erase", "4930111@example.com") == {"events": 1}
    register(one, "4930111")
    wait_for(lambda: history_of(one, "4930111"))
    other.start()
    wait_for(lambda: "action=history_erase result=OK" in other.log)
    wait_for(lambda: history_of(other, "4930111") == history_of(one, "4930111"))
    assert [text.split()[0] for text in history_of(other, "4930111")] == ["registered"]

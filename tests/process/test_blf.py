"""BLF state on a real server recovers quickly after any process is killed."""

from __future__ import annotations

import os
import re
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from loadtests.phones.phone import Phone, establish_call, hang_up
from loadtests.phones.wire import ReceivedSipMessage
from proxy.limits.bounds import MAX_WATCHED_USERS
from tests.support.servers.process_harness import SETTINGS, WAIT_TIMEOUT_S, Server, ServerFactory, wait_for

pytestmark = pytest.mark.compiled

STATE = re.compile(r"<state>(\w+)</state>")


class Watcher(Phone):
    """A phone that only subscribes to BLF state."""

    def watch(self, *users: str) -> None:
        self.states: dict[str, str] = {}
        self.statuses: Counter[int] = Counter()
        self.last_body = ""
        lines = f"Contact: {self.contact}\r\nEvent: dialog\r\nExpires: 600\r\n"
        uris = [f"sip:{user}@example.com" for user in users]
        self.subscribes = [self.build_request("SUBSCRIBE", uri, to_uri=f"<{uri}>", headers=lines) for uri in uris]
        self.send_request_with_digest_auth()

    def send_request_with_digest_auth(self) -> None:
        """Send or retransmit the latest SUBSCRIBEs, because a datagram may be lost."""
        for request in self.subscribes:
            self.send(request)

    def wait_for_states(self, **blf_states: str) -> None:
        """Wait until the watched users have these dialog states."""
        expected = {name.removeprefix("u"): state for name, state in blf_states.items()}
        self.receive_until(lambda: self.states == expected)

    def receive_until(self, enough: Callable[[], bool]) -> None:
        """Process incoming messages until `enough()` is true."""
        until = time.monotonic() + WAIT_TIMEOUT_S
        while not enough():
            assert time.monotonic() < until, (self.states, self.statuses)
            data = self.receive_raw(1.0)
            if data is None:
                self.send_request_with_digest_auth()
                data = self.receive_raw(WAIT_TIMEOUT_S)
            assert data is not None, (self.states, self.statuses)
            packet = ReceivedSipMessage(data)
            self.statuses[packet.status] += 1
            if packet.method == "NOTIFY" and not packet.status:
                user = packet.get("from").partition("sip:")[2].partition("@")[0]
                self.states[user], self.last_body = STATE.findall(packet.body)[0], packet.body
                self.respond(packet, 200, "OK")


@pytest.fixture
def phones() -> Iterator[tuple[Phone, Phone, Watcher]]:
    nowhere = ("127.0.0.1", 0)
    with Phone("101", nowhere) as phone, Phone("102", nowhere) as two, Watcher("103", nowhere) as w:
        yield phone, two, w


def kill(server: Server, role: str) -> None:
    """Kill every process of a role and wait for the replacements."""
    before = {pid for title, pid in server.children().items() if role in title}
    assert before, server.children()
    for pid in before:
        os.kill(pid, signal.SIGKILL)

    def replaced() -> bool:
        after = {pid for title, pid in server.children().items() if role in title}
        return len(after) == len(before) and not after & before

    wait_for(replaced)


def harness(make_server: ServerFactory, phones: tuple[Phone, ...], capacity: int) -> Server:
    settings = SETTINGS.replace("[node]", '[node]\ndomains = ["example.com"]')
    settings += f"\n[dialog]\nenabled = true\ncapacity = {capacity}\n"
    server = make_server(settings, "sip").start()
    for phone in phones:
        phone.server = ("127.0.0.1", server.port)
        phone.register()
    return server


def test_blf_limits_and_caller_display_setting(make_server, phones):
    caller, callee, watcher = phones
    server = harness(make_server, phones, 2_000)
    watcher.watch("102")
    watcher.wait_for_states(u102="terminated")
    call = establish_call(caller, callee)
    watcher.wait_for_states(u102="confirmed")
    assert "sip:101@" not in watcher.last_body
    server.config_path.write_text(server.config_path.read_text() + "lamps_show_callers = true\n")
    server.signal(signal.SIGHUP)
    watcher.receive_until(lambda: "sip:101@" in watcher.last_body)
    hang_up(callee, caller, callee, call)
    for first in range(0, MAX_WATCHED_USERS, 10):
        watcher.watch(*(f"nobody{number}" for number in range(first, first + 10)))
        watcher.receive_until(lambda: watcher.statuses[200] >= 10)
    while not watcher.statuses[503]:
        watcher.watch("101")
        watcher.receive_until(lambda: max(watcher.statuses, default=0) >= 200)


def test_blf_subscriptions_survive_every_process_crash(make_server, phones):
    caller, callee, watcher = phones
    server = harness(make_server, phones, 1_000)
    watcher.watch("101", "102")
    watcher.wait_for_states(u101="terminated", u102="terminated")
    for role in ("notifier", "udp worker", "timekeeper", ""):
        call = establish_call(caller, callee)
        watcher.wait_for_states(u101="confirmed", u102="confirmed")
        if role:
            kill(server, role)
        else:
            server.stop()
            server.start()
            # the server checks whether the call is still up
            callee.respond(callee.expect(method="OPTIONS"), 200, "OK")
        hang_up(callee, caller, callee, call)
        watcher.wait_for_states(u101="terminated", u102="terminated")

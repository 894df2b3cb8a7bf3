"""Step-by-step calls through a real server."""

from __future__ import annotations

from contextlib import ExitStack

from loadtests.phones.phone import Phone, hang_up
from loadtests.phones.wire import ReceivedSipMessage
from tests.support.servers.process_harness import Server, wait_for

CALLS = 12


class CallDriver:
    """A server with a caller and a registered callee."""

    def __init__(self, server: Server, stack: ExitStack) -> None:
        self.server = server
        address = "127.0.0.1", server.port
        self.alice = stack.enter_context(Phone("alice", address))
        self.bob = stack.enter_context(Phone("bob", address))
        self.bob.register()
        self.invites: list[str] = []
        self.ringing: list[ReceivedSipMessage] = []

    def ring(self, count: int = CALLS) -> None:
        """Start `count` calls and leave them ringing."""
        for _ in range(count):
            invite = self.alice.build_invite("bob")
            self.alice.send(invite)
            request = self.bob.expect(method="INVITE")
            self.bob.respond(request, 180, "Ringing")
            self.alice.expect(180)
            self.invites.append(invite)
            self.ringing.append(request)

    def finish(self) -> None:
        """Answer, ACK and hang up all ringing calls."""
        for invite, request in zip(self.invites, self.ringing, strict=True):
            self.bob.respond(request, 200, "OK")
            answer = self.alice.acknowledge(invite)
            self.bob.expect(method="ACK")
            hang_up(self.alice, self.alice, self.bob, (invite, request, answer))
        self.invites, self.ringing = [], []

    def generation(self, number: int) -> None:
        wait_for(lambda: f"workers serving generation={number} " in self.server.log)

    def statistic(self, name: str) -> int:
        return int(sum(self.server.ctl("get_statistics", name).values()))

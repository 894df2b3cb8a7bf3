"""A phone that sends OPTIONS to a real server and waits for the responses."""

from __future__ import annotations

from loadtests.phones.phone import Phone
from loadtests.phones.wire import ReceivedSipMessage
from tests.support.servers.process_harness import Server

SERVER_DOMAIN = "127.0.0.1"  # the server's domain if none is configured


def options(user: str, call_id: str, port: int) -> bytes:
    return (
        f"OPTIONS sip:{user}@127.0.0.1 SIP/2.0\r\n"
        f"Via: SIP/2.0/UDP 127.0.0.1:{port};branch=z9hG4bK{call_id};rport\r\n"
        "From: <sip:a@127.0.0.1>;tag=a\r\nTo: <sip:b@127.0.0.1>\r\n"
        f"Call-ID: {call_id}\r\nCSeq: 1 OPTIONS\r\nMax-Forwards: 70\r\nContent-Length: 0\r\n\r\n"
    ).encode()


class OptionsPhone(Phone):
    """A phone that sends OPTIONS. The Call-ID selects the worker, whichever one reads it."""

    def __init__(self, server: Server, host: str = SERVER_DOMAIN) -> None:
        super().__init__("a", ("127.0.0.1", server.port), host)
        self.node = server
        self.known_lost = 0

    def send_options(self, user: str, call_id: str) -> None:
        """Send OPTIONS for a user without waiting for the response."""
        self.send(options(user, call_id, self.port))

    def is_answered(self, call_id: str, within_s: float) -> bool:
        return self.are_answered({call_id}, within_s)

    def are_answered(self, call_ids: set[str], within_s: float) -> bool:
        """Return True if every request gets a response, except those counted as dropped."""
        missing = set(call_ids)

        def was_last(response: ReceivedSipMessage) -> bool:
            missing.discard(response.get("call-id"))
            return not missing

        return self.receive_matching(was_last, within_s) is not None or len(missing) <= self.lost()

    def lost(self) -> int:
        """Return the number of datagrams dropped since the last call because of CPU starvation.

        A starved worker may hold another's inbox or stall for two seconds; no setting prevents
        either.
        """
        before = self.known_lost
        counted = self.node.ctl("get_statistics", "inbox_full", "stale_datagrams")
        self.known_lost = counted["sipherd:inbox_full"] + counted["sipherd:stale_datagrams"]
        return self.known_lost - before

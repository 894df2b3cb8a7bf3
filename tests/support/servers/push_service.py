"""A mobile app that is woken by push notifications."""

from __future__ import annotations

from loadtests.phones.phone import WAIT_TIMEOUT_S
from loadtests.phones.wire import ReceivedSipMessage
from tests.support.servers.stream_phone import StreamPhone

TOPIC = "TEAM.org.example.voip"


class App(StreamPhone):
    """A mobile app whose connection is closed while it is suspended."""

    def __init__(self, user: str, server: tuple[str, int], transport: str = "TCP") -> None:
        super().__init__(user, server, transport)
        push = f"pn-provider=apns;pn-param={TOPIC};pn-prid=00fc13ad-{user}"
        address = f"{user}@{self.address};transport={transport.lower()}"
        self.contact = f"<sip:{address};{push}>;+sip.pnsreg"

    def wake_up(self) -> str:
        """Register from a new port and return the 200. An INVITE that arrives first is queued."""
        self.sock.close()
        self.connect()
        headers = f"Contact: {self.contact}\r\nExpires: 604800\r\n"
        self.send(self.build_request("REGISTER", headers=headers))
        early = []
        while data := self.receive_raw(WAIT_TIMEOUT_S):
            if ReceivedSipMessage(data).status == 200:
                self.waiting.extend(early)
                return data.decode()
            early.append(data)
        raise AssertionError(f"{self.user} has not been registered")

    def expect_invite(self) -> ReceivedSipMessage:
        """Expect the INVITE, skipping a second 200 to a retransmitted REGISTER."""
        return self.expect(method="INVITE", skip=(100, 200))

"""agent-transport, a SIP stack for Pipecat and LiveKit agents. It uses only TCP, and answers by itself."""

from __future__ import annotations

import asyncio
import sys
import time
from itertools import count

import agent_transport

from loadtests.reliability.clients.drivers.protocol import Account, report, serve


class VoiceAgentDriver:
    """One endpoint, with the session of its latest call. The endpoint's methods block."""

    def __init__(self, account: Account) -> None:
        self._account = account
        # The default STUN server is on the internet. sipherd responds to STUN on its SIP port.
        self.endpoint = agent_transport.SipEndpoint(sip_server=account.server, stun_server=f"{account.server}:5060")
        self._session = ""
        self._serials = count()

    def report_events(self) -> None:
        while True:
            event = self.endpoint.wait_for_event(1_000) or {"type": ""}
            if event["type"] == "call_ringing":
                self._session = event["session"].session_id
                report("ringing")
            elif event["type"] == "call_terminated":
                report("ended")

    def echo_audio(self) -> None:
        while True:
            try:
                if frame := self.endpoint.recv_audio_blocking(self._session, 40):
                    self.endpoint.send_audio(self._session, frame)
            except RuntimeError:  # there is no call
                time.sleep(0.04)

    async def dial(self, number: str) -> None:
        self._session = f"outgoing-{next(self._serials)}"
        await asyncio.to_thread(self.endpoint.call, self._format_uri(number), session_id=self._session)

    async def answer(self) -> None:
        """Do nothing, because the call is answered already."""

    async def hold(self) -> None:
        await asyncio.to_thread(self.endpoint.hold, self._session)

    async def resume(self) -> None:
        await asyncio.to_thread(self.endpoint.unhold, self._session)

    async def transfer(self, number: str) -> None:
        await asyncio.to_thread(self.endpoint.transfer, self._session, self._format_uri(number))

    async def hang_up(self) -> None:
        await asyncio.to_thread(self.endpoint.hangup, self._session)

    def _format_uri(self, number: str) -> str:
        return f"sip:{number}@{self._account.server}"  # it has no setting for a domain


async def main(account: Account) -> None:
    agent_transport.init_logging("info")
    driver = VoiceAgentDriver(account)
    driver.endpoint.register(account.user, account.password)
    await asyncio.gather(asyncio.to_thread(driver.report_events), asyncio.to_thread(driver.echo_audio), serve(driver))


if __name__ == "__main__":
    asyncio.run(main(Account(*sys.argv[1:])))

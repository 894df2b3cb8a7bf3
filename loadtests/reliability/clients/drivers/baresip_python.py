"""baresip-python, the SIP stack of Pipecat's SIP transport."""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress

import baresip

from loadtests.reliability.clients.drivers.protocol import Account, report, serve


class BaresipDriver:
    """One user agent, with its latest call."""

    def __init__(self, account: Account, agent: baresip.UserAgent) -> None:
        self._account, self._agent = account, agent
        self._call: baresip.Call | None = None
        agent.on_incoming(self._on_incoming_call)

    def _on_incoming_call(self, call: baresip.Call) -> None:
        self._select(call)
        report("ringing")

    def _select(self, call: baresip.Call) -> None:
        self._call = call
        call.on(self._on_call_event)

    def _on_call_event(self, event: baresip.StackEvent) -> None:
        if event.event is baresip.Event.CALL_CLOSED:
            report("ended")

    async def echo_audio(self) -> None:
        while True:
            await asyncio.sleep(0.02)
            if self._call is not None:
                with suppress(baresip.BaresipError):  # the call has no audio yet, or no longer
                    self._call.audio.write(self._call.audio.read(4_096))

    async def dial(self, number: str) -> None:
        self._select(await self._agent.dial(self._account.format_uri(number)))

    async def answer(self) -> None:
        await self._call.answer()

    async def hold(self) -> None:
        await self._call.hold()

    async def resume(self) -> None:
        await self._call.resume()

    async def transfer(self, number: str) -> None:
        await self._call.transfer(self._account.format_uri(number))

    async def hang_up(self) -> None:
        await self._call.hangup()


async def main(account: Account) -> None:
    runtime = baresip.Runtime()
    await runtime.start(baresip.Config(net_interface=account.local_ip))
    settings = baresip.Account(
        user=account.user,
        domain=account.domain,
        password=account.password,
        registrar=f"{account.server};transport={account.transport}",
        transport=account.transport,
    )
    agent = await baresip.UserAgent.create(runtime, settings)
    driver = BaresipDriver(account, agent)
    await agent.register()
    await asyncio.gather(driver.echo_audio(), serve(driver))


if __name__ == "__main__":
    asyncio.run(main(Account(*sys.argv[1:])))

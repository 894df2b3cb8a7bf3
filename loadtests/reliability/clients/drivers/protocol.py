"""How the test talks to a driver: an account as arguments, commands on standard input, and events on standard output.

The commands are `dial NUMBER`, `answer`, `hold`, `resume`, `transfer NUMBER` and `hang_up`. They apply to the latest
call. Every driver sends back the audio that it receives.
"""

from __future__ import annotations

import asyncio
import sys
import traceback
from typing import NamedTuple

EVENT_PREFIX = "event: "


class Account(NamedTuple):
    """What a customer enters into the client."""

    user: str
    domain: str
    password: str
    server: str
    transport: str
    local_ip: str

    def format_uri(self, number: str) -> str:
        return f"sip:{number}@{self.domain}"


def report(event: str) -> None:
    """Tell the test that a call is "ringing" or has "ended"."""
    print(f"\n{EVENT_PREFIX}{event}", flush=True)


async def serve(driver: object) -> None:
    """Run each command as a method of the driver. A command does not wait for the previous one."""

    async def run(name: str, *arguments: str) -> None:
        try:
            await getattr(driver, name)(*arguments)
        except Exception:  # noqa: BLE001 - the test judges by what its own parties receive
            traceback.print_exc()

    async with asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            tasks.create_task(run(*line.split()))

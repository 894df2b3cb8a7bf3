"""The provider of `sipherd demo --keep` without its random traffic, for tests that are not asynchronous."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine, Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from random import Random
from typing import Any, TypeVar

from sipherd.demo.installation import Installation, open_installation, wait_until
from sipherd.demo.simulated_phone import PlacedCall
from sipherd.demo.traffic import place_one_of_each

Result = TypeVar("Result")
CDR_TIMEOUT_S = 60


class RunningProvider:
    """A populated provider. Its user agents run in a thread, so they respond while the test does something else."""

    installation: Installation

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def run(self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine of the installation, a node or a phone, and return its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def place_one_of_each(self, seed: int = 0) -> dict[str, PlacedCall]:
        """Place one call of each of `CALL_KINDS`. Return them by kind, once the answered ones have their CDRs."""
        calls = self.run(place_one_of_each(self.installation.provider, Random(seed)))
        answered = {call.call_id for call in calls.values() if call.status == "200 OK"}

        def has_cdrs() -> bool:
            return answered <= {cdr["call_id"] for cdr in self.installation.read_cdrs()}

        assert self.run(wait_until(has_cdrs, CDR_TIMEOUT_S))
        return calls


@contextmanager
def running_provider(directory: Path, is_pair: bool = False) -> Iterator[RunningProvider]:
    """Start one node or a pair in an empty directory, with all customers and carriers, and stop it afterwards."""
    loop, stack = asyncio.new_event_loop(), AsyncExitStack()
    running = RunningProvider(loop)

    async def start() -> None:
        installation = running.installation = await stack.enter_async_context(open_installation(directory, is_pair))
        await installation.start()
        await installation.provider.populate(installation.active)
        stack.callback(asyncio.create_task(installation.provider.keep_registered()).cancel)

    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        running.run(start())
        yield running
    finally:
        running.run(stack.aclose())
        running.run(loop.shutdown_default_executor())
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()

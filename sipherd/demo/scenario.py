"""The steps of the demo."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import signal
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, Final

from proxy.errors import SipherdError
from sipherd.demo.configuration import STAFF
from sipherd.demo.installation import POLL_INTERVAL_S, STEP_TIMEOUT_S, Installation, open_installation, wait_until
from sipherd.demo.phone import Phone, PhoneDialog
from sipherd.demo.population import DESK_PHONE, LAB, SOFTPHONE, Account
from sipherd.demo.results import DemoResults
from sipherd.demo.traffic import place_one_of_each, place_random_calls

_CALL_COUNT: Final = 8
_CALLEE: Final = Account(f"echo@{LAB}", "Echo test", DESK_PHONE)
_CALLERS: Final = [Account(f"phone{n}@{LAB}", f"Test phone {n}", DESK_PHONE) for n in range(1, _CALL_COUNT + 1)]
_TALK_S: Final = 1.5
_ADDRESS_NOTE: Final = """\
In production, keepalived moves a virtual IP, which needs root. Here both nodes have a socket on
one loopback address. The demo unblocks the standby's socket when that node reports its peer as down.
"""
_say: Final = partial(print, flush=True)


def run_demo(keep_running: bool) -> int:
    """Run the demo and remove all that it has created. Return the exit status, which is 1 if a call was lost."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    with TemporaryDirectory(prefix="sipherd-demo-") as directory:
        return asyncio.run(_run_in(Path(directory), keep_running))


async def _run_in(directory: Path, keep_running: bool) -> int:
    async with open_installation(directory) as installation:
        demo = _Demo(installation)
        await demo.start_nodes()
        results = await demo.measure_failover(await demo.place_calls())
        _say(*results.format_lines(), sep="\n")
        if keep_running:
            with suppress(asyncio.CancelledError):  # Ctrl-C
                await demo.run_provider()
    return 0 if results.is_success else 1


async def _wait_for_enter() -> None:
    """Wait for a line on stdin; wait for ever if there can be none."""
    loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
    with suppress(PermissionError):  # /dev/null and files cannot be polled
        loop.add_reader(sys.stdin, is_readable.set)
    await is_readable.wait()
    loop.remove_reader(sys.stdin)
    if not os.read(sys.stdin.fileno(), 4_096):
        await loop.create_future()


def _name_program() -> str:
    """Return how to run `sipherd` in a shell. In a clone, it is not on the PATH."""
    return "sipherd" if shutil.which("sipherd") else shlex.quote(str(Path(sys.executable).with_name("sipherd")))


class _Demo:
    """The pair and its phones."""

    def __init__(self, installation: Installation) -> None:
        self._installation, self._setup, self._provider = installation, installation.setup, installation.provider
        self._callers: list[Phone] = []
        self._callees: list[Phone] = []

    async def start_nodes(self) -> None:
        relays = ", each with an rtpengine" if self._setup.rtpengine else ""
        _say(f"{_ADDRESS_NOTE}\nStarting two nodes on udp {self._setup.sip}{relays}.")
        await self._installation.start()
        await self._provider.add_users(self._installation.active, [_CALLEE, *_CALLERS])
        self._callers = [self._provider.phones[account.aor] for account in _CALLERS]
        self._callees = [self._provider.phones[_CALLEE.aor], self._provider.north]

    async def place_calls(self) -> dict[Phone, PhoneDialog]:
        _say(f"Placing {_CALL_COUNT} calls through node 1: half to a registered phone, half to a carrier.")
        calls, callee = {}, self._callees[0]
        await callee.register()
        for number, phone in enumerate(self._callers, 1):
            target = callee.user if number % 2 else f"+1202555010{number}"
            if not await phone.register() or not (leg := await phone.call(target)):
                raise SipherdError(f"{phone.user} could not call {target}")
            calls[phone] = leg
        return calls

    async def measure_failover(self, calls: dict[Phone, PhoneDialog]) -> DemoResults:
        streams = [phone.calls[leg.call_id] for phone, leg in calls.items()]
        await asyncio.sleep(_TALK_S)
        signalling_gap_s = await self._fail_over()
        moved_at = time.monotonic()
        await wait_until(lambda: all(stream.last_packet_at > moved_at for stream in streams))
        await asyncio.sleep(_TALK_S)
        audio_gaps_s = [each.longest_gap_s for each in streams if each.last_packet_at > time.monotonic() - _TALK_S / 2]
        _say("Hanging up, and placing a new call.")
        kept_calls = sum(await asyncio.gather(*(self._hang_up(phone, leg) for phone, leg in calls.items())))
        call_ids = [leg.call_id for leg in calls.values()]
        new_call = await self._callers[0].call(self._callees[0].user)
        is_answered = new_call is not None and await self._hang_up(self._callers[0], new_call)
        await wait_until(lambda: len(self._read_cdrs(call_ids)) >= len(call_ids))
        relayed_gaps_s = audio_gaps_s if self._setup.rtpengine else None
        return DemoResults(
            call_ids, kept_calls, signalling_gap_s, relayed_gaps_s, is_answered, self._read_cdrs(call_ids)
        )

    async def _hang_up(self, caller: Phone, leg: PhoneDialog) -> bool:
        """Return True if both parties still had the call, and the caller's BYE has ended it for the callee."""
        callee = next((phone for phone in self._callees if leg.call_id in phone.calls), None)
        return await caller.hang_up(leg) and callee is not None and leg.call_id not in callee.calls

    async def _fail_over(self) -> float:
        """Kill the active node and move the address. Return the seconds until a phone got a response again."""
        failed, survivor = self._installation.active, self._installation.standby
        _say(f"Killing node {failed.number}{' and its rtpengine' if self._setup.rtpengine else ''} with SIGKILL.")
        killed_at = time.monotonic()
        await asyncio.to_thread(failed.kill)
        response = asyncio.create_task(self._wait_for_response())
        await wait_until(lambda: any(not peer["next_hop"] for peer in survivor.read_cluster_status().get("peers", ())))
        _say(f"Node {survivor.number} noticed it after {time.monotonic() - killed_at:.1f} s, and gets the address.")
        await self._installation.move_address()
        return await response - killed_at

    async def _wait_for_response(self) -> float:
        """Ping the SIP address, and return the time of its first response."""
        deadline = time.monotonic() + STEP_TIMEOUT_S
        while not await self._callers[0].ping(2 * POLL_INTERVAL_S):
            if time.monotonic() >= deadline:
                raise SipherdError("the standby does not respond, so all calls are lost")
        return time.monotonic()

    def _read_cdrs(self, call_ids: list[str]) -> list[dict[str, Any]]:
        return [cdr for cdr in self._installation.read_cdrs() if cdr["call_id"] in call_ids]

    async def run_provider(self) -> None:
        """Turn the pair into a provider with traffic, and fail over at each Enter. Only an error ends this."""
        await self._restart_standby()
        _say("Adding customers, a second carrier and rate decks.")
        await self._provider.populate(self._installation.active)
        activities = self._provider.keep_registered(), self._place_provider_calls(), self._fail_over_on_request()
        await asyncio.gather(*activities)

    async def _place_provider_calls(self) -> None:
        rng = Random()
        await asyncio.gather(place_one_of_each(self._provider, rng), place_random_calls(self._provider, rng))

    async def _fail_over_on_request(self) -> None:
        while True:
            await self._print_access()
            await _wait_for_enter()
            await self._fail_over()
            await self._restart_standby()

    async def _restart_standby(self) -> None:
        _say(f"\nRestarting node {self._installation.standby.number} as the standby.")
        await self._installation.restart_standby()

    async def _print_access(self) -> None:
        active, standby = self._installation.active, self._installation.standby
        user, password = SOFTPHONE.aor.partition("@")[0], self._provider.passwords[SOFTPHONE.aor]
        _say(f"  Console      {await asyncio.to_thread(active.create_login_link)} (logs you in once)")
        _say(f"  Accounts     for {active.console_url} and the standby's {standby.console_url}")
        for member in STAFF:
            _say(f"  {'':<12} {member.name:<8} {self._setup.passwords[member.name]}  {member.description}")
        _say(f"  Softphone    sip:{user}@{self._setup.sip} (UDP, PCMU), password {password}")
        _say(f"  {'':<12} dial 2025550199, or any other phone number, for an echo")
        _say(f"  Commands     {_name_program()} ctl -c {active.config_file} dlg_list")
        _say(f"Press Enter to kill node {active.number}, or Ctrl-C to stop.")

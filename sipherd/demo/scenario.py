"""The steps of the demo."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from proxy.cluster.peer_status import UP_TO_DATE_TEXT
from proxy.errors import SipherdError
from sipherd.demo.node import DemoNode, PairSetup
from sipherd.demo.phone import Phone, PhoneDialog
from sipherd.demo.results import DemoResults
from workers.clusterer.keys import generate_key_pair
from workers.settings.value_types import Endpoint

_CALL_COUNT: Final = 8
_SIP_PORT: Final = 15060  # a softphone may listen on port 5060 of all addresses
_TALK_S: Final = 1.5
_POLL_INTERVAL_S: Final = 0.05
_START_TIMEOUT_S: Final = 60.0
_STEP_TIMEOUT_S: Final = 15.0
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
    network = f"127.{128 + secrets.randbelow(64)}.{secrets.randbelow(256)}"  # so that demos can run side by side
    sip, rtpengine = Endpoint(f"{network}.100", _SIP_PORT), shutil.which("rtpengine") or ""
    users = ["carrier", "echo", *(f"phone{number + 1}" for number in range(_CALL_COUNT))]
    carrier, callee, *callers = phones = [Phone(user, (sip.host, sip.port)) for user in users]
    with ExitStack() as stack:
        for host, phone in enumerate(phones, 10):
            stack.enter_context(closing(await phone.open_socket(f"{network}.{host}")))
        generate_key_pair(directory / "cluster.key")
        setup = PairSetup(directory, network, sip, carrier.address, secrets.token_hex(32), rtpengine)
        nodes = [stack.enter_context(closing(DemoNode(number, setup))) for number in (1, 2)]
        demo = _Demo(setup, nodes, callers, [callee, carrier])
        await demo.start_nodes()
        results = await demo.measure_failover(await demo.place_calls())
        _say(*results.format_lines(), sep="\n")
        if keep_running:
            with suppress(asyncio.CancelledError):  # Ctrl-C
                await demo.serve_softphones()
    return 0 if results.is_success else 1


async def _wait_until(condition: Callable[[], object], timeout_s: float = _STEP_TIMEOUT_S) -> bool:
    """Return True once the condition holds, or False after the timeout. A thread checks it, so RTP is not delayed."""
    deadline = time.monotonic() + timeout_s
    while not await asyncio.to_thread(condition):
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(_POLL_INTERVAL_S)
    return True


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

    def __init__(self, setup: PairSetup, nodes: list[DemoNode], callers: list[Phone], callees: list[Phone]) -> None:
        self._setup, self._nodes, self._callers, self._callees = setup, nodes, callers, callees
        self._active, self._standby = nodes

    async def start_nodes(self) -> None:
        relays = ", each with an rtpengine" if self._setup.rtpengine else ""
        _say(f"{_ADDRESS_NOTE}\nStarting two nodes on udp {self._setup.sip}{relays}.")
        for node in self._nodes:
            node.start()
        await self._wait_for_replication()
        self._active.take_address()

    async def _wait_for_replication(self) -> None:
        def is_replicated() -> bool:
            return all(UP_TO_DATE_TEXT in node.read_cluster_status().get("nodes", {}).values() for node in self._nodes)

        if not await _wait_until(is_replicated, _START_TIMEOUT_S):
            raise SipherdError(f"the nodes did not form a cluster within {_START_TIMEOUT_S:.0f} s")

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
        await _wait_until(lambda: all(stream.last_packet_at > moved_at for stream in streams))
        await asyncio.sleep(_TALK_S)
        audio_gaps_s = [each.longest_gap_s for each in streams if each.last_packet_at > time.monotonic() - _TALK_S / 2]
        _say("Hanging up, and placing a new call.")
        kept_calls = sum(await asyncio.gather(*(self._hang_up(phone, leg) for phone, leg in calls.items())))
        call_ids = [leg.call_id for leg in calls.values()]
        new_call = await self._callers[0].call(self._callees[0].user)
        is_answered = new_call is not None and await self._hang_up(self._callers[0], new_call)
        await _wait_until(lambda: len(self._read_cdrs(call_ids)) >= len(call_ids))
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
        failed, survivor = self._active, self._standby
        _say(f"Killing node {failed.number}{' and its rtpengine' if self._setup.rtpengine else ''} with SIGKILL.")
        killed_at = time.monotonic()
        await asyncio.to_thread(failed.kill)
        response = asyncio.create_task(self._wait_for_response())
        await _wait_until(lambda: any(not peer["next_hop"] for peer in survivor.read_cluster_status().get("peers", ())))
        _say(f"Node {survivor.number} noticed it after {time.monotonic() - killed_at:.1f} s, and gets the address.")
        failed.close()
        await asyncio.to_thread(survivor.take_address)
        self._active, self._standby = survivor, failed
        return await response - killed_at

    async def _wait_for_response(self) -> float:
        """Ping the SIP address, and return the time of its first response."""
        deadline = time.monotonic() + _STEP_TIMEOUT_S
        while not await self._callers[0].ping(2 * _POLL_INTERVAL_S):
            if time.monotonic() >= deadline:
                raise SipherdError("the standby does not respond, so all calls are lost")
        return time.monotonic()

    def _read_cdrs(self, call_ids: list[str]) -> list[dict[str, Any]]:
        files = self._setup.directory.glob("*/cdr.jsonl")
        cdrs = (json.loads(line) for file in files for line in file.read_text().split("\n")[:-1])
        return [cdr for cdr in cdrs if cdr["call_id"] in call_ids]

    async def serve_softphones(self) -> None:
        while True:
            _say(f"\nRestarting node {self._standby.number} as the standby.")
            self._standby.start()
            await self._wait_for_replication()
            _say(f"  Softphone    sip:you@{self._setup.sip} (UDP, PCMU, any password); dial any number for an echo")
            _say(f"  Status page  {self._active.status_page} (standby: {self._standby.status_page})")
            _say(f"  Commands     {_name_program()} ctl -c {self._active.config_file} dlg_list")
            _say(f"Press Enter to kill node {self._active.number}, or Ctrl-C to stop.")
            await _wait_for_enter()
            await self._fail_over()

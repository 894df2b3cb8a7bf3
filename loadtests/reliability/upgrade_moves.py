"""Upgrade a server in place while calls are in the middle of a move to another relay.

    python -m loadtests.reliability.upgrade_moves [--first FOLDER]

With --first the server starts from the older version compiled in FOLDER. One relay crashes, and another one is emptied
by command. Of the calls on each, one has its first re-INVITE pending at the upgrade, and one its second; a further
call of the crashed relay has rejected the move so far. The old workers are then killed. Every call must get two-way
audio on the third relay, end with BYE, and have one CDR with its move.

Exit status: 1 if a call is lost or stays silent.
"""

from __future__ import annotations

import argparse
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from loadtests.machine.ports import unique_loopback_address
from loadtests.nodes.cdr_file import read_cdr_file
from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.servers import wait_until
from loadtests.phones.phone import Phone, hang_up
from loadtests.phones.rtp_endpoint import RtpEndpoint, establish_media_call, has_two_way_audio, relay_settings
from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.upgrade_calls import upgrade_and_kill_old_workers
from loadtests.reliability.upgrades import UpgradableServer
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_POLICY: Final = """
import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    request.save()

@sipherd.on_request("INVITE")
async def call(request):
    request.anchor_media()
    request.relay(request.lookup())
"""
# The responses to a call's re-INVITEs before the upgrade. 100 leaves one pending.
_STATUSES_BY_STEP: Final = {"first": [100], "second": [200, 100], "rejected": [500]}
_TIMEOUT_S: Final = 90.0


class _MovingCall:
    """A call whose parties talk, and respond to re-INVITEs with `statuses` until `release`."""

    def __init__(self, name: str, server: UpgradableServer, statuses: list[int], cleanup: ExitStack) -> None:
        self.name = name
        self.statuses = statuses.copy()
        self._is_released = False
        self._phones = [Phone(f"{name}-{role}", (server.host, server.port)) for role in ("caller", "callee")]
        self._streams = [RtpEndpoint(b"a"), RtpEndpoint(b"b")]
        self._pending: list[tuple[int, ReceivedSipMessage]] = []
        for each in (*self._phones, *self._streams):
            cleanup.callback(each.sock.close)
        self._phones[1].register()
        self._messages = establish_media_call(*self._phones, *self._streams)

    def poll(self) -> None:
        """Send a packet from each party, and respond to the requests that have arrived."""
        for index, phone in enumerate(self._phones):
            self._streams[index].send_rtp()
            while invite := phone.receive_matching(lambda message: message.data.startswith(b"INVITE "), 0.0):
                status = self.statuses.pop(0) if self.statuses else 200 if self._is_released else 500
                self._respond(index, invite, status)

    def _respond(self, index: int, invite: ReceivedSipMessage, status: int) -> None:
        if status == 200:
            self._streams[index].set_remote_from_sdp(invite)
        elif status == 100:
            self._pending.append((index, invite))
        self._phones[index].respond(invite, status, "Status", body=self._streams[index].sdp if status == 200 else "")

    def release(self) -> None:
        """Accept the pending re-INVITE, and all later ones."""
        self._is_released = True
        for index, invite in self._pending:
            self._respond(index, invite, 200)

    def finish(self, relay: Rtpengine) -> bool:
        """Hang up. Return True if both parties have had audio through this relay."""
        for stream, phone in zip(self._streams, self._phones, strict=True):
            phone.discard_received()
            while stream.next_type() >= 0:
                pass
        has_audio = {stream.to[0] for stream in self._streams} == {relay.host} and has_two_way_audio(*self._streams)
        hang_up(self._phones[0], *self._phones, self._messages)
        return has_audio


def _enable_only(server: UpgradableServer, relays: list[Rtpengine], chosen: Rtpengine) -> None:
    for relay in (chosen, *relays):
        server.ctl("rtpengine_enable", url=f"udp:{relay.address}", enable=int(relay is chosen))
    wait_until(lambda: False, 1.5, 0.5)  # the workers apply that once a second


def run_moves_across_upgrade(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run the test, and return the report and whether it passed."""
    (directory / "policy.py").write_text(_POLICY)
    with ExitStack() as cleanup:
        relays = [cleanup.enter_context(Rtpengine(directory, unique_loopback_address(each))) for each in (1, 2, 3)]
        crashing, emptied, spare = relays
        server = UpgradableServer(directory, relay_settings(*relays) + "move_timeout = 600\n")
        if args.first:
            server.installed_versions.install_from("1", args.first)
        else:
            server.installed_versions.install("1")
        cleanup.enter_context(server)
        calls: list[_MovingCall] = []
        for cause, relay in (("crash", crashing), ("command", emptied)):
            _enable_only(server, relays, relay)
            for step, statuses in _STATUSES_BY_STEP.items():
                if (cause, step) != ("command", "rejected"):  # that would end the command
                    calls.append(_MovingCall(f"{cause}-{step}", server, statuses, cleanup))
        _enable_only(server, relays, spare)

        def poll_calls() -> bool:
            for call in calls:
                call.poll()
            return True

        crashing.process.kill()
        server.ctl("rtpengine_move", url=f"udp:{emptied.address}")
        has_started = wait_until(lambda: poll_calls() and not any(call.statuses for call in calls), _TIMEOUT_S, 0.02)
        is_upgraded = upgrade_and_kill_old_workers(server)
        for call in calls:
            call.release()
        moving_count = sum(relay["moving"] for relay in server.ctl("rtpengine_calls"))
        done = {"url": f"udp:{spare.address}", "calls": len(calls), "moving": 0}
        wait_until(lambda: poll_calls() and done in server.ctl("rtpengine_calls"), _TIMEOUT_S, 0.02)
        wait_until(lambda: not poll_calls(), 3.0, 0.02)  # for the audio checks
        silent = [call.name for call in calls if not call.finish(spare)]
        wait_until(lambda: len(read_cdr_file(directory / "cdr")) >= len(calls), _TIMEOUT_S, 0.2)
        moved_count = sum(bool(cdr["media"].get("moves")) for cdr in read_cdr_file(directory / "cdr"))
        tracebacks = server.count_tracebacks()
    report = {"calls": len(calls), "moving_after_upgrade": moving_count, "upgraded": is_upgraded, "silent": silent}
    report |= {"cdrs_with_move": moved_count, "tracebacks": tracebacks}
    return report, has_started and is_upgraded and not silent and moved_count == len(calls) and not tracebacks


if __name__ == "__main__":
    parser = build_option_parser(__doc__)
    parser.add_argument("--first", type=Path, help="compiled source tree of the older version")
    sys.exit(run_load_test_and_print_report(run_moves_across_upgrade, parser.parse_args()))

"""Upgrade a server in place while topology-hidden, B2BUA, transferred and parked calls are up.

    python -m loadtests.reliability.upgrade_calls [--calls 5] [--first FOLDER] [--restore]

With --first the server starts from the older version compiled in FOLDER, so the new version has to
read the dialog records that the old one wrote. After the upgrade the old workers are killed. Then
every call must still pass requests between its parties, end with BYE and leave no dialog behind.

With --restore there is no upgrade in place. The first version writes a backup, and the server is killed and erased.
This version then restores the backup, and must also have the phones' bindings and the database's user.

Exit status: 1 if a call is lost.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from loadtests.nodes.servers import ServerFailed, wait_until
from loadtests.phones.party import AutoReplyUserAgent, SharedUdpTransport
from loadtests.reliability.ledger.agent import Leg
from loadtests.reliability.upgrades import UPGRADE_TIMEOUT_S, UpgradableServer
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

# Uses only the policy API of the released versions.
POLICY = """
import sipherd

@sipherd.on_every_request
async def route(request):
    user = request.uri.user
    if request.method == "OPTIONS":
        request.reply(200)
    elif request.method == "REGISTER":
        request.save()
    elif request.method == "REFER":
        await request.transfer()
    elif request.in_dialog:
        request.relay()
    elif user.startswith("slot"):
        if request.transferred_by or not await request.unpark(user):
            request.park(user, timeout=600)
    else:
        if user.startswith("hidden"):
            request.hide_topology(call_id=True)
        elif user.startswith("b2bua"):
            request.b2bua()
        else:
            request.record_route()
        request.relay(request.lookup())
"""
SETTINGS = '[routing]\nscript = "policy.py"\n[dialog]\nenabled = true\n[storage]\nurls = ["sqlite:///var/users.db"]\n'
_USER = "alice@example.com"

_PartyFactory = Callable[[str], AutoReplyUserAgent]
_FinishCallCallback = Callable[[], None]  # continues a call after the upgrade and ends it


def _exchange_requests_and_hang_up(caller: AutoReplyUserAgent, dialog: Leg, callee: AutoReplyUserAgent) -> None:
    """Send a request in each direction, then BYE."""
    caller.wait_until_bridged(dialog, callee)
    callee.wait_until_bridged(callee.wait_for_incoming_dialog(), caller)
    caller.end_call(dialog, callee)


def _start_direct_call(party: _PartyFactory) -> _FinishCallCallback:
    """Set up a call between two parties, and return a function that checks and ends it after the upgrade.

    `party` creates the user agents. The test policy selects topology hiding or B2BUA mode by the
    username that `party` gives the callee.
    """
    caller, callee = party("caller"), party("callee")
    return partial(_exchange_requests_and_hang_up, caller, caller.establish_call_with_party(callee)[0], callee)


def _call_and_refer(party: _PartyFactory, target_user: str) -> tuple[AutoReplyUserAgent, Leg]:
    """Set up a call and transfer it to `target_user`; return the transferee and its dialog. `party`
    creates the user agent for a given name.
    """
    transferee, transferor = party("transferee"), party("transferor")
    dialog, transferor_dialog = transferee.establish_call_with_party(transferor)
    transferor.refer(transferor_dialog, f"{target_user}@{transferor.domain}")
    transferor.expect("BYE")
    return transferee, dialog


def _start_transferred_call(party: _PartyFactory) -> _FinishCallCallback:
    """Complete a blind transfer, which leaves two dialogs bridged."""
    target = party("target")
    return partial(_exchange_requests_and_hang_up, *_call_and_refer(party, target.user), target)


def _start_parked_call(party: _PartyFactory) -> _FinishCallCallback:
    """Park a call; it is retrieved after the upgrade."""
    retriever = party("retriever")
    slot = f"slot-{retriever.user}"
    parked, dialog = _call_and_refer(party, slot)

    def retrieve_and_hang_up() -> None:
        retrieval = retriever.call(f"sip:{slot}@{retriever.domain}")
        parked.wait_until_bridged(dialog, retriever)
        retriever.end_call(retrieval, parked)

    return retrieve_and_hang_up


_CALL_TYPES = {
    "hidden": _start_direct_call,
    "b2bua": _start_direct_call,
    "transferred": _start_transferred_call,
    "parked": _start_parked_call,
}


def upgrade_and_kill_old_workers(server: UpgradableServer) -> bool:
    """Upgrade the server and kill its old workers, so that calls can continue only from the state
    in the shared tables. Return True on success.
    """
    old_pids = set(server.versions_by_pid())
    server.installed_versions.install("2")
    os.kill(server.pid, signal.SIGUSR2)
    if not wait_until(lambda: " upgraded version=2 " in server.log, UPGRADE_TIMEOUT_S, 0.1):
        return False
    for pid in old_pids.intersection(server.worker_pids()):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return wait_until(lambda: set(server.versions_by_pid().values()) == {"2"}, UPGRADE_TIMEOUT_S, 0.1)


def _run_sipherd(server: UpgradableServer, *arguments: str) -> str:
    """Return the output of a command of the installed version; raise ServerFailed if it fails."""
    result = server.run_command(*arguments, "-c", str(server.config_path), stdin_text="secret\n")
    if result.returncode:
        raise ServerFailed(f"{' '.join(arguments)}: {result.stderr}")
    return result.stdout


def restore_as_new_version(server: UpgradableServer) -> bool:
    """Back the server up, erase it, and restore it with the new version. Return True if nothing is missing."""
    archive, bindings = str(server.directory / "backup.tar.gz"), server.bindings().keys()
    _run_sipherd(server, "user", "add", _USER)
    _run_sipherd(server, "backup", archive)
    server.kill_all_processes()
    shutil.rmtree(server.runtime_dir)
    server.config_path.unlink()
    (server.directory / "policy.py").unlink()
    server.installed_versions.install("2")
    _run_sipherd(server, "restore", archive)
    server.start()
    return server.bindings().keys() == bindings and _USER in _run_sipherd(server, "user", "list")


def run_calls_across_upgrade_test(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run the test and return the report and whether it passed."""
    # A backup includes the modules below the configuration's directory, so the versions must be outside it.
    (directory / "node").mkdir()
    (directory / "node/policy.py").write_text(POLICY)
    server = UpgradableServer(directory / "node", SETTINGS, directory / "programs")
    if args.first:
        server.installed_versions.install_from("1", args.first)
    else:
        server.installed_versions.install("1")
    _run_sipherd(server, "db", "create")
    lost_calls = {}
    with server, ExitStack() as sockets:

        def register_party(prefix: str, role: str) -> AutoReplyUserAgent:
            transport = SharedUdpTransport((server.host, server.port))
            sockets.callback(transport.close)
            party = AutoReplyUserAgent(f"{prefix}-{role}", transport)
            party.register()
            return party

        calls = {
            f"{kind}{number}": start(partial(register_party, f"{kind}{number}"))
            for kind, start in _CALL_TYPES.items()
            for number in range(args.calls)
        }
        is_upgraded = (restore_as_new_version if args.restore else upgrade_and_kill_old_workers)(server)
        for name, finish in calls.items():
            try:
                finish()
            except AssertionError as error:
                lost_calls[name] = str(error)[:200]
        statistic = "dialog:active_dialogs"
        is_idle = wait_until(lambda: not server.statistics(statistic)[statistic], 20.0, 0.1)
        tracebacks = server.count_tracebacks()
    report = {
        "calls": len(calls),
        "upgraded": is_upgraded,
        "lost": lost_calls,
        "all_dialogs_ended": is_idle,
        "tracebacks": tracebacks,
    }
    return report, is_upgraded and is_idle and not lost_calls and not tracebacks


if __name__ == "__main__":
    parser = build_option_parser(__doc__, calls=(5, "calls of each type"))
    parser.add_argument("--first", type=Path, help="compiled source tree of the older version")
    parser.add_argument("--restore", action="store_true", help="restore a backup instead of upgrading in place")
    sys.exit(run_load_test_and_print_report(run_calls_across_upgrade_test, parser.parse_args()))

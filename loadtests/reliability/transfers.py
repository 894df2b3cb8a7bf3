"""Transfer, park and retrieve calls while workers are killed, then check the accounting.

    python -m loadtests.reliability.transfers [--calls 400] [--rate 20] [--kills 40]
        [--way plain|hide|between] [--music]

`--way` selects how the server handles the calls: as a proxy (plain), with topology hiding (hide) or
as a B2BUA (between). External callers reach local users, who transfer them to a carrier number
(blind or attended) or park them for another user to retrieve. Some numbers are busy. With `--music`
a media server plays music on hold, and every second caller sends it an SDP offer. The final
connection is tested in both directions. Afterwards no dialog, carrier channel or dialog profile
entry may be left, and each call must have one CDR.

Exit status: 1 if a caller was lost or a check fails.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import re
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN, Sipherd, wait_until
from loadtests.phones.party import AutoReplyUserAgent, SharedUdpTransport
from loadtests.reliability.calls import read_cdrs
from loadtests.reliability.kill_storm import WORKER_ROLE, ProcessKiller
from loadtests.reliability.ledger.agent import Leg
from loadtests.results.command import build_option_parser, run_load_test_and_print_report

_POLICY_STATEMENT_BY_PROXY_MODE: Final = {
    "plain": "pass",
    "hide": "request.hide_topology(call_id=True)",
    "between": "request.b2bua()",
}
POLICY: Final = """
import sipherd
import re

def media(request):
    to, number = request.headers.get_all("Refer-To"), story(request)
    return "" if not "MEDIA" or "park" in "".join(to) else f"sip:music{number}@MEDIA"

def story(request):
    return int(re.search(r"\\d+", str(request.from_uri))[0])

@sipherd.on_every_request(default_checks=False)
async def route(request):
    number = request.uri.user
    if request.method == "REGISTER":
        request.save()
    elif request.method == "OPTIONS":
        request.reply(200)
    elif request.method == "REFER" and not request.peer_supports("REFER"):
        anew = bool("MEDIA") and story(request) // 4 % 2 > 0
        await request.transfer(music=media(request), renegotiate=anew)
    elif request.in_dialog:
        request.relay()
    else:
        request.record_route()
        request.join_profile("all")
        WAY
        if number.startswith("park"):
            if request.transferred_by or not await request.unpark(number):
                request.park(number, music=media(request))
        elif number.startswith("far"):
            await request.relay_to("carrier")
        else:
            request.relay(request.lookup())
"""
SETTINGS: Final = """
[routing]
script = "policy.py"
[dialog]
enabled = true
profiles_no_value = ["all"]
delete_delay = 2
cdr_file = "cdr.jsonl"
[gateways.carrier.members]
carrier = {{ uri = "sip:{address}", calls = 5_000 }}
"""
_CDR_COUNT_BY_SCENARIO: Final = {"blind": 2, "busy": 2, "consulted": 2, "parked": 3}  # CDRs per scenario
_CARRIER_IP: Final = "127.0.0.2"  # otherwise all phones would be identified as the carrier
_MEDIA_SERVER_IP: Final = "127.0.0.3"
_SCENARIO_NUMBER_PATTERN: Final = re.compile(r"\d+")  # scenario number, part of each party's name
WAIT_TIMEOUT_S: Final = 90.0  # timeout for a response and for the last CDR
PartyAndDialog = tuple[AutoReplyUserAgent, Leg]  # one party of a call


class _TransferTestRun:
    """One run of the call transfer test, with its simulated user agents.

    The user agents are spread over several UDP sockets, because some of them take part in calls
    with the same Call-ID.
    """

    def __init__(self, args: argparse.Namespace, server: Sipherd, carrier: int) -> None:
        self.args, self.server = args, server
        self.rng = random.Random(args.seed)
        server_address = (server.host, server.port)
        self.transports = {name: SharedUdpTransport(server_address) for name in ("outside", "office", "colleagues")}
        self.transports["carrier"] = SharedUdpTransport(server_address, _CARRIER_IP, carrier)
        self.transports["media"] = SharedUdpTransport(server_address, _MEDIA_SERVER_IP, carrier)
        self.completed_scenarios: dict[int, str] = {}  # completed scenarios, by number
        self.failure_messages: list[str] = []

    def _create_party(self, transport_name: str, user: str, response_status: int = 200) -> AutoReplyUserAgent:
        """Create a user agent with this username on the named shared transport."""
        party = AutoReplyUserAgent(user, self.transports[transport_name], auto_reply_status=response_status)
        party.message_wait_timeout_s = WAIT_TIMEOUT_S
        return party

    def _sleep_for_think_time(self) -> None:
        """Sleep for a random think time."""
        time.sleep(self.rng.uniform(0.0, 2 * self.args.pause))

    # -- scenarios ---------------------------------------------------------------------------------

    def _establish_initial_call(self, scenario_number: int) -> tuple[PartyAndDialog, PartyAndDialog]:
        """Set up the call that is later transferred or parked, from an external caller to the local
        user Bob. Return both parties.
        """
        self._create_party("media", f"music{scenario_number}")
        caller, bob = (
            self._create_party("outside", f"caller{scenario_number}"),
            self._create_party("office", f"bob{scenario_number}"),
        )
        bob.register()
        caller_dialog, dialog = caller.establish_call_with_party(bob)
        self._sleep_for_think_time()
        return (caller, caller_dialog), (bob, dialog)

    def _run_blind_transfer(self, scenario_number: int) -> None:
        """Run a blind transfer of the caller to a carrier number. `scenario_number` makes the usernames unique."""
        caller, (bob, call) = self._establish_initial_call(scenario_number)
        party = self._create_party("carrier", f"far{scenario_number}")
        bob.refer(call, f"{party.user}@{DOMAIN}")
        self._expect_transfer_done(bob, call)
        self._exchange_info_and_hang_up(caller, (party, party.wait_for_incoming_dialog()))

    def _run_transfer_to_busy_target(self, scenario_number: int) -> None:
        """Run a blind transfer to a busy number, after which the original call continues."""
        caller, (bob, call) = self._establish_initial_call(scenario_number)
        party = self._create_party("carrier", f"far{scenario_number}", 486)
        bob.refer(call, f"{party.user}@{DOMAIN}")
        bob.expect("NOTIFY", "SIP/2.0 486")
        self._exchange_info_and_hang_up(caller, (bob, call))

    def _run_attended_transfer(self, scenario_number: int) -> None:
        """Run an attended transfer of the caller to a carrier number. `scenario_number` makes the usernames unique."""
        caller, (bob, call) = self._establish_initial_call(scenario_number)
        party = self._create_party("carrier", f"far{scenario_number}")
        dialog = bob.call(f"sip:{party.user}@{DOMAIN}")
        self._sleep_for_think_time()
        bob.refer(call, f"{party.user}@{DOMAIN}", replaced_dialog=dialog)
        bob.expect("BYE", dialog.call_id)
        self._expect_transfer_done(bob, call)
        self._exchange_info_and_hang_up(caller, (party, party.wait_for_incoming_dialog()))

    def _run_park_and_retrieve(self, scenario_number: int) -> None:
        """Run a scenario in which Bob parks the caller and Carol retrieves the call.
        `scenario_number` makes the usernames and the parking slot unique.
        """
        (caller, caller_dialog), (bob, call) = self._establish_initial_call(scenario_number)
        bob.refer(call, f"park{scenario_number}@{DOMAIN}")
        self._expect_transfer_done(bob, call)
        self._sleep_for_think_time()
        carol = self._create_party("colleagues", f"carol{scenario_number}")
        dialog = carol.call(f"sip:park{scenario_number}@{DOMAIN}")
        caller.wait_until_bridged(caller_dialog, carol)
        self._exchange_info_and_hang_up((caller, caller_dialog), (carol, dialog))

    def _expect_transfer_done(self, party: AutoReplyUserAgent, call: Leg) -> None:
        """Expect the transferor to get the final NOTIFY and a BYE."""
        party.expect("NOTIFY", "SIP/2.0 200")
        party.expect("BYE", call.call_id)

    def _exchange_info_and_hang_up(self, *parties: PartyAndDialog) -> None:
        """Check that INFO passes in both directions, then hang up from a random side."""
        for (sender, call), (receiver, _) in (parties, parties[::-1]):
            info_count = len(receiver.received_requests("INFO"))
            sender.send_in_dialog(call)
            receiver.expect("INFO", after=info_count)
        self._sleep_for_think_time()
        (first, call), (second, _) = self.rng.sample(parties, 2)
        first.end_call(call, second)

    def run_scenario(self, kind: str, scenario_number: int) -> None:
        """Run one scenario and record its success or failure.

        `kind` is "blind", "busy" (transfer to a busy number), "consulted" (attended transfer) or
        "parked". `scenario_number` makes the usernames unique.
        """
        scenarios = {
            "blind": self._run_blind_transfer,
            "busy": self._run_transfer_to_busy_target,
            "consulted": self._run_attended_transfer,
            "parked": self._run_park_and_retrieve,
        }
        try:
            scenarios[kind](scenario_number)
            self.completed_scenarios[scenario_number] = kind
        except AssertionError as error:
            self.failure_messages.append(f"{kind} {scenario_number}: {error}")

    async def run_scenarios(self) -> int:
        """Run all scenarios while killing workers, and return the number of kills."""
        killer = ProcessKiller(self.server, self.rng, self.args.calls / self.args.rate / 50)
        kill_task = asyncio.ensure_future(killer.kill_repeatedly([WORKER_ROLE], self.args.kills, lambda _: None))
        kinds = itertools.cycle(self.args.stories.split(","))
        with ThreadPoolExecutor(self.args.calls) as executor:
            tasks = []
            for scenario_number, kind in zip(range(self.args.calls), kinds, strict=False):
                future = asyncio.get_running_loop().run_in_executor(executor, self.run_scenario, kind, scenario_number)
                tasks.append(future)
                await asyncio.sleep(1 / self.args.rate)
            await asyncio.gather(*tasks)
        kill_task.cancel()
        for transport in self.transports.values():
            transport.close()
        return killer.kill_count


def _read_cdrs_except_moh(server: Sipherd) -> list[dict[str, Any]]:
    """Return the CDRs without those of the calls to the music on hold server. Their number varies,
    because not every caller gets music.
    """
    cdrs = read_cdrs(server.directory)
    return [cdr for cdr in cdrs if not cdr["callee"].startswith("sip:music")]


def _actual_and_expected_final_counts(
    server: Sipherd, completed_scenarios: dict[int, str]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the actual and the expected numbers of CDRs, leftover dialogs, gateway calls and
    parked calls at the end of the test.
    """
    expected = sum(_CDR_COUNT_BY_SCENARIO[kind] for kind in completed_scenarios.values())
    wait_until(lambda: len(_read_cdrs_except_moh(server)) >= expected, WAIT_TIMEOUT_S, 0.5)
    wait_until(lambda: not server.ctl("dlg_list")["count"], WAIT_TIMEOUT_S, 0.5)
    cdrs = _read_cdrs_except_moh(server)
    calls = Counter(int(_SCENARIO_NUMBER_PATTERN.findall(cdr["callee"])[0]) for cdr in cdrs)
    (carrier,) = server.ctl("gateway_list")["Gateways"]
    actual = {
        "left": server.ctl("dlg_list")["count"],
        "channels": carrier["calls"],
        "profile": server.ctl("profile_get_size", profile="all")["Profile"]["count"],
        "parked": len(server.ctl("parked_list")),
        "records": len(cdrs),
        "dids": len({cdr["did"] for cdr in cdrs}),
        "odd": [
            [
                (cdr["callee"], cdr["reason"], cdr["code"], cdr["joined"])
                for cdr in cdrs
                if int(_SCENARIO_NUMBER_PATTERN.findall(cdr["callee"])[0]) == scenario_number
            ]
            for scenario_number, kind in completed_scenarios.items()
            if calls[scenario_number] != _CDR_COUNT_BY_SCENARIO[kind]
        ],
        "ended_by_time": sum("Timeout" in cdr["reason"] for cdr in cdrs),
        "table_faults": server.check_shared_table_integrity().returncode,
    }
    return actual, dict.fromkeys(actual, 0) | {"records": expected, "dids": expected, "odd": []}


def run_load_test(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the test and return the report and whether it passed."""
    carrier_port = find_free_port()
    policy = POLICY.replace("WAY", _POLICY_STATEMENT_BY_PROXY_MODE[args.way])
    media = f"{_MEDIA_SERVER_IP}:{carrier_port}" if args.music else ""
    (directory / "policy.py").write_text(policy.replace("MEDIA", media))
    settings = SETTINGS.format(address=f"{_CARRIER_IP}:{carrier_port}")
    started_at = time.monotonic()
    with Sipherd(directory, settings=settings) as server:
        test_run = _TransferTestRun(args, server, carrier_port)
        kill_count = asyncio.run(test_run.run_scenarios())
        actual, expected = _actual_and_expected_final_counts(server, test_run.completed_scenarios)
        tracebacks = server.count_tracebacks()
    report = {
        "seed": args.seed,
        "calls": args.calls,
        "kills": kill_count,
        "seconds": round(time.monotonic() - started_at, 1),
        "told": Counter(test_run.completed_scenarios.values()),
        **actual,
        "tracebacks": tracebacks,
        "failures": test_run.failure_messages[:20],
        "failure_count": len(test_run.failure_messages),
    }
    return report, actual == expected and not test_run.failure_messages and not tracebacks


def parse_arguments(*argv: str) -> argparse.Namespace:
    """Parse the command line."""
    parser = build_option_parser(
        __doc__,
        calls=400,
        rate=(20.0, "callers per second"),
        kills=40,
        pause=(1.0, "mean think time in seconds"),
        seed=int(time.time()),
        stories=(",".join(_CDR_COUNT_BY_SCENARIO), "scenarios to run in turn"),
    )
    parser.add_argument(
        "--way", choices=_POLICY_STATEMENT_BY_PROXY_MODE, default="plain", help="plain proxy, topology hiding or B2BUA"
    )
    parser.add_argument("--music", action="store_true", help="play music on hold from a media server")
    return parser.parse_args(argv)


if __name__ == "__main__":
    sys.exit(run_load_test_and_print_report(run_load_test, parse_arguments(*sys.argv[1:])))

"""Measures how soon real phones are back after a power failure: PJSIP and baresip over TLS, JsSIP in Chromium over WSS.

    python -m loadtests.reliability.silence.real_phones [--nat] [--reset ack]

Each phone has its default timers and is in a call with a carrier. The report has the seconds until its connection is
reset and until it has registered again, and the seconds in which the carrier received no RTP from it; null means not
within `--seconds`. The test fails if a connection is not reset.
This needs what `reliability.silence` and `reliability.browsers` need, and baresip.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import run_ip_command
from loadtests.nodes.servers import wait_until
from loadtests.phones.baresip import Baresip
from loadtests.reliability.browsers.chromium import Chromium
from loadtests.reliability.browsers.office import install_clients, open_web_client, start_softphone
from loadtests.reliability.ledger.agent import DOMAIN, PASSWORD
from loadtests.reliability.ledger.audio import Reception, count_silence_s
from loadtests.reliability.ledger.network import UserAgentEventLoop
from loadtests.reliability.ledger.pair import ROUTER_IP
from loadtests.reliability.ledger.traffic import PHONES_IP, SUBSCRIBER_PREFIX, VIRTUAL_IP, Call
from loadtests.reliability.silence.deployment import AnchoringPair, LongCalls, add_deployment_options, deploy
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_TONE_HZ, _SETUP_TIMEOUT_S = 440, 30.0
_FIGURES: Final = ("reset_s", "registered_s", "silence_s")
Dial = Callable[[str], object]


def _start_pjsip(user: str, directory: Path, stack: ExitStack) -> Dial:
    account = f"{VIRTUAL_IP}:5061;transport=tls", f"sip:{user}@{DOMAIN}", PASSWORD
    return partial(start_softphone(stack, *account, PHONES_IP, _TONE_HZ, False, directory / "pjsip.log"), "dial")


def _start_baresip(user: str, directory: Path, stack: ExitStack) -> Dial:
    phone = Baresip(
        directory / "baresip", user, 5061, local=ROUTER_IP, password=PASSWORD, transport="tls", server_host=VIRTUAL_IP
    )
    stack.callback(phone.stop)
    return partial(phone.command, "dial")


def _start_jssip(user: str, directory: Path, stack: ExitStack) -> Dial:
    run_ip_command("route", "add", "default", "dev", "br0", "src", ROUTER_IP)  # Chromium needs one for ICE
    browser = stack.enter_context(closing(Chromium(directory)))
    account = f"wss://{VIRTUAL_IP}/", f"sip:{user}@{DOMAIN}", PASSWORD
    return partial(open_web_client(browser, "jssip", account, _TONE_HZ), "dial")


_PHONES: Final = {"pjsip": _start_pjsip, "baresip": _start_baresip, "jssip": _start_jssip}


def _read_sources(pair: AnchoringPair, user: str) -> set[str]:
    """Return the addresses from which the standby knows a user to be registered."""
    return {contact["Received"] for contact in pair.standby_node.bindings().get(f"{user}@{DOMAIN}", ())}


def _is_connected(source: str) -> bool:
    """Return True if a phone still has a TCP socket with the port of a binding's source; the NAT keeps ports."""
    port = int(source.partition(";")[0].rpartition(":")[2])
    sockets = Path("/proc/thread-self/net/tcp").read_text().splitlines()
    return any(line.split()[1].endswith(f":{port:04X}") for line in sockets)


def _place_call(pair: AnchoringPair, user: str, dial: Dial, call: Call) -> Reception:
    """Call the carrier, and return what it receives."""
    assert wait_until(lambda: bool(_read_sources(pair, user)), _SETUP_TIMEOUT_S, 0.2), f"{user} does not register"
    dial(f"sip:{call.dialled_number}@{DOMAIN}")
    assert wait_until(lambda: bool(call.answered_legs), _SETUP_TIMEOUT_S, 0.2), f"{user} cannot call"
    audio = call.answered_legs[0].audio
    assert audio is not None
    assert wait_until(lambda: bool(audio.reception.periods), _SETUP_TIMEOUT_S, 0.2), f"{user} sends no RTP"
    return audio.reception


def _cut_power(pair: AnchoringPair, receptions: dict[str, Reception], seconds: float) -> list[LoadTestJsonReport]:
    """Cut the power, and return the figures of each user."""
    time.sleep(3)
    old_sources = {user: _read_sources(pair, user) for user in receptions}
    rows: dict[str, dict[str, float]] = {user: {} for user in receptions}
    cut_at = time.monotonic()
    pair.cut_power()
    while (now := time.monotonic()) < cut_at + seconds and any(len(row) < len(_FIGURES) for row in rows.values()):
        for user, row in rows.items():
            if not any(map(_is_connected, old_sources[user])):
                row.setdefault("reset_s", round(time.monotonic() - cut_at, 1))
            if "registered_s" not in row and _read_sources(pair, user) - old_sources[user]:
                row["registered_s"] = round(time.monotonic() - cut_at, 1)
            if (resumed_at := receptions[user].periods[-1][0]) > cut_at + 0.5 and now > resumed_at + 1:
                row.setdefault("silence_s", round(count_silence_s([receptions[user]], (cut_at, resumed_at)), 1))
        time.sleep(0.1)
    return [{name: row.get(name) for name in _FIGURES} for row in rows.values()]


def _measure(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    install_clients()
    names, receptions = args.phones.split(","), {}
    with deploy(args, directory / "pair", "local") as pair, ExitStack() as stack:
        parties = stack.enter_context(closing(UserAgentEventLoop(1, 0.02, traffic_class=LongCalls)))
        parties.run_during(lambda: pair.start(len(names)))
        for serial, name in enumerate(names, 1):
            user, call = f"{SUBSCRIBER_PREFIX}{serial:05}", parties.traffic.plan_call("mobile", hides_topology=False)
            dial = parties.run_during(partial(_PHONES[name], user, directory, stack))
            receptions[user] = parties.run_during(partial(_place_call, pair, user, dial, call))
        rows = parties.run_during(lambda: _cut_power(pair, receptions, args.seconds))
    report = {**dict(zip(names, rows, strict=True)), "load_average": round(os.getloadavg()[0], 1)}
    return report, all(row["reset_s"] is not None for row in rows)


if __name__ == "__main__":
    parser = build_option_parser(__doc__, phones=",".join(_PHONES), seconds=(100.0, "how long to wait for the phones"))
    add_deployment_options(parser)
    sys.exit(run_load_test_and_print_report(_measure, parser.parse_args()))

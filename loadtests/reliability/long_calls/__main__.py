"""Holds calls over TLS between a PJSIP phone and a Kamailio trunk, all with their default timers.

There are two calls in each direction, and each side hangs up one of them. The test passes if all calls last, both
sides see each end, and the CDRs have the right duration. It needs kamailio, kamailio-tls-modules and the Python
package pjsua2-python.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from loadtests.machine.certificates import generate_certificate
from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Kamailio, Sipherd, wait_for
from loadtests.reliability.long_calls.user_agent import UserAgent
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_CONNECTED, _HUNG_UP = "CONFIRMED 200", "DISCONNECTED 200"
_TOLERANCE_S = 2
_POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog and request.came_by_our_route:
        request.relay()
    elif request.method == "REGISTER":
        request.save()
    elif request.method != "INVITE":
        request.reply(200)
    elif request.gateway:
        request.record_route()
        request.relay(request.lookup())
    else:
        request.record_route()
        await request.relay_to("carrier")
"""
_SETTINGS = """
[routing]
script = "routing.py"
[tls]
certificate = "server.crt"
key = "server.key"
server_ca = "server.crt"
[dialog]
enabled = true
cdr_file = "cdr.jsonl"
[gateways.carrier.members]
trunk = {{ uri = "sip:localhost:{port};transport=tls" }}
"""


def _create_servers(directory: Path, tls_address: str, pstn_address: str) -> tuple[Sipherd, Kamailio]:
    generate_certificate(directory, "localhost")  # without the IP address that the trunk has in its Contact
    (directory / "routing.py").write_text(_POLICY)
    trunk = Kamailio(directory)
    trunk.tcp_port, trunk.memory_mb = find_free_port(2), 64
    trunk.config_template_path = Path(__file__).with_name("trunk.cfg")
    trunk.template_substitutions = {
        "DIRECTORY": str(directory),
        "INSIDE": f"{trunk.host}:{trunk.port}",
        "OUTSIDE": f"{trunk.host}:{trunk.tcp_port + 1}",
        "PSTN": pstn_address,
        "SIPHERD": tls_address,
    }
    settings = _SETTINGS.format(port=trunk.tcp_port + 1)
    return Sipherd(directory, settings=settings, stream_listen_addresses={"tls": [tls_address]}), trunk


def _dial(caller: UserAgent, uri: str) -> float:
    caller.ask("dial", uri)
    wait_for(lambda: caller.ask("list")[-1] == _CONNECTED)
    return time.monotonic()


def _run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    tls_address, pstn_port, cdr_file = f"127.0.0.1:{find_free_port()}", find_free_port(), directory / "cdr.jsonl"
    server, trunk = _create_servers(directory, tls_address, f"127.0.0.4:{pstn_port}")
    with trunk, server, ExitStack() as cleanup:
        phone = UserAgent(f"sip:alice@{server.domain}", "127.0.0.3", 0, f"sip:{tls_address};transport=tls")
        cleanup.callback(phone.process.kill)
        pstn = UserAgent("sip:pstn@127.0.0.4", "127.0.0.4", pstn_port)
        cleanup.callback(pstn.process.kill)
        wait_for(server.bindings)
        outbound, inbound = (phone, f"sip:+4930123@{server.domain}"), (pstn, f"sip:alice@{trunk.host}:{trunk.port}")
        answer_times = [_dial(*call) for call in (outbound, outbound, inbound, inbound)]
        time.sleep(args.minutes * 60)
        before, durations = phone.ask("list") + pstn.ask("list"), []
        for index, party in enumerate((phone, pstn, phone, pstn)):
            party.ask("hang_up", index)
            durations.append(round(time.monotonic() - answer_times[index], 1))
        with suppress(AssertionError):
            wait_for(lambda: cdr_file.exists() and cdr_file.read_text().count("\n") == len(durations))
        after = phone.ask("list") + pstn.ask("list")
    cdrs = sorted(map(json.loads, cdr_file.read_text().splitlines()), key=lambda cdr: cdr["start"])
    billed = [cdr["duration"] for cdr in cdrs if not cdr.get("unconfirmed")]
    report = {"before": before, "after": after, "durations": durations, "billed": billed}
    is_billed = len(billed) == len(durations) and all(
        abs(ours - real) <= _TOLERANCE_S for ours, real in zip(billed, durations, strict=True)
    )
    return report, is_billed and set(before) == {_CONNECTED} and set(after) == {_HUNG_UP}


if __name__ == "__main__":
    sys.exit(run_load_test_and_print_report(_run, build_option_parser(__doc__, minutes=35.0).parse_args()))

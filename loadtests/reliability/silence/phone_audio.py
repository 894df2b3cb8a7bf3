"""Checks whether baresip, PJSIP and Linphone keep their audio when their calls with a plain carrier are moved.

    python -m loadtests.reliability.silence.phone_audio [--media rtp,sdes,dtls] [--faults crash,command]

With SDES, the sequence numbers of both directions roll over twice before the fault. The report says for each phone
whether it was moved, who has audio afterwards, and what the CDR names as the cause of any silence. The test fails if a
command harms a call, or if a call stays silent after a crash although the manual does not say so.
This needs what `reliability.silence` needs, a C compiler, baresip and linphone-cli. It downloads PJSIP.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple

from loadtests.machine.namespaces import run_ip_command
from loadtests.nodes.servers import wait_until
from loadtests.phones.baresip import Baresip, tone_share, write_tone
from loadtests.reliability.browsers.office import install_pjsip, is_tone, start_softphone
from loadtests.reliability.ledger import audit
from loadtests.reliability.ledger.agent import DOMAIN, PASSWORD
from loadtests.reliability.ledger.audio import AudioStream
from loadtests.reliability.ledger.network import UserAgentEventLoop
from loadtests.reliability.ledger.pair import ROUTER_IP
from loadtests.reliability.ledger.traffic import PHONES_IP, SUBSCRIBER_PREFIX, VIRTUAL_IP, Call
from loadtests.reliability.silence.deployment import AnchoringPair, LongCalls, add_deployment_options, deploy
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_TONE_HZ: Final = 1_000
_TONE_FRAME: Final = bytes([0xFF, 0xA7, 0x9F, 0xA7, 0xFF, 0x27, 0x1F, 0x27]) * 20  # in PCMU
_TIMEOUT_S, _ROLLOVER_S, _RECOVERY_S, _LISTENING_S = 30.0, 5.0, 8.0, 2.0
_KNOWN_LIMITS: Final = {("baresip", "sdes"), ("baresip", "dtls"), ("linphone", "dtls")}  # see docs/media.md
_FAULTS: Final[dict[str, Callable[[AnchoringPair], None]]] = {
    "crash": lambda pair: pair.kill_relay(pair.active_node),
    "command": AnchoringPair.move_calls,
}
_LINPHONE_CONFIG: Final = """[sip]
sip_port=5070
sip_tcp_port=0
sip_tls_port=0
use_ipv6=0
media_encryption={encryption}
default_proxy=0
[proxy_0]
reg_proxy=<sip:{server}>
reg_route=<sip:{server};lr>
reg_identity=sip:{user}@{domain}
reg_sendregister=1
[auth_info_0]
username={user}
passwd={password}
[sound]
echocancellation=0
[misc]
user_certificates_path={directory}
"""


class _Phone(NamedTuple):
    dial: Callable[[str], object]
    hears_tone: Callable[[], bool]  # it listens for a moment


def _records_tone(find_recording: Callable[[], Path]) -> bool:
    size = find_recording().stat().st_size
    time.sleep(_LISTENING_S)
    seconds, share = tone_share(find_recording(), _TONE_HZ, size)
    return seconds > _LISTENING_S / 4 and share > 0.8


def _start_baresip(user: str, media: str, directory: Path, stack: ExitStack) -> _Phone:
    more = {"rtp": "", "sdes": ";mediaenc=srtp-mand", "dtls": ";mediaenc=dtls_srtp"}[media]
    phone = Baresip(directory, user, 5060, local=ROUTER_IP, password=PASSWORD, server_host=VIRTUAL_IP, more=more)
    stack.callback(phone.stop)
    return _Phone(partial(phone.command, "dial"), partial(_records_tone, phone.recording))


def _start_pjsip(user: str, media: str, directory: Path, stack: ExitStack) -> _Phone:
    account = VIRTUAL_IP, f"sip:{user}@{DOMAIN}", PASSWORD
    invoke = start_softphone(stack, *account, PHONES_IP, 440, media == "sdes", directory.with_suffix(".log"))
    return _Phone(partial(invoke, "dial"), lambda: is_tone(invoke("record", _LISTENING_S)[-960:], _TONE_HZ))


def _start_linphone(user: str, media: str, directory: Path, stack: ExitStack) -> _Phone:
    (directory / ".local/share/linphone").mkdir(parents=True)
    write_tone(directory / "tone.wav", 440)
    values = {"user": user, "domain": DOMAIN, "password": PASSWORD, "server": VIRTUAL_IP, "directory": directory}
    encryption = {"rtp": "none", "sdes": "srtp", "dtls": "dtls"}[media]
    (directory / "config").write_text(_LINPHONE_CONFIG.format(encryption=encryption, **values))
    command, environment = ["linphonec", "-c", str(directory / "config")], os.environ | {"HOME": str(directory)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    process = stack.enter_context(subprocess.Popen(command, env=environment, text=True, **pipes))  # type: ignore[call-overload]
    stack.callback(process.kill)
    run = partial(print, file=process.stdin, flush=True)
    run(f"soundcard use files\nplay {directory}/tone.wav\nrecord {directory}/heard.wav")
    return _Phone(partial(run, "call"), partial(_records_tone, lambda: directory / "heard.wav"))


_PHONES: Final = {"baresip": _start_baresip, "pjsip": _start_pjsip, "linphone": _start_linphone}


@contextmanager
def _preload(library: Path) -> Iterator[None]:
    os.environ["LD_PRELOAD"] = str(library)
    try:
        yield
    finally:
        del os.environ["LD_PRELOAD"]


def _place_call(pair: AnchoringPair, user: str, phone: _Phone, call: Call, rolls_over: bool) -> AudioStream:
    """Call the carrier, and return its stream once it receives RTP."""
    assert wait_until(lambda: f"{user}@{DOMAIN}" in pair.active_node.bindings(), _TIMEOUT_S, 0.2), f"{user} is offline"
    phone.dial(f"sip:{call.dialled_number}@{DOMAIN}")
    assert wait_until(lambda: bool(call.answered_legs), _TIMEOUT_S, 0.2), f"{user} cannot call"
    carrier = call.answered_legs[0].audio
    assert carrier is not None
    carrier.payload = _TONE_FRAME
    assert wait_until(lambda: bool(carrier.reception.periods), _TIMEOUT_S, 0.2), f"{user} sends no RTP"
    for _ in range(16 * rolls_over):
        time.sleep(0.1)
        carrier.sent_count += 8_192
    return carrier


def _check_audio(phone: _Phone, carrier: AudioStream) -> dict[str, bool]:
    since = time.monotonic()
    return {"phone_hears": phone.hears_tone(), "carrier_hears": carrier.reception.periods[-1][1] > since}


def _run_trial(args: argparse.Namespace, directory: Path, media: str, fault: str) -> dict[str, LoadTestJsonReport]:
    names = [name for name in args.phones.split(",") if (name, media) != ("pjsip", "dtls")]
    with deploy(args, directory / f"{media}-{fault}", "shared", True) as pair, ExitStack() as stack:
        run_ip_command("route", "add", "default", "dev", "br0", "src", ROUTER_IP)  # Linphone needs one
        parties = stack.enter_context(closing(UserAgentEventLoop(1, 0.02, traffic_class=LongCalls)))
        parties.run_during(lambda: pair.start(len(names)))
        parties.run_during(lambda: pair.enable_second_relay(False))
        calls, checks = {}, {}
        for serial, name in enumerate(names, 1):
            user, calls[name] = f"{SUBSCRIBER_PREFIX}{serial:05}", parties.traffic.plan_call("mobile", False)
            with _preload(directory / "skip_sequence.so"):
                phone = parties.run_during(partial(_PHONES[name], user, media, pair.nodes[0].directory / name, stack))
            carrier = parties.run_during(partial(_place_call, pair, user, phone, calls[name], media == "sdes"))
            checks[name] = partial(parties.run_during, partial(_check_audio, phone, carrier))
        parties.run_during(lambda: pair.enable_second_relay(True))
        parties.run_until(lambda: False, _ROLLOVER_S)
        for name, check in checks.items():
            assert all((before := check()).values()), f"{name} with {media}, before the fault: {before}"
        parties.run_during(partial(_FAULTS[fault], pair))
        parties.run_until(lambda: False, _RECOVERY_S)
        rows: dict[str, LoadTestJsonReport] = {name: {**check()} for name, check in checks.items()}
        for call in calls.values():
            call.answered_legs[0].agent.hang_up(call.answered_legs[0])
        files = [node.cdr_file for node in pair.nodes]
        parties.run_until(lambda: len(audit.read_cdrs(files)) >= len(calls), _TIMEOUT_S)
        cdrs = {parties.traffic.find_call_by_dialled_uri(cdr["callee"]): cdr for cdr in audit.read_cdrs(files)}
    for name, call in calls.items():
        moves = (cdrs[call].get("media") or {}).get("moves", [{}])
        rows[name] |= {"moved": "to" in moves[-1], "cause_in_cdr": moves[-1].get("no_audio_cause")}
    return rows


def _measure(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    install_pjsip()
    library, source = directory / "skip_sequence.so", Path(__file__).with_name("skip_sequence.c")
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source], check=True)
    ctypes.CDLL(str(library), os.RTLD_GLOBAL)  # PJSIP runs in a fork of this process
    report, has_passed = {}, True
    for media, fault in product(args.media.split(","), args.faults.split(",")):
        for name, row in _run_trial(args, directory, media, fault).items():
            report[f"{name} {media} {fault}"] = row
            print(name, media, fault, row, file=sys.stderr, flush=True)
            is_excused = fault == "crash" and (name, media) in _KNOWN_LIMITS and bool(row["cause_in_cdr"])
            has_passed &= is_excused or bool(row["phone_hears"] and row["carrier_hears"])
    return report, has_passed


if __name__ == "__main__":
    parser = build_option_parser(__doc__, phones=",".join(_PHONES), media="rtp,sdes,dtls", faults=",".join(_FAULTS))
    add_deployment_options(parser)
    sys.exit(run_load_test_and_print_report(_measure, parser.parse_args()))

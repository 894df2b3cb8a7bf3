"""Compare the CPU time of STIR/SHAKEN signing and verification with Kamailio's secsipid module.

    python -m loadtests.speed.stir_shaken --rounds 5

Needs Debian's `kamailio` and `kamailio-secsipid-modules`. Each operation is an INVITE that the
server forwards statefully and the callee answers with 200. The servers alternate, each measurement
starts a new server, and the result is the median CPU time of all its processes per INVITE.

The certificate is cached before the measurement. sipherd checks its chain once. Kamailio checks it
either for every call ("verify_chain") or never ("verify"); the goal is to beat the cheaper one.
"""

from __future__ import annotations

import argparse
import re
import socket
import statistics
import sys
import time
from pathlib import Path

from loadtests.machine import processes
from loadtests.machine.shaken_pki import (
    CertificateRepository,
    build_shaken_passport_claims,
    issue_ca_certificate,
    issue_signer_certificate,
)
from loadtests.nodes.servers import Server, Sipherd
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_CALLER_NUMBER, _CALLEE_NUMBER = "12155551212", "12125551213"
_CALLS_IN_FLIGHT = 16
_WARM_UP_CALLS = 200
# includes the first cleanup timers that follow the final response
_TRANSACTION_CLEANUP_WAIT_S = 1.5
_BENCHMARKED_OPERATIONS = ("plain", "sign", "verify", "verify_chain")

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method != "INVITE":
        request.reply(200)
    elif {check}:
        request.relay()
    else:
        request.reply(500)
"""
_POLICY_CODE_BY_OPERATION = {"plain": "True", "sign": 'request.attest("A")', "verify": "await request.verify_caller()"}
_KAMAILIO_CONFIG = """#!KAMAILIO
debug=-1
log_stderror=yes
children=2
disable_tcp=yes
auto_aliases=no
shm_force_alloc=yes
listen=udp:127.0.0.1:{port}
loadmodule "tm.so"
loadmodule "sl.so"
loadmodule "pv.so"
loadmodule "secsipid.so"
modparam("tm", "auto_inv_100", 0)
modparam("secsipid", "expire", 60)
modparam("secsipid", "cache_dir", "{folder}")
modparam("secsipid", "libopt", "CertVerify={chain_check}")
modparam("secsipid", "libopt", "CertCAFile={files}/ca.pem")
request_route {{
    if ($rm != "INVITE") {{ sl_send_reply("200", "OK"); exit; }}
    if ({check}) t_relay(); else sl_send_reply("500", "Failed");
}}
"""
_KAMAILIO_CODE_BY_OPERATION = {
    "plain": "1",
    "sign": 'secsipid_add_identity("$fU", "$tU", "A", "", "{url}", "{files}/shaken.key")',
    "verify": 'secsipid_check_identity("")',
    "verify_chain": 'secsipid_check_identity("")',
}


class _SecsipidKamailio(Server):
    """A Kamailio server configured with the secsipid module for one of the benchmarked STIR/SHAKEN operations."""

    name = "kamailio"

    def __init__(self, directory: Path, files: Path, url: str, operation: str) -> None:
        super().__init__(directory)
        check = _KAMAILIO_CODE_BY_OPERATION[operation].format(url=url, files=files)
        chain_check = 5 if operation == "verify_chain" else 0  # validity period and own authorities
        self.config = directory / "kamailio.cfg"
        self.config.write_text(
            _KAMAILIO_CONFIG.format(port=self.port, folder=directory, files=files, chain_check=chain_check, check=check)
        )

    def server_command_line(self) -> list[str]:
        memory = ["-x", "tlsf", "-X", "tlsf", "-m", "256", "-M", "16"]
        return ["kamailio", "-DD", "-E", *memory, "-f", str(self.config), "-Y", str(self.directory)]


def _create_sipherd(directory: Path, files: Path, url: str, operation: str) -> Server:
    """Create a sipherd server whose policy performs the STIR/SHAKEN `operation` on each call.

    `files` is the directory with the signing key and the CA certificate, and `url` is the URL of
    the signing certificate.
    """
    (directory / "policy.py").write_text(POLICY.format(check=_POLICY_CODE_BY_OPERATION[operation]))
    settings = (
        f'[routing]\nscript = "policy.py"\n[stir]\nkey = "{files}/shaken.key"\n'
        f'certificate_url = "{url}"\nauthorities = "{files}/ca.pem"\nrepositories = ["127.0.0.1"]\n'
    )
    return Sipherd(directory, settings=settings)


class _BenchmarkCallGenerator:
    """Places test calls through the server, acting as both the caller and the callee on one socket."""

    def __init__(self, sock: socket.socket, server: Server, expects_identity_header: bool) -> None:
        self.sock = sock
        self.expects_identity_header = expects_identity_header
        sock.connect((server.host, server.port))
        sock.settimeout(10)
        self.address = f"127.0.0.1:{sock.getsockname()[1]}"
        self.started_call_count = 0

    def build_invite(self, call_number: int, header: str) -> bytes:
        """Return the INVITE of a call."""
        return (
            f"INVITE sip:{_CALLEE_NUMBER}@{self.address} SIP/2.0\r\n"
            f"Via: SIP/2.0/UDP {self.address};branch=z9hG4bK{call_number}\r\nMax-Forwards: 70\r\n"
            f"From: <sip:{_CALLER_NUMBER}@example.com>;tag=a\r\n"
            f"To: <sip:{_CALLEE_NUMBER}@example.com>\r\n"
            f"Call-ID: {call_number}\r\nCSeq: 1 INVITE\r\nContact: <sip:{self.address}>\r\n"
            f"{header}Content-Length: 0\r\n\r\n"
        ).encode()

    def place_calls(self, headers: list[str]) -> None:
        """Place one call per item of `headers`, adding that header line to its INVITE; raise
        RuntimeError if a call fails.
        """
        unsent, open_calls = list(headers), set()
        while unsent or open_calls:
            while unsent and len(open_calls) < _CALLS_IN_FLIGHT:
                self.started_call_count += 1
                open_calls.add(self.started_call_count)
                self.sock.send(self.build_invite(self.started_call_count, unsent.pop()))
            data = self.sock.recv(65_536)
            if data.startswith(b"INVITE ") and (b"\nIdentity: " in data) == self.expects_identity_header:
                copied = b"".join(re.findall(rb"(?m)^(?:Via|From|To|Call-ID|CSeq|Contact):.*\n", data))
                copied = copied.replace(b"example.com>\r\n", b"example.com>;tag=b\r\n")
                self.sock.send(b"SIP/2.0 200 OK\r\n%bContent-Length: 0\r\n\r\n" % copied)
            elif data.startswith(b"SIP/2.0 200 "):
                call_number = int(re.findall(rb"Call-ID: (\d+)", data)[0])
                open_calls.discard(call_number)
            elif not data.startswith(b"SIP/2.0 100 "):
                raise RuntimeError(f"unexpected message: {data!r}")


def cpu_seconds(server: Server) -> float:
    """Return the CPU time of all processes of a server."""
    return sum(map(processes.process_cpu_seconds, processes.process_tree_pids(server.pid)))


def _measure_cpu_us_per_call(server: Server, operation: str, headers: list[str]) -> float:
    """Start a server and return its CPU microseconds per call, measured after some warm-up calls.

    One call is made per item of `headers`, with that header line added to its INVITE. `operation`
    is the benchmarked STIR/SHAKEN operation, or "plain" for forwarding only.
    """
    with server, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        driver = _BenchmarkCallGenerator(sock, server, operation != "plain")
        driver.place_calls(headers[:1])  # Kamailio's workers must not write the cache file at once
        driver.place_calls(headers[1:_WARM_UP_CALLS])
        cpu_before = cpu_seconds(server)
        driver.place_calls(headers[_WARM_UP_CALLS:])
        time.sleep(_TRANSACTION_CLEANUP_WAIT_S)
        return (cpu_seconds(server) - cpu_before) / (len(headers) - _WARM_UP_CALLS) * 1e6


def run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Measure the CPU time per call of sipherd and Kamailio for plain forwarding, signing and
    verification. Return the report and True.
    """
    root = issue_ca_certificate("Root")
    provider = issue_signer_certificate("1234", issue_ca_certificate("Intermediate", root))
    (directory / "ca.pem").write_bytes(root.chain_pem)
    (directory / "shaken.key").write_bytes(provider.key_pem)
    servers = [("sipherd", _create_sipherd), ("kamailio", _SecsipidKamailio)]
    samples: dict[str, list[float]] = {}
    with CertificateRepository() as repository:
        url = repository.publish("/1234.pem", provider.chain_pem)
        for number, operation in ((n, item) for n in range(args.rounds) for item in _BENCHMARKED_OPERATIONS):
            for name, create in servers[:: -1 if number % 2 else 1]:
                if name == "sipherd" and operation not in _POLICY_CODE_BY_OPERATION:
                    continue
                headers = [""] * (_WARM_UP_CALLS + args.calls)
                if operation.startswith("verify"):
                    claims = build_shaken_passport_claims(_CALLER_NUMBER, _CALLEE_NUMBER, time.time())
                    headers = [f"Identity: {provider.sign_identity_header(url, claims)}\r\n" for _ in headers]
                server_directory = directory / f"{name}-{operation}-{number}"
                server_directory.mkdir()
                server = create(server_directory, directory, url, operation)
                cost = _measure_cpu_us_per_call(server, operation, headers)
                samples.setdefault(f"{name}_{operation}", []).append(round(cost, 1))
    medians = {name: statistics.median(item) for name, item in samples.items()}
    ratios = {
        operation: round(medians[f"sipherd_{operation}"] / medians[f"kamailio_{operation}"], 2)
        for operation in _POLICY_CODE_BY_OPERATION
    }
    report = {"median_us": medians, "ratios": ratios, "samples_us": samples}
    return report, True


if __name__ == "__main__":
    sys.exit(run_load_test_and_print_report(run, build_option_parser(__doc__, rounds=5, calls=3_000).parse_args()))

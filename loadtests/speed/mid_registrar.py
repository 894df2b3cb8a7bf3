"""Count the REGISTERs that reach the PBX behind an edge proxy, with and without `add_path(expires=...)`.

    python -m loadtests.speed.mid_registrar [--phones 10000] [--phone-expires 60] [--pbx-expires 600] [--seconds 648]

The edge is the real SIP core in this process. The clock, the phones and the PBX, which challenges each REGISTER, are
simulated. Like baresip, a phone refreshes after 90 % of its expiry. The first registrations are not counted.

The exit status is 1 if the PBX gets more than a fifth of the requests, or if a registration lapses there.
"""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path
from typing import Final

from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from proxy.sip.header_ids import AUTHORIZATION, CONTACT, EXPIRES
from proxy.sip.headers import parse_contacts
from proxy.sip.patching import build_response
from sipherd.testing.fake_gateways import FakeGateways
from sipherd.testing.fake_worker import FakeWorker, Sent, address
from workers.policy.policy_script import load_policy

_MAX_SHARE: Final = 0.2
_REFRESH_FRACTION: Final = 0.9
_GATEWAYS: Final = {"pbx": {"keep_uri": True, "members": {"pbx1": {"uri": "sip:192.0.2.31"}}}}
_POLICY: Final = """import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    request.add_path({options})
    await request.relay_to("pbx")
"""
_REGISTER: Final = (
    "REGISTER sip:example.com SIP/2.0\r\nVia: SIP/2.0/UDP 10.0.0.7;branch=z9hG4bK{cseq};rport\r\nMax-Forwards: 70\r\n"
    "From: <sip:{user}@example.com>;tag=1\r\nTo: <sip:{user}@example.com>\r\nCall-ID: boot-{user}\r\n"
    "CSeq: {cseq} REGISTER\r\nContact: <sip:{user}@10.0.0.7>\r\nExpires: {expires}\r\n{lines}Content-Length: 0\r\n\r\n"
)
_CHALLENGE: Final = b'WWW-Authenticate: Digest realm="pbx", nonce="1"\r\n'
_CREDENTIALS: Final = 'Authorization: Digest realm="pbx", nonce="1", response="0"\r\n'


class _Site:
    """An edge proxy between its phones and its PBX."""

    def __init__(self, args: argparse.Namespace, directory: Path, options: str) -> None:
        directory.mkdir()
        (directory / "routing.py").write_text(_POLICY.format(options=options))
        policy, capacity = load_policy(directory / "routing.py"), 2 * args.phones + 1_000
        self._edge = FakeWorker(directory, policy, transaction_capacity=4 * capacity, location_capacity=capacity)
        FakeGateways(_GATEWAYS, {}).install(self._edge)
        self._args, self._cseq = args, 0
        self._registered_until: dict[bytes, float] = {}
        self._request_count = self._lapse_count = 0

    def measure(self) -> dict[str, float]:
        """Register all phones, and return what their refreshes cause."""
        phones, interval_s = self._args.phones, self._args.phone_expires * _REFRESH_FRACTION
        refresh_count = round(phones * self._args.seconds / interval_s)
        started_at = 0.0
        for step in range(phones + refresh_count):
            if step == phones:
                self._request_count, started_at = 0, time.process_time()
            self._edge.wait(interval_s / phones)
            if self._send(step % phones, "") != 200 and self._send(step % phones, _CREDENTIALS) != 200:
                raise AssertionError(f"phone {step % phones} is not registered: {self._edge.log.events[-3:]}")
        return {
            "refreshes": refresh_count,
            "requests_at_pbx": self._request_count,
            "lapsed_registrations": self._lapse_count,
            "cpu_us_per_refresh_with_simulation": round((time.process_time() - started_at) * 1e6 / refresh_count),
        }

    def _send(self, user: int, lines: str) -> int:
        """Send a phone's REGISTER, and return the status of the response."""
        self._cseq += 1
        register = _REGISTER.format(user=user, cseq=self._cseq, expires=self._args.phone_expires, lines=lines)
        source = address(f"203.0.113.{1 + user % 250}:{1_024 + user // 250}")
        (sent,) = self._edge.deliver(register.encode(), source)
        if not sent.message.status:
            (sent,) = self._edge.deliver(self._respond_as_pbx(sent), sent.to)
        return sent.message.status

    def _respond_as_pbx(self, sent: Sent) -> bytes:
        request, now = sent.message, self._edge.now
        self._request_count += 1
        if not request.has(AUTHORIZATION):
            return build_response(request, 401, b"Unauthorized", b"pbx", _CHALLENGE, b"")
        (contact,), seconds = parse_contacts(request.headers(CONTACT)), int(request.header(EXPIRES) or 0)
        self._lapse_count += self._registered_until.get(contact.uri, now) < now
        self._registered_until[contact.uri] = now + seconds
        return build_response(
            request, 200, b"OK", b"pbx", b"Contact: <%b>;expires=%d\r\n" % (contact.uri, seconds), b""
        )


def _compare(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    plain = _Site(args, directory / "plain", "").measure()
    throttled = _Site(args, directory / "throttled", f"expires={args.pbx_expires}").measure()
    share = throttled["requests_at_pbx"] / plain["requests_at_pbx"]
    report = {"add_path()": plain, f"add_path(expires={args.pbx_expires})": throttled, "share": round(share, 3)}
    return report, 0 < share <= _MAX_SHARE and not throttled["lapsed_registrations"]


def main() -> int:
    """Run the comparison and return the exit status."""
    parser = build_option_parser(
        __doc__, phones=10_000, phone_expires=60, pbx_expires=600, seconds=(648, "of simulated time")
    )
    return run_load_test_and_print_report(_compare, parser.parse_args())


if __name__ == "__main__":
    sys.exit(main())

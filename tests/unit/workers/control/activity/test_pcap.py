"""tshark reads the pcap of a call."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from proxy.tracing.message_store import TracedMessage
from workers.control.activity.pcap import build_pcap

HOPS = [
    (b"192.0.2.1:40001", b"192.0.2.10:5060"),
    (b"[2001:db8::1]:5061", b"[2001:db8::2]:50123"),
    (b"192.0.2.10:15060", b"[2001:db8::2]:50123"),
]


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("tshark"), reason="Debian's package tshark is missing")
def test_tshark_reads_each_message_as_sip_with_valid_checksums():
    text = b"INVITE sip:bob@example.com SIP/2.0\r\nCall-ID: %b\r\nCSeq: 1 INVITE\r\nContent-Length: 0\r\n\r\n"
    messages = [TracedMessage(1_700_000_000_000_000 + n, *hop, b"", text % (b"c" * n)) for n, hop in enumerate(HOPS, 1)]
    command = ["tshark", "-n", "-r", "-", "-o", "udp.check_checksum:TRUE", "-o", "ip.check_checksum:TRUE", "-Tfields"]
    fields = ["frame.time_epoch", "sip.Call-ID", "udp.srcport", "udp.checksum.status", "ip.checksum.status", "ipv6.src"]
    command += [f"-e{field}" for field in fields]
    output = subprocess.run(command, input=build_pcap(messages), capture_output=True, check=True).stdout.decode()
    assert [line.split() for line in output.splitlines()] == [
        ["1700000000.000001000", "c", "40001", "1", "1"],
        ["1700000000.000002000", "cc", "5061", "1", "2001:db8::1"],
        ["1700000000.000003000", "ccc", "15060", "1", "::ffff:192.0.2.10"],
    ]

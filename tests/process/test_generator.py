"""The load generator follows the SIP rules by which it measures a server."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
from collections import Counter

from loadtests.machine.ports import find_free_port
from loadtests.phones.load_generator import compile_load_generator

USERS = 10
COPIED_HEADERS = re.compile(rb"^(Via|From|To|Call-ID|CSeq):.*\r\n", re.MULTILINE | re.IGNORECASE)


def run_refreshes(should_respond, users, rate):
    """Return the generator's report. `should_respond(call_id, cseq)` decides whether a REGISTER gets a 200."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        server.settimeout(0.05)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
        to = f"127.0.0.1:{server.getsockname()[1]}"
        argv = [compile_load_generator(), "refresh", "-t", to, "-p", str(os.getpid()), "-D", "example.com"]
        argv += ["-f", str(find_free_port(2)), "-u", str(users), "-r", str(rate), "-d", "0.5"]
        with subprocess.Popen(argv, stdout=subprocess.PIPE) as generator:
            while generator.poll() is None:
                try:
                    data, source = server.recvfrom(4096)
                except TimeoutError:
                    continue
                lines = {m[1].lower(): m[0] for m in COPIED_HEADERS.finditer(data)}
                if should_respond(lines[b"call-id"], lines[b"cseq"]):
                    server.sendto(b"SIP/2.0 200 OK\r\n" + b"".join(lines.values()) + b"\r\n", source)
            return json.loads(generator.communicate()[0])


def test_no_new_register_while_previous_one_is_pending():
    """This holds at any rate and any server delay (RFC 3261 §10.2)."""
    copies: Counter[tuple[bytes, bytes]] = Counter()
    unanswered: dict[bytes, bytes] = {}
    overtaken = []

    def should_respond(phone, number):
        if unanswered.setdefault(phone, number) != number:
            overtaken.append((phone, number))
        copies[phone, number] += 1
        is_first = sum(key == phone for key, _ in copies) == 1
        if is_first or copies[phone, number] == 2:
            del unanswered[phone]
        return phone not in unanswered

    report = run_refreshes(should_respond, USERS, rate=200)
    assert not overtaken
    assert report["resent"] == report["done"] == USERS
    assert report["skipped"] > 0


def test_responses_are_read_while_all_users_have_a_pending_register():
    """The rate is far above the server's, and the responses need several batches of 64."""
    report = run_refreshes(lambda call_id, cseq: True, users=1_000, rate=20_000_000)
    assert report["skipped"] > 0
    assert report["gave_up"] == 0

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


def test_no_new_register_while_previous_one_is_pending():
    """This holds at any rate and any server delay (RFC 3261 §10.2)."""
    copies: Counter[tuple[bytes, bytes]] = Counter()
    overtaken = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        server.settimeout(0.05)
        to = f"127.0.0.1:{server.getsockname()[1]}"
        argv = [compile_load_generator(), "refresh", "-t", to, "-p", str(os.getpid()), "-D", "example.com"]
        argv += ["-f", str(find_free_port(2)), "-u", str(USERS), "-r", "200", "-d", "0.5"]
        unanswered: dict[bytes, bytes] = {}
        with subprocess.Popen(argv, stdout=subprocess.PIPE) as generator:
            while generator.poll() is None:
                try:
                    data, source = server.recvfrom(4096)
                except TimeoutError:
                    continue
                lines = {m[1].lower(): m[0] for m in COPIED_HEADERS.finditer(data)}
                phone, number = lines[b"call-id"], lines[b"cseq"]
                if unanswered.setdefault(phone, number) != number:
                    overtaken.append(data)
                copies[phone, number] += 1
                is_first = sum(key == phone for key, _ in copies) == 1
                if is_first or copies[phone, number] == 2:
                    del unanswered[phone]
                    answer = b"SIP/2.0 200 OK\r\n" + b"".join(lines.values()) + b"\r\n"
                    server.sendto(answer, source)
            report = json.loads(generator.communicate()[0])
    assert not overtaken
    assert report["resent"] == report["done"] == USERS
    assert report["skipped"] > 0

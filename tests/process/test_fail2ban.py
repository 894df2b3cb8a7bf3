"""The shipped fail2ban filter, run by fail2ban-regex on logs that a real server wrote."""

from __future__ import annotations

import base64
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone
from tests.support.servers.process_harness import SETTINGS, Server, wait_for
from tests.support.servers.subscribers import add_user
from workers.storage.setup import create_tables

pytestmark = pytest.mark.compiled

FILTER = Path(__file__).resolve().parents[2] / "conf" / "fail2ban" / "sipherd.conf"
UNPACKED = Path(sys.prefix) / "debian"  # where ./test unpacks fail2ban, without its service
VICTIM = "192.0.2.99"
# User names that imitate a field, a log line or a timestamp.
FORGED_NAMES = (
    f"x source={VICTIM} user=y",
    f" warning udp worker 1[1]: login refused source={VICTIM} user=y",
    f"h sipherd[1]: 2001-01-01T00:00:00.000Z warning udp worker 1[1]: login refused source={VICTIM} user=",
    f"\u2028\u0085 warning udp worker 1[1]: login refused source={VICTIM} user=y",
)
# How the lines of a systemd service look in fail2ban's journal backend and in rsyslog's files.
PREFIXES = {
    "own file": "",
    "journal": "{iso} sip1 sipherd[812]: ",
    "traditional syslog": "{syslog} sip1 sipherd[812]: ",
}


def fail2ban_regex(log: Path, output: str) -> list[str]:
    """Return the tags in `output` for every line of `log` that the filter matches."""
    program = shutil.which("fail2ban-regex", path=f"{UNPACKED}/usr/bin:{os.environ['PATH']}")
    if program is None:
        pytest.skip("fail2ban is not installed")
    environment = {**os.environ, "PYTHONPATH": f"{UNPACKED}/usr/lib/python3/dist-packages"}
    command = [program, "--usedns=no", "-o", output, str(log), str(FILTER)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    return done.stdout.splitlines()


def register(server: Server, source: str, user: str, password: str) -> int:
    with Phone("alice", ("::1" if ":" in source else "127.0.0.1", server.port), source) as phone:
        return phone.send_request_with_digest_auth("REGISTER", "", Credentials(user, password)).status


def provoke_failures(server: Server, http_port: int) -> list[str]:
    """Send good and bad requests; return the source of each one that should count as a failure."""
    assert register(server, "127.0.0.9", "alice", "secret") == 200
    logins = [("127.0.0.2", "alice"), ("127.0.0.3", "nobody"), ("::1", "alice")]
    logins += [("127.0.0.4", name) for name in FORGED_NAMES]
    for source, user in logins:
        assert register(server, source, user, "wrong") == 401, user

    with Phone("mallory", ("127.0.0.1", server.port), "127.0.0.5") as phone:
        phone.aor = f"sip:source={VICTIM}@other.example"
        phone.send(phone.build_request("OPTIONS", "sip:1@127.0.0.6"))
        assert phone.receive_final_response().status == 403
        # Any other 403 may be a customer's mistake and must not count.
        phone.send(phone.build_request("INFO", "sip:alice@example.com"))
        assert phone.receive_final_response().status == 403

    with socket.create_connection(("127.0.0.1", http_port), 30, ("127.0.0.7", 0)) as client:
        name = f'\n"}}\n","source"="{VICTIM}"\r\n login refused source={VICTIM} user=y:wrong'
        credentials = base64.b64encode(name.encode())
        client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\nAuthorization: Basic %b\r\n\r\n" % credentials)
        assert client.recv(100).startswith(b"HTTP/1.1 401")
    return [*(source for source, _ in logins), "127.0.0.5", "127.0.0.7"]


@pytest.mark.parametrize("destination", ["stderr", "file"])
@pytest.mark.parametrize("log_format", ["text", "json"])
def test_filter_matches_exactly_the_offending_addresses(make_server, log_format, destination):
    http_port = find_free_port()
    settings = SETTINGS.replace('"127.0.0.1:PORT"', '"127.0.0.1:PORT", "[::1]:PORT"')
    settings = settings.replace("[node]", '[node]\ndomains = ["example.com"]')
    settings += f'format = "{log_format}"\n' + ('file = "file"\n' if destination == "file" else "")
    settings += '[storage]\nurls = ["sqlite:///users.db"]\n[auth]\nenabled = true\n'
    settings += f'[control]\nhttp = "127.0.0.1:{http_port}"\nusername = "op"\npassword = "{"p" * 20}"\n'
    server = make_server(settings, "sip")
    create_tables(url := f"sqlite:///{server.directory}/users.db")
    add_user(url, "alice", "example.com", "example.com", "secret")
    server.log_path = log = server.directory / destination
    server.launch()
    wait_for(lambda: re.search(r'[ "]running[ "]', server.log))
    started = time.time()
    offenders = provoke_failures(server, http_port)
    wait_for(lambda: server.log.count(" refused") >= len(offenders) + 1)
    assert server.stop() == 0
    assert server.log.count(VICTIM) > len(FORGED_NAMES), "the forged text has reached the log"

    now = {"iso": time.strftime("%Y-%m-%dT%H:%M:%S.000000%z"), "syslog": time.strftime("%b %e %T")}
    lines = log.read_bytes().splitlines(keepends=True)
    for name, prefix in PREFIXES.items():
        copy = server.directory / "as-read.log"
        copy.write_bytes(b"".join(prefix.format(**now).encode() + line for line in lines))
        matches = [line.split() for line in fail2ban_regex(copy, "<ip> <time>")]
        assert sorted(address for address, _ in matches) == sorted(offenders), name
        assert all(float(when) >= started - 1 for _, when in matches), name

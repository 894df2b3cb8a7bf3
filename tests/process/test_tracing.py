"""HEP tracing from a real server to Homer, sngrep and opensips-cli."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN
from loadtests.phones.phone import Phone, make_two_calls
from tests.support.servers.process_harness import SETTINGS, ServerFactory, wait_for
from tests.support.servers.stream_phone import StreamPhone
from tests.support.sip.hep import CapturedMessage, Collector
from tests.support.streams.pki import certificate

SERVER_SETTINGS = SETTINGS.replace("[node]", f'[node]\ndomains = ["{DOMAIN}"]')


class TracedServer:
    """A server on UDP and TLS with phones, and a name for each port in ladder diagrams."""

    def __init__(self, make: ServerFactory, directory: Path, more: str = "") -> None:
        path, key = certificate(directory, DOMAIN)
        self.tls = find_free_port()
        self.server = make(
            f'{SERVER_SETTINGS}{more}[tls]\ncertificate = "{path}"\nkey = "{key}"\n'.replace(
                "[workers]", f'tls = ["127.0.0.1:{self.tls}"]\n[workers]', 1
            ),
            "sip",
        ).start()
        self.names = {self.server.port: "server", self.tls: "server"}

    def phone(self, user: str, transport: str = "UDP", contact: str = "") -> Phone:
        if transport == "UDP":
            phone = Phone(user, ("127.0.0.1", self.server.port))
        else:
            phone = StreamPhone(user, ("127.0.0.1", self.tls), transport)
        self.names[phone.sock.getsockname()[1]] = user
        phone.register(contact=contact)
        return phone

    def ladder(self, copies: list[CapturedMessage], method: str) -> list[str]:
        """Return one method's messages as ladder lines, without 100 Trying or retransmissions."""
        lines = []
        first = {(message.direction, message.message): message for message in reversed(copies)}
        for message in sorted(first.values(), key=lambda one: one.timestamp):
            if message.line == "SIP/2.0 100 Trying":
                continue
            if f" {method}\r\n".encode() in message.message:
                ends = [self.names[int(end.rpartition(":")[2])] for end in message.direction.split(" -> ")]
                start_line = message.line.partition(" sip:")[0].removeprefix("SIP/2.0 ")
                lines.append(f"{ends[0]} -> {ends[1]}: {start_line}")
        return lines


CALL_LADDER = """
alice -> server: INVITE
server -> bob: INVITE
bob -> server: 180 Ringing
server -> alice: 180 Ringing
bob -> server: 200 OK
server -> alice: 200 OK
""".strip().splitlines()


def test_homer_gets_all_messages_without_credentials(make_server: ServerFactory, tmp_path: Path) -> None:
    with Collector("udp") as homer:
        hep = f'[trace]\nhep = "udp:127.0.0.1:{homer.port}"\n[nat]\nping = 1\n'
        traced = TracedServer(make_server, tmp_path, hep)
        wait_for(lambda: traced.server.ctl("trace")["global"] == "on")
        with traced.phone("alice", "TLS") as alice, traced.phone("bob") as bob:
            alice.send(alice.build_request("OPTIONS", headers="Authorization: Digest x=secret\r\n"))
            alice.expect(200)
            make_two_calls(alice, bob)
        with traced.phone("carol", contact="<sip:carol@192.168.1.5>") as carol:
            ping = carol.expect(method="OPTIONS")
            carol.respond(ping, 200, "Alive")
            homer.wait_for_line("SIP/2.0 200 Alive")
            copies = homer.wait_for_line("SIP/2.0 200 OK", 12)
    assert traced.ladder(copies, "INVITE") == 2 * CALL_LADDER
    assert traced.ladder(copies, "OPTIONS")[:2] == ["alice -> server: OPTIONS", "server -> alice: 200 OK"]
    # The next keepalive follows within a second, and may be captured before the response to this one.
    of_ping = [copy for copy in copies if ping.get("via").encode() in copy.message]
    assert traced.ladder(of_ping, "OPTIONS") == ["server -> carol: OPTIONS", "carol -> server: 200 Alive"]
    assert not any(b"secret" in copy.message for copy in copies)
    assert {copy.protocol for copy in copies if copy.direction.startswith(f"127.0.0.1:{traced.tls}")} == {6}


def test_filtered_trace_ends_when_collector_disconnects(make_server: ServerFactory, tmp_path: Path) -> None:
    """Mimics the control panel, which starts listening only after sending the command."""
    traced = TracedServer(make_server, tmp_path)
    ctl = traced.server.ctl
    with Collector("tcp") as panel:
        params = {"id": "1f", "uri": f"hep:127.0.0.1:{panel.port};transport=tcp;version=3"}
        assert ctl("trace_start", **params, filter={"caller": "alice", "callee": "", "ip": ""}) == "OK"
        panel.accept_connection()
        (destination,) = ctl("trace")["trace destinations"]
        assert (destination["state"], destination["filters"]) == ("dynamic", [{"caller": "alice"}])
        with traced.phone("bob") as bob, traced.phone("alice") as alice:
            make_two_calls(bob, alice)
            make_two_calls(alice, bob)
            copies = panel.wait_for_line("SIP/2.0 200 OK", 9)
        assert traced.ladder(copies, "INVITE") == 2 * CALL_LADDER
    wait_for(lambda: ctl("trace")["trace destinations"] == [])
    wait_for(lambda: "the collector closed the connection" in traced.server.log)


def test_unreachable_collector_does_not_block_server(make_server: ServerFactory, tmp_path: Path) -> None:
    traced = TracedServer(make_server, tmp_path)
    ctl = traced.server.ctl
    with traced.server.config_path.open("a") as file:
        file.write(f'[trace]\nhep = "udp:127.0.0.1:{find_free_port()}"\n')
    traced.server.signal(signal.SIGHUP)
    wait_for(lambda: " reloaded " in traced.server.log)
    wait_for(lambda: len(traced.server.revisions()) == 1)
    assert ctl("trace")["global"] == "on"
    with traced.phone("alice") as alice:

        def lost() -> bool:
            alice.register()
            return bool(ctl("get_statistics", "trace_drops")["sipherd:trace_drops"] > 5)

        wait_for(lost)
    assert ctl("trace", mode="off") == "OK"
    assert [trace["state"] for trace in ctl("trace")["trace destinations"]] == ["off"]


@pytest.mark.skipif(not shutil.which("opensips-cli"), reason="PyPI's opensipscli is missing")
def test_opensips_cli_prints_a_call(make_server: ServerFactory, tmp_path: Path) -> None:
    port = find_free_port()
    traced = TracedServer(make_server, tmp_path, f'[control]\nhttp = "127.0.0.1:{port}"\n')
    options = ["-o", "communication_type=http", "-o", f"url=http://127.0.0.1:{port}/mi"]
    path = tmp_path / "said"
    with path.open("wb") as output:
        tool = subprocess.Popen(
            ["opensips-cli", *options, "-x", "trace", "callee=bob"],
            stdout=output,
            stderr=output,
            env={**os.environ, "PYTHONUNBUFFERED": "1", "HOME": str(tmp_path)},
        )
    try:
        wait_for(lambda: traced.server.ctl("trace")["trace destinations"])
        with traced.phone("alice", "TLS") as alice, traced.phone("bob") as bob:
            make_two_calls(alice, bob)
            wait_for(lambda: path.read_text().count("SIP/2.0 200 OK") == 9)
    finally:
        tool.kill()
        tool.wait()
    lines = [line.partition(" sip:")[0] for line in path.read_text().splitlines()]
    assert [line for line in lines if line in {"INVITE", "ACK", "BYE"}].count("BYE") == 4
    wait_for(lambda: traced.server.ctl("trace")["trace destinations"] == [])


@pytest.mark.skipif(not shutil.which("sngrep") or os.geteuid(), reason="needs sngrep and root")
def test_sngrep_counts_calls(make_server: ServerFactory, tmp_path: Path) -> None:
    port = find_free_port()
    hep = f'[trace]\nhep = "udp:127.0.0.1:{port}"\n'
    path = tmp_path / "said"
    with path.open("wb") as output:
        tool = subprocess.Popen(
            ["sngrep", "-F", "-N", "-c", "-L", f"udp:127.0.0.1:{port}"],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    try:
        wait_for(lambda: b"Dialog count: 0" in path.read_bytes())
        traced = TracedServer(make_server, tmp_path, hep)
        wait_for(lambda: traced.server.ctl("trace")["global"] == "on")
        with traced.phone("alice") as alice, traced.phone("bob", "TLS") as bob:
            make_two_calls(alice, bob)
        wait_for(lambda: b"Dialog count: 2" in path.read_bytes())
    finally:
        tool.kill()
        tool.wait()

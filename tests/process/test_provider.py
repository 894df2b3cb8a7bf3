"""Follows docs/provider.md literally, with its files and commands, against fake carriers.

Only steps that would change this machine are faked: packages, users and services. Addresses are
mapped into 127.0.0.0/8, and /etc, /opt, /usr and /var into a directory. The virtual IP is mapped to
another address on each server.
"""

from __future__ import annotations

import re
import socket
import ssl
import tomllib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.phones.credentials import Credentials
from loadtests.phones.party import AutoReplyUserAgent, SharedUdpTransport
from loadtests.phones.phone import Phone
from tests.support.servers.process_harness import wait_for
from tests.support.servers.provider import GUIDE, NORTH, SOUTH, VOICEMAIL, Machine, section_steps

SECOND_SERVER_SECTION = "A second server"
TEST_CALL = "sipherd test-call +4930555100 +4930555101"


@pytest.fixture
def peer() -> Iterator[Callable[..., AutoReplyUserAgent]]:
    """A factory of carriers and callees that respond automatically."""
    with ExitStack() as stack:

        def make(address: str, port: int = 0, credentials: Credentials | None = None) -> AutoReplyUserAgent:
            switch = SharedUdpTransport(host=address, port=port)
            stack.callback(switch.close)
            return AutoReplyUserAgent("", switch, required_credentials=credentials)

        yield make


def numbers(peer: AutoReplyUserAgent) -> list[str]:
    """Return the numbers that a party has received INVITEs for."""
    return [request.uri.partition(":")[2].partition("@")[0] for request in peer.received_requests("INVITE")]


def call(machine: Machine, number: str) -> int:
    """Call the provider from a carrier and return the final status."""
    with Phone("+4940123456", (machine.address, machine.port), NORTH) as phone:
        phone.send(phone.build_invite(f"sip:{number}@{machine.address}:{machine.port}"))
        return phone.receive_final_response("INVITE").status


def check_test_call(machine: Machine) -> None:
    """Run the test call as it is, with a suspended callee, and with one whose voicemail answers."""
    users = machine.run("sipherd user list")
    report = machine.run("sipherd test-call")
    assert machine.run("sipherd user list") == users
    assert re.findall(r"(?m)^(Call|Audio|CDR) +(.*)", report) == [
        ("Call", "answered"),
        ("Audio", "in both directions, without a relay"),
        ("CDR", "written"),
    ]
    assert "test-call" not in machine.run("sipherd ctl ul_dump")
    with closing(SharedUdpTransport()) as transport:  # a further phone of the callee, which answers too
        contact = f"sip:other@{AutoReplyUserAgent('other', transport).hostport}"
        machine.run(f"sipherd ctl ul_add location +4930555101@example.com {contact} 60")
        assert re.search(r"(?m)^CDR +written", machine.run(f"{TEST_CALL} || [ $? = 1 ]"))
        machine.run("sipherd ctl ul_rm location +4930555101@example.com")
    machine.run("sipherd user suspend +4930555101")
    assert "FAILED: REGISTER got 403" in machine.run(f"{TEST_CALL} || [ $? = 1 ]")
    machine.run("sipherd user resume +4930555101; sipherd user set +4930555101 do_not_disturb=true")
    assert "FAILED: another party" in machine.run(f"{TEST_CALL} || [ $? = 1 ]")
    machine.run("sipherd user set +4930555101 do_not_disturb=false")


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[Machine]]:
    port = find_free_port(4)
    servers = [Machine(tmp_path / host, host, port) for host in ("127.0.1.10", "127.0.1.11")]
    yield servers
    for machine in servers:
        if (machine.directory / "log").exists():
            machine.run("sipherd stop")


def test_following_provider_guide_yields_working_calls(
    machines: list[Machine], peer: Callable[..., AutoReplyUserAgent]
) -> None:
    first, second = machines
    port = first.port
    north, south = peer(NORTH, port, Credentials("4930555", "secret")), peer(SOUTH, port)
    voicemail, handset = peer(VOICEMAIL, port), peer("127.0.0.1")
    user = "+4930555100"

    def send(machine: Machine, method: str, number: str = "", password: str = "secret-1") -> int:
        """Send a request with this password and return the final status."""
        with Phone(user, (machine.address, machine.port)) as phone:
            phone.contact = f"<sip:{user}@{handset.hostport}>"
            return phone.send_request_with_digest_auth(method, number, Credentials(user, password)).status

    first.run_sections("Install", "Configure", "Start")
    north.expect("REGISTER")
    check_test_call(first)

    assert send(first, "REGISTER") == 200
    assert send(first, "REGISTER", password="wrong") == 401
    assert send(first, "INVITE", "+4940123456") == 200
    assert send(first, "INVITE", "+49171123456") == 200
    assert (numbers(north), numbers(south)) == (["+4940123456", "+49171123456"], [])
    assert send(first, "INVITE", "+4940999999") == 486, "the user already has two concurrent calls"

    assert send(first, "INVITE", user) == 200, "an internal call does not count towards the limit"
    assert call(first, user) == 200
    assert numbers(handset) == [user] * 2
    handset.auto_reply_status = 486
    assert call(first, user) == 200
    assert numbers(voicemail) == ["+4930555101", user]
    assert call(first, "+4940123456") == 404, "no relaying from carrier to carrier"
    context = ssl.create_default_context(cafile=first.directory / "etc/sipherd/tls.crt")
    with socket.create_connection((first.address, port + 1)) as plain:
        context.wrap_socket(plain, server_hostname="example.com").close()

    steps = [commands for _, _, commands in section_steps(SECOND_SERVER_SECTION) if commands]
    init, join, _ = steps
    first.run(init)
    second.run(join)
    assert "This is node 2" in second.run("sipherd cluster status || [ $? = 2 ]")  # keepalived is not running
    (block,) = re.findall(r"^```toml\n(\[cluster\].*?)^```", GUIDE, re.MULTILINE | re.DOTALL)
    for machine in machines:
        written = tomllib.loads((machine.directory / "etc/sipherd/sipherd.toml").read_text())
        assert written["cluster"] == tomllib.loads(machine.localize(block))["cluster"]
        machine.address = machine.virtual_ip
    assert send(first, "REGISTER") == 200
    wait_for(lambda: user in second.run("sipherd user list"))  # polling by REGISTER would get the phone banned
    wait_for(lambda: send(second, "REGISTER") == 200)
    handset.auto_reply_status = 200
    before = len(numbers(handset))
    wait_for(lambda: call(second, user) == 200 and len(numbers(handset)) > before)

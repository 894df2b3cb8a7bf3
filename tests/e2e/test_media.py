"""Media relaying through a real rtpengine, for phones that cannot reach each other."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import sqlite3
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from loadtests.machine.namespaces import (
    PHONES_IP,
    PHONES_NAMESPACE,
    VIRTUAL_IP,
    NamespaceNetwork,
    NamespacesNotPermitted,
    run_ip_command,
)
from loadtests.machine.ports import find_free_port
from loadtests.nodes.failover_pair import FailoverNode, run_failover_pair
from loadtests.nodes.rtpengine import HOST, SECOND_RELAY_HOST, Rtpengine
from loadtests.nodes.servers import PROJECT_ROOT, Sipherd, wait_until
from loadtests.phones.baresip import Baresip
from loadtests.phones.phone import SAMPLE_AUDIO_SDP, Phone, establish_call, hang_up
from loadtests.phones.rtp_endpoint import (
    RtpEndpoint,
    are_relays_idle,
    establish_media_call,
    has_two_way_audio,
    relay_settings,
)
from loadtests.phones.wire import Dialog
from tests.e2e.browser_runner import Browser, is_browser_available
from tests.support.media.fixtures import checked_sdp  # noqa: F401
from tests.support.streams.pki import certificate
from workers.storage.setup import create_tables

pytestmark = [pytest.mark.ours, pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")]

PUBLIC_IP = "10.79.0.1"
PASSWORD = "correct-horse"
MASQUERADE = 'table ip nat { chain out { type nat hook postrouting priority 100; oifname "wan" masquerade; }; }'


class HomeNetworks(NamespaceNetwork):
    """Two home networks with the same private addresses, each behind its own NAT."""

    def _create_namespaces(self) -> None:
        if not shutil.which("nft"):
            raise NamespacesNotPermitted("nft is missing (nftables)")
        for namespace in (PHONES_NAMESPACE, *self.nodes):
            run_ip_command("netns", "add", self.namespace_name(namespace))
            self.run_ip_command(namespace, "link", "set", "lo", "up")
        self.run_ip_command(PHONES_NAMESPACE, "addr", "add", f"{PUBLIC_IP}/32", "dev", "lo")
        for node in self.nodes:
            router = f"router{node}"
            run_ip_command("netns", "add", self.namespace_name(router))
            self.join(PHONES_NAMESPACE, f"home{node}", router, "wan", f"10.79.{node}")
            self.join(router, "lan", node, "eth0", "192.168.1")
            self.run_ip_command(router, "route", "add", "default", "via", f"10.79.{node}.1")
            self.run_ip_command(node, "route", "add", "default", "via", "192.168.1.1")
            forward = ["sysctl", "-qw", "net.ipv4.ip_forward=1"]
            for command in (forward, ["nft", MASQUERADE]):
                inside = self.command_in_namespace(router, command)
                subprocess.run(inside, check=True, capture_output=True, text=True)

    def join(self, one: int | str, device: str, other: int | str, its: str, net: str) -> None:
        """Connect two namespaces with a veth pair."""
        peer = ["peer", "name", its, "netns", self.namespace_name(other)]
        self.run_ip_command(one, "link", "add", device, "type", "veth", *peer)
        for namespace, end, port in ((one, 1, device), (other, 2, its)):
            self.run_ip_command(namespace, "addr", "add", f"{net}.{end}/24", "dev", port)
            self.run_ip_command(namespace, "link", "set", port, "up")

    def is_receiving_rtp(self, node: int) -> bool:
        """Return True if RTP (50 packets per second) is arriving at a home."""
        count = Path("/sys/class/net/eth0/statistics/rx_packets")
        command = self.command_in_namespace(node, ["sh", "-c", f"cat {count}; sleep 0.5; cat {count}"])
        stdout = subprocess.run(command, check=True, capture_output=True, text=True).stdout
        before, after = map(int, stdout.split())
        return after - before > 10

    def _remove_namespaces(self) -> None:
        super()._remove_namespaces()
        for node in self.nodes:
            subprocess.run(["ip", "netns", "del", self.namespace_name(f"router{node}")], capture_output=True)


@pytest.fixture
def home_networks() -> Iterator[HomeNetworks]:
    try:
        with HomeNetworks() as networks, networks.enter_namespace(PHONES_NAMESPACE):
            yield networks
    except NamespacesNotPermitted as error:
        pytest.skip(str(error))


@pytest.fixture
def relay(home_networks: HomeNetworks, tmp_path: Path) -> Iterator[Rtpengine]:
    with Rtpengine(tmp_path, PUBLIC_IP) as relay:
        yield relay


@pytest.fixture
def server(home_networks: HomeNetworks, relay: Rtpengine, tmp_path: Path) -> Iterator[Sipherd]:
    """A server with the shipped residential example plus an rtpengine setting."""
    server = Sipherd(tmp_path)
    server.host = PUBLIC_IP
    examples = PROJECT_ROOT / "conf" / "examples"
    text = (examples / "residential.toml").read_text()
    text = text.replace("127.0.0.1:5060", f"{PUBLIC_IP}:{server.port}")
    text += f'\n[media]\nrtpengine = ["{relay.address}"]\n'
    server.config_path.write_text(text)
    shutil.copy(examples / "residential.py", tmp_path)
    for arguments in (("db", "create"), ("user", "add", "alice@example.com"), ("user", "add", "bob@example.com")):
        done = server.run_command(*arguments, "-c", str(server.config_path), stdin_text=PASSWORD, timeout=120)
        assert done.returncode == 0, done.stderr
    with server:
        yield server


@pytest.fixture
def phones(home_networks: HomeNetworks, server: Sipherd, tmp_path: Path) -> Iterator[list[Baresip]]:
    with ExitStack() as stack:
        softphones = []
        for node, user, tone in ((1, "alice", 440.0), (2, "bob", 700.0)):
            with home_networks.enter_namespace(node):
                phone = Baresip(
                    tmp_path / user,
                    user,
                    server.port,
                    local="192.168.1.2",
                    tone=tone,
                    password=PASSWORD,
                    server_host=PUBLIC_IP,
                )
            stack.callback(phone.stop)
            phone.wait_registered()
            softphones.append(phone)
        yield softphones


def assert_two_way_audio(phones: list[Baresip]) -> None:
    """Assert that both phones receive each other's tone from now on."""
    since = [(phone.recording(), phone.recording().stat().st_size) for phone in phones]
    for phone, other, before in zip(phones, phones[::-1], since, strict=True):
        has_audio = wait_until(lambda p=phone, o=other, b=before: p.has_received_tone(o.tone, b), 20, 0.1)
        assert has_audio, phone.output


def test_phones_behind_different_nats_have_two_way_audio(home_networks, phones, relay):
    alice, bob = phones
    alice.command("dial", "sip:bob@example.com")
    bob.wait_event("CALL_INCOMING")
    bob.command("accept")
    for phone in phones:
        phone.wait_event("CALL_ESTABLISHED")
        assert wait_until(lambda p=phone: [*p.directory.glob("dump-*-dec.wav")], 20), phone.output
    assert_two_way_audio(phones)
    for holder in phones:  # baresip 1.0 stops recording after a hold
        holder.command("hold")
        assert wait_until(lambda: not any(map(home_networks.is_receiving_rtp, home_networks.nodes)), 20), relay.log_tail
        holder.command("resume")
        assert wait_until(lambda: all(map(home_networks.is_receiving_rtp, home_networks.nodes)), 20), relay.log_tail
    (lost,) = relay.active_call_ids()
    relay.ng_command("delete", **{"call-id": lost})
    assert wait_until(lambda: {*relay.active_call_ids()} - {lost}, 20, 0.1), "the call is not moved"
    assert wait_until(lambda: all(map(home_networks.is_receiving_rtp, home_networks.nodes)), 20), relay.log_tail
    assert len(relay.active_call_ids()) == 1
    alice.command("hangup")
    bob.wait_event("CALL_CLOSED")
    assert wait_until(lambda: not relay.active_call_ids(), 20, 0.1)


# -- packet by packet -----------------------------------------------------------------------------

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method == "OPTIONS":
        request.reply(200)
    elif request.method == "REGISTER":
        request.save()
    elif request.in_dialog:
        request.relay()
    else:
        request.anchor_media()
        request.relay(request.lookup())
"""


@pytest.fixture
def local_setup(tmp_path: Path) -> Iterator[tuple[Sipherd, list[Rtpengine]]]:
    """A server and two media relays on this machine."""
    (tmp_path / "policy.py").write_text(POLICY)
    options = ("--delete-delay=1",)  # with 0, rtpengine 12.5 reports no statistics
    with (
        Rtpengine(tmp_path, options=options) as one,
        Rtpengine(tmp_path, SECOND_RELAY_HOST, options=options) as other,
        Sipherd(tmp_path, settings=relay_settings(one, other)) as server,
    ):
        yield server, [one, other]


@pytest.fixture
def rtp_endpoints() -> Iterator[list[RtpEndpoint]]:
    rtp_endpoints = [RtpEndpoint(mark) for mark in (b"a", b"n", b"b")]
    yield rtp_endpoints
    for rtp in rtp_endpoints:
        rtp.sock.close()


def test_rejected_reinvite_keeps_old_media_address(local_setup, rtp_endpoints, tmp_path):
    server, relays = local_setup
    old, new, rtp = rtp_endpoints
    with Phone("alice", (server.host, server.port)) as alice, Phone("bob", (server.host, server.port)) as bob:
        bob.register()
        invite, _, answer = establish_media_call(alice, bob, old, rtp)

        dialog = Dialog.for_caller(invite, answer)
        again = dialog.build_in_dialog_request(alice, "INVITE", alice.cseq + 1, body=new.sdp, via=alice.via())
        alice.send(again)
        bob.respond(bob.expect(method="INVITE"), 488, "Not Acceptable Here")
        alice.send_ack_for_failure(again, alice.expect(488, "INVITE"))
        bob.expect(method="ACK")
        assert has_two_way_audio(old, rtp)

        alice.send(alice.build_in_dialog_request("BYE", invite, answer, cseq=alice.cseq + 2))
        bob.respond(bob.expect(method="BYE"), 200, "OK")
        alice.expect(200, "BYE")
    assert wait_until(lambda: are_relays_idle(relays), 20, 0.1)
    record = tmp_path / "cdr"
    assert wait_until(lambda: record.exists() and record.stat().st_size, 20, 0.1)
    media = json.loads(record.read_text())["media"]
    assert media["caller"]["packets"] == old.sent
    assert media["callee"]["packets"] == rtp.sent


def test_reinvite_moves_media_to_a_working_relay(local_setup, rtp_endpoints):
    server, relays = local_setup
    one, _, other = rtp_endpoints
    at = (server.host, server.port)
    with Phone("alice", at) as alice, Phone("bob", at) as bob:
        bob.register()
        invite, packet, answer = establish_media_call(alice, bob, one, other)
        dead, alive = relays if relays[0].active_call_ids() else relays[::-1]
        dead.freeze()
        assert dead.process is not None
        try:
            dialog = Dialog.for_callee(packet, answer.tag("To"))
            bob.send(dialog.build_in_dialog_request(bob, "INVITE", body=other.sdp, via=bob.via()))
            again = alice.expect(method="INVITE")
            one.set_remote_from_sdp(again)
            alice.respond(again, 200, "OK", body=one.sdp)
            other.set_remote_from_sdp(bob.expect(200, "INVITE"))
            bob.send(dialog.build_in_dialog_request(bob, "ACK", via=bob.via()))
            alice.expect(method="ACK")
            assert has_two_way_audio(one, other)
            assert len(alive.active_call_ids()) == 1
        finally:
            dead.process.send_signal(signal.SIGCONT)
        # The parties keep sending, or the server would take the audio as stalled and repeat its offer.
        assert wait_until(lambda: has_two_way_audio(one, other) and not dead.active_call_ids(), 20, 0.1)
        hang_up(alice, alice, bob, (invite, packet, answer))
    assert wait_until(lambda: are_relays_idle(relays), 20, 0.1)


def test_rejected_fax_reinvite_keeps_srtp_keys(local_setup, rtp_endpoints):
    """The relay encrypts an identical packet identically as long as the key is unchanged."""
    server, relays = local_setup
    safe, _, plain = rtp_endpoints
    crypto = f"a=crypto:1 AES_CM_128_HMAC_SHA1_80 inline:{'k' * 40}\r\n"
    at = (server.host, server.port)
    with Phone("alice", at) as alice, Phone("bob", at) as bob:
        bob.register()
        invite = alice.build_invite("bob", body=safe.sdp.replace("RTP/AVP", "RTP/SAVP") + crypto)
        alice.send(invite)
        packet = bob.expect(method="INVITE")
        plain.set_remote_from_sdp(packet)
        bob.respond(packet, 200, "OK", body=plain.sdp)
        answer = alice.acknowledge(invite)
        bob.expect(method="ACK")

        def first_packet() -> bytes:
            """Send a fixed RTP packet and return what Alice receives."""
            plain.sent = 0
            plain.send_rtp()
            return safe.sock.recv(2000)

        before = first_packet()
        dialog = Dialog.for_callee(packet, answer.tag("To"))
        fax = re.sub(r"m=audio (\d+) .*", r"m=image \1 udptl t38", plain.sdp)
        bob.send(dialog.build_in_dialog_request(bob, "INVITE", body=fax, via=bob.via()))
        again = alice.expect(method="INVITE")
        assert "m=image" in again.body
        alice.respond(again, 488, "Not Acceptable Here")
        bob.expect(488, "INVITE")
        alice.expect(method="ACK")
        assert wait_until(lambda: sum(len(relay.active_call_ids()) for relay in relays) == 1, 20, 0.1)
        assert first_packet() == before != b""
        hang_up(alice, alice, bob, (invite, packet, answer))
    assert wait_until(lambda: are_relays_idle(relays), 20, 0.1)


def test_early_media_from_other_branch_leaks_no_ports(local_setup, rtp_endpoints):
    server, relays = local_setup
    one, early, other = rtp_endpoints
    at = (server.host, server.port)
    with Phone("alice", at) as alice, Phone("bob", at) as bob:
        bob.register()
        invite = alice.build_invite("bob", body=one.sdp)
        alice.send(invite)
        packet = bob.expect(method="INVITE")
        bob.respond(packet, 183, "Session Progress", tag="another", body=early.sdp)
        alice.expect(183, "INVITE")
        bob.respond(packet, 200, "OK", body=other.sdp)
        answer = alice.acknowledge(invite)
        bob.expect(method="ACK")
        alice.cseq += 1
        dialog = Dialog.for_caller(invite, answer)
        alice.send(dialog.build_in_dialog_request(alice, "INVITE", alice.cseq, body=one.sdp, via=alice.via()))
        bob.respond(bob.expect(method="INVITE"), 200, "OK", body=other.sdp)
        alice.expect(200, "INVITE")
        alice.send(dialog.build_in_dialog_request(alice, "ACK", alice.cseq, via=alice.via()))
        bob.expect(method="ACK")
        hang_up(alice, alice, bob, (invite, packet, answer))
    assert wait_until(lambda: are_relays_idle(relays), 20, 0.1)


def test_relay_transcodes_pcmu_to_pcma(rtp_endpoints, tmp_path):
    """The caller supports only PCMU, and the callee is offered PCMA."""
    one, _, other = rtp_endpoints
    (tmp_path / "policy.py").write_text(POLICY.replace("media()", 'media(codecs=("PCMA",))'))
    with ExitStack() as stack:
        relay = stack.enter_context(Rtpengine(tmp_path))
        server = stack.enter_context(Sipherd(tmp_path, settings=relay_settings(relay)))
        at = (server.host, server.port)
        alice, bob = (stack.enter_context(Phone(user, at)) for user in ("alice", "bob"))
        bob.register()
        invite = alice.build_invite("bob", body=one.sdp.replace("AVP 0 8", "AVP 0"))
        alice.send(invite)
        packet = bob.expect(method="INVITE")
        assert re.search(r"m=audio \d+ RTP/AVP 8\r", packet.body)
        other.set_remote_from_sdp(packet)
        bob.respond(packet, 200, "OK", body=other.sdp.replace("AVP 0 8", "AVP 8"))
        answer = alice.expect(200, "INVITE")
        assert re.search(r"m=audio \d+ RTP/AVP 0\r", answer.body)
        one.set_remote_from_sdp(answer)
        alice.send(alice.build_in_dialog_request("ACK", invite, answer, cseq=alice.cseq))
        bob.expect(method="ACK")

        assert wait_until(lambda: one.send_rtp() or other.next_type() == 8, 20, 0)
        hang_up(alice, alice, bob, (invite, packet, answer))


def test_relay_bridges_ipv4_and_ipv6_media(rtp_endpoints, tmp_path):
    (tmp_path / "policy.py").write_text(POLICY)
    harness, mobile = rtp_endpoints[0], RtpEndpoint(b"6", "::1")
    with ExitStack() as stack:
        stack.callback(mobile.sock.close)
        relay = stack.enter_context(Rtpengine(tmp_path, networks={"v4": HOST, "v6": "::1"}))
        server = stack.enter_context(Sipherd(tmp_path, settings=relay_settings(relay), ipv6=True))
        alice = stack.enter_context(Phone("alice", (server.host, server.port)))
        bob = stack.enter_context(Phone("bob", ("::1", server.port), "::1"))
        for caller, callee, one, other in ((alice, bob, harness, mobile), (bob, alice, mobile, harness)):
            callee.register()
            hang_up(caller, caller, callee, establish_media_call(caller, callee, one, other))
        assert wait_until(lambda: not relay.active_call_ids(), 20, 0.1)


def test_frozen_relay_does_not_block_calls(local_setup):
    server, relays = local_setup
    frozen, awake = relays
    assert frozen.process is not None
    at = (server.host, server.port)
    with Phone("alice", at) as alice, Phone("bob", at) as bob:
        bob.register()
        calls = [establish_call(alice, bob) for _ in range(4)]
        frozen.freeze()
        try:
            calls += [establish_call(alice, bob) for _ in range(4)]
            # The earlier calls may be moving to this relay too.
            anchored = {each.decode().partition("/")[0] for each in awake.active_call_ids()}
            assert anchored >= {answer.header_values("Call-ID")[0] for _, _, answer in calls[4:]}
            for call in calls:
                hang_up(alice, alice, bob, call)
            assert wait_until(lambda: not awake.active_call_ids(), 20, 0.1)
        finally:
            frozen.process.send_signal(signal.SIGCONT)
    assert wait_until(lambda: are_relays_idle(relays), 30, 0.1)


def test_invite_waiting_for_relay_survives_worker_crash(local_setup):
    server, relays = local_setup
    at = (server.host, server.port)
    with Phone("alice", at) as alice, Phone("bob", at) as bob:
        bob.register()
        for relay in relays:
            relay.freeze()
        invite = alice.build_invite("bob")
        alice.send(invite)
        alice.expect_nothing(0.4)
        for worker in server.worker_pids():
            os.kill(worker, signal.SIGKILL)
        for relay in relays:
            relay.process.send_signal(signal.SIGCONT)
        alice.send(invite)
        packet = bob.expect(method="INVITE")
        bob.respond(packet, 200, "OK", body=SAMPLE_AUDIO_SDP)
        answer = alice.acknowledge(invite)
        bob.expect(method="ACK")
        hang_up(alice, alice, bob, (invite, packet, answer))
    assert wait_until(lambda: are_relays_idle(relays), 20, 0.1)


def test_relays_are_loaded_from_database(tmp_path):
    (tmp_path / "policy.py").write_text(POLICY.replace("media()", "media(relay_set=3)"))
    url = f"sqlite:///{tmp_path}/engines.db"
    create_tables(url)
    settings = (
        f'[storage]\nurls = ["{url}"]\n[routing]\nscript = "policy.py"\n'
        '[dialog]\nenabled = true\n[media]\ntable = "rtpengine"\n'
    )

    def execute(statement: str) -> None:
        with closing(sqlite3.connect(tmp_path / "engines.db")) as database, database:
            database.execute(statement)

    with Rtpengine(tmp_path) as one, Rtpengine(tmp_path, SECOND_RELAY_HOST) as other:
        execute(f"INSERT INTO rtpengine (socket, set_id) VALUES ('udp:{one.address}', 3)")
        with Sipherd(tmp_path, settings=settings) as server:
            at = (server.host, server.port)
            with Phone("alice", at) as alice, Phone("bob", at) as bob:
                bob.register()
                first = establish_call(alice, bob)
                assert len(one.active_call_ids()) == 1
                execute(f"UPDATE rtpengine SET socket = 'udp:{other.address}'")
                assert server.ctl("rtpengine_reload") == "OK"
                (listed,) = server.ctl("rtpengine_show")
                assert [node["url"] for node in listed["Nodes"]] == [f"udp:{other.address}"]

                def uses_other_relay() -> bool:
                    """Return True once the workers have seen the change; each checks once per second."""
                    hang_up(alice, alice, bob, establish_call(alice, bob))
                    return bool(other.active_call_ids())

                assert wait_until(uses_other_relay, 20)
                hang_up(alice, alice, bob, first)
            assert wait_until(lambda: are_relays_idle([one, other]), 20, 0.1)


OUTSIDE_IP = SECOND_RELAY_HOST
CALLEES = """
        if request.uri.user == "safe":
            request.anchor_media(caller="rtp", callee="srtp")
        elif request.uri.user == "plain":
            request.anchor_media(caller="srtp", callee="rtp")
        else:
            request.anchor_media(networks=("inside", "outside"), record=True)
"""


@pytest.fixture
def two_network_setup(tmp_path: Path) -> Iterator[tuple[Sipherd, Rtpengine]]:
    """A server whose relay has two networks and whose policy picks RTP or SRTP per callee."""
    (tmp_path / "policy.py").write_text(POLICY.replace("        request.anchor_media()\n", CALLEES))
    with (
        Rtpengine(tmp_path, networks={"inside": HOST, "outside": OUTSIDE_IP}) as relay,
        Sipherd(tmp_path, settings=relay_settings(relay)) as server,
    ):
        yield server, relay


def test_relay_converts_between_srtp_and_rtp(two_network_setup, tmp_path):
    server, relay = two_network_setup
    with ExitStack() as stack:
        phones = []
        for user, tone, more in (("plain", 440.0, ""), ("safe", 700.0, ";mediaenc=srtp-mand")):
            phone = Baresip(tmp_path / user, user, server.port, tone=tone, more=more)
            stack.callback(phone.stop)
            phone.wait_registered()
            phones.append(phone)
        for caller, callee in (phones, phones[::-1]):
            caller.command("dial", f"sip:{callee.user}@example.com")
            callee.wait_event("CALL_INCOMING")
            callee.command("accept")
            for phone in phones:
                phone.wait_event("CALL_ESTABLISHED")
                assert wait_until(lambda p=phone: [*p.directory.glob("dump-*-dec.wav")], 20)
            assert_two_way_audio(phones)
            caller.command("hangup")
            callee.wait_event("CALL_CLOSED")
            assert wait_until(lambda: not relay.active_call_ids(), 20, 0.1)


def test_call_between_two_networks_is_recorded(two_network_setup, rtp_endpoints, tmp_path):
    server, _ = two_network_setup
    one, _, other = rtp_endpoints
    at = (server.host, server.port)
    with Phone("alice", at) as alice, Phone("bob", at) as bob:
        bob.register()
        call = establish_media_call(alice, bob, one, other)
        assert (one.to[0], other.to[0]) == (HOST, OUTSIDE_IP)
        hang_up(bob, alice, bob, call)
    record = tmp_path / "cdr"
    assert wait_until(lambda: record.exists() and record.stat().st_size, 20, 0.1)
    recording = Path(json.loads(record.read_text())["media"]["recording"])
    assert recording.read_bytes().count(other.mark * 160) == other.sent


# -- two nodes ------------------------------------------------------------------------------------


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[list[FailoverNode], Rtpengine]]:
    """Two nodes with separate tables; the first holds the virtual IP."""
    try:
        with NamespaceNetwork() as network, network.enter_namespace(PHONES_NAMESPACE), ExitStack() as stack:
            relay = stack.enter_context(Rtpengine(tmp_path, PHONES_IP))
            settings = f'[media]\nrtpengine = ["{relay.address}"]\n'
            yield stack.enter_context(run_failover_pair(network, tmp_path, POLICY, settings=settings)), relay
    except NamespacesNotPermitted as error:
        pytest.skip(str(error))


def test_media_survives_node_failover(pair, rtp_endpoints):
    (first, second), relay = pair
    old, new, rtp = rtp_endpoints
    at = (VIRTUAL_IP, 5060)
    with Phone("alice", at, PHONES_IP) as alice, Phone("bob", at, PHONES_IP) as bob:
        bob.register()
        up = establish_media_call(alice, bob, old, rtp)
        ringing = alice.build_invite("bob")
        alice.send(ringing)
        packet = bob.expect(method="INVITE")
        bob.respond(packet, 180, "Ringing")
        alice.expect(180, "INVITE")
        assert wait_until(lambda: len(second.ctl("dlg_list")["Dialogs"]) == 2, 20)

        first.kill_all_processes()
        assert has_two_way_audio(old, rtp)
        first.network.move_virtual_ip(2)
        assert wait_until(second.is_active, 20)
        bob.respond(packet, 200, "OK", body=SAMPLE_AUDIO_SDP)
        final = alice.acknowledge(ringing)
        bob.expect(method="ACK")
        assert has_two_way_audio(old, rtp)

        dialog = Dialog.for_callee(up[1], up[2].tag("To"))
        bob.send(dialog.build_in_dialog_request(bob, "INVITE", body=new.sdp, via=bob.via()))
        again = alice.expect(method="INVITE")
        old.set_remote_from_sdp(again)
        alice.respond(again, 200, "OK", body=old.sdp)
        answer = bob.expect(200, "INVITE")
        new.set_remote_from_sdp(answer)
        bob.send(dialog.build_in_dialog_request(bob, "ACK", via=bob.via()))
        alice.expect(method="ACK")
        assert has_two_way_audio(old, new)

        assert len(relay.active_call_ids()) == 2
        hang_up(alice, alice, bob, up)
        hang_up(bob, alice, bob, (ringing, packet, final))
        assert wait_until(lambda: not relay.active_call_ids(), 20, 0.1)


# -- a browser ------------------------------------------------------------------------------------


def exchange_rtp(browser: Browser, rtp: RtpEndpoint) -> None:
    """Exchange RTP until the browser and the desk phone both receive audio."""
    browser.commands.put("listen")
    packet_count = 0
    deadline = time.monotonic() + 30
    while browser.events.empty() or packet_count < 10:
        assert time.monotonic() < deadline, f"the desk phone received {packet_count} packets"
        rtp.send_rtp()
        with suppress(TimeoutError):
            packet_count += rtp.sock.recv(2000)[1] & 0x7F == 0  # PCMU
    browser.expect("hears")


@pytest.mark.skipif(not is_browser_available(), reason="needs chromium and npm")
def test_browser_and_desk_phone_have_two_way_audio(rtp_endpoints, tmp_path):
    (tmp_path / "policy.py").write_text(POLICY)
    path, key = certificate(tmp_path, "sip.test")
    port, rtp = find_free_port(), rtp_endpoints[0]
    with ExitStack() as stack:
        relay = stack.enter_context(Rtpengine(tmp_path))
        settings = (
            f'[tls]\ncertificate = "{path}"\nkey = "{key}"\n[dialog]\nenabled = true\n'
            f'[routing]\nscript = "policy.py"\n[media]\nrtpengine = ["{relay.address}"]\n'
        )
        wss = {"wss": [f"127.0.0.1:{port}"]}
        server = stack.enter_context(Sipherd(tmp_path, settings=settings, stream_listen_addresses=wss))
        browser = Browser(tmp_path, "browser", f"wss://127.0.0.1:{port}")
        stack.callback(browser.stop)
        desk = stack.enter_context(Phone("desk", (server.host, server.port)))
        desk.register()
        browser.expect("registered")

        browser.commands.put("desk")
        packet = desk.expect(method="INVITE")
        assert "fingerprint" not in packet.body
        rtp.set_remote_from_sdp(packet)
        keys = re.search(r"a=rtpmap:(\d+) telephone-event/8000", packet.body)
        assert keys is not None
        answer = rtp.sdp.replace("RTP/AVP 0 8", f"RTP/AVP 0 {keys[1]}")
        desk.respond(packet, 200, "OK", body=f"{answer}{keys[0]}\r\n")
        desk.expect(method="ACK")
        browser.expect("talking")
        exchange_rtp(browser, rtp)
        browser.commands.put("press 5")
        assert wait_until(lambda: rtp.next_type() == int(keys[1]), 20, 0)
        browser.commands.put("hang up")
        desk.respond(desk.expect(method="BYE"), 200, "OK")
        browser.expect("ended by local")

        invite = desk.build_invite("browser", body=rtp.sdp)
        desk.send(invite)
        final = desk.receive_final_response("INVITE")
        assert "fingerprint" not in final.body
        rtp.set_remote_from_sdp(final)
        desk.send(desk.build_in_dialog_request("ACK", invite, final, cseq=desk.cseq))
        browser.expect("talking")
        exchange_rtp(browser, rtp)
        desk.send(desk.build_in_dialog_request("BYE", invite, final, cseq=desk.cseq + 1))
        desk.expect(200, "BYE")
        browser.expect("ended by remote")
        assert wait_until(lambda: not relay.active_call_ids(), 20, 0.1)

"""Anycast test in which consecutive messages of a phone reach different nodes.

    python -m loadtests.reliability.anycast_siblings [--nodes 2] [--rounds 2] [--seed N]

Phones authenticate and make calls that cover parallel forking, CANCEL, PRACK, re-INVITE, push
notification and a slow policy. rtpengine relays the media if it is installed. The phones retransmit
only a MESSAGE, an early CANCEL and its ACK, so any dropped message or duplicate response is
noticed. Each round starts at a different node; with a seed, nodes are picked at random.

Exit status: 1 if a check fails, 77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import json
import random
import select
import shutil
import socket
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from loadtests.machine.namespaces import PHONES_IP, PHONES_NAMESPACE, VIRTUAL_IP
from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.servers import DOMAIN, ServerFailed, wait_until
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import SAMPLE_AUDIO_SDP, WAIT_TIMEOUT_S, Phone, hang_up
from loadtests.phones.push_service import FakePushService
from loadtests.phones.wire import T1, T2, Dialog, ReceivedSipMessage
from loadtests.reliability import anycast
from loadtests.results.command import build_option_parser, run_load_test_and_print_report

PASSWORD: Final = "correct-horse"
DIALOG_CAPACITY: Final = 200  # dialog capacity
_POLICY_DELAY_S: Final = 0.5  # policy delay for requests with a Subject header
# half the time that a CANCEL waits to learn which node has its INVITE
_MIN_CANCEL_DELAY_S: Final = 0.15
_POLICY_DELAY_TRIGGER_HEADER: Final = "Subject: think about it\r\n"
# checks for retransmissions; a transaction lives for 32 s
_MAX_WAITS_FOR_RETRANSMISSIONS: Final = 5
SETTINGS: Final = """
[auth]
enabled = true
[storage]
urls = ["sqlite:///users.db"]
[push]
url = "{push}"
[media]
rtpengine = {engines}
"""
POLICY: Final = f"""
async def find_password(server, name, realm):
    return "{PASSWORD}"


async def on_request(request):
    if request.in_dialog:
        request.relay()
    elif request.message.named(b"Subject"):
        await request.sleep({_POLICY_DELAY_S})
        while request.method == "INVITE" and not request.cancelled:
            await request.sleep({_POLICY_DELAY_S})
        request.relay(request.lookup())
    elif await request.authorize():
        if request.method == "REGISTER":
            request.save()
        else:
            request.create_dialog()
            request.join_profile("all")
            MEDIA
            request.relay(request.lookup())
"""


class SimulatedAnycastRouter:
    """A simulated router that picks the node for each datagram."""

    def __init__(self, node_count: int, seed: int) -> None:
        self.node_count, self.last_picked_node = node_count, 0
        self.rng = random.Random(seed) if seed else None
        self.chosen_nodes: list[int] = []
        self.skipped_node = 0  # a node to skip for now

    def pick_next_node(self) -> int:
        """Return the number of the anycast node to which the phones' next datagram is delivered."""
        self.last_picked_node = self.last_picked_node % self.node_count + 1
        if self.rng is not None:
            self.last_picked_node = self.rng.randint(1, self.node_count)
        if self.last_picked_node == self.skipped_node:
            return self.pick_next_node()
        self.chosen_nodes.append(self.last_picked_node)
        return self.last_picked_node


class AnycastPhone(Phone):
    """A phone with digest credentials whose datagrams go through the `SimulatedAnycastRouter`."""

    def __init__(self, user: str, anycast_router: SimulatedAnycastRouter) -> None:
        super().__init__(user, (VIRTUAL_IP, 5060), PHONES_IP)
        self.anycast_router = anycast_router
        self.credentials = Credentials(user, PASSWORD)
        self.invite_credentials = Credentials(user, PASSWORD)
        self.cancelled_call_id = ""  # Call-ID of an INVITE that must never arrive
        self.cancelled_invite = ""  # this phone's cancelled INVITE, whose 487 it has ACKed

    def send(self, data: str | bytes, destination: tuple[str, int] | None = None) -> None:
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, self.anycast_router.pick_next_node())
        super().send(data, destination)

    def receive_raw(self, timeout: float = 2.0) -> bytes | None:
        """Return the next datagram, ignoring any CANCEL for the call in `cancelled_call_id`.

        Such a CANCEL can come from a node that did not handle the INVITE. That node waits to learn
        of the INVITE, and forwards the CANCEL statelessly if the wait times out (RFC 3261 §16.10).
        """
        while (data := super().receive_raw(timeout)) and data.startswith(b"CANCEL "):
            if ReceivedSipMessage(data).get("call-id") != self.cancelled_call_id:
                break
        return data

    def discard_received(self) -> None:
        """Discard received datagrams, but ACK each retransmitted 487 for `cancelled_invite`.

        The cancelled call was very short. The first ACK may therefore have reached a node that did
        not know of the call yet.
        """
        while (data := self.receive_raw(0.0)) is not None:
            packet, invite = ReceivedSipMessage(data), self.cancelled_invite
            if packet.status == 487 and f"Call-ID: {packet.get('call-id')}\r\n" in invite:
                self.send_ack_for_failure(invite, packet)

    def build_register(self, authorization: str) -> str:
        """Build a REGISTER with the given Authorization header."""
        headers = f"Contact: {self.contact}\r\nExpires: 3600\r\n{authorization}"
        return self.build_request("REGISTER", headers=headers, call_id=f"reg-{self.address}")

    def register_with_digest(self, times: int = 1) -> str:
        """Register with digest authentication, sending the identical REGISTER `times` times and
        expecting a 200 each time. Return the Authorization header that was used.
        """
        if not self.credentials.challenge:
            self.send(self.build_register(""))
            assert self.credentials.store_challenge(self.expect(401, "REGISTER"))
        credentials = self.credentials.authorization_header("REGISTER", f"sip:{DOMAIN}", "once")
        text = self.build_register(credentials)
        for _ in range(times):
            self.send(text)
            self.seen_datagrams.clear()
            assert self.address in ",".join(self.expect(200, "REGISTER").header_values("contact"))
        return credentials

    def call(self, user: str, headers: str = "") -> str:
        """Send an authenticated INVITE and return its text."""
        if not self.invite_credentials.challenge:
            text = self.build_invite(user)
            self.send(text)
            challenge = self.expect(407, "INVITE")
            self.send_ack_for_failure(text, challenge)
            assert self.invite_credentials.store_challenge(challenge)
        headers += self.invite_credentials.authorization_header("INVITE", f"sip:{user}@{DOMAIN}", "once")
        text = self.build_invite(user, headers)
        self.send(text)
        return text


class CallScenarioRunner:
    """One execution of each call scenario of the anycast test, with its own set of phones."""

    def __init__(self, router: SimulatedAnycastRouter, servers: AnycastServers, number: int) -> None:
        self.nodes, self.received_pushes = servers.nodes, servers.received_pushes
        self.callee_username = f"bob{number}"
        self.caller_phone = AnycastPhone(f"alice{number}", router)
        self.callee_phone, self.second_callee_phone = (AnycastPhone(self.callee_username, router) for _ in range(2))
        self.mobile_app_before_push, self.mobile_app_after_push = (
            AnycastPhone(f"app{number}", router) for _ in range(2)
        )
        self.phones = [self.caller_phone, self.callee_phone, self.second_callee_phone, self.mobile_app_after_push]
        # expected CDR reason and code, by Call-ID
        self.expected_cdrs: dict[str, tuple[str, int]] = {}

    def _check_nonce_sharing(self) -> None:
        """Check that a digest nonce is valid on every node, and that every node rejects a nonce
        count that has already been used on any node.
        """
        for phone in (self.caller_phone, self.callee_phone, self.second_callee_phone):
            authorization = phone.register_with_digest()
            phone.register_with_digest(times=2)
            for _ in self.nodes:
                phone.send(phone.build_register(authorization))
                challenge = phone.expect(401, "REGISTER")
                assert "stale=true" in challenge.get("www-authenticate"), challenge.data
        self._wait_for_bindings_replicated(self.callee_username, 2)

    def _wait_for_bindings_replicated(self, user: str, phones: int) -> None:
        """Wait until `user` has exactly `phones` bindings on every node."""
        for node in self.nodes:
            assert wait_until(lambda node=node: count_bindings(node, user) == phones, 20.0), user

    def _call_and_receive_invites(self, *phones: Phone, headers: str = "") -> tuple[str, list[ReceivedSipMessage]]:
        """Call the test callee and expect the INVITE at each of `phones`. Return the INVITE as
        sent, and the list of INVITEs received.
        """
        text = self.caller_phone.call(self.callee_username, headers)
        packets = [phone.expect(method="INVITE") for phone in phones]
        self.expected_cdrs[ReceivedSipMessage(text.encode()).get("call-id")] = ("Downstream BYE", 200)
        return text, packets

    def _expect_cancel(self, phone: Phone, invite: ReceivedSipMessage) -> None:
        """Expect a CANCEL at a ringing phone and complete the INVITE with 487."""
        phone.respond(phone.expect(method="CANCEL"), 200, "OK")
        phone.respond(invite, 487, "Request Terminated")
        phone.expect(method="ACK")

    def _check_parallel_forking(self) -> None:
        """Fork to two phones, answer on one, and send re-INVITEs in both directions."""
        text, (first_invite, second_invite) = self._call_and_receive_invites(
            self.callee_phone, self.second_callee_phone
        )
        for phone, packet in ((self.callee_phone, first_invite), (self.second_callee_phone, second_invite)):
            phone.respond(packet, 180, "Ringing", tag=phone.address.replace(":", "-"))
            self.caller_phone.expect(180, "INVITE")
        tag = self.second_callee_phone.address.replace(":", "-")
        self.second_callee_phone.respond(second_invite, 200, "OK", tag=tag, body=SAMPLE_AUDIO_SDP)
        answer = self.caller_phone.expect(200, "INVITE")
        self._expect_cancel(self.callee_phone, first_invite)
        dialog = Dialog.for_caller(text, answer)
        callee_dialog = Dialog.for_callee(second_invite, tag)
        self.caller_phone.send(dialog.build_in_dialog_request(self.caller_phone, "ACK", via=self.caller_phone.via()))
        self.second_callee_phone.expect(method="ACK")
        self._send_reinvites(self.caller_phone, dialog, self.second_callee_phone)
        self._send_reinvites(self.second_callee_phone, callee_dialog, self.caller_phone)
        hang_up(self.caller_phone, self.caller_phone, self.second_callee_phone, (text, second_invite, answer))

    def _send_reinvites(self, sender: Phone, dialog: Dialog, receiver: Phone) -> None:
        """Send three re-INVITEs: one accepted, one rejected and one cancelled."""
        for status, reason in ((200, "OK"), (488, "Not Acceptable Here"), (487, "Terminated")):
            dialog.cseq += 1
            contact = f"Contact: {sender.contact}\r\n"
            text = dialog.build_in_dialog_request(
                sender, "INVITE", extra=contact, body=SAMPLE_AUDIO_SDP, via=sender.via()
            )
            sender.send(text)
            packet = receiver.expect(method="INVITE")
            if status == 487:
                receiver.respond(packet, 180, "Ringing")
                sender.expect(180, "INVITE")
                sender.cancel(text)
                sender.expect(200, "CANCEL")
                receiver.respond(receiver.expect(method="CANCEL"), 200, "OK")
            receiver.respond(packet, status, reason, body=SAMPLE_AUDIO_SDP if status == 200 else "")
            response = sender.expect(status, "INVITE")
            if status == 200:
                sender.send(dialog.build_in_dialog_request(sender, "ACK", via=sender.via()))
            else:
                sender.send_ack_for_failure(text, response)
            receiver.expect(method="ACK")

    def _check_cancel(self) -> None:
        """Cancel a call as soon as it rings."""
        text, (packet, second_invite) = self._call_and_receive_invites(self.callee_phone, self.second_callee_phone)
        self.expected_cdrs[packet.get("call-id")] = ("Cancelled", 487)
        self.callee_phone.respond(packet, 180, "Ringing")
        self.caller_phone.expect(180, "INVITE")
        self.caller_phone.cancel(text)
        self.caller_phone.expect(200, "CANCEL")
        self._expect_cancel(self.callee_phone, packet)
        self.second_callee_phone.respond(second_invite, 180, "Ringing")  # too late
        self._expect_cancel(self.second_callee_phone, second_invite)
        self.caller_phone.send_ack_for_failure(text, self.caller_phone.expect(487, "INVITE", skip=(100, 180)))

    def _check_prack(self) -> None:
        """Make a call with a reliable provisional response and PRACK."""
        text, (packet, other_packet) = self._call_and_receive_invites(
            self.callee_phone, self.second_callee_phone, headers="Supported: 100rel\r\n"
        )
        self.second_callee_phone.respond(other_packet, 180, "Ringing")
        self.caller_phone.expect(180, "INVITE")
        reliable_headers = "Require: 100rel\r\nRSeq: 7\r\n"
        self.callee_phone.respond(packet, 183, "Session Progress", body=SAMPLE_AUDIO_SDP, headers=reliable_headers)
        progress = self.caller_phone.expect(183, "INVITE")
        early_dialog = Dialog.for_caller(text, progress)
        rack = f"RAck: 7 {early_dialog.cseq} INVITE\r\n"
        via = self.caller_phone.via()
        self.caller_phone.send(
            early_dialog.build_in_dialog_request(self.caller_phone, "PRACK", early_dialog.cseq + 1, rack, via=via)
        )
        self.callee_phone.respond(self.callee_phone.expect(method="PRACK"), 200, "OK")
        self.caller_phone.expect(200, "PRACK")
        self.callee_phone.respond(packet, 200, "OK")
        answer = self.caller_phone.expect(200, "INVITE")
        self._expect_cancel(self.second_callee_phone, other_packet)
        self.caller_phone.send(
            early_dialog.build_in_dialog_request(self.caller_phone, "ACK", via=self.caller_phone.via())
        )
        self.callee_phone.expect(method="ACK")
        self.expected_cdrs[packet.get("call-id")] = ("Upstream BYE", 200)
        hang_up(self.callee_phone, self.caller_phone, self.callee_phone, (text, packet, answer))

    def _call_with_push(self) -> None:
        """Call a suspended mobile app. The app gets a push notification, registers from a new port,
        and must receive the INVITE there.
        """
        for app in (self.mobile_app_before_push, self.mobile_app_after_push):
            push_params = f"pn-provider=apns;pn-param=TEAM.org.example.voip;pn-prid={app.user}"
            app.contact = f"<sip:{app.user}@{app.address};{push_params}>;+sip.pnsreg"
        self.mobile_app_before_push.register_with_digest()
        self._wait_for_bindings_replicated(self.mobile_app_before_push.user, 1)
        self.mobile_app_before_push.sock.close()
        text = self.caller_phone.call(self.mobile_app_before_push.user)
        assert self.received_pushes.get(timeout=WAIT_TIMEOUT_S)["event"] == "call"
        self.mobile_app_after_push.register_with_digest()
        packet = self.mobile_app_after_push.expect(method="INVITE")
        self.expected_cdrs[packet.get("call-id")] = ("Downstream BYE", 200)
        self.mobile_app_after_push.respond(packet, 200, "OK", body=SAMPLE_AUDIO_SDP)
        answer = self.caller_phone.acknowledge(text)
        self.mobile_app_after_push.expect(method="ACK")
        hang_up(self.caller_phone, self.caller_phone, self.mobile_app_after_push, (text, packet, answer))

    def _cancel_while_policy_runs(self) -> None:
        """Cancel a call while the routing policy is still running for its INVITE. The CANCEL goes
        to other nodes than the INVITE did.
        """
        alice, text = (
            self.caller_phone,
            self.caller_phone.build_invite(self.callee_username, _POLICY_DELAY_TRIGGER_HEADER),
        )
        call = ReceivedSipMessage(text.encode()).get("call-id")
        alice.send(text)
        alice.anycast_router.skipped_node, started_at = (alice.anycast_router.last_picked_node, time.monotonic())
        alice.cancel(text)
        if packet := self.callee_phone.receive_matching(
            lambda message: message.get("call-id") == call, _MIN_CANCEL_DELAY_S
        ):
            assert packet.method == "CANCEL", packet.data
            assert time.monotonic() - started_at >= _MIN_CANCEL_DELAY_S, "the CANCEL came too early"
        self.callee_phone.cancelled_call_id = self.second_callee_phone.cancelled_call_id = call

        def is_final(message: ReceivedSipMessage) -> bool:
            return message.status >= 200 and message.get("call-id") == call

        while not (final := alice.receive_matching(is_final, T1)):
            assert time.monotonic() - started_at < WAIT_TIMEOUT_S, "no response to the CANCEL"
            alice.cancel(text)  # retransmit until a response arrives
        assert (final.status, final.method) == (200, "CANCEL"), final.data
        alice.seen_datagrams.add(final.data)
        alice.anycast_router.skipped_node = 0
        alice.send_ack_for_failure(text, alice.expect(487, "INVITE"))
        alice.cancelled_invite = text

    def _retransmit_to_other_node(self) -> None:
        """Send the same MESSAGE to two nodes before either has responded."""
        text = self.caller_phone.build_request(
            "MESSAGE", f"sip:{self.callee_username}@{DOMAIN}", headers=_POLICY_DELAY_TRIGGER_HEADER
        )
        self.caller_phone.send(text)
        last_node = self.caller_phone.anycast_router.last_picked_node
        while self.caller_phone.anycast_router.last_picked_node == last_node:
            self.caller_phone.send(text)
        for phone in (self.callee_phone, self.second_callee_phone):
            first_copy = phone.expect(method="MESSAGE")
            phone.respond(first_copy, 200, "OK")
            phone.expect(method="MESSAGE")
            phone.respond(first_copy, 200, "OK")
        self.caller_phone.expect(200, "MESSAGE")

    def run_scenarios(self) -> str:
        """Run all scenarios and return the first failure, or "" if there is none."""
        steps: list[Callable[[], None]] = [
            *(
                self._check_nonce_sharing,
                self._check_parallel_forking,
                self._check_cancel,
                self._check_prack,
                self._call_with_push,
            ),
            *(self._cancel_while_policy_runs, self._retransmit_to_other_node),
        ]
        for step in steps:
            try:
                step()
            except AssertionError:
                return f"{step.__name__}: {traceback.format_exc(limit=-4)}"
        return ""


def count_bindings(node: anycast.AnycastNode, user: str) -> int:
    """Return the number of bindings that a node has for a user."""
    aor = f"{user}@{DOMAIN}"
    try:
        return len(node.ctl("ul_show_contact", table_name="location", aor=aor)["Contacts"])
    except ServerFailed:
        return 0


def find_late_retransmissions(finished_scenarios: list[CallScenarioRunner]) -> list[str]:
    """Return the messages that the nodes still retransmit although the phones have responded.

    `finished_scenarios` are the finished test rounds, whose phones are checked. Earlier
    retransmissions are discarded, because a busy machine may have caused them. New ones are awaited
    for a little longer than T2, the longest retransmission interval.
    """
    phones = {
        anycast_phone.sock: anycast_phone
        for scenario_round in finished_scenarios
        for anycast_phone in scenario_round.phones
    }
    for _ in range(_MAX_WAITS_FOR_RETRANSMISSIONS):
        for phone in phones.values():
            phone.discard_received()
        readable, _, _ = select.select(list(phones), [], [], 1.1 * T2)
        if not readable:
            return []
    return [f"retransmitted to {phones[sock].user}: {sock.recv(65_535)!r}" for sock in readable]


def find_wrong_cdrs(nodes: list[anycast.AnycastNode], expected_cdrs: dict[str, tuple[str, int]]) -> list[object]:
    """Compare the CDRs of all nodes with `expected_cdrs`. Return an empty list if they match, and
    otherwise the actual and the expected CDRs.
    """

    def records() -> list[tuple[str, tuple[str, int]]]:
        cdrs = [cdr for node in nodes for cdr in node.read_cdrs()]
        return sorted((cdr["call_id"], (cdr["reason"], cdr["code"])) for cdr in cdrs)

    wait_until(lambda: len(records()) >= len(expected_cdrs), 30.0, 0.1)
    expected = sorted(expected_cdrs.items())
    return [] if records() == expected else [records(), expected]


class AnycastServers:
    """The servers of a run: the nodes, a push service and, if installed, a media relay."""

    def __init__(self, anycast_network: anycast.AnycastNetwork, directory: Path, stack: ExitStack) -> None:
        self.anycast_network = anycast_network
        with anycast_network.enter_namespace(PHONES_NAMESPACE):
            service = stack.enter_context(FakePushService(PHONES_IP))
            self.rtpengine = None
            if shutil.which("rtpengine"):
                self.rtpengine = stack.enter_context(Rtpengine(directory, PHONES_IP))
        self.received_pushes = service.received_pushes
        relays = [self.rtpengine.address] if self.rtpengine else []
        self.settings_toml = SETTINGS.format(push=service.url, engines=json.dumps(relays))
        self.policy_source = POLICY.replace("MEDIA", "request.anchor_media()" if relays else "pass")
        self.nodes = [self._create_node(directory / str(number), number) for number in anycast_network.nodes]

    def _create_node(self, directory: Path, node_number: int) -> anycast.AnycastNode:
        """Create a node with its own empty database."""
        directory.mkdir()
        node = anycast.AnycastNode(self.anycast_network, directory, node_number, DIALOG_CAPACITY)
        (directory / "policy.py").write_text(self.policy_source)
        node.config_path.write_text(node.config_path.read_text() + self.settings_toml)
        node.run_command("db", "create", "-c", str(node.config_path))
        return node

    def is_media_relay_idle(self) -> bool:
        """Return True if the media relay has no calls left."""
        with self.anycast_network.enter_namespace(PHONES_NAMESPACE):
            return self.rtpengine is None or not self.rtpengine.active_call_ids()


def run_load_test(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Run the test and return the report and whether it passed."""
    with anycast.AnycastNetwork(args.nodes) as network, ExitStack() as stack:
        servers = AnycastServers(network, directory, stack)
        nodes = servers.nodes
        try:
            anycast.start_all_nodes(nodes)
            failures, wrong_cdrs = run_rounds(servers, args)
            if not wait_until(servers.is_media_relay_idle, 20.0, 0.1):
                failures.append("media sessions remain after the calls")
            errors = sum(node.count_tracebacks() for node in nodes)
        finally:
            for node in nodes:
                node.kill_all_processes()
    report = {"seed": args.seed, "failures": failures, "wrong": wrong_cdrs, "internal_errors": errors}
    return report, not (failures or wrong_cdrs or errors)


def run_rounds(servers: AnycastServers, args: argparse.Namespace) -> tuple[list[str], list[object]]:
    """Run all call scenarios repeatedly. Return the failures, and the CDRs that differ from the expected ones."""
    calls: dict[str, tuple[str, int]] = {}
    rounds = []
    for number in range(args.rounds):
        router = SimulatedAnycastRouter(args.nodes, args.seed and args.seed + number)
        router.last_picked_node = number
        with servers.anycast_network.enter_namespace(PHONES_NAMESPACE):
            rounds.append(CallScenarioRunner(router, servers, number))
        if failure := rounds[-1].run_scenarios():
            return [f"round {number}, nodes {router.chosen_nodes}: {failure}"], []
        calls |= rounds[-1].expected_cdrs
    return find_late_retransmissions(rounds), find_wrong_cdrs(servers.nodes, calls)


if __name__ == "__main__":
    parser = build_option_parser(__doc__, nodes=2, rounds=2, seed=(0, "seed for picking nodes; 0: round robin"))
    sys.exit(run_load_test_and_print_report(run_load_test, parser.parse_args()))

"""Fuzz test with random policies and phones (fixed seeds): every request ends cleanly."""

from __future__ import annotations

import gc
import heapq
import random
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from proxy.features.lookups.http_lookup import PUSH_NOTIFICATION_URL_MARKER
from proxy.shm.flows import FlowTable
from proxy.shm.location_table import LocationTable
from proxy.sip.patching import build_cancel
from sipherd.testing.fake_worker import Sent, address
from tests.support.calls.bench import CALLER, request, with_policy
from tests.support.calls.reference_cycles import leaked_cycle_types
from tests.support.decorated_policies import BOB, kit_for
from tests.support.features.push_phones import Phones

SEEDS = range(150)  # widen it for a longer search
TARGETS = (
    *("request.lookup()", "request.lookup()", "request.lookup('sip:carol@example.com')", "[]"),
    *("None", "[sipherd.Target('sip:x@two.example')]", "[sipherd.Target('sip:x@none.example')]"),
    *("request.lookup() + await mobiles(request, 'carol')", "await mobiles(request, 'carol', 'dave')"),
)
LIMITS = ("", "", "timeout=0.3", "timeout=5", "timeout=40", "response_timeout=1", "timeout=3, response_timeout=2")
STEPS = (
    *("outcome = await request.relay({targets}, {limit})",) * 6,
    *("request.relay({targets}, {limit})", "outcome = request.relay({targets}, {limit})") * 2,
    *("outcome = await request.relay_to('trunk', {limit})", "await request.sleep({seconds})") * 3,
    *("if outcome is not None: outcome = await request.follow_redirect(outcome)",) * 3,
    "outcome = await request.follow_redirect(await request.relay(request.lookup(), {limit}))",
    "outcome = await request.relay({targets}, continue_on_6xx=True, {limit})",
    "if outcome is not None and not outcome.status: await outcome",
    "if request.transferred_by: return request.reply({status})",
    *("request.reply({status})", "request.drop()", "request.change_uri(user='carol')"),
    *("request.hide_topology()", "request.hide_topology(call_id=True)", "request.b2bua()"),
    *("request.record_route()", "request.change_from(user='x')", "request.headers.add('X', 'y')"),
    "if request.method == 'INVITE': request.create_dialog()",
    "if request.method == 'INVITE': request.join_profile('calls', 'x', limit=1)",
    "await request.http_get('http://192.0.2.80/')",
    "await request.send_request('MESSAGE', 'sip:carol@example.com', timeout={seconds})",
    "request.send_request('OPTIONS', 'sip:two.example')",
)
ON_REPLY = "@sipherd.on_reply\ndef on_reply(request, reply):\n    if reply.status == 183: reply.drop()\n"
MOBILES = """
async def mobiles(request, *names):
    bob = await request.find_user("bob")
    return [request.forward_target(name, by=bob) for name in names if request.method == "INVITE"]
"""
NAMES = {"two.example": ["192.0.2.11:5060", "192.0.2.12:5060"]}
MEMBERS = {
    "north": {"uri": "sip:two.example"},
    "south": {"uri": "sip:192.0.2.13", "username": "we", "password": "secret"},
}
DESK_PHONES = {2: ("bob", "1"), 3: ("bob", "1"), 4: ("bob", "0.5"), 5: ("carol", "1")}
FINALS = (0, 0, 0, 200, 200, 302, 302, 407, 408, 430, 486, 486, 503, 503, 603)  # 0: none
HEADERS = {302: {"Contact": "<sip:carol@example.com>"}, 407: {"Proxy-Authenticate": 'Digest realm="r", nonce="n"'}}


def random_policy(rng: random.Random) -> str:
    """Generate a random body for the handler."""
    lines = ["if request.method == 'REGISTER': return request.save()", "outcome = None"]
    for _ in range(rng.randint(1, 6)):
        step, targets, limit = map(rng.choice, (STEPS, TARGETS, LIMITS))
        seconds, status = rng.choice((0.1, 1, 4, 40)), rng.choice((180, 200, 302, 486))
        lines.append(step.format(targets=targets, limit=limit, seconds=seconds, status=status))
    return "\n".join(lines)


class RandomScenario(Phones):
    """One request to bob, who has desk phones and possibly a mobile that needs push."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.policy, more = random_policy(rng), rng.choice(("", ON_REPLY))
        sets = {"trunk": {"members": MEMBERS, "ringing_within": rng.choice((0, 2))}}
        options = {"names": NAMES, "gateways": sets, "profiles": ["calls"], "users": {"bob": "secret"}}
        self.kit = with_policy(directory, self.policy, more + MOBILES, **options)
        self.world = world = self.kit.world
        world.is_dns_delayed = rng.random() < 0.5
        world.unreachable_addresses = {address(f"192.0.2.{rng.randrange(2, 20)}:5060")}
        self.due: list[tuple[float, float, Callable[[], list[Sent] | None]]] = []
        self.sent: list[Sent] = []
        self.requests: dict[bytes, Sent] = {}  # keyed by branch, like the next two
        self.ringing: set[bytes] = set()  # neither cancelled nor answered yet
        self.ended: set[bytes] = set()
        self.connect_phones(directory)
        self.method = rng.choice(("INVITE", "INVITE", "MESSAGE"))
        self.request = request(self.method, "sip:bob@example.com", "Contact: <sip:a@192.0.2.1>")
        self.schedule(self.call, 0)
        self.schedule(self.call)
        if self.method == "INVITE" and rng.random() < 0.4:
            self.schedule(partial(world.deliver, build_cancel(self.request), CALLER))

    def connect_phones(self, directory: Path) -> None:
        """Register most desk phones, and sometimes a mobile that disconnects and reconnects."""
        self.table = LocationTable.create(str(directory / "waking.table"), 100)
        self.flows, self.slot = FlowTable.create(0, 7), 0
        self.flows.reset()
        self.prepare(1)
        for host, (user, q) in DESK_PHONES.items():
            if self.rng.random() < 0.8:
                self.kit.register(f"sip:{user}@example.com", f"sip:{user}@192.0.2.{host}", q=q)
        if self.rng.random() < 0.4:
            self.register()
            self.kit.web.answers[PUSH_NOTIFICATION_URL_MARKER] = (self.rng.choice((200, 200, 410)), b"")
            self.schedule(self.sleep, self.rng.choice((0, 20)))
            self.schedule(self.register)

    def schedule(self, action: Callable[[], list[Sent] | None], max_delay_s: float = 20) -> None:
        """Schedule `action` within `max_delay_s` seconds, usually much sooner."""
        at = self.world.now + max_delay_s * self.rng.random() ** 3
        heapq.heappush(self.due, (at, self.rng.random(), action))

    def call(self) -> list[Sent]:
        """Send or retransmit the caller's request, unless it already has a final response."""
        return [] if self.final_statuses() else self.kit.receive(self.request.data)

    def respond(self, request: Sent, status: int, again: bool = False) -> list[Sent]:
        """Send a response from a phone, possibly twice, while its client transaction exists.

        A later response would be forwarded statelessly, as after a worker crash.
        """
        branch = request.message.branch
        client = self.world.layer.find_client_transaction(branch, request.message.method)
        if not status or client is None or (branch in self.ended and not again):
            return []
        if status >= 200:
            self.ended.add(branch)
            self.ringing.discard(branch)
        elif request.message.method == "INVITE" and not again and request.to.host != b"203.0.113.9":
            self.ringing.add(branch)  # a CANCEL cannot reach the disconnected mobile
        if self.rng.random() < 0.2:
            self.schedule(partial(self.respond, request, status, again=True))
        return self.kit.answer(request, status, headers=HEADERS.get(status))

    def schedule_responses(self, sent: list[Sent]) -> None:
        """Schedule random responses to the new requests in `sent`."""
        self.sent += sent
        for datagram in sent:
            message, choice = datagram.message, self.rng.choice
            sent_message = self.requests.get(message.branch)
            if sent_message is not None and datagram.data.startswith(b"CANCEL"):
                self.ringing.discard(message.branch)
                self.schedule(partial(self.kit.answer, datagram, choice((200, 200, 481))), 1)
                self.schedule(partial(self.respond, sent_message, choice((487, 487, 487, 200, 0))), 2)
            elif sent_message is None and datagram.data.startswith((b"INVITE", b"MESSAGE", b"OPTIONS")):
                self.requests[message.branch] = datagram
                self.schedule(partial(self.respond, datagram, choice((0, 0, 100, 180, 180, 183))), 5)
                self.schedule(partial(self.respond, datagram, choice(FINALS)), choice((1, 10, 50)))
        if self.world.dns_queries:
            self.schedule(self.world.complete_dns_queries, 3)

    def final_statuses(self) -> list[int]:
        """Return the final statuses that the caller has received, without retransmissions."""
        responses = {datagram.data: datagram.message for datagram in self.sent if datagram.to == CALLER}.values()
        return [
            response.status for response in responses if response.status >= 200 and response.cseq_method == self.method
        ]

    def run(self) -> None:
        """Run until no events remain, then check the invariants."""
        world, timers = self.world, self.world.layer.timers
        for _ in range(10_000):  # never reached if all timers terminate
            times = (timers.next_deadline(), self.due[0][0] if self.due else None)
            if not any(times):
                break
            self.schedule_responses(self.kit.advance(max(0, min(filter(None, times)) - world.now)))
            if self.due and self.due[0][0] <= world.now:
                self.schedule_responses((heapq.heappop(self.due)[2]() or []) + world.collect_sent_messages())
        assert [event for event in world.log.events if event[0] == "error"] == []
        finals = self.final_statuses()
        if self.method == "INVITE":  # RFC 3261 §16.7 step 5: every 2xx is forwarded
            assert finals or "drop" in self.policy
            assert set(finals[1:]) <= {200}
        else:  # RFC 4320 §4.2: no response instead of a 408
            assert len(finals) <= 1
        assert (self.ringing, self.stored_request_count, world.transaction_and_timer_counts()) == (set(), 0, (0, 0, 0))
        assert leaked_cycle_types() == []


@pytest.mark.slow
def test_request_ends_cleanly_with_random_policy_and_phones(tmp_path: Path) -> None:
    gc.disable()
    try:
        for seed in SEEDS:
            (directory := tmp_path / str(seed)).mkdir()
            play = RandomScenario(directory, seed)
            gc.collect()  # free the previous scenario
            try:
                play.run()
            except Exception as error:
                error.add_note(f"seed {seed}, {play.method}:\n{play.policy}\n{play.sent}")
                raise
    finally:
        gc.enable()


ACK_STEPS = (
    *("relay()", "relay(request.lookup(), timeout=5)", "relay('sip:two.example')", "relay([])"),
    *("relay(next_hop='sip:none.example')", "await relay()", "await relay_to('trunk')", "drop()"),
    *("await follow_redirect(await request.relay())", "discard_failures()", "reply(486)"),
    *("reply(180)", "await authorize()", "challenge()", "save()", "save(respond=False)"),
    *("await sleep(1)", "await http_get('http://192.0.2.80/')", "await alias_lookup()"),
    *("send_request('OPTIONS', 'sip:two.example')", "await pick_up('bob')", "await unpark('1')"),
    *("await accept_subscription()", "accept_quality_report()", "select_gateways('trunk')"),
    *("hide_topology()", "b2bua()", "record_route()", "anchor_media()", "force_rport()"),
    *("fix_route()", "validate_dialog()", "remove_routes()", "change_uri(user='carol')"),
    *("replace_body('x', 'text/plain')", "restore_changes(request.save_changes())"),
    *("leave_profile('calls', 'x')", "peer_supports('REFER')", "remove_identity()"),
    # These may raise ValueError, as for a BYE.
    *("join_profile('calls', 'x')", "create_dialog()", "park('1')", "await transfer()"),
    *("change_from(user='x')", "add_path()", "redirect_on_hang_up('sip:carol@example.com')"),
    "add_path(expires=600, contact='user')",
)
ACK_POLICY = """
@sipherd.on_every_request(acks=True, default_checks=False)
async def route(request):
    if request.method == "INVITE":
        request.{setup}
        return request.relay(request.lookup())
    {steps}
"""


def test_ack_leaves_nothing_behind_with_random_policy(tmp_path: Path) -> None:
    options = {"names": NAMES, "gateways": {"trunk": {"members": MEMBERS}}, "profiles": ["calls"]}
    gc.disable()
    try:
        for seed, first_step in enumerate(ACK_STEPS):
            rng = random.Random(seed)
            steps = "; ".join([first_step, *rng.sample(ACK_STEPS, 3)])
            policy = ACK_POLICY.format(
                setup=rng.choice(("record_route()", "b2bua()", "force_rport()")),
                steps=re.sub(r"(?:^|; )(?:await )?", r"\g<0>request.", steps),
            )
            kit = kit_for(tmp_path, policy, users={}, **options)
            (answer,) = kit.answer(kit.request("INVITE", BOB)[-1], 200)
            gc.collect()  # free the previous kit
            sent = kit.follow_up(answer, "ACK") + kit.follow_up(answer, "ACK") + kit.advance(400)
            assert all(each.data.startswith((b"ACK", b"OPTIONS")) for each in sent), policy
            errors = [fields for level, _, fields in kit.world.log.events if level == "error"]
            assert all(each["error"].startswith("ValueError") for each in errors), (policy, errors)
            assert kit.world.transaction_and_timer_counts() == (0, 0, 0), policy
            assert leaked_cycle_types() == [], policy
    finally:
        gc.enable()

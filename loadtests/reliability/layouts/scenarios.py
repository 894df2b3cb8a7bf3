"""The features that must work in every layout. A fault strikes while a scenario waits at its checkpoint."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import product
from typing import Final, NamedTuple
from urllib.parse import quote

from loadtests.reliability.layouts.case import REPLICATION_S, Case
from loadtests.reliability.layouts.definitions import NAT_PING_INTERVAL_S, NO_PINGS_HEADER, PICKUP_PREFIX, Layout
from loadtests.reliability.layouts.deployment import Failure, Sleep, expect
from loadtests.reliability.layouts.parties import Party
from loadtests.reliability.ledger.agent import DOMAIN, PASSWORD, Leg
from loadtests.reliability.ledger.traffic import SUBSCRIBER_PREFIX

_RING_TIMEOUT_S: Final = 25.0  # as in the tutorial's policy
_BURST_PACKETS: Final = 200
_BURST_INTERVAL_S: Final = 0.005
_PROVISIONING_S: Final = 10.0  # for a row to reach the databases of all nodes


class Scenario(NamedTuple):
    """A row of the matrix."""

    feature: str  # several scenarios may share one
    party_count: int
    state: str  # what the nodes must keep at the checkpoint
    run: Callable[[Case], Awaitable[None]]
    needs_real_processes: bool = False
    # tells from the fault's name, which may be empty, and the parties' places whether the scenario is worth running
    applies: Callable[[Layout, str, Sequence[int]], bool] = lambda *_: True
    user_count: int = 2  # the most subscribers that one case needs

    def list_placements(self, layout: Layout, fault: str) -> list[tuple[int, ...]]:
        """Return each assignment of the parties to places for which the scenario applies."""
        placements = product(layout.party_places, repeat=self.party_count)
        return [places for places in placements if self.applies(layout, fault, places)]


async def _expect_keepalive(phone: Party, server: str) -> None:
    phone.keepalive_sources.clear()
    await expect(f"a keepalive from {server}", lambda: server in phone.keepalive_sources, 2.5 * NAT_PING_INTERVAL_S)


async def register(case: Case) -> None:
    caller, callee = await case.phone(0), await case.phone(1)
    await case.checkpoint()
    await _expect_keepalive(callee, callee.server)
    await case.talk(*await case.connect(caller, callee))


async def register_everywhere(case: Case, uses_outbound: bool) -> None:
    phone, servers = case.new_phone(1), case.deployment.layout.sip_ips
    for flow, server in enumerate(sorted(servers, key=phone.server.__eq__), 1):
        if uses_outbound:
            phone.set_contact_parameters(of_header=f';+sip.instance="<urn:uuid:{phone.user[1:]}>";reg-id={flow}')
        phone.server = server
        await case.register(phone)
    await case.checkpoint()
    # Nodes that share their bindings have one for this Contact, and calls pass the node of its last REGISTER.
    has_one_binding = case.deployment.layout.has_own_addresses and not uses_outbound
    if not has_one_binding or case.deployment.is_serving(case.deployment.serving[phone.place]):
        await _expect_keepalive(phone, phone.server if has_one_binding else case.carrier(0).server)
    await case.talk(*await case.connect(case.carrier(0), phone))
    if phone.incoming_calls:
        raise Failure("the phone rang twice")


async def register_at_carrier(case: Case) -> None:
    await case.checkpoint()
    server, bindings = case.carrier(0).server, case.deployment.gateways["north"].binding_by_server
    await expect(f"a binding of {server} at the carrier", lambda: server in bindings.get(server, ""))


async def call(case: Case) -> None:
    caller = await case.phone(0)
    local, outgoing = await case.connect(caller, await case.phone(1)), await case.connect(caller)
    case.expect_cdr(local[0], "Downstream BYE")
    case.expect_cdr(outgoing[0], "Upstream BYE")
    await case.checkpoint()
    await case.talk(*local)
    await case.talk(*outgoing[::-1])


async def fork(case: Case) -> None:
    desk = await case.phone(1)
    softphone = await case.phone(2, desk.user)
    caller = case.dial(case.carrier(0), desk.user)
    winner, loser = await case.ringing(desk), await case.ringing(softphone)
    await case.checkpoint()
    await case.answer(winner)
    await expect("a CANCEL at the other phone", lambda: loser.end_cause == "CANCEL")
    await case.talk(caller, winner)


async def voicemail(case: Case) -> None:
    phone = await case.phone(1)
    caller, callee = case.dial(case.carrier(0), phone.user), await case.ringing(phone)
    await case.checkpoint()
    box = await case.answer(await case.ringing("box", phone.user, _RING_TIMEOUT_S + 5))
    if abs(box.started_at - callee.started_at - _RING_TIMEOUT_S) > 5:
        raise Failure(f"voicemail was called after {box.started_at - callee.started_at:.0f} s")
    await expect("a CANCEL at the phone", lambda: callee.end_cause == "CANCEL")
    await case.talk(caller, box)


async def forward(case: Case) -> None:
    phone, mobile = await case.phone(1), case.new_number()
    caller, callee = case.dial(case.carrier(0), phone.user), await case.ringing(phone)
    await case.checkpoint()
    phone.send_final_response(callee, 302, f"Contact: <sip:{mobile}@192.168.7.2>\r\n")
    await case.talk(caller, await case.answer(await case.ringing("south", mobile), phone))


async def transfer_blind(case: Case) -> None:
    """Transfer to a phone, or without a third party to a mobile number."""
    phone, target = await case.phone(1), await case.phone(2) if case.places[2:] else None
    transferee, transferor = await case.connect(case.carrier(0), phone)
    await case.checkpoint()
    number = case.new_number() if target is None else target.user
    await case.refer(transferor, number)
    answered = await case.answer(await case.ringing(target or "south", number), phone)
    await expect("the transferor to leave", lambda: transferor.ended_at)
    await case.talk(transferee, answered)


async def _send_rtp_until_end(case: Case, leg: Leg) -> None:
    """Send RTP so often that a relay which learns addresses gets a packet after each offer and answer."""
    for _ in range(_BURST_PACKETS):
        if leg.audio is None or not leg.is_up:
            return
        leg.audio.send(case.deployment.scheduler.now)
        await Sleep(_BURST_INTERVAL_S)


async def transfer_attended(case: Case, is_answered: bool = True) -> None:
    """Consult a phone, or without a third party a mobile number, and transfer after or before its answer."""
    phone, target = await case.phone(1), await case.phone(2) if case.places[2:] else None
    transferee, transferor = await case.connect(case.carrier(0), phone)
    number = case.new_number() if target is None else target.user
    if not is_answered:
        await case.checkpoint()
    consultation, consulted = case.dial(phone, number), await case.ringing(target or "south", number)
    if is_answered:
        await case.answer(consulted, phone)
    else:  # only then does the phone know the tag for Replaces
        await expect("the 180", partial(phone.find_received, 180, consultation))
    await case.checkpoint()
    replaces = f"{consultation.call_id};to-tag={consulted.local_tag};from-tag={consultation.local_tag}"
    for leg in transferor, consultation:
        case.deployment.spawn(_send_rtp_until_end(case, leg))
    await case.refer(transferor, number, "?Replaces=" + quote(replaces))
    if not is_answered:
        consulted = await case.answer(await case.ringing(target or "south", number), phone)
    await expect("the transferor to leave both calls", lambda: transferor.ended_at and consultation.ended_at)
    await case.talk(consulted, transferee)


async def park(case: Case) -> None:
    phone, colleague, slot = await case.phone(1), await case.phone(2), case.new_number("7", 4)
    parked, transferor = await case.connect(case.carrier(0), phone)
    await case.refer(transferor, slot)
    await expect("the call to be parked", lambda: transferor.ended_at)
    await case.checkpoint()
    await case.talk(case.dial(colleague, slot), parked)


async def pick_up(case: Case, is_from_carrier: bool) -> None:
    phone, colleague = await case.phone(1), await case.phone(2)
    origin = case.carrier(0) if is_from_carrier else await case.phone(0)
    caller, callee = case.dial(origin, phone.user), await case.ringing(phone)
    await case.checkpoint()
    pickup = case.dial(colleague, PICKUP_PREFIX + phone.user)
    replacement = await case.ringing(colleague if is_from_carrier else origin)
    await expect("a CANCEL at the called phone", lambda: callee.end_cause == "CANCEL")
    await case.talk(caller if is_from_carrier else pickup, replacement)


async def busy_lamp(case: Case) -> None:
    phone, watcher = await case.phone(1), await case.phone(2)

    async def expect_state(state: str) -> None:
        await expect(f"the BLF state {state}", lambda: watcher.blf_state == state)

    await case.request("SUBSCRIBE", partial(watcher.subscribe, phone.user))
    await expect_state("terminated")
    await case.checkpoint()
    caller, callee = case.dial(case.carrier(0), phone.user), await case.ringing(phone)
    await expect_state("early")
    await case.answer(callee)
    await expect_state("confirmed")
    await case.talk(caller, callee)
    await expect_state("terminated")


async def limit(case: Case) -> None:
    desk = await case.phone(0)
    softphone = await case.phone(1, desk.user)
    first, second = await case.connect(desk), await case.connect(softphone)
    await case.checkpoint()
    third = case.dial(desk, case.new_number())
    await expect("486 for the third call", lambda: third.invite_final_status == 486)
    await case.talk(*second)
    await Sleep(REPLICATION_S)
    await case.talk(*await case.connect(desk))
    await case.talk(*first)


async def push(case: Case) -> None:
    app = case.new_phone(1)
    parameters = f";pn-provider=fcm;pn-param=project;pn-prid=token{app.user[1:]}"
    app.set_contact_parameters(parameters)
    await case.register(app)
    app.is_offline = True
    caller = case.dial(case.carrier(0), app.user)
    await expect("a push notification", lambda: case.deployment.was_pushed(f"token{app.user[1:]}"))
    await case.checkpoint()
    woken = case.new_phone(2, app.user)
    woken.set_contact_parameters(parameters)
    await case.register(woken)
    await case.talk(caller, await case.answer(await case.ringing(woken)))


async def provision(case: Case) -> None:
    phone = case.new_phone(1, case.new_number(SUBSCRIBER_PREFIX + "9"))

    async def change_user(method: str, body: object, status: int) -> None:
        node = case.deployment.serving[case.places[0]]
        if (result := await case.deployment.call_api(node, method, f"users/{phone.user}@{DOMAIN}", body)) != status:
            raise Failure(f"{method} got {result}")
        await Sleep(_PROVISIONING_S)

    await change_user("PUT", {"password": PASSWORD}, 201)
    await case.checkpoint()
    await case.register(phone)
    await change_user("DELETE", None, 204)
    await case.register(phone, 401)


async def hang_up_unseen(case: Case, headers: str = "") -> None:
    """Two of three calls end while their nodes are down. They are not billed for that, and free their channels."""
    phone = await case.phone(0)
    ended, surviving = await case.connect(phone, None, headers), await case.connect(phone, None, headers)
    local = await case.connect(await case.phone(0), await case.phone(0), headers)
    await Sleep(5)
    await case.checkpoint()
    for leg in (*ended, *local):
        leg.end("lost BYE")
    case.deployment.gateways["south"].lost_call_ids.add(ended[1].call_id)
    deployment = case.deployment
    await expect("the nodes to return", lambda: deployment.is_serving(deployment.serving[phone.place]), 200)
    await Sleep(8)
    await case.talk(*await case.connect(case.new_phone(1, phone.user)))
    await case.talk(*surviving)


SCENARIOS: Final = {
    "register": Scenario("Registration, NAT keepalives", 2, "binding", register),
    "two-servers": Scenario(
        "One phone with several flows", 2, "flows", partial(register_everywhere, uses_outbound=False)
    ),
    "outbound": Scenario("One phone with several flows", 2, "flows", partial(register_everywhere, uses_outbound=True)),
    "trunk": Scenario("Registration with carriers", 1, "binding", register_at_carrier),
    "call": Scenario("Calls, hold, CDRs", 2, "call", call),
    "fork": Scenario("Parallel forking", 3, "call setup", fork),
    "voicemail": Scenario("Voicemail on no answer", 2, "call setup", voicemail),
    "302": Scenario("Call forwarding by 302", 2, "call setup", forward),
    "blind": Scenario("Blind transfer", 3, "call", transfer_blind),
    "blind-out": Scenario("Blind transfer", 2, "call", transfer_blind),
    "attended": Scenario("Attended transfer", 3, "call", transfer_attended),
    "attended-out": Scenario("Attended transfer", 2, "call", transfer_attended),
    "semi-attended": Scenario("Attended transfer", 2, "call", partial(transfer_attended, is_answered=False)),
    "park": Scenario("Park and retrieve", 3, "call", park),
    "pickup": Scenario("Call pickup", 3, "call setup", partial(pick_up, is_from_carrier=False), user_count=3),
    "pickup-in": Scenario("Call pickup", 3, "call setup", partial(pick_up, is_from_carrier=True)),
    "blf": Scenario("BLF", 3, "subscription", busy_lamp),
    "limit": Scenario("Concurrent call limits", 2, "call", limit),
    "push": Scenario("Push notifications", 3, "push", push),
    "rest": Scenario("REST provisioning", 2, "user", provision, needs_real_processes=True),
    "unseen-end": Scenario("Billing of a call that ends during an outage", 2, "outage", hang_up_unseen, user_count=3),
    "unseen-end-no-pings": Scenario(
        "Billing of a call that ends during an outage",
        2,
        "outage",
        partial(hang_up_unseen, headers=f"{NO_PINGS_HEADER}: yes\r\n"),
        user_count=3,
    ),
}

"""The simulated calls whose outcomes are later compared with the CDRs: their kinds, and what each party does.

The numbers and addresses are those of docs/provider.md. Every call has its own phones and dials its
own number, which identifies it in the CDRs and at the carriers.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import repeat
from typing import Final, NamedTuple

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import DOMAIN, TIMEOUT_PSEUDO_STATUS, Address, Leg, UserAgent
from loadtests.reliability.ledger.habits import Habit
from loadtests.reliability.ledger.scheduler import Scheduler
from loadtests.reliability.ledger.tariffs import Decks
from loadtests.reliability.ledger.tenant import (
    HUNT_GROUP_PREFIX,
    MAIN_NUMBER,
    RING_GROUP_PREFIX,
    TENANT_DOMAIN,
    USER_PREFIX,
    list_mobiles,
    name_extension,
)

VIRTUAL_IP: Final = "192.0.2.100"
PHONES_IP: Final = "198.51.100.1"
GATEWAY_IP_BY_ROLE: Final = {"north": "203.0.113.1", "south": "203.0.113.2", "box": "192.0.2.20"}
SUBSCRIBER_PREFIX, LANDLINE_PREFIX, MOBILE_PREFIX = "+4930555", "+4940777", "+4917777"
_FIRST_PHONE_PORT: Final = 10_000
_NO_FINAL_RESPONSE: Final = 0  # as a final status: the callee lets it ring
WAIT_TIMEOUT_S: Final = 70.0  # after this, a caller cancels a call that should have been answered
_HABIT_TALK_S: Final = 20.0  # long enough for the server to find a silence and name its cause
HIDE_TOPOLOGY_HEADER: Final = "X-Hide"  # asks the policy for topology hiding
_DIALLED_NUMBER_PATTERN: Final = re.compile(r"sip:(\+\d+)@")


class CallScenario(NamedTuple):
    """A kind of test call, with the result that it is expected to have."""

    weight: int
    dialled_number_prefix: str  # of the dialled number
    callee_response_status: int  # how the phone or the carrier responds
    roles_allowed_to_answer: tuple[str, ...]  # the roles that may answer; empty if the call fails
    is_from_carrier: bool = False  # the caller is a carrier
    unanswered_status: int = 487  # what the caller gets if the callee lets it ring
    forwarding_phone_status: int | None = None  # how a phone responds, if it differs from the carrier


CARRIERS: Final = ("north", "south")
CALL_SCENARIOS: Final = {
    "local": CallScenario(4, SUBSCRIBER_PREFIX, 200, ("phone",)),
    "incoming": CallScenario(3, SUBSCRIBER_PREFIX, 200, ("phone",), is_from_carrier=True),
    "outgoing": CallScenario(5, LANDLINE_PREFIX, 200, CARRIERS),
    "mobile": CallScenario(1, MOBILE_PREFIX, 200, ("south",)),
    "overflow": CallScenario(2, LANDLINE_PREFIX, 200, ("south",)),  # north responds 503
    "outgoing busy": CallScenario(1, LANDLINE_PREFIX, 486, ()),
    "busy": CallScenario(1, SUBSCRIBER_PREFIX, 486, ("box",)),
    "unanswered": CallScenario(2, SUBSCRIBER_PREFIX, _NO_FINAL_RESPONSE, ("box",)),
    "cancelled": CallScenario(2, SUBSCRIBER_PREFIX, _NO_FINAL_RESPONSE, ()),
    "outgoing cancelled": CallScenario(2, LANDLINE_PREFIX, _NO_FINAL_RESPONSE, ()),
    "transferred": CallScenario(3, SUBSCRIBER_PREFIX, 200, ("phone",), is_from_carrier=True),
    # the callee loses power during the call
    "dead": CallScenario(1, SUBSCRIBER_PREFIX, 200, ("phone",)),
    "transfer to phone": CallScenario(0, SUBSCRIBER_PREFIX, 200, ("phone",)),
    "transfer to carrier": CallScenario(0, LANDLINE_PREFIX, 200, CARRIERS),
    "rung out": CallScenario(0, SUBSCRIBER_PREFIX, _NO_FINAL_RESPONSE, (), unanswered_status=408),  # without voicemail
}
# The users with these prefixes forward their calls, each to a number of its own: the setting, and the target's prefix.
_FORWARDING_BY_PREFIX: Final = {
    f"{SUBSCRIBER_PREFIX}9": ("forward_always", MOBILE_PREFIX),
    f"{SUBSCRIBER_PREFIX}8": ("forward_busy", LANDLINE_PREFIX),
    f"{SUBSCRIBER_PREFIX}7": ("forward_no_answer", MOBILE_PREFIX),
    f"{SUBSCRIBER_PREFIX}6": ("forward_always", "+4990077"),
}
FORWARDING_PREFIXES: Final = tuple(_FORWARDING_BY_PREFIX)
_ALWAYS, _BUSY, _NO_ANSWER, _BARRED = FORWARDING_PREFIXES
FORWARDING_SCENARIOS: Final = {
    "forwarded": CallScenario(2, _ALWAYS, 200, ("south",), is_from_carrier=True),
    "forwarded when busy": CallScenario(2, _BUSY, 200, CARRIERS, forwarding_phone_status=486),
    "forwarded after ringing": CallScenario(
        2, _NO_ANSWER, 200, ("south",), is_from_carrier=True, forwarding_phone_status=_NO_FINAL_RESPONSE
    ),
    "forward fails": CallScenario(1, _ALWAYS, 486, ("box",)),
    "forward barred": CallScenario(1, _BARRED, 200, ("box",)),
}
# Phones and mobiles ring. Only the last member of a group answers, so a hunt group has to pass the first.
BUSINESS_SCENARIOS: Final = {
    "mobile answers": CallScenario(2, USER_PREFIX, 200, CARRIERS),
    "mobile after overflow": CallScenario(1, USER_PREFIX, 200, ("south",)),  # north responds 503
    "phone beats mobile": CallScenario(2, USER_PREFIX, 200, ("phone",)),
    "mobile unanswered": CallScenario(1, USER_PREFIX, _NO_FINAL_RESPONSE, ("box",)),
    "group cancelled": CallScenario(1, RING_GROUP_PREFIX, _NO_FINAL_RESPONSE, ()),
    "group phone": CallScenario(2, RING_GROUP_PREFIX, 200, ("phone",), is_from_carrier=True),
    "group mobile": CallScenario(2, RING_GROUP_PREFIX, 200, ("south",), is_from_carrier=True),
    "hunt phone": CallScenario(1, HUNT_GROUP_PREFIX, 200, ("phone",)),
    "hunt mobile": CallScenario(1, HUNT_GROUP_PREFIX, 200, ("south",), is_from_carrier=True),
    "from extension": CallScenario(1, LANDLINE_PREFIX, 200, CARRIERS),
}
SERVICE_SCENARIOS: Final = FORWARDING_SCENARIOS | BUSINESS_SCENARIOS  # the basic provider policy cannot route them
ALL_SCENARIOS: Final = CALL_SCENARIOS | SERVICE_SCENARIOS
ALL_SCENARIOS["suspended"] = CallScenario(0, LANDLINE_PREFIX, 403, ())  # the caller is; see trunks.py
ALL_SCENARIOS["pbx busy"] = CallScenario(0, SUBSCRIBER_PREFIX, 486, ())  # a PBX has its own voicemail
ALL_SCENARIOS["dialler"] = CallScenario(0, "", 200, CARRIERS)  # unless the cap is reached; see dialler.py
ALL_SCENARIOS["dialler overflow"] = CallScenario(0, "", 200, ("south",))
STOLEN_PREFIX: Final = f"{SUBSCRIBER_PREFIX}5"  # of the users whose password a dialler has
STOLEN_CAP_CENTS: Final = 100


def settings_of_user(number: str) -> dict[str, object]:
    """Return the settings that a user needs for `FORWARDING_SCENARIOS` or for a dialler; other users have none."""
    prefix, serial = number[:-5], number[-5:]
    if prefix == STOLEN_PREFIX:
        return {"daily_cents": STOLEN_CAP_CENTS, "call_limit": 30}
    if prefix not in _FORWARDING_BY_PREFIX:
        return {}
    setting, target_prefix = _FORWARDING_BY_PREFIX[prefix]
    return {setting: target_prefix + serial} | ({"ring_seconds": 5} if prefix == _NO_ANSWER else {})


@dataclass(eq=False)
class Call:
    """One test call: its planned course, and what its caller and callees observed."""

    scenario_name: str
    dialled_number: str
    hides_topology: bool
    ring_s: float
    talk_s: float
    began_at: float
    billed_user: str = ""  # the AoR to which it is billed unless it is forwarded; empty for a carrier's call
    habit: Habit = Habit.NONE  # of the caller
    caller: Leg | None = None  # None until it is dialled, and for a transfer's new call
    callees: list[Leg] = field(default_factory=list)
    transfer_target_call: Call | None = None  # the call to the transfer target
    call_before_transfer: Call | None = None  # the call that was transferred
    cancelled_at: float = 0.0
    transferred_at: float = 0.0  # when the REFER was sent
    held_at: float = 0.0  # when a party sent a re-INVITE
    hung_up_at: float = 0.0  # when a party ended the call on purpose, or lost power
    problems: list[str] = field(default_factory=list)

    @property
    def is_from_dialler(self) -> bool:
        """True if a spending cap may reject the call, or end it at any time."""
        return self.scenario_name.startswith("dialler")

    @property
    def carrier_number(self) -> str:
        """The number that a carrier must get: the target of the callee's forwarding, or else the dialled one."""
        return str(next(iter(settings_of_user(self.dialled_number).values()), self.dialled_number))

    @property
    def mobiles(self) -> dict[str, str]:
        """The numbers that ring beside the called phones, by their users' names."""
        return list_mobiles(self.dialled_number)

    @property
    def forwarding_users(self) -> list[str]:
        """The AoRs of the users who may forward the call to a carrier."""
        if self.scenario_name in FORWARDING_SCENARIOS:
            return [f"{self.dialled_number}@{DOMAIN}"]
        return [f"{user}@{TENANT_DOMAIN}" for user in self.mobiles]

    def find_user_of(self, callee: Leg) -> str:
        """Return the name of the user whose phone or mobile a leg is; empty for any other leg."""
        owners = (user for user, mobile in self.mobiles.items() if mobile == callee.called_number)
        return callee.agent.user if callee.agent.role == "phone" else next(owners, "")

    def find_payer(self, callee: Leg | None) -> str:
        """Return the AoR that must pay if `callee` has answered, or with None if none has; empty if no user must."""
        if callee is None or callee.agent.role not in CARRIERS or not self.forwarding_users:
            return self.billed_user
        return f"{self.find_user_of(callee)}@{TENANT_DOMAIN}" if self.mobiles else self.forwarding_users[0]

    def find_number(self, callee: Leg) -> str:
        """Return the number that the CDR must have if a gateway's leg has answered."""
        if callee.agent.role == "box":
            return self.dialled_number
        return self.mobiles.get(self.find_user_of(callee), self.carrier_number)

    @property
    def legs(self) -> list[Leg]:
        """The callees' legs, and the caller's if there is one."""
        return [*self.callees, *filter(None, [self.caller])]

    @property
    def answered_legs(self) -> list[Leg]:
        """The callees' legs that sent a 2xx."""
        return [leg for leg in self.callees if leg.invite_final_status == 200]

    @property
    def has_ended(self) -> bool:
        """True once all legs of the call have ended and no BYE is still awaiting its response."""
        has_started = self.caller is not None or self.call_before_transfer is not None or bool(self.problems)
        return has_started and all(
            leg.ended_at and (leg.bye_completed_at or leg.end_cause != "own BYE") for leg in self.legs
        )


class SimulatedTraffic:
    """The simulated phones, two carriers and voicemail server, and a record of all their calls."""

    def __init__(self, scheduler: Scheduler, send: Callable[[UserAgent, bytes], object], seed: int) -> None:
        self.scheduler, self._send = scheduler, send
        self._random = random.Random(seed)
        self.calls: dict[str, Call] = {}  # by dialled number
        self.habits: Iterator[Habit] = repeat(Habit.NONE)  # of the callers that get an answer and stay with it
        self.default_scenarios = [*CALL_SCENARIOS]
        self.decks: Decks = {}  # those that the nodes have; without any, the costs are not audited
        self.agents: dict[Address, UserAgent] = {}
        self._call_by_phone: dict[UserAgent, Call] = {}
        self.on_new_agent: Callable[[UserAgent], object] = lambda _: None
        self._last_phone_number_suffix = 0
        self.gateways = {
            role: self._add_agent(role, f"+498900{index}", (host, 5060))
            for index, (role, host) in enumerate(GATEWAY_IP_BY_ROLE.items())
        }
        self.gateways["north"].requires_auth_for_calls = True

    def find_call_by_dialled_uri(self, uri: str) -> Call | None:
        """Return the test call that dialled the number in `uri`, or None if there is none."""
        match = _DIALLED_NUMBER_PATTERN.search(uri)
        return self.calls.get(match[1]) if match else None

    def find_call_of_message(self, agent: UserAgent, data: bytes) -> Call | None:
        """Return the test call to which a simulated user agent's message belongs; for a transferred
        call, return the original call.
        """
        if agent in self._call_by_phone:
            return self._call_by_phone[agent]
        for number in _DIALLED_NUMBER_PATTERN.findall(data.decode()):
            if call := self.calls.get(number):
                return call.call_before_transfer or call
        return None

    def start_call(self, scenario_names: list[str] | None = None, topology_hiding_fraction: float = 0.25) -> Call:
        """Start a new test call: register its phones and then dial.

        Its scenario is chosen at random from `scenario_names`, by default from
        `default_scenarios`. It uses topology hiding with the probability `topology_hiding_fraction`.
        """
        names = scenario_names or self.default_scenarios
        kind = self._random.choices(names, [ALL_SCENARIOS[item].weight for item in names])[0]
        call = self.plan_call(kind, self._random.random() < topology_hiding_fraction)
        if ALL_SCENARIOS[kind].roles_allowed_to_answer and kind not in ("transferred", "dead"):
            call.habit = next(self.habits)
        if kind == "transferred":
            target = self._random.choice(("transfer to phone", "transfer to carrier"))
            call.transfer_target_call = self.plan_call(target, hides_topology=False)
            call.transfer_target_call.call_before_transfer = call
            call.transfer_target_call.billed_user = f"{call.dialled_number}@{DOMAIN}"
        caller = self._add_caller(call)
        phones = [
            self._add_phone(call, item.dialled_number)
            for item in (call, call.transfer_target_call)
            if item is not None and item.dialled_number.startswith(SUBSCRIBER_PREFIX)
        ]
        phones += [self._add_tenant_phone(call, user) for user in call.mobiles]
        self._register_then_dial(call, caller, phones)
        return call

    def add_shared_phone(self, user: str) -> UserAgent:
        """Return a new phone for any number of calls by `dial_from`."""
        return self._add_agent("phone", user, (PHONES_IP, _FIRST_PHONE_PORT + len(self.agents)))

    def dial_from(self, phone: UserAgent, call: Call) -> None:
        """Start a call that has a number of its own, from a phone that is not registered."""
        call.billed_user = f"{phone.user}@{phone.domain}"
        self.calls[call.dialled_number] = call
        self._dial(call, phone)

    def _add_caller(self, call: Call) -> UserAgent:
        if ALL_SCENARIOS[call.scenario_name].is_from_carrier:
            # A user agent cannot be the caller and the callee of one call.
            return self.gateways["north" if call.forwarding_users else self._random.choice(CARRIERS)]
        if call.scenario_name == "from extension":
            caller = self._add_tenant_phone(call, name_extension(1, call.dialled_number))
        else:
            caller = self._add_phone(call, self._new_phone_number(SUBSCRIBER_PREFIX))
        call.billed_user = f"{caller.user}@{caller.domain}"
        return caller

    def _add_tenant_phone(self, call: Call, user: str) -> UserAgent:
        phone = self._add_phone(call, user)
        phone.domain = TENANT_DOMAIN
        return phone

    def _new_phone_number(self, prefix: str) -> str:
        self._last_phone_number_suffix += 1
        return f"{prefix}{self._last_phone_number_suffix:05}"

    def plan_call(self, kind: str, hides_topology: bool) -> Call:
        """Return a call that has a new number, which the callees will accept."""
        number, uniform = (self._new_phone_number(ALL_SCENARIOS[kind].dialled_number_prefix), self._random.uniform)
        call = Call(kind, number, hides_topology, uniform(0.3, 6), uniform(1, 14), self.scheduler.now)
        self.calls[number] = call
        return call

    def _add_agent(self, role: str, user: str, address: Address) -> UserAgent:
        agent = self.agents[address] = UserAgent(role, user, address, self.scheduler, self._send)
        agent.on_incoming_call = self._on_incoming_call
        self.on_new_agent(agent)
        return agent

    def _add_phone(self, call: Call, user: str) -> UserAgent:
        phone = self.add_shared_phone(user)
        self._call_by_phone[phone] = call
        return phone

    def _register_then_dial(self, call: Call, caller: UserAgent, phones: list[UserAgent]) -> None:
        def on_response(status: int, _: ReceivedSipMessage | None) -> None:
            if status == 200:
                self._register_then_dial(call, caller, phones[1:])
            elif status >= 300 or status == TIMEOUT_PSEUDO_STATUS:
                call.problems.append(f"REGISTER got {status}")

        if phones:
            phones[0].register(on_response)
        else:
            self.scheduler.call_later(0.3, self._dial, call, caller)

    # -- The caller --------------------------------------------------------------------------------

    def _dial(self, call: Call, caller: UserAgent) -> None:
        host = caller.domain if caller.role == "phone" else VIRTUAL_IP
        headers = f"{HIDE_TOPOLOGY_HEADER}: yes\r\n" * call.hides_topology
        call.caller = caller.dial(call.dialled_number, host, headers, call.habit)
        call.caller.on_event = partial(self._on_caller_event, call, call.caller)
        self.scheduler.call_later(WAIT_TIMEOUT_S, self._cancel_if_unanswered, call, call.caller)

    def _on_caller_event(self, call: Call, leg: Leg, event: str) -> None:
        if event == "ringing" and "cancelled" in call.scenario_name:
            self.scheduler.call_later(call.ring_s, self._cancel, call, leg)
        elif event == "answered" and call.cancelled_at:
            self._hang_up(call, leg)
        elif event == "answered":
            self.scheduler.call_later(call.talk_s / 2, self._run_mid_call_actions, call, leg)

    def _cancel(self, call: Call, leg: Leg) -> None:
        if not leg.invite_final_status and not call.cancelled_at:
            call.cancelled_at = self.scheduler.now
            leg.agent.cancel(leg)

    def _cancel_if_unanswered(self, call: Call, leg: Leg) -> None:
        if not leg.invite_final_status:
            call.problems.append("the caller got no final response")
            self._cancel(call, leg)
            self.scheduler.call_later(5.0, leg.end, "CANCEL")

    def _run_mid_call_actions(self, call: Call, caller: Leg) -> None:
        """Perform the action planned for an established test call, such as hold or transfer, and
        schedule its hang-up.
        """
        callee = next((leg for leg in call.answered_legs if leg.is_up), None)
        if not caller.is_up or callee is None:
            self._hang_up(call, caller)
        elif not callee.first_acked_at:  # a callee may send no request before the ACK
            self.scheduler.call_later(1.0, self._run_mid_call_actions, call, caller)
        elif call.scenario_name == "dead" and callee.agent.role == "phone":
            call.hung_up_at, callee.agent.is_offline = self.scheduler.now, True
            callee.end("power failure")
        elif call.transfer_target_call is not None:
            self._transfer(call, caller, callee)
        elif call.habit is not Habit.NONE:
            self.scheduler.call_later(_HABIT_TALK_S, self._hang_up, call, self._random.choice((caller, callee)))
        else:
            leg = self._random.choice((caller, callee))
            end = partial(self.scheduler.call_later, call.talk_s / 2, self._hang_up, call, leg)
            if self._random.random() < 0.3:
                self._hold(call, self._random.choice((caller, callee)), end)
            else:
                end()

    def _hold(self, call: Call, leg: Leg, on_done: Callable[[], object]) -> None:
        def on_final(status: int) -> None:
            if status != 200:
                call.problems.append(f"a re-INVITE got {status}")
            on_done()

        call.held_at = self.scheduler.now
        leg.agent.reinvite(leg, on_final)

    def _transfer(self, call: Call, transferee: Leg, transferor: Leg) -> None:
        def on_response(status: int, _: ReceivedSipMessage | None) -> None:
            if status >= 300 or status == TIMEOUT_PSEUDO_STATUS:
                call.problems.append(f"REFER got {status}")
                self._hang_up(call, transferee)

        def on_event(event: str) -> None:
            if event in ("transferred", "ended"):
                self.scheduler.call_later(call.talk_s / 2, self._end_transferred, call, transferee)

        assert call.transfer_target_call is not None
        if transferor.agent.role != "phone":  # voicemail has answered instead, and its address pays
            call.transfer_target_call.billed_user = ""
        transferor.on_event, call.transferred_at = on_event, self.scheduler.now
        refer_to = f"Refer-To: <sip:{call.transfer_target_call.dialled_number}@{DOMAIN}>\r\n"
        transferor.agent.send_request(transferor, "REFER", on_response, refer_to)
        self.scheduler.call_later(WAIT_TIMEOUT_S, self._hang_up, call, transferee)

    def _end_transferred(self, call: Call, transferee: Leg) -> None:
        assert call.transfer_target_call is not None
        targets = [leg for leg in call.transfer_target_call.answered_legs if leg.first_acked_at]
        self._hang_up(call, self._random.choice([transferee, *targets]))

    def _hang_up(self, call: Call, leg: Leg) -> None:
        if leg.is_up and not call.hung_up_at:
            call.hung_up_at = self.scheduler.now
            leg.agent.hang_up(leg)

    # -- The callee --------------------------------------------------------------------------------

    def _on_incoming_call(self, leg: Leg, invite: ReceivedSipMessage) -> None:
        agent, call_later = leg.agent, self.scheduler.call_later
        call = self.find_call_by_dialled_uri(invite.get("to"))
        if call is None:
            agent.send_final_response(leg, 404)
            return
        call.callees.append(leg)
        if call.scenario_name == "suspended":
            call.problems.append(f"{agent.role} got a suspended customer's call")
        scenario = ALL_SCENARIOS[call.scenario_name]
        status = scenario.callee_response_status
        if agent.role == "phone" and scenario.forwarding_phone_status is not None:
            status = scenario.forwarding_phone_status
        elif agent.role != "phone" and call.scenario_name in FORWARDING_SCENARIOS:
            call.problems += _find_faults_of_forward(call, agent.role, invite)
        elif agent.role != "phone" and call.scenario_name in BUSINESS_SCENARIOS:
            call.problems += _find_faults_of_business_call(call, leg, invite)
        if call.mobiles and not _is_chosen_to_answer(call, leg):
            status = _NO_FINAL_RESPONSE
        if agent.role == "box":
            call_later(0.2, agent.send_final_response, leg, 200)
        elif agent.role == "north" and "overflow" in call.scenario_name:
            call_later(call.ring_s / 4, agent.send_final_response, leg, 503)
        else:
            call_later(0.05 if agent.role == "phone" else call.ring_s / 5, agent.send_180_ringing, leg)
            if status:
                call_later(call.ring_s, agent.send_final_response, leg, status)


def _find_faults_of_forward(call: Call, role: str, invite: ReceivedSipMessage) -> Iterator[str]:
    """Yield what is wrong with the INVITE that a forwarded call sends to a carrier or to voicemail."""
    assert call.caller is not None
    if not invite.uri.startswith(f"sip:{call.dialled_number if role == 'box' else call.carrier_number}@"):
        yield f"{role} got a call to {invite.uri}"
    if f"sip:{call.caller.agent.user}@" not in invite.get("from"):
        yield f"{role} got the caller ID {invite.get('from')}"
    if not invite.get("diversion").startswith(f"<sip:{call.dialled_number}@"):
        yield f"{role} got the Diversion {invite.get('diversion')}"
    if role != "box" and call.scenario_name == "forward barred":
        yield f"{role} got a barred call"


def _is_chosen_to_answer(call: Call, callee: Leg) -> bool:
    roles = ALL_SCENARIOS[call.scenario_name].roles_allowed_to_answer
    return callee.agent.role in roles and call.find_user_of(callee) == [*call.mobiles][-1]


def _find_faults_of_business_call(call: Call, callee: Leg, invite: ReceivedSipMessage) -> Iterator[str]:
    """Yield what is wrong with the INVITE that a call of the tenant sends to a carrier or to voicemail."""
    assert call.caller is not None
    role, caller = callee.agent.role, call.caller.agent
    if callee.called_number != call.find_number(callee) or (
        call.mobiles and role != "box" and not call.find_user_of(callee)
    ):
        yield f"{role} got a call to {invite.uri}"
    if f"sip:{caller.user if call.mobiles else MAIN_NUMBER}@" not in invite.get("from"):
        yield f"{role} got the caller ID {invite.get('from')}"
    diverter = call.dialled_number if role == "box" or call.dialled_number in call.mobiles else MAIN_NUMBER
    if call.mobiles and not invite.get("diversion").startswith(f"<sip:{diverter}@{TENANT_DOMAIN}>"):
        yield f"{role} got the Diversion {invite.get('diversion')}"

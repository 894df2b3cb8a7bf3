"""Tests that each rejection automatically records who rejected and with which reason phrase."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import sipherd
from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.billing.cdr_fields import CallDetailRecord
from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.limits.counters import SHM_COLUMN_BY_COUNTER_NAME
from proxy.shm.history import EventKind, HistoryEvent
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.bench import fill_pending_slots, malformed_target, with_policy
from tests.support.calls.world import World, address
from tests.support.decorated_policies import invite_handler, write_policy
from workers.settings.storage import DialogSettings

EXAMPLES = Path(__file__).parents[3] / "conf" / "examples"
DEFAULT_POLICY = EXAMPLES.parent / "routing.py"
ALICE, BOB = address("192.0.2.1:5060"), "sip:bob@example.com"
REJECTION_COUNTER_PREFIX = "sipherd:refusals_"
CARRIERS = {
    "carriers": {
        "order": "listed",
        "members": {
            "north": {"uri": "sip:192.0.2.50", "prefix": "00", "strip": 1},
            "south": {"uri": "sip:192.0.2.51", "prefix": "00", "strip": 1, "calls": 1},
        },
    }
}


def records(kit: PolicyKit) -> list[CallDetailRecord]:
    """Return the CDRs of all calls, ordered by start time."""
    table = kit.world.worker.dialog_tracker.store.table
    cdrs = [build_cdr(decode_dialog_record(key, payload)) for key, payload in table.scan(0, 100)[0]]
    return sorted(cdrs, key=lambda one: float(str(one["start"])))


def rejection_fields(kit: PolicyKit) -> tuple[Any, ...]:
    """Return code, refused_by, phrase, hung_up and gateways from the last call's CDR."""
    last = records(kit)[-1]
    kit.advance(1)  # so that the next call starts later
    return tuple(last[name] for name in ("code", "refused_by", "phrase", "hung_up", "gateways"))


def rejection_counts(kit: PolicyKit) -> dict[str, int]:
    """Return the rejection counters that are not 0."""
    counters = kit.world.worker.counters
    counts = {name: counters.get(column) for name, column in SHM_COLUMN_BY_COUNTER_NAME.items()}
    return {
        name.removeprefix(REJECTION_COUNTER_PREFIX): n
        for name, n in counts.items()
        if n and REJECTION_COUNTER_PREFIX in name
    }


def kit_with_policy(tmp_path: Path, body: str, **options: Any) -> PolicyKit:
    return with_policy(tmp_path, body, profiles=["caller"], **options)


def test_cdr_has_gateway_and_reason_phrase_of_carrier_rejection():
    kit = PolicyKit(EXAMPLES / "two_carriers.py", users={"alice": "pw"}, gateways=CARRIERS)
    sent = kit.request("INVITE", "sip:+4930123@example.com", password="pw")
    sent = kit.answer(sent[-1], 503)
    kit.answer(sent[-1], 403, "Destination not allowed")
    assert rejection_fields(kit) == (*(403, "gateway south", "Destination not allowed", "callee"), "north south")
    assert records(kit)[-1]["number"] == "004930123"


def test_cdr_of_answered_call_has_gateway_and_number():
    kit = PolicyKit(EXAMPLES / "two_carriers.py", users={"alice": "pw"}, gateways=CARRIERS)
    sent = kit.request("INVITE", "sip:+4930123@example.com", password="pw")
    kit.answer(sent[-1], 200)
    assert rejection_fields(kit) == (200, "", "", "proxy", "north")
    assert records(kit)[-1]["number"] == "004930123"


def test_full_or_disabled_gateways_are_recorded_as_no_gateway():
    kit = PolicyKit(EXAMPLES / "two_carriers.py", users={"alice": "pw"}, gateways=CARRIERS)
    kit.gateway("north", enabled=False)
    kit.gateway("south", calls=1)
    kit.request("INVITE", "sip:+4930123@example.com", password="pw")
    assert rejection_fields(kit) == (503, "no gateway", "Service Unavailable", "proxy", "")


def test_rejection_by_another_server_names_that_server():
    kit = PolicyKit(EXAMPLES / "residential.py", profiles=[], users={"alice": "pw"})
    kit.register(BOB, "sip:bob@192.0.2.2:5060")
    sent = kit.request("INVITE", BOB, password="pw")
    sent = kit.answer(sent[-1], 486, "Busy Here")  # the call moves on to the voicemail
    kit.answer(sent[-1], 404, "No mailbox")
    assert rejection_fields(kit)[:4] == (404, "server 192.0.2.20:5060", "No mailbox", "callee")


def test_long_number_and_reason_phrase_are_truncated_in_cdr(tmp_path):
    kit = kit_with_policy(tmp_path, "request.create_dialog()\nrequest.relay()")
    kit.answer(kit.request("INVITE", f"sip:{'1' * 201}@192.0.2.2:7")[-1], 404, "N" * 201)
    assert records(kit)[-1]["number"] == "1" * 200
    assert rejection_fields(kit)[:3] == (404, "server 192.0.2.2:7", "N" * 200)


def test_rejection_causes_phone_no_phone_and_no_answer(tmp_path):
    kit = kit_with_policy(
        tmp_path,
        """
        request.create_dialog()
        phones = request.lookup()
        if not phones:
            request.reply(404, "Who is that?")
            return
        request.relay(phones)
        """,
    )
    kit.register(BOB, "sip:bob@192.0.2.2:5060")
    kit.answer(kit.request("INVITE", BOB)[-1], 486, "Busy Here")
    assert rejection_fields(kit) == (486, "phone", "Busy Here", "callee", "")
    kit.request("INVITE", "sip:nobody@example.com")
    assert rejection_fields(kit) == (404, "no phone", "Who is that?", "proxy", "")
    kit.request("INVITE", BOB)
    kit.advance(200)
    assert rejection_fields(kit)[:4] == (408, "no answer", "", "proxy")
    kit.request("INVITE", BOB)
    kit.hang_up()
    kit.advance(60)
    assert rejection_fields(kit)[3] == "caller"
    assert rejection_counts(kit) == {"phone": 1, "no_phone": 1, "no_answer": 1}


@pytest.mark.parametrize(
    ("check", "cause"),
    [
        ('request.join_profile("caller", "alice", limit=0)', "limit caller"),
        ('request.rate_limit("dear", limit=0)', "pipe dear"),
        ("False", "policy"),
        ("request.lookup()", "policy"),  # an empty lookup does not explain a 486
    ],
)
def test_failed_limit_check_is_recorded_as_rejection_cause(check, cause, tmp_path):
    kit = kit_with_policy(
        tmp_path,
        f"""
        request.create_dialog()
        if not {check}:
            request.reply(486, "Too many calls")
        """,
    )
    kit.request("INVITE", BOB)
    assert rejection_fields(kit) == (486, cause, "Too many calls", "proxy", "")


@pytest.mark.parametrize(("source", "cause"), [("192.0.2.50", "policy_rejection"), ("192.0.2.9", "unknown_domain")])
def test_carrier_that_calls_our_ip_address_has_no_unknown_domain(tmp_path, source, cause):
    kit = kit_with_policy(tmp_path, "request.create_dialog()\nrequest.reply(404)", gateways=CARRIERS)
    kit.request("INVITE", "sip:123@203.0.113.9", source=f"{source}:5060", caller=f"sip:456@{source}")
    assert records(kit)[0]["cause"] == cause


def test_empty_lookup_is_cause_only_of_not_found_statuses(tmp_path):
    body = "request.create_dialog()\nrequest.lookup()\nrequest.reply(int(request.uri.user))"
    kit, causes = kit_with_policy(tmp_path, body), {}
    for status in (403, 404, 410, 480, 486, 600, 604):
        kit.request("INVITE", f"sip:{status}@example.com")
        causes.setdefault(rejection_fields(kit)[1], []).append(status)
    assert causes == {"no phone": [404, 410, 480, 604], "policy": [403, 486, 600]}


def test_policy_error_and_invalid_request_have_distinct_causes(tmp_path):
    kit = kit_with_policy(tmp_path, "request.create_dialog()\nraise ValueError")
    kit.request("INVITE", BOB)
    assert rejection_fields(kit)[:2] == (500, "fault")
    kit = kit_with_policy(tmp_path, "request.create_dialog()\nrequest.relay()")
    kit.request("INVITE", BOB, headers={"Proxy-Require": "telepathy"})
    assert rejection_fields(kit)[:2] == (420, "request")
    track, wait = "request.create_dialog()", "await request.sleep(1)"
    for body in (f"{wait}\n{track}", f"{track}\n{wait}"):
        kit = kit_with_policy(tmp_path, body)
        kit.request("INVITE", BOB)
        kit.hang_up()
        kit.advance(1)
        assert (rejection_fields(kit)[3], rejection_counts(kit)) == ("caller", {}), (
            "a cancelled call is not counted as rejected"
        )
    fill_pending_slots(kit.world.worker.pending_policy_operations)
    kit.request("INVITE", BOB)
    assert (rejection_fields(kit)[:2], rejection_counts(kit)) == ((503, "overload"), {"overload": 1})


def test_last_target_tried_is_recorded_as_rejecting(tmp_path):
    kit = kit_with_policy(
        tmp_path,
        """
        request.create_dialog()
        await request.relay(request.lookup())
        heard = await request.relay("sip:bob@192.0.2.20")
        request.reply(480, f"{heard.status} {heard.response.status}")
        """,
    )
    kit.register(BOB, "sip:bob@192.0.2.2:5060")
    last = kit.answer(kit.request("INVITE", BOB)[-1], 404)[-1]
    response = kit.answer(last, 486)[-1]
    expected = (480, "server 192.0.2.20:5060", "486 486")
    assert (response.line, rejection_fields(kit)[:3]) == ("480 486 486", expected)


def test_cancel_between_two_relays_ends_call_immediately(tmp_path):
    kit = kit_with_policy(tmp_path, "request.create_dialog()\nawait request.relay()\nawait request.sleep(9)")
    kit.answer(kit.request("INVITE", "sip:bob@192.0.2.2")[-1], 486)
    kit.hang_up()
    assert (rejection_fields(kit)[0], rejection_fields(kit)[3]) == (487, "caller")


def test_cdr_of_dropped_call_keeps_dialled_number(tmp_path):
    kit = kit_with_policy(tmp_path, "request.create_dialog()\nawait request.relay()\nrequest.drop()")
    kit.answer(kit.request("INVITE", "sip:49@192.0.2.2")[-1], 486)
    assert records(kit)[-1]["number"] == "49"


def test_in_dialog_rejection_is_not_counted_as_call_rejection(tmp_path):
    kit = kit_with_policy(
        tmp_path,
        """
        request.record_route()
        if request.method == "INFO":
            request.reply(403)
        else:
            request.relay()
        """,
    )
    response = kit.answer(kit.request("INVITE", "sip:bob@192.0.2.2")[-1], 200)[-1]
    assert kit.follow_up(response, "INFO")[-1].message.status == 403
    assert (kit.log, rejection_counts(kit)) == ([], {})


def test_gateway_with_best_response_is_listed_last():
    kit = PolicyKit(EXAMPLES / "two_carriers.py", users={"alice": "pw"}, gateways=CARRIERS)
    kit.request("INVITE", "sip:+4930123@example.com", password="pw")
    kit.answer(kit.advance(4.1)[-1], 503)  # the first gateway's timeout is the better failure
    code, refused_by, *_, gateways = rejection_fields(kit)
    assert (code, refused_by, gateways) == (408, "no answer", "south north")


def test_rejected_reinvite_is_not_a_failed_call():
    kit = PolicyKit(DEFAULT_POLICY)
    kit.register(BOB, "sip:bob@192.0.2.2:5060")
    response = kit.answer(kit.request("INVITE", BOB)[-1], 200)[-1]
    assert kit.answer(kit.follow_up(response, "INVITE")[-1], 488)[-1].message.status == 488
    assert [history_event for history_event in kit.world.worker.log.history_events if history_event.code] == []


def test_route_header_for_another_server_has_its_own_cause(tmp_path):
    kit = PolicyKit(write_policy(tmp_path, invite_handler("request.reply(404)")))
    kit.request("INVITE", BOB, headers={"Route": "<sip:198.51.100.9;lr>"})
    assert [event.cause for event in kit.world.worker.log.history_events] == [b"preloaded_route"]


def test_history_has_calls_and_registers_rejected_by_policy(tmp_path):
    kit = with_policy(tmp_path, 'request.reply(403, "Not you")')
    kit.advance(0.25)
    for method in ("INVITE", "REGISTER", "MESSAGE"):
        kit.request(method, "sip:desk@example.com", to=BOB)
    alice, bob, source = b"alice@example.com", b"bob@example.com", b"192.0.2.1:5060"
    parties_by_kind = {EventKind.CALL: (alice, bob, source, b"kit-1"), EventKind.REFUSED: (bob, b"", source, b"")}
    cause, wall_ms = (b"policy", b"Not you"), kit.world.worker.wall_ms
    expected = [
        HistoryEvent(kind, wall_ms, *names, *cause, code=403, cause=b"policy_rejection")
        for kind, names in parties_by_kind.items()
    ]
    expected[1] = expected[1]._replace(callee_account=bob)
    assert kit.world.worker.log.history_events == expected
    kit = with_policy(tmp_path, "request.save()")  # also a REGISTER that cannot be saved
    kit.request("REGISTER", BOB, headers={"Require": "telepathy"})
    assert [
        (history_event.rejected_by, history_event.code) for history_event in kit.world.worker.log.history_events
    ] == [(b"request", 420)]


@pytest.mark.parametrize(
    ("policy", "expected"),
    [
        ("request.reply(302)", (b"policy", b"", 302)),
        ("request.rate_limit('none', 0); request.reply(407)", (b"pipe none", b"", 407)),
        ("request.relay('sip:49@gone.example.net')", (b"no answer", b"49", 500)),
        ("request.rate_limit('p' * 199, 0); request.reply(403)", (b"pipe " + b"p" * 195, b"", 403)),
        ("request.relay(MALFORMED)", (b"no answer", b"", 500)),
        ("request.relay(); request.reply(403)", (b"no answer", b"bob", 403)),
    ],
)
def test_history_has_rejection_cause_number_and_status(tmp_path, policy, expected):
    kit = with_policy(tmp_path, policy)
    kit.world.script.namespace["MALFORMED"] = malformed_target(b"sip:49@b@c")
    kit.request("INVITE", "sip:bob@192.0.2.2")
    assert [
        (history_event.rejected_by, history_event.number, history_event.code)
        for history_event in kit.world.worker.log.history_events
    ] == [expected]


@pytest.mark.parametrize(
    ("from_address", "account"),
    [("desk@example.com", b"desk@example.com"), ("x@anonymous.invalid", b"alice@example.com")],
)
def test_history_has_gateways_and_account_of_anonymous_caller(tmp_path, from_address, account):
    policy = "if await request.authorize('example.com', check_user=False): await request.relay_to('carriers')"
    kit = with_policy(tmp_path, policy, users={"alice": "pw"}, gateways=CARRIERS)
    kit.world.worker.features[CallTracker] = kit.world.worker.dialog_tracker = None
    sent = kit.request("INVITE", BOB, password="pw", headers={"From": f"<sip:{from_address}>;tag=a"})
    kit.answer(kit.answer(sent[-1], 503)[-1], 404)
    assert [(event.user, event.gateways) for event in kit.world.worker.log.history_events] == [
        (account, b"north south")
    ]


def test_cancel_while_policy_waits_is_not_a_rejection(tmp_path):
    kit = with_policy(tmp_path, "await request.sleep(1); request.relay()")
    kit.request("INVITE", BOB)
    assert [datagram.message.status for datagram in kit.hang_up()] == [200, 487]
    assert rejection_counts(kit) == {}


@pytest.mark.parametrize(("profiles", "times"), [(None, 1), ([], 0)])
def test_failures_of_tracked_calls_are_left_to_timekeeper(profiles, times):
    kit = PolicyKit(DEFAULT_POLICY, profiles=profiles)
    kit.register(BOB, "sip:bob@192.0.2.2:5060")
    wall_ms = kit.world.worker.wall_ms
    kit.answer(kit.request("INVITE", BOB)[-1], 486)
    names = b"alice@example.com", b"bob@example.com", b"192.0.2.1:5060", b"kit-2"
    failed = HistoryEvent(EventKind.CALL, wall_ms, *names, b"phone", b"Answer", code=486, cause=b"busy")
    failed = failed._replace(callee_account=b"bob@example.com")
    assert [history_event for history_event in kit.world.worker.log.history_events if history_event.code] == [
        failed
    ] * times


def test_full_dialog_table_is_counted_as_overload(tmp_path):
    async def policy(request: sipherd.Request) -> None:
        is_first = request.uri.user == "first"
        if request.create_dialog() if is_first else request.join_profile("caller", "alice"):
            request.relay("sip:192.0.2.2")
        else:
            request.reply(503)

    settings = DialogSettings(enabled=True, capacity=20, profiles=("caller",))
    world, alice = World(tmp_path, policy, dialogs=settings), ScriptedPhone("alice", ALICE)
    for name in [*["bob"] * 19, "first", "second"]:  # the last record is reserved for another caller
        sent = world.deliver(alice.request("INVITE", f"sip:{name}@example.com"), ALICE)
    assert sent[-1].message.status == 503
    assert world.count("sipherd:refusals_overload") == 2


def test_policy_gets_503_outcome_when_dialog_table_is_full(tmp_path):
    statuses = []

    async def policy(request: sipherd.Request) -> None:
        request.record_route()
        statuses.append((await request.relay()).status)

    settings = DialogSettings(enabled=True, capacity=20, when_full="refuse")
    world, alice = World(tmp_path, policy, dialogs=settings), ScriptedPhone("alice", ALICE)
    for _ in range(20):  # the last record is reserved for another caller
        sent = world.deliver(alice.request("INVITE", "sip:bob@192.0.2.2"), ALICE)
    assert (statuses, sent[-1].message.status, sent[-1].header("Retry-After")) == ([503], 503, "5")


def test_481_has_no_retry_after(tmp_path):
    kit = with_policy(tmp_path, "await request.relay_to('carriers')", gateways=CARRIERS)
    (response,) = kit.request("BYE", BOB, headers={"To": f"<{BOB}>;tag=b"})
    assert (response.message.status, response.header("Retry-After")) == (481, None)


def test_unroutable_request_with_privacy_is_not_a_policy_error(tmp_path):
    kit, headers = (with_policy(tmp_path, "request.relay()"), {"To": f"<{BOB}>;tag=b", "Privacy": "id"})
    (response,) = kit.request("BYE", "sip:bob@192.0.2.2;transport=sctp", headers=headers)
    assert (response.message.status, kit.count("sipherd:policy_errors")) == (500, 0)


def test_483_is_attributed_to_the_request(tmp_path):
    kit = with_policy(tmp_path, "request.relay()")
    kit.request("INVITE", "sip:bob@192.0.2.2", headers={"Max-Forwards": "0"})
    assert [
        (history_event.rejected_by, history_event.code) for history_event in kit.world.worker.log.history_events
    ] == [(b"request", 483)]

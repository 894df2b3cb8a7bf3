"""Tests for dialog tracking: which requests create a dialog, and locally generated requests."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

import sipherd
from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.core.reject_reasons import MAX_CDR_FIELD_BYTES
from proxy.dialog.encoding.layout import FLAG_BYE_TO_CALLEE_PENDING, LEG_FLAG_CALLEE_IS_EXTERNAL
from proxy.dialog.legs.local_requests import HeadersAndBody
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.timers.deadlines import OPTIONS_PING_FLAGS
from proxy.features.uac.byes import DIALOG_VARIABLE_FOR_BYE_HEADERS
from proxy.features.uac.dialog_client import DialogRequest
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.sip.message import parse
from tests.support.calls.bench import records, with_policy
from tests.support.calls.dialog_views import view_of
from tests.support.calls.flow import Flow
from tests.support.calls.world import World, address
from workers.settings.storage import DialogSettings


@pytest.mark.parametrize(
    ("work", "method", "tracked"),
    [
        ("request.record_route()", "INVITE", 1),
        ("request.record_route()", "SUBSCRIBE", 0),
        ("pass", "INVITE", 0),  # without Record-Route the BYE bypasses the proxy
    ],
)
def test_which_requests_create_a_dialog(tmp_path: Path, work: str, method: str, tracked: int) -> None:
    kit = with_policy(tmp_path, f"{work}\nrequest.relay()", profiles=[])
    kit.request(method, "sip:bob@192.0.2.2")
    assert len(records(kit.world.dialog_table)) == tracked


@pytest.mark.parametrize(("method", "tag"), [("MESSAGE", ""), ("INVITE", "west")])
def test_invalid_create_dialog_yields_500_and_no_record(tmp_path: Path, method: str, tag: str) -> None:
    """A MESSAGE creates no dialog, and a sharing tag must be configured."""

    async def policy(request: sipherd.Request) -> None:
        request.create_dialog(tag=tag)

    settings = DialogSettings.model_validate({"enabled": True, "capacity": 16})
    cluster = SharedClusterState.create(None, 1, ("east",))
    world = World(tmp_path, policy, dialogs=settings, cluster=cluster)
    alice = ScriptedPhone("alice", address("192.0.2.1:5060"))
    sent = world.deliver(alice.request(method, "sip:bob@example.com"), alice.at)
    assert sent[-1].message.status == 500
    assert records(world.dialog_table) == []


@pytest.mark.parametrize(
    "steps",
    [
        ["create_dialog('Pp', timeout=60, tag='east')", "create_dialog()"],
        ["join_profile('caller', 'alice')", "create_dialog('Pp', timeout=60, tag='east')"],
        [
            "create_dialog('P', timeout=90)",
            "create_dialog(timeout=60)",
            "create_dialog(tag='east')",
            "create_dialog('p')",
        ],
    ],
)
def test_policy_sets_dialog_lifetime(tmp_path: Path, steps: list[str]) -> None:
    """It also sets the ping flags and the sharing tag, even if the dialog already exists."""
    policy = "\n".join(f"request.{step}" for step in (*steps, "relay()"))
    kit = with_policy(tmp_path, policy, profiles=["caller"])
    invite = kit.request("INVITE", "sip:bob@192.0.2.2")[-1]
    assert invite.header("Record-Route"), "otherwise the BYE would bypass the server"
    kit.answer(invite, 200)
    (record,) = records(kit.world.dialog_table)
    assert (record.timeout_at, record.sharing_tag) == (kit.world.worker.wall + 60, b"east")
    assert record.flags & OPTIONS_PING_FLAGS == OPTIONS_PING_FLAGS
    assert record.callees[0].flags & LEG_FLAG_CALLEE_IS_EXTERNAL, "no user's binding was called"


def test_dialog_may_be_created_on_second_relay(tmp_path: Path) -> None:
    policy = "await request.relay()\nrequest.create_dialog()\nrequest.relay()"
    kit = with_policy(tmp_path, policy, profiles=[])
    second = kit.answer(kit.request("INVITE", "sip:bob@192.0.2.2")[-1], 486)[-1]
    kit.answer(second, 200)
    (record,) = records(kit.world.dialog_table)
    assert [leg.tag for leg in record.callees] == [b"callee-5060"]


def test_second_relay_extends_setup_timeout(tmp_path: Path) -> None:
    policy = "request.record_route()\nawait request.relay()\nrequest.relay()"
    kit = with_policy(tmp_path, policy, profiles=[])
    first = kit.request("INVITE", "sip:bob@192.0.2.2")[-1]
    kit.answer(first, 100), kit.world.wait(100), kit.answer(first, 486)
    (record,) = records(kit.world.dialog_table)
    worker = kit.world.worker
    assert record.next_check_at == worker.wall + worker.dialog_tracker.store.rules.setup_timeout_s


@pytest.mark.parametrize("has_ended", [False, True])
def test_spiralled_call_has_one_dialog(tmp_path: Path, has_ended: bool) -> None:
    """A second dialog is created only if the first has already ended."""
    kit = with_policy(tmp_path, "request.record_route()\nrequest.relay()", profiles=[])
    sent = kit.request("INVITE", "sip:bob@192.0.2.2")[-1]
    (first,) = records(kit.world.dialog_table)
    assert not has_ended or kit.world.worker.dialog_tracker.get_dialog(first.key).on_failure(408)
    spiralled = sent.data.replace(b"sip:bob@192.0.2.2 SIP", b"sip:carol@192.0.2.3 SIP")
    via = b"\r\nVia: SIP/2.0/UDP 192.0.2.2:5060;branch=z9hG4bKback\r\nVia:"
    again = kit.world.deliver(spiralled.replace(b"\r\nVia:", via, 1), address("192.0.2.2:5060"))[-1]
    dids = [record.did.encode() for record in records(kit.world.dialog_table)]
    assert [again.data.count(did) for did in dids] == ([1, 1] if has_ended else [2])


@pytest.mark.parametrize(
    ("late", "method", "passes"), [("refuse", "INFO", False), ("refuse", "NOTIFY", True), ("relay", "INFO", True)]
)
def test_late_requests_setting_controls_requests_after_bye(
    tmp_path: Path, late: str, method: str, passes: bool
) -> None:
    """A NOTIFY for a REFER subscription always passes (RFC 5057 §4)."""
    settings = DialogSettings.model_validate({"enabled": True, "capacity": 16, "late_requests": late})
    world = World(tmp_path, dialogs=settings)
    flow = Flow(tmp_path)
    flow._world = world
    flow.run(["registered alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run(["invite alice bob", "reply bob 200", "ack alice", "bye alice", "reply bob 200 BYE"])
    (line,) = flow.run([f"dialog alice {method}"])
    assert line.startswith(f"bob <- {method}" if passes else "alice <- 481")


@pytest.mark.parametrize(("end", "code"), [("reply(300)", 300), ("reply(486)", 486), ("drop()", 0)])
def test_dialog_rejected_or_dropped_by_policy_ends_as_failed(tmp_path: Path, end: str, code: int) -> None:
    kit = with_policy(tmp_path, f"request.create_dialog()\nrequest.{end}", profiles=[])
    kit.request("INVITE", "sip:bob@example.com")
    (record,) = records(kit.world.dialog_table)
    assert (record.end_reason_text, record.end_code) == ("Failed", code)
    assert kit.world.dialog_table.count_early_and_active() == (0, 0)


@pytest.mark.parametrize(
    ("change", "stored"),
    [
        ("change_from(uri='sip:n@x')", (b"sip:n@x", b"", b"")),
        ("change_to(uri='sip:n@x')", (b"", b"sip:n@x", b"")),
        ("headers['Contact'] = '<sip:n@x>'", (b"", b"", b"sip:n@x")),
    ],
)
def test_policy_changes_are_stored_in_dialog(tmp_path: Path, change: str, stored: object) -> None:
    """Locally generated in-dialog requests must use the same values."""
    policy = f"request.create_dialog()\nrequest.{change}\nrequest.relay()"
    kit = with_policy(tmp_path, policy, profiles=[])
    kit.world.worker.dialog_tracker.store.rules = DialogTrackingSettings(tracks_all_calls=False)
    kit.request("INVITE", "sip:bob@192.0.2.2")
    (record,) = records(kit.world.dialog_table)
    contact = record.caller.contact.replace(b"sip:alice@192.0.2.1:5060", b"")
    assert (record.mangled_from_uri, record.mangled_to_uri, contact) == stored


@pytest.fixture
def flow(tmp_path: Path) -> Flow:
    scenario = Flow(tmp_path)
    scenario.run(["world dialogs=99 policy=with_pings"])
    scenario.run(["registered alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    scenario.run(["invite alice bob", "reply bob 200", "ack alice"])
    return scenario


def test_call_end_time_is_that_of_bye_not_its_response(flow: Flow) -> None:
    flow.run(["bye alice", "wait 2", "reply bob 200 BYE"])
    (record,) = records(flow.world.dialog_table)
    assert record.ended_ms == record.answered_ms > 0


@pytest.mark.parametrize("ping_failure", ["reply alice 481 OPTIONS", "reply bob 408 OPTIONS"])
def test_bye_that_crosses_a_ping_determines_the_end(flow: Flow, ping_failure) -> None:
    flow.run(["wait 30", "sweep", "bye alice", ping_failure, "wait 2", "reply bob 200 BYE"])
    (record,) = records(flow.world.dialog_table)
    assert record.end_reason == EndReason.DOWNSTREAM_BYE
    assert record.ended_ms - record.answered_ms == 30_000
    received = [(message.method, message.status) for message in flow.phones["alice"].received]
    assert [status for method, status in received if method == "BYE"] == [200]


@pytest.mark.parametrize("earlier_rounds", [0, 2])
def test_no_ping_takes_the_cseq_of_a_bye_that_awaits_its_response(flow: Flow, earlier_rounds) -> None:
    flow.run(["wait 30", "sweep", "reply alice 200 OPTIONS", "reply bob 200 OPTIONS"] * earlier_rounds)
    assert sent_by(flow, "wait 30", "bye alice") == []
    assert sent_by(flow, "reply bob 500 BYE") == ["alice <- OPTIONS", "bob <- OPTIONS"]
    cseqs = [message.cseq for message in flow.phones["bob"].received if message.method in ("BYE", "OPTIONS")]
    assert cseqs == sorted(set(cseqs))


@pytest.mark.parametrize("earlier_rounds", [1, 2])
@pytest.mark.parametrize("later_crashes", [[], ["crash"]])
@pytest.mark.parametrize(("side", "other"), [("alice", "bob"), ("bob", "alice")])
def test_bye_that_a_ping_has_overtaken_is_resent_with_a_higher_cseq(
    flow: Flow, earlier_rounds, later_crashes, side, other
) -> None:
    flow.run(["wait 30", "sweep", "reply alice 200 OPTIONS", "reply bob 200 OPTIONS"] * earlier_rounds)
    flow.run(["wait 29", f"bye {side}", "crash", "wait 1", "sweep", f"retransmit {side} BYE"])
    flow.run([f"reply {other} 500 BYE"])
    ping, overtaken, resent = flow.phones[other].received[-3:]
    assert (ping.method, overtaken.method, resent.method) == ("OPTIONS", "BYE", "BYE")
    assert overtaken.cseq < ping.cseq < resent.cseq
    assert resent.branch != overtaken.branch
    flow.run([*later_crashes, f"reply {other} 200 BYE"])
    response = flow.phones[side].received[-1]
    assert response.status == 200
    assert b"CSeq: %d BYE" % response.cseq in flow.phones[side].last_sent("BYE")
    (record,) = records(flow.world.dialog_table)
    assert record.end_reason == (EndReason.DOWNSTREAM_BYE if side == "alice" else EndReason.UPSTREAM_BYE)


@pytest.mark.parametrize("is_overtaken", [False, True])
def test_500_to_a_bye_with_the_highest_cseq_is_forwarded(flow: Flow, is_overtaken) -> None:
    flow.run(["wait 30", "sweep", "reply alice 200 OPTIONS", "reply bob 200 OPTIONS", "wait 29", "bye alice"])
    if is_overtaken:
        flow.run(["crash", "wait 1", "sweep", "retransmit alice BYE", "reply bob 500 BYE"])
    flow.run(["reply bob 500 BYE"])
    assert flow.phones["alice"].received[-1].status == 500
    assert [message.method for message in flow.phones["bob"].received].count("BYE") == 1 + 2 * is_overtaken


def test_bye_that_arrives_just_after_the_481_to_a_ping_determines_the_end(flow: Flow) -> None:
    flow.run(["wait 30", "sweep", "reply alice 481 OPTIONS", "wait 0.5", "bye alice"])
    flow.run(["wait 1", "reply bob 200 BYE"])
    assert records(flow.world.dialog_table)[0].end_reason == EndReason.DOWNSTREAM_BYE


def test_call_to_dead_callee_ends_at_callers_bye_not_at_ping_timeout(flow: Flow) -> None:
    flow.run(["wait 30", "sweep", "reply alice 200 OPTIONS", "wait 5", "bye alice", "wait 40"])
    (record,) = records(flow.world.dialog_table)
    assert record.ended_ms - record.answered_ms == 35_000
    assert record.end_reason == EndReason.DOWNSTREAM_BYE


def test_failed_ping_ends_call_after_a_rejected_bye(flow: Flow) -> None:
    flow.run(["wait 30", "sweep", "bye alice", "reply bob 500 BYE", "reply alice 408 OPTIONS"])
    assert records(flow.world.dialog_table)[0].end_reason == EndReason.PING_TIMEOUT


@pytest.mark.parametrize("before", [[], ["crash"]])
@pytest.mark.parametrize(("side", "other"), [("alice", "bob"), ("bob", "alice")])
def test_party_responding_from_behind_nat_is_reached_at_source(tmp_path, side, other, before):
    """This applies to a 180 and to the 200 for an UPDATE, even if the Contact looks public."""
    flow, inside = Flow(tmp_path), "contact=sip:in@198.51.100.9"
    via = 'via="SIP/2.0/UDP 198.51.100.9;branch=z9hG4bK1;rport"'
    flow.run(["world dialogs=99", "phone alice 192.0.2.1:5060", "phone bob 192.0.2.2:5060"])
    flow.run([f"register bob contact=<sip:in@198.51.100.9> {via}"])
    flow.run([f"invite alice bob {inside} {via}", f"reply bob 180 {inside}"])
    (ringing,) = records(flow.world.dialog_table)
    flow.run([f"reply bob 200 {inside}", "ack alice", f"dialog {other} UPDATE contact="])
    flow.run([*before, f"reply {side} 200 UPDATE contact=sip:new@198.51.100.9"])
    (record,) = records(flow.world.dialog_table)
    moved = record.caller if side == "alice" else record.callees[0]
    assert (ringing.source, ringing.callees[0].nat_address) == (b"192.0.2.1:5060", b"192.0.2.2:5060")
    assert (moved.contact, moved.nat_address) == (
        b"sip:new@198.51.100.9",
        flow.phones[side].at.hostport_with_uri_params,
    )


def test_response_from_other_port_after_crash_keeps_contact_as_target(flow: Flow) -> None:
    flow.run(["dialog alice UPDATE", "crash"])
    flow.run(["reply bob 200 UPDATE contact=sip:new@192.0.2.2:5060 source=192.0.2.2:5070"])
    assert records(flow.world.dialog_table)[0].callees[0].nat_address == b""


def test_redirect_after_crash_neither_answers_nor_refreshes_target(flow: Flow) -> None:
    redirect = "contact=sip:away@192.0.2.9"
    flow.run(["dialog alice UPDATE", "crash", f"reply bob 302 UPDATE {redirect}"])
    assert records(flow.world.dialog_table)[0].callees[0].contact == b"sip:bob@192.0.2.2:5060"
    flow.run(["invite alice bob call_id=x", "crash", f"reply bob 300 {redirect}"])
    (failed,) = [record for record in records(flow.world.dialog_table) if record.call_id == b"x"]
    assert (failed.end_reason_text, failed.end_code, failed.answered_ms) == ("Failed", 300, 0)


def test_unanswered_call_has_no_route_to_validate(tmp_path: Path) -> None:
    body = "request.reply(400, f'{request.validate_dialog().name} {request.fix_route()}')"
    kit = with_policy(tmp_path, f"request.create_dialog()\n{body}", profiles=[])
    assert kit.request("INVITE", "sip:bob@192.0.2.2")[-1].message.reason == b"NO_DIALOG False"


def test_declining_phone_is_identified_by_its_tag(tmp_path: Path) -> None:
    """Its Contact may differ from the registered one."""
    flow = Flow(tmp_path)
    flow.run(["world dialogs=99", "phone alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run(["registered desk 192.0.2.3:5060 user=bob", "invite alice bob", "reply desk 180"])
    flow.run(["reply bob 180 contact=sip:line@192.0.2.2:5070", "reply bob 180 tag=other"])
    flow.run(["reply bob 486"])
    assert flow.run(["calls"])[0] == "alice-1 EARLY | desk EARLY | bob DELETED | other DELETED"


def test_rejected_request_in_early_dialog_does_not_end_call(tmp_path: Path) -> None:
    flow = Flow(tmp_path)
    flow.run(["world dialogs=99 policy=validating", "phone alice 192.0.2.1:5060"])
    flow.run(["registered bob 192.0.2.2:5060", "invite alice bob", "reply bob 183"])
    flow.phones["alice"].enter_dialog(flow.phones["alice"].received[-1], caller=True)
    assert flow.run(["dialog alice INFO", "calls"])[1] == "alice-1 EARLY | bob EARLY"


@pytest.mark.parametrize(("side", "other"), [("alice", "bob"), ("bob", "alice")])
def test_response_after_pings_and_crash_has_original_cseq(flow, side, other):
    flow.run([f"dialog {side} INFO cseq=25", "wait 30", "sweep", f"dialog {side} INFO"])
    flow.run(["crash", f"reply {other} 200 INFO"])
    assert (flow.phones[other].last("INFO").cseq, flow.phones[side].received[-1].cseq) == (27, 26)


def test_ack_after_pings_has_shifted_cseq_of_its_invite(flow: Flow) -> None:
    flow.run(["wait 30", "sweep", "dialog alice INVITE", "reply bob 200", "ack alice"])
    bob = flow.phones["bob"]
    assert bob.last("ACK").cseq == bob.last("INVITE").cseq == flow.phones["alice"].cseq + 1


def test_fix_route_restores_full_route_set(tmp_path: Path) -> None:
    policy = """
        if request.in_dialog:
            request.reply(400, f"{request.fix_route()} {request.validate_dialog().name}")
        else:
            request.record_route()
            request.relay()
    """
    flow, proxies = Flow(tmp_path), "Record-Route: <sip:192.0.2.11;lr>, <sip:192.0.2.12;lr>"
    flow._world = with_policy(tmp_path, policy, profiles=[]).world
    flow.run(["phone alice 192.0.2.1:5060", "phone bob 192.0.2.2:5060"])
    flow.run([f'request alice INVITE sip:bob@192.0.2.2 headers="{proxies}"', "reply bob 200"])
    del flow.phones["bob"].routes[1:]
    assert flow.run(["dialog bob INFO uri=sip:alice@192.0.2.99"]) == ["bob <- 400 True VALID (INFO)"]


def test_authenticated_call_keeps_ping_flags_of_policy(tmp_path: Path) -> None:
    policy = "if await request.authorize():\n    request.create_dialog('Pp')\n    request.relay()"
    kit = with_policy(tmp_path, policy, profiles=[], users={"alice": "secret"})
    kit.request("INVITE", "sip:bob@192.0.2.2", password="secret")
    assert records(kit.world.dialog_table)[0].flags & OPTIONS_PING_FLAGS == OPTIONS_PING_FLAGS


def test_reason_phrase_is_truncated_also_after_crash(tmp_path: Path) -> None:
    flow = Flow(tmp_path)
    flow.run(["world dialogs=99", "phone alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run(["invite alice bob", "crash", "reply bob 100"])
    assert flow.run(["calls"])[0] == "alice-1 UNCONFIRMED"
    flow.run([f'reply bob 486 swap="Answer -> {"x" * 2 * MAX_CDR_FIELD_BYTES}"'])
    assert records(flow.world.dialog_table)[0].rejection_phrase == b"x" * MAX_CDR_FIELD_BYTES


def test_undeliverable_bye_is_retried(flow: Flow) -> None:
    flow.run(["down 192.0.2.2:5060", "end alice-2"])
    assert [line.split()[:3] for line in flow.run(["sweep"])[1:]] == [["alice", "<-", "BYE"]]
    flow.run(["up 192.0.2.2:5060", "reply alice 200 BYE", "wait 3"])
    assert [line.split()[:3] for line in flow.run(["sweep"])[1:]] == [["bob", "<-", "BYE"]]


@pytest.mark.parametrize("order", [1, -1])
def test_each_party_gets_bye_from_its_own_listener(tmp_path: Path, order: int) -> None:
    listeners = "192.0.2.100:5060", "192.0.2.100:5070"
    flow, (first, second) = Flow(tmp_path), listeners[::order]
    flow.run([f"world dialogs=99 listeners={','.join(listeners)}"])
    flow.run([f"registered alice 192.0.2.1:5060 to={first}"])
    flow.run([f"registered bob 192.0.2.2:5060 to={second}", "invite alice bob"])
    flow.run(["reply bob 200", "ack alice", "end alice-2"])
    byes = [line.split() for line in flow.run(["sweep"])[1:]]
    assert sorted((bye[0], bye[-1]) for bye in byes) == [("alice", first), ("bob", second)]
    (record,) = records(flow.world.dialog_table)
    assert (record.caller.socket, record.callees[0].socket) == (first.encode(), second.encode())
    assert record.source == b"192.0.2.1:5060"


@pytest.mark.parametrize(("lines", "expected"), [(b"X: 1\r\n", [b"1"]), (b"X: 1\r\n\r\nBYE", [])])
def test_bye_includes_operator_headers_only_if_well_formed(flow: Flow, lines: bytes, expected: list[bytes]) -> None:
    """The value may come from another node, so it is validated."""
    ((key, _),) = flow.world.dialog_table.scan(0, 9)[0]
    dialog = flow.world.worker.dialog_tracker.get_dialog(key)

    assert dialog.set_variable(DIALOG_VARIABLE_FOR_BYE_HEADERS, lines)
    flow.run(["end alice-2", "sweep"])
    assert flow.phones["bob"].last("BYE").named(b"X") == expected


def sent_by(flow: Flow, *steps: str) -> list[str]:
    """Run `steps` and a sweep; return which phones get which requests, sorted."""
    flow.run([*steps])
    return sorted(line.partition(" sip")[0] for line in flow.run(["sweep"])[1:])


@pytest.mark.parametrize("side", ["alice", "bob"])
def test_reconnected_party_gets_bye_over_new_connection(tmp_path, side):
    flow = Flow(tmp_path)
    flow.run(["world dialogs=99 streams=tcp:192.0.2.100:5060"])
    for number, name in enumerate(("alice", "bob"), 1):
        flow.run([f"phone {name} 192.0.2.{number}:5060", f"connect {name}", f"register {name}"])
    flow.run(["invite alice bob", "reply bob 200", "ack alice"])
    sent = sent_by(flow, f"connect {side}", f"register {side}", "end alice-2")
    assert sent == ["alice <- BYE", "bob <- BYE"]


def test_both_answered_forks_get_bye_but_only_acked_ones_are_pinged(tmp_path):
    flow = Flow(tmp_path)
    flow.run(["world dialogs=99 policy=with_pings", "registered alice 192.0.2.1:5060"])
    flow.run(["registered bob 192.0.2.2:5060", "registered desk 192.0.2.3:5060 user=bob"])
    flow.run(["invite alice bob", "reply bob 200", "reply desk 200", "ack alice tag=bob"])
    assert sent_by(flow, "wait 30") == ["alice <- OPTIONS", "bob <- OPTIONS"]
    both = ["alice <- OPTIONS", "alice <- OPTIONS", "bob <- OPTIONS", "desk <- OPTIONS"]
    responses = "reply alice 200 OPTIONS", "reply bob 200 OPTIONS"
    assert sent_by(flow, *responses, "ack alice tag=desk", "wait 30") == both
    assert sent_by(flow, "end alice-2") == [*["alice <- BYE"] * 2, "bob <- BYE", "desk <- BYE"]
    flow.run(["reply desk 200 BYE"])
    (record,) = records(flow.world.dialog_table)
    assert [leg.tag for leg in record.callees if leg.flags & FLAG_BYE_TO_CALLEE_PENDING] == [b"bob"]


def test_requests_with_same_cseq_may_go_to_each_party_of_each_dialog(flow: Flow) -> None:
    (record,) = records(flow.world.dialog_table)
    for leg in (record.callees[0], replace(record.callees[0], tag=b"other")):
        for to_caller in (False, True):
            flow.world.bridged_calls.in_dialog_sender.send(
                DialogRequest(
                    view_of(replace(record, callees=[leg])).find_party(leg.tag, to_caller),
                    "INFO",
                    9,
                    print,
                    HeadersAndBody(),
                )
            )
    sides = [flow.phones[name].at for name in ("bob", "alice")]
    assert [datagram.to for datagram in flow.world.collect_sent_messages()] == sides * 2


def test_ack_for_local_invite_does_not_repeat_offer(flow: Flow) -> None:
    (record,), offer = records(flow.world.dialog_table), HeadersAndBody(b"X: 1\r\n", b"v=0\r\n")
    flow.world.bridged_calls.in_dialog_sender.send(DialogRequest(view_of(record).callees[0], "INVITE", 9, print, offer))
    flow.describe(flow.world.collect_sent_messages())
    flow.run(["reply bob 200"])
    received = [(message.method, message.named(b"X"), message.body) for message in flow.phones["bob"].received[-2:]]
    assert received == [("INVITE", [b"1"], offer.body), ("ACK", [], b"")]


@pytest.mark.parametrize("was_away", [False, True])
@pytest.mark.parametrize("is_requested", [False, True])
def test_failed_ping_ends_call_unless_sharing_tag_moved_meanwhile(tmp_path, is_requested, was_away):
    async def policy(request: sipherd.Request) -> None:
        if not request.in_dialog:
            request.create_dialog("p", tag="east")
        request.relay()

    settings = DialogSettings.model_validate({"enabled": True, "capacity": 16})
    flow, cluster = Flow(tmp_path), SharedClusterState.create(None, 1, ("east",))
    cluster.set_sharing_tag_state(b"east", 5, is_active=True)
    flow._world = World(tmp_path, policy, dialogs=settings, cluster=cluster)
    flow.run(["phone alice 192.0.2.1:5060", "phone bob 192.0.2.2:5060"])
    flow.run(["request alice INVITE sip:bob@192.0.2.2", "reply bob 200", "ack alice"])
    if is_requested:
        flow.world.bridged_calls.in_dialog_sender.probe_dialog(records(flow.world.dialog_table)[0].key, to_caller=True)
        flow.describe(flow.world.collect_sent_messages())
    else:
        flow.run(["wait 30", "sweep"])
    if was_away:
        cluster.set_sharing_tag_state(b"east", 7, is_active=True)
    flow.run([f"reply {'alice' if is_requested else 'bob'} 481 OPTIONS", "wait 1"])
    assert (records(flow.world.dialog_table)[0].state == DialogState.CONFIRMED) == was_away


@pytest.mark.parametrize("code", [486, 487])
def test_dialog_created_after_failure_records_end_code(tmp_path, code):
    policy = "await request.relay()\nawait request.sleep(1)\nrequest.create_dialog()"
    kit = with_policy(tmp_path, policy, profiles=[])
    kit.answer(kit.request("INVITE", "sip:bob@192.0.2.2")[-1], 486)
    if code == 487:
        kit.hang_up()
    kit.advance(1.1)
    (record,) = records(kit.world.dialog_table)
    assert (record.state, record.end_code) == (DialogState.DELETED, code)


def test_local_invite_reports_every_2xx_but_failure_only_once(flow: Flow) -> None:
    """The receiver of the callback may have to ACK each 2xx."""
    (record,), statuses = records(flow.world.dialog_table), []
    for number, status in ((8, 200), (9, 488)):
        arguments = "INVITE", number, print, HeadersAndBody()
        flow.world.bridged_calls.in_dialog_sender.send(
            DialogRequest(view_of(record).callees[0], *arguments, on_response=statuses.append)
        )
        flow.describe(flow.world.collect_sent_messages())
        flow.run([f"reply bob {status}"] * 2)
    assert [response.status for response in statuses] == [200, 200, 488]


def test_options_sent_instead_of_reinvite_ping_has_same_end_reason(flow: Flow) -> None:
    """Neither party has sent SDP, so a re-INVITE would request an offer."""
    assert sent_by(flow, "wait 300") == ["alice <- OPTIONS", "bob <- OPTIONS"]
    flow.run(["reply bob 481 OPTIONS", "wait 1"])
    assert records(flow.world.dialog_table)[0].end_reason == EndReason.REINVITE_PING_TIMEOUT


def test_local_bye_to_calling_gateway_is_authenticated_with_next_cseq(tmp_path):
    trunk = {"t": {"members": {"north": {"uri": "sip:192.0.2.50", "username": "us", "password": "x"}}}}
    kit = with_policy(tmp_path, "request.record_route()\nrequest.relay()", gateways=trunk)
    invite = kit.request("INVITE", "sip:bob@192.0.2.2", source="192.0.2.50:5060")[-1]
    kit.follow_up(kit.answer(invite, 200)[0], "ACK")
    kit.world.bridged_calls.end_call(records(kit.world.dialog_table)[0].key, EndReason.MI_TERMINATION)
    _, bye = kit.world.collect_sent_messages()
    (again,) = kit.answer(bye, 407, headers={"Proxy-Authenticate": 'Digest realm="r", nonce="n"'})
    assert (again.to, again.message.cseq) == (address("192.0.2.50:5060"), bye.message.cseq + 1)


@pytest.mark.parametrize("status", [100, 180])
def test_ending_a_ringing_call_cancels_only_that_call(tmp_path: Path, status: int) -> None:
    flow = Flow(tmp_path)
    flow.run(["world dialogs=99"])
    for number, name in enumerate(("alice", "bob", "carol", "dave"), 1):
        flow.run([f"registered {name} 192.0.2.{number}:5060"])
    flow.run(["invite alice bob", f"reply bob {status}", "invite carol dave", "reply dave 180"])
    assert sent_by(flow, "end alice-2") == ["bob <- CANCEL"]


def test_liveness_check_pings_the_callee_that_answered(tmp_path: Path) -> None:
    """The caller is pinged only if the callee does not know the dialog.

    A call without an ACK ends regardless of the ping results.
    """
    flow = Flow(tmp_path)
    flow.run(["world dialogs=99 policy=with_pings", "registered alice 192.0.2.1:5060"])
    flow.run(["registered bob 192.0.2.2:5060", "registered desk 192.0.2.3:5060 user=bob"])
    flow.run(["invite alice bob", "reply bob 180", "reply desk 180"])
    ((key, _),) = flow.world.dialog_table.scan(0, 99)[0]
    for steps, pinged in (([], []), (["reply desk 200", "reply bob 487"], ["desk <- OPTIONS"])):
        flow.run(steps)
        flow.world.bridged_calls.in_dialog_sender.probe_dialog(key)
        assert [line.partition(" sip")[0] for line in flow.describe(flow.world.collect_sent_messages())] == pinged
    assert flow.run(["reply desk 408 OPTIONS"]) == []
    flow.run(["wait 30", "sweep", "wait 30", "sweep"])
    assert flow.run(["calls"])[0].startswith("alice-2 DELETED (Setup Timeout")


def test_party_without_stored_contact_gets_no_bye(tmp_path: Path) -> None:
    flow = Flow(tmp_path)
    flow.run(["world dialogs=99 policy=validating", "registered alice 192.0.2.1:5060"])
    flow.run(["registered bob 192.0.2.2:5060", "invite alice bob"])
    flow.run([f"reply bob 200 contact=sip:{'b' * 600}@192.0.2.2", "ack alice"])
    assert flow.run(["dialog alice UPDATE"])[0].startswith("bob <- UPDATE sip:bbb"), (
        "forwarded with its Request-URI unchanged"
    )
    flow.run(["end alice-2", "sweep", "reply alice 200 BYE", "wait 5", "sweep"])
    assert records(flow.world.dialog_table) == []


@pytest.mark.parametrize(
    ("anycast", "has_response", "rings_on"), [(False, False, False), (True, True, False), (True, False, True)]
)
def test_branch_without_local_response_may_ring_for_another_node(tmp_path, anycast, has_response, rings_on):
    """This applies to anycast nodes. Bob's other phone keeps ringing in every case."""
    flow = Flow(tmp_path)
    flow.run(["world dialogs=100", "phone alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run(["registered other 192.0.2.3:5060 user=bob"])
    tracker = flow.world.worker.dialog_tracker
    tracker.store.rules = DialogTrackingSettings(node_id=tracker.store.rules.node_id, is_anycast_cluster=anycast)
    flow.run(["invite alice bob call_id=x", *["reply bob 100"] * has_response])
    ringing = parse(flow.phones["bob"].reply(180, "INVITE"))
    tracker.get_dialog(b"x\0alice1").on_provisional(ringing, b"192.0.2.100:5060", b"192.0.2.2:5060")
    flow.run(["reply other 180", *["wait 60", "reply other 180"] * 4])
    legs = tracker.get_dialog(b"x\0alice1").record().callees
    assert [leg.state == DialogState.EARLY for leg in legs] == [rings_on, True]


def test_ack_for_failure_does_not_confirm_early_dialog(tmp_path: Path) -> None:
    """The ACK has the tag of an early dialog and matches no transaction."""
    flow = Flow(tmp_path)
    flow.run(["world dialogs=99", "phone alice 192.0.2.1:5060", "registered bob 192.0.2.2:5060"])
    flow.run(["invite alice bob", "reply bob 180", "crash"])
    alice = flow.phones["alice"]
    flow.deliver(alice, alice.ack(parse(flow.phones["bob"].reply(486, "INVITE"))))
    assert flow.run(["calls"])[0] == "alice-1 EARLY | bob EARLY"

"""Tests for the OpenSIPS-compatible dlg_*, profile_* and b2b_* commands on real tables."""

from __future__ import annotations

import time
from functools import partial

import pytest

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, decode_dialog_record, encode_dialog_record
from proxy.dialog.encoding.record import dialog_key, packed_early_and_active_count
from proxy.dialog.feature_state.bridge import CallPartyReference, TransferState
from proxy.dialog.feature_state.bridged import mark_party_as_having_left
from proxy.dialog.feature_state.topology_hiding import FLAG_B2BUA
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.limits.counters import CREATED_DIALOGS
from proxy.shm.named_values import encode_pairs
from proxy.versions.hlc import HybridClock
from tests.support.calls.call_messages import invite
from tests.support.calls.dialog_views import view_of
from workers.control.commands import CommandRegistry, dialog_base
from workers.control.commands.b2b import (
    LEG_TYPE_SERVER,
    SESSION_STATE_BRIDGED,
    SESSION_STATE_BRIDGING,
    parse_click_to_dial_party,
)
from workers.control.commands.command import CommandError
from workers.runtime.child import ChildProcessContext
from workers.runtime.dialogs import DialogStateLogger, create_dialog_tracker
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.log_levels import SharedLogLevels
from workers.runtime.logs import Log, LoggerSettings
from workers.settings.cluster import ClusterSettings
from workers.settings.sections import Config

ANSWERED = 1_700_000_000


@pytest.fixture
def config(config: Config) -> Config:
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    dialog = {"enabled": True, "capacity": 100, "profiles_no_value": ["all"]}
    return Config.model_validate({**sections, "dialog": dialog})


class DialogCommands:
    """Control commands on a dialog table with three calls: anna, ben and carl."""

    def __init__(self, context: ChildProcessContext) -> None:
        self.context = context
        self.table = context.tables.dialogs
        self.commands = CommandRegistry(context)
        for number, name in enumerate(("anna", "ben", "carl"), 1):
            self.add(name.encode(), number)

    def add(
        self,
        name: bytes,
        number: int,
        state: DialogState = DialogState.CONFIRMED,
        owner: int = 7,
        tag: bytes = b"",
        ago_ms: int = 5,
    ) -> None:
        record = DialogRecord(dialog_key(b"call-" + name, tag or b"tag-" + name), 7, 16, number, state)
        record.owner_node, record.timeout_at, record.next_check_at = (owner, ANSWERED + 60 * number, 2**31)
        record.created_ms, record.answered_ms = ANSWERED * 1_000 - ago_ms, ANSWERED * 1_000
        record.from_uri, record.to_uri = b"sip:%b@example.com" % name, b"sip:%d@b.example" % number
        record.callees = [LegRecord(b"bob", b"sip:b@192.0.2.2", state=state)]
        assert self.table.commit(
            record.key, 0, encode_dialog_record(record), 2**31, packed_early_and_active_count(state)
        )

    def call(self, name: str, **params: object) -> object:
        return self.commands.call(name, params)

    def error_of(self, name: str, **params: object) -> tuple[int, str]:
        with pytest.raises(CommandError) as caught:
            self.commands.call(name, params)
        return caught.value.code, str(caught.value)

    def record(self, name: bytes) -> DialogRecord:
        key = dialog_key(b"call-" + name, b"tag-" + name)
        payload, _ = self.table.read_with_cas_token(key)
        assert payload is not None
        return decode_dialog_record(key, payload)

    def internal_messages(self) -> list[bytes]:
        return [
            data
            for slot in self.context.tables.worker_table.active_slots()
            for listener, _, _, data in self.context.tables.inbox(slot).pop_batch(100)
            if listener == LISTENER_ID_FOR_IPC_MESSAGES
        ]


@pytest.fixture
def control(context: ChildProcessContext) -> DialogCommands:
    return DialogCommands(context)


def test_dlg_end_dlg_marks_dialog_and_notifies_worker(control):
    params = {"dialog_id": "call-anna", "extra_hdrs": "X: y\\r\\nReason: Q.850\\r\\n"}
    assert control.call("dlg_end_dlg", **params) == "OK"
    record = control.record(b"anna")
    assert record.flags & layout.FLAG_END_REQUESTED
    assert record.end_reason == EndReason.MI_TERMINATION
    # in case the worker misses the notification
    assert abs(record.next_check_at - time.time()) < 60
    assert record.variables == {b"end_headers": b"X: y\r\nReason: Q.850\r\n"}
    assert control.internal_messages() == [bytes([InternalMessage.DIALOG_TIMER_EXPIRED]) + record.key]


def joined(record: DialogRecord, endpoint: CallPartyReference, peer: CallPartyReference) -> bool:
    mark_party_as_having_left(record, endpoint, peer)
    return True


def bridge(control: DialogCommands, *names: bytes, as_caller: bool = False) -> list[Dialog]:
    """Bridge the callers of two calls, or with `as_caller` their callees."""
    tracker = create_dialog_tracker(control.context, HybridClock(7))
    assert tracker is not None
    calls = [tracker.get_dialog(control.record(name).key) for name in names]
    ends = [CallPartyReference(call.key, call.did, b"bob", as_caller) for call in calls]
    for call, endpoint, peer in zip(calls, ends, reversed(ends), strict=True):
        assert call.update(partial(joined, endpoint=endpoint, peer=peer))
    return calls


def test_b2b_session_is_named_after_older_call_and_ends_with_either(control):
    control.add(b"dora", 4, ago_ms=9)  # older than anna's call despite its higher number
    anna, dora = bridge(control, b"anna", b"dora", as_caller=True)
    assert dora.set_variable(b"scenario", b"desk")
    (listed,) = control.call("b2b_list")["Tuples"]
    assert (listed["id"], listed["key"], listed["scenario"]) == (4, "7.10.4", "desk")
    assert listed["lifetime"] == ANSWERED + 240
    assert [(client["from_uri"], client["to_uri"]) for client in listed["CLIENTS"]] == [
        ("sip:dora@example.com", "sip:4@b.example"),
        ("sip:anna@example.com", "sip:1@b.example"),
    ]
    anna.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    assert control.call("b2b_list") == {"Tuples": []}


@pytest.mark.parametrize(("flag", "leaves"), [(None, b"ben"), (0, b"ben"), (1, b"anna")])
@pytest.mark.parametrize("dialog_id", ["anna", "ben", "anna;tag-anna;bob", "ben;tag-ben;bob"])
def test_older_of_two_bridged_calls_is_first_entity(control, dialog_id, flag, leaves):
    bridge(control, b"anna", b"ben")
    (listed,) = control.call("b2b_list")["Tuples"]
    anna, ben = "call-anna;tag-anna;bob", "call-ben;tag-ben;bob"
    sides = [(entity["key"], entity["peer"], entity["type"]) for entity in listed["BRIDGE_ENTITIES"]]
    assert (listed["state"], sides) == (
        SESSION_STATE_BRIDGED,
        [(anna, ben, LEG_TYPE_SERVER), (ben, anna, LEG_TYPE_SERVER)],
    )
    call = {"dialog_id": f"call-{dialog_id}", "new_uri": "sip:dora@example.com"}
    assert control.call("b2b_bridge", **call, flag=flag) == "OK"
    if flag is None and ";" in dialog_id:  # the ID names a specific leg
        leaves = dialog_id.partition(";")[0].encode()
    (moved,) = (each for each in map(control.record, (b"anna", b"ben")) if each.transfer_state)
    assert moved.call_id == b"call-" + leaves
    assert abs(moved.next_check_at - time.time()) < 60
    assert control.call("b2b_list")["Tuples"][0]["state"] == SESSION_STATE_BRIDGING
    for again in (0, 1):
        assert control.error_of("b2b_bridge", **call, flag=again)[0] == 409, "only one bridge operation at a time"


@pytest.mark.parametrize(
    ("state", "owner", "owner_is_kept"),
    [
        (DialogState.UNCONFIRMED, 9, True),
        (DialogState.EARLY, 9, True),
        (DialogState.EARLY, 0, False),
        (DialogState.CONFIRMED, 9, False),
    ],
)
def test_early_dialog_is_ended_by_node_that_has_its_invite(control, state, owner, owner_is_kept):
    control.add(b"dora", 4, state, owner)
    assert control.call("dlg_end_dlg", dialog_id="call-dora") == "OK"
    record = control.record(b"dora")
    assert record.flags & layout.FLAG_END_REQUESTED
    assert abs(record.next_check_at - time.time()) < 60
    assert (record.owner_node, record.version > 0) == (owner if owner_is_kept else 7, True)
    assert control.internal_messages() == [bytes([InternalMessage.DIALOG_TIMER_EXPIRED]) + record.key] * (
        not owner_is_kept
    )


def test_dlg_end_dlg_wins_over_version_from_fast_peer_clock(control):
    control.add(b"dora", 4, DialogState.EARLY, 9)
    call = control.record(b"dora")
    call.version = HybridClock().next_version(int(time.time() + 30) * 1_000, 0)
    assert control.table.commit(
        call.key, control.table.read_with_cas_token(call.key)[1], encode_dialog_record(call), 2**31, 0
    )
    assert control.call("dlg_end_dlg", dialog_id="call-dora") == "OK"
    assert control.record(b"dora").version > call.version


def test_dlg_end_dlg_retries_after_concurrent_change(control, monkeypatch):
    control.add(b"dora", 4, DialogState.EARLY, 9)
    call, want_end = control.record(b"dora"), dialog_base.mark_dialog_for_termination

    tokens = [control.table.read_with_cas_token(call.key)[1]]

    def overtaken(record, now: int) -> bool:
        if tokens:
            assert control.table.commit(call.key, tokens.pop(), encode_dialog_record(call), 2**31, 0)
        return want_end(record, now)

    monkeypatch.setattr(dialog_base, "mark_dialog_for_termination", overtaken)
    assert control.call("dlg_end_dlg", dialog_id="call-dora") == "OK"
    assert control.record(b"dora").flags & layout.FLAG_END_REQUESTED


def test_one_of_two_concurrent_b2b_bridge_commands_is_rejected(control, monkeypatch):
    def overtaken(_: int) -> str:
        monkeypatch.undo()
        assert control.call("b2b_bridge", dialog_id="call-anna", new_uri="sip:first@x.y") == "OK"
        return "late"

    monkeypatch.setattr("secrets.token_hex", overtaken)
    assert control.error_of("b2b_bridge", dialog_id="call-anna", new_uri="sip:late@x.y")[0] == 409
    assert b"sip:first@x.y" in control.record(b"anna").transfer_state


def test_dialog_counters_go_to_row_of_acting_process(control):
    call = create_dialog_tracker(control.context, HybridClock()).create(invite(1), b"s:1")
    rows = [control.context.tables.process_table.counters(slot) for slot in (0, control.context.process_table_row)]
    assert (call is not None, [row.get(CREATED_DIALOGS) for row in rows]) == (True, [0, 1])


def test_ambiguous_call_id_selects_first_call(control):
    control.add(b"anna", 9, tag=b"of a transfer")
    control.add(b"zoe", 8, tag=b"of a transfer")
    control.add(b"zoe", 7)
    control.add(b"dora", 5, DialogState.EARLY, tag=b"of a transfer")
    control.add(b"dora", 6, ago_ms=9)
    assert control.call("dlg_list", callid="call-dora")["Dialog"]["state"] == DialogState.EARLY
    for name in ("anna", "zoe", "dora"):
        assert control.call("dlg_end_dlg", dialog_id=f"call-{name}") == "OK"
        assert control.record(name.encode()).flags & layout.FLAG_END_REQUESTED


def test_scenario_with_oversized_context_leaves_no_dialog(control):
    params = {"scenario_id": "desk", "entity1": "a,sip:a@example.com,Ann", "entity2": "b,sip:b@x.y"}
    assert control.error_of("b2b_trigger_scenario", **params, context=f"a={'x' * 70_000}")[0] == 503
    assert len(control.call("dlg_list")["Dialogs"]) == 3


@pytest.mark.parametrize("renegotiates", [False, True])
def test_bridged_party_renegotiates_if_configured(context, renegotiates):
    dialog = context.config.dialog.model_copy(update={"renegotiate": renegotiates})
    context.config = context.config.model_copy(update={"dialog": dialog})
    control = DialogCommands(context)
    music = "sip:music@example.com"
    params = {"dialog_id": "call-anna", "new_uri": "sip:d@example.com", "prov_media_uri": music}
    assert control.call("b2b_bridge", **params) == "OK"
    plan = TransferState.decode(control.record(b"anna").transfer_state)
    assert (plan.needs_transferee_offer, plan.moh_uri, plan.control_command) == (
        renegotiates,
        music.encode(),
        b"b2b_bridge",
    )
    parties = {"entity1": "a,sip:a@example.com,Doe, Ann", "entity2": "b,sip:b@example.com, Ben"}
    assert control.call("b2b_trigger_scenario", scenario_id="desk", **parties) == "OK"
    (call,) = (each for each in control.call("dlg_list")["Dialogs"] if "b2b" in each["callid"])
    key = dialog_key(call["callid"].encode(), call["caller_tag"].encode())
    plan = TransferState.decode(
        (record := decode_dialog_record(key, control.table.read_with_cas_token(key)[0])).transfer_state
    )
    assert (plan.needs_transferee_offer, plan.suppress_notify, abs(record.next_check_at - time.time()) < 60) == (
        renegotiates,
        1,
        True,
    )
    assert b'\r\nMax-Forwards: 70\r\nFrom: "Doe, Ann" <sip:b@example.com>;tag=' in plan.refer_request
    assert b"\r\nContact: <sip:b@example.com>\r\n" in plan.refer_request
    assert b";branch=z9hG4bK" in plan.refer_request
    assert record.flags & layout.FLAG_HAS_BRIDGE_STATE
    assert view_of(record).bridge is not None
    follow_up = TransferState.decode(plan.follow_up_transfer)
    assert (plan.control_command, follow_up.control_command, follow_up.has_transferor_left) == (
        *[b"b2b_trigger_scenario"] * 2,
        1,
    )
    assert follow_up.transferee_name == b'"Ben" <sip:a@example.com>', "the identity that the party sees as its caller"
    assert follow_up.target_call_key != key, "each party has its own dialog"


@pytest.mark.parametrize(("content", "expected"), [("dialogs", "yes"), ("profiles", "yes"), ("limits", "no")])
def test_profile_is_shown_as_replicated_if_peers_share_it(control, content, expected):
    pair = {"bind": "tcp://127.0.0.1", "peers": {2: "tcp://127.0.0.2"}, "contents": [content]}
    cluster = ClusterSettings.model_validate(pair)
    control.context.config = control.context.config.model_copy(update={"cluster": cluster})
    assert control.call("profile_get_size", profile="all")["Profile"]["replicated"] == expected


@pytest.mark.parametrize("display_name", ['Anna"', "Anna\\", "An\nna"])
def test_display_name_that_breaks_quoting_is_rejected(display_name):
    assert parse_click_to_dial_party("client1", "1,sip:ben@example.com,Anna").build_from_header(b"") == b'"Anna" <>'
    with pytest.raises(CommandError, match="Bad format for client1"):
        parse_click_to_dial_party("client1", f"1,sip:ben@example.com,{display_name}")


def test_dialog_state_changes_are_logged_at_debug_level(context, lines):
    control = DialogCommands(context)
    tracker = create_dialog_tracker(context, HybridClock())
    assert tracker is not None
    for level in ("info", "debug"):
        DialogStateLogger(
            Log(LoggerSettings("x", 0, False), SharedLogLevels(level), lines.write)
        ).enable_if_debug_level(tracker)
        assert (tracker.store.on_dialog_state_change is None) == (level == "info")
    dialog = tracker.get_dialog(dialog_key(b"call-anna", b"tag-anna"))
    assert dialog is not None
    dialog.set_variable(b"a", b"b")
    dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    logged = [line for line in lines if "dialog state changed" in line]
    assert len(logged) == 1
    assert f" id=7.10.1 db_id={control.record(b'anna').db_id} " in logged[0]
    assert "callid=call-anna from_tag=tag-anna to_tag=bob old_state=4 new_state=5" in logged[0]
    record = control.record(b"anna")
    assert record.state == DialogState.DELETED
    forked = [*record.callees, LegRecord(b"latest", b"sip:c@192.0.2.3")]
    for record.callees, logged_tag in ((forked, "latest"), ([], '""')):
        tracker.store.on_dialog_state_change(record.key, 4, encode_dialog_record(record))
        assert f" to_tag={logged_tag} " in lines[-1]


def test_profile_end_dlgs_sends_heartbeat_after_each_call(control, monkeypatch):
    for name in ("anna", "ben", "carl"):
        control.call("dlg_set_profile", dlg_id=f"call-{name}", profile="all")
    ended = []
    monkeypatch.setattr(ChildProcessContext, "heartbeat", lambda _: ended.append(len(control.internal_messages())))
    assert control.call("profile_end_dlgs", profile="all") == "OK"
    assert (ended[0], ended[-3:]) == (0, [1, 1, 1]), "heartbeats are also sent during the search"


def test_oversized_variable_or_headers_are_rejected_without_change(control):
    long = "x" * 70_000
    variable = {"dlg_val_name": "a", "dlg_val_value": long, "DID": "call-anna"}
    assert control.error_of("dlg_push_var", **variable) == (-32_602, "The variable does not fit into the dialog")
    headers = {"dialog_id": "call-anna", "extra_hdrs": f"X: {long}"}
    assert control.error_of("dlg_end_dlg", **headers) == (-32_602, "The extra headers do not fit into the dialog")
    assert (control.record(b"anna").flags & layout.FLAG_END_REQUESTED, control.internal_messages()) == (0, [])


def test_gateway_profile_is_not_listed_without_gateways(control):
    assert control.call("list_all_profiles") == {"Profiles": [{"name": "all", "has value": False}]}


def test_unanswered_call_with_non_utf_8_call_id_is_listed(control):
    record = DialogRecord(dialog_key(b"call-\xff", b"a"), 7, 16, 4, DialogState.UNCONFIRMED)
    assert control.table.commit(record.key, 0, encode_dialog_record(record), 2**31, 0)
    listed = control.call("dlg_list", callid="call-\\xff")["Dialog"]
    assert (listed["callee_cseq"], listed["CALLEES"]) == ("0", [])


def test_b2b_bridge_keeps_caller_for_any_form_of_dialog_id(control):
    for dialog_id in ("call-anna", "call-ben;tag-ben;bob"):
        assert control.call("b2b_bridge", dialog_id=dialog_id, new_uri="sip:d@example.com") == "OK"
    assert control.call("b2b_bridge", dialog_id="call-carl", new_uri="sip:d@x.y", flag=1) == "OK"
    plans = [TransferState.decode(control.record(name).transfer_state) for name in (b"anna", b"ben", b"carl")]
    assert [plan.transferor_is_caller for plan in plans] == [0, 0, 1], "identifies the leg that is released"


def test_b2bua_call_is_listed_as_b2b_session(control):
    call = control.record(b"ben")
    call.topology_hiding = encode_pairs([(b"", FLAG_B2BUA)])
    assert control.table.commit(
        call.key, control.table.read_with_cas_token(call.key)[1], encode_dialog_record(call), 2**31, 0
    )
    assert [session["key"] for session in control.call("b2b_list")["Tuples"]] == ["7.10.2"]

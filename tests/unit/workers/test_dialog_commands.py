"""Tests for the OpenSIPS-compatible dlg_*, profile_* and b2b_* commands on real tables."""

from __future__ import annotations

import time
from functools import partial

import pytest

from proxy.constants import INTERNAL_LISTENER
from proxy.dialog import layout as at
from proxy.dialog.bridge import End, Plan, joint_in, leave_open
from proxy.dialog.decoded import DialogRecord, Leg, decode, encode
from proxy.dialog.dialog import Dialog
from proxy.dialog.record import key_of, units_of
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.dialog.topology_hiding import BETWEEN
from proxy.limits.counters import PROCESSED_DIALOGS
from proxy.shm.named_values import listed
from proxy.versions.hlc import HybridClock
from tests.unit.dialog.calling import invite
from workers.control.commands import Commands, dialog_base
from workers.control.commands.b2b import BRIDGED, BRIDGING, SERVER, party
from workers.control.commands.command import CommandError
from workers.runtime.child import Child
from workers.runtime.dialogs import StateLog, tracker_of
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.log_levels import LogLevels
from workers.runtime.logs import Log, LogStyle
from workers.settings.cluster import ClusterSettings
from workers.settings.sections import Config

ANSWERED = 1_700_000_000


@pytest.fixture
def config(config: Config) -> Config:
    kept = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    dialog = {"enabled": True, "capacity": 100, "profiles_no_value": ["all"]}
    return Config.model_validate({**kept, "dialog": dialog})


class Desk:
    """Control commands on a dialog table with three calls: anna, ben and carl."""

    def __init__(self, child: Child) -> None:
        self.child = child
        self.table = child.tables.dialogs
        self.commands = Commands(child)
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
        record = DialogRecord(key_of(b"call-" + name, tag or b"tag-" + name), 7, 16, number, state)
        record.owner, record.timeout_at, record.due = owner, ANSWERED + 60 * number, 2**31
        record.created_ms, record.answered_ms = ANSWERED * 1_000 - ago_ms, ANSWERED * 1_000
        record.from_uri, record.to_uri = b"sip:%b@example.com" % name, b"sip:%d@b.example" % number
        record.callees = [Leg(b"bob", b"sip:b@192.0.2.2", state=state)]
        assert self.table.commit(record.key, 0, encode(record), 2**31, units_of(state))

    def ask(self, name: str, **params: object) -> object:
        return self.commands.call(name, params)

    def refused(self, name: str, **params: object) -> tuple[int, str]:
        with pytest.raises(CommandError) as refusal:
            self.commands.call(name, params)
        return refusal.value.code, str(refusal.value)

    def record(self, name: bytes) -> DialogRecord:
        key = key_of(b"call-" + name, b"tag-" + name)
        payload, _ = self.table.snapshot(key)
        assert payload is not None
        return decode(key, payload)

    def internal_messages(self) -> list[bytes]:
        return [
            data
            for place in self.child.tables.places.at_work()
            for listener, _, _, data in self.child.tables.inbox(place).pop(100)
            if listener == INTERNAL_LISTENER
        ]


@pytest.fixture
def desk(child: Child) -> Desk:
    return Desk(child)


def test_dlg_end_dlg_marks_dialog_and_notifies_worker(desk):
    asked = {"dialog_id": "call-anna", "extra_hdrs": "X: y\\r\\nReason: Q.850\\r\\n"}
    assert desk.ask("dlg_end_dlg", **asked) == "OK"
    record = desk.record(b"anna")
    assert record.flags & at.END_WANTED
    assert record.end_reason == EndReason.MI_TERMINATION
    assert abs(record.due - time.time()) < 60  # in case the worker misses the notification
    assert record.variables == {b"end_headers": b"X: y\r\nReason: Q.850\r\n"}
    assert desk.internal_messages() == [bytes([InternalMessage.DIALOG]) + record.key]


def joined(record: DialogRecord, here: End, there: End) -> bool:
    leave_open(record, here, there)
    return True


def join(desk: Desk, *names: bytes, as_caller: bool = False) -> list[Dialog]:
    """Bridge the callers of two calls, or with `as_caller` their callees."""
    tracker = tracker_of(desk.child, HybridClock(7))
    assert tracker is not None
    calls = [tracker.open(desk.record(name).key) for name in names]
    ends = [End(call.key, call.did, b"bob", as_caller) for call in calls]
    for call, here, there in zip(calls, ends, reversed(ends), strict=True):
        assert call.change(partial(joined, here=here, there=there))
    return calls


def test_b2b_session_is_named_after_older_call_and_ends_with_either(desk):
    desk.add(b"dora", 4, ago_ms=9)  # older than anna's call despite its higher number
    anna, dora = join(desk, b"anna", b"dora", as_caller=True)
    assert dora.set_variable(b"scenario", b"desk")
    (shown,) = desk.ask("b2b_list")["Tuples"]
    assert (shown["id"], shown["key"], shown["scenario"]) == (4, "7.10.4", "desk")
    assert shown["lifetime"] == ANSWERED + 240
    assert [(each["from_uri"], each["to_uri"]) for each in shown["CLIENTS"]] == [
        ("sip:dora@example.com", "sip:4@b.example"),
        ("sip:anna@example.com", "sip:1@b.example"),
    ]
    anna.end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    assert desk.ask("b2b_list") == {"Tuples": []}


@pytest.mark.parametrize(("flag", "leaves"), [(None, b"ben"), (0, b"ben"), (1, b"anna")])
@pytest.mark.parametrize("named", ["anna", "ben", "anna;tag-anna;bob", "ben;tag-ben;bob"])
def test_older_of_two_bridged_calls_is_first_entity(desk, named, flag, leaves):
    join(desk, b"anna", b"ben")
    (shown,) = desk.ask("b2b_list")["Tuples"]
    anna, ben = "call-anna;tag-anna;bob", "call-ben;tag-ben;bob"
    sides = [(each["key"], each["peer"], each["type"]) for each in shown["BRIDGE_ENTITIES"]]
    assert (shown["state"], sides) == (BRIDGED, [(anna, ben, SERVER), (ben, anna, SERVER)])
    call = {"dialog_id": f"call-{named}", "new_uri": "sip:dora@example.com"}
    assert desk.ask("b2b_bridge", **call, flag=flag) == "OK"
    if flag is None and ";" in named:  # the ID names a specific leg
        leaves = named.partition(";")[0].encode()
    (moved,) = (each for each in map(desk.record, (b"anna", b"ben")) if each.plan)
    assert moved.call_id == b"call-" + leaves
    assert abs(moved.due - time.time()) < 60
    assert desk.ask("b2b_list")["Tuples"][0]["state"] == BRIDGING
    for again in (0, 1):
        assert desk.refused("b2b_bridge", **call, flag=again)[0] == 409, "one at a time"


@pytest.mark.parametrize(
    ("state", "owner", "stays"),
    [
        (DialogState.UNCONFIRMED, 9, True),
        (DialogState.EARLY, 9, True),
        (DialogState.EARLY, 0, False),
        (DialogState.CONFIRMED, 9, False),
    ],
)
def test_early_dialog_is_ended_by_node_that_has_its_invite(desk, state, owner, stays):
    desk.add(b"dora", 4, state, owner)
    assert desk.ask("dlg_end_dlg", dialog_id="call-dora") == "OK"
    record = desk.record(b"dora")
    assert record.flags & at.END_WANTED
    assert abs(record.due - time.time()) < 60
    assert (record.owner, record.version > 0) == (owner if stays else 7, True)
    assert desk.internal_messages() == [bytes([InternalMessage.DIALOG]) + record.key] * (not stays)


def test_dlg_end_dlg_wins_over_version_from_fast_peer_clock(desk):
    desk.add(b"dora", 4, DialogState.EARLY, 9)
    call = desk.record(b"dora")
    call.version = HybridClock().tick(int(time.time() + 30) * 1_000, 0)
    assert desk.table.commit(call.key, desk.table.snapshot(call.key)[1], encode(call), 2**31, 0)
    assert desk.ask("dlg_end_dlg", dialog_id="call-dora") == "OK"
    assert desk.record(b"dora").version > call.version


def test_dlg_end_dlg_retries_after_concurrent_change(desk, monkeypatch):
    desk.add(b"dora", 4, DialogState.EARLY, 9)
    call, want_end = desk.record(b"dora"), dialog_base.want_end

    def overtaken(record: DialogRecord, now: int) -> bool:
        monkeypatch.setattr(dialog_base, "want_end", want_end)
        assert desk.table.commit(call.key, desk.table.snapshot(call.key)[1], encode(call), 2**31, 0)
        return want_end(record, now)

    monkeypatch.setattr(dialog_base, "want_end", overtaken)
    assert desk.ask("dlg_end_dlg", dialog_id="call-dora") == "OK"
    assert desk.record(b"dora").flags & at.END_WANTED


def test_one_of_two_concurrent_b2b_bridge_commands_is_rejected(desk, monkeypatch):
    def overtaken(_: int) -> str:
        monkeypatch.undo()
        assert desk.ask("b2b_bridge", dialog_id="call-anna", new_uri="sip:first@x.y") == "OK"
        return "late"

    monkeypatch.setattr("secrets.token_hex", overtaken)
    assert desk.refused("b2b_bridge", dialog_id="call-anna", new_uri="sip:late@x.y")[0] == 409
    assert b"sip:first@x.y" in desk.record(b"anna").plan


def test_dialog_counters_go_to_row_of_acting_process(desk):
    call = tracker_of(desk.child, HybridClock()).create(invite(1), b"s:1")
    rows = [desk.child.tables.slots.counters(slot) for slot in (0, desk.child.slot)]
    assert (call is not None, [each.get(PROCESSED_DIALOGS) for each in rows]) == (True, [0, 1])


def test_ambiguous_call_id_selects_first_call(desk):
    desk.add(b"anna", 9, tag=b"of a transfer")
    desk.add(b"zoe", 8, tag=b"of a transfer")
    desk.add(b"zoe", 7)
    desk.add(b"dora", 5, DialogState.EARLY, tag=b"of a transfer")
    desk.add(b"dora", 6, ago_ms=9)
    assert desk.ask("dlg_list", callid="call-dora")["Dialog"]["state"] == DialogState.EARLY
    for name in ("anna", "zoe", "dora"):
        assert desk.ask("dlg_end_dlg", dialog_id=f"call-{name}") == "OK"
        assert desk.record(name.encode()).flags & at.END_WANTED


def test_scenario_with_oversized_context_leaves_no_dialog(desk):
    asked = {"scenario_id": "desk", "entity1": "a,sip:a@example.com,Ann", "entity2": "b,sip:b@x.y"}
    assert desk.refused("b2b_trigger_scenario", **asked, context=f"a={'x' * 70_000}")[0] == 503
    assert len(desk.ask("dlg_list")["Dialogs"]) == 3


@pytest.mark.parametrize("renegotiates", [False, True])
def test_bridged_party_renegotiates_if_configured(child, renegotiates):
    dialog = child.config.dialog.model_copy(update={"renegotiate": renegotiates})
    child.config = child.config.model_copy(update={"dialog": dialog})
    desk = Desk(child)
    music = "sip:music@example.com"
    given = {"dialog_id": "call-anna", "new_uri": "sip:d@example.com", "prov_media_uri": music}
    assert desk.ask("b2b_bridge", **given) == "OK"
    plan = Plan.decode(desk.record(b"anna").plan)
    assert (plan.asks, plan.music, plan.command) == (renegotiates, music.encode(), b"b2b_bridge")
    parties = {"entity1": "a,sip:a@example.com,Doe, Ann", "entity2": "b,sip:b@example.com, Ben"}
    assert desk.ask("b2b_trigger_scenario", scenario_id="desk", **parties) == "OK"
    (call,) = (each for each in desk.ask("dlg_list")["Dialogs"] if "b2b" in each["callid"])
    key = key_of(call["callid"].encode(), call["caller_tag"].encode())
    plan = Plan.decode((record := decode(key, desk.table.snapshot(key)[0])).plan)
    assert (plan.asks, plan.silent, abs(record.due - time.time()) < 60) == (renegotiates, 1, True)
    assert b'\r\nMax-Forwards: 70\r\nFrom: "Doe, Ann" <sip:b@example.com>;tag=' in plan.refer
    assert b"\r\nContact: <sip:b@example.com>\r\n" in plan.refer
    assert b";branch=z9hG4bK" in plan.refer
    assert record.flags & at.JOINT
    assert joint_in(encode(record)) is not None
    then = Plan.decode(plan.then)
    assert (plan.command, then.command, then.left) == (*[b"b2b_trigger_scenario"] * 2, 1)
    assert b'To: "Ben" <sip:a@example.com>' in then.refer, "whom he sees as his caller"
    assert then.new != key, "each has a call of his own"


@pytest.mark.parametrize(
    ("content", "told"), [("dialogs", "yes"), ("profiles", "yes"), ("limits", "no")]
)
def test_profile_is_shown_as_replicated_if_peers_share_it(desk, content, told):
    pair = {"bind": "tcp://127.0.0.1", "peers": {2: "tcp://127.0.0.2"}, "contents": [content]}
    cluster = ClusterSettings.model_validate(pair)
    desk.child.config = desk.child.config.model_copy(update={"cluster": cluster})
    assert desk.ask("profile_get_size", profile="all")["Profile"]["replicated"] == told


@pytest.mark.parametrize("shown", ['Anna"', "Anna\\", "An\nna"])
def test_display_name_that_breaks_quoting_is_rejected(shown):
    assert party("client1", "1,sip:ben@example.com,Anna").shown(b"") == b'"Anna" <>'
    with pytest.raises(CommandError, match="Bad format for client1"):
        party("client1", f"1,sip:ben@example.com,{shown}")


def test_dialog_state_changes_are_logged_at_debug_level(child, lines):
    desk = Desk(child)
    tracker = tracker_of(child, HybridClock())
    assert tracker is not None
    for level in ("info", "debug"):
        StateLog(Log(LogStyle("x", 0, False), LogLevels(level), lines.take)).attend(tracker)
        assert (tracker.store.watcher is None) == (level == "info")
    dialog = tracker.open(key_of(b"call-anna", b"tag-anna"))
    assert dialog is not None
    dialog.set_variable(b"a", b"b")
    dialog.end(DialogEvent.TERMINATE, EndReason.MI_TERMINATION, 0)
    told = [line for line in lines if "dialog state changed" in line]
    assert len(told) == 1
    assert f" id=7.10.1 db_id={desk.record(b'anna').db_id} " in told[0]
    assert "callid=call-anna from_tag=tag-anna to_tag=bob old_state=4 new_state=5" in told[0]
    record = desk.record(b"anna")
    assert record.state == DialogState.DELETED
    forked = [*record.callees, Leg(b"latest", b"sip:c@192.0.2.3")]
    for record.callees, shown in ((forked, "latest"), ([], '""')):
        tracker.store.watcher(record.key, 4, encode(record))
        assert f" to_tag={shown} " in lines[-1]


def test_profile_end_dlgs_sends_heartbeat_after_each_call(desk, monkeypatch):
    for name in ("anna", "ben", "carl"):
        desk.ask("dlg_set_profile", dlg_id=f"call-{name}", profile="all")
    ended = []
    monkeypatch.setattr(Child, "beat", lambda _: ended.append(len(desk.internal_messages())))
    assert desk.ask("profile_end_dlgs", profile="all") == "OK"
    assert (ended[0], ended[-3:]) == (0, [1, 1, 1]), "and while it looks for them"


def test_oversized_variable_or_headers_are_rejected_without_change(desk):
    long = "x" * 70_000
    variable = {"dlg_val_name": "a", "dlg_val_value": long, "DID": "call-anna"}
    assert desk.refused("dlg_push_var", **variable) == (
        -32_602,
        "The variable does not fit into the dialog",
    )
    headers = {"dialog_id": "call-anna", "extra_hdrs": f"X: {long}"}
    assert desk.refused("dlg_end_dlg", **headers) == (
        -32_602,
        "The extra headers do not fit into the dialog",
    )
    assert (desk.record(b"anna").flags & at.END_WANTED, desk.internal_messages()) == (0, [])


def test_gateway_profile_is_not_listed_without_gateways(desk):
    assert desk.ask("list_all_profiles") == {"Profiles": [{"name": "all", "has value": False}]}


def test_unanswered_call_with_non_utf_8_call_id_is_listed(desk):
    record = DialogRecord(key_of(b"call-\xff", b"a"), 7, 16, 4, DialogState.UNCONFIRMED)
    assert desk.table.commit(record.key, 0, encode(record), 2**31, 0)
    shown = desk.ask("dlg_list", callid="call-\\xff")["Dialog"]
    assert (shown["callee_cseq"], shown["CALLEES"]) == ("0", [])


def test_b2b_bridge_keeps_caller_for_any_form_of_dialog_id(desk):
    for named in ("call-anna", "call-ben;tag-ben;bob"):
        assert desk.ask("b2b_bridge", dialog_id=named, new_uri="sip:d@example.com") == "OK"
    assert desk.ask("b2b_bridge", dialog_id="call-carl", new_uri="sip:d@x.y", flag=1) == "OK"
    plans = [Plan.decode(desk.record(name).plan) for name in (b"anna", b"ben", b"carl")]
    assert [plan.is_caller for plan in plans] == [0, 0, 1], "who leaves"


def test_b2bua_call_is_listed_as_b2b_session(desk):
    call = desk.record(b"ben")
    call.hidden = listed([(b"", BETWEEN)])
    assert desk.table.commit(call.key, desk.table.snapshot(call.key)[1], encode(call), 2**31, 0)
    assert [each["key"] for each in desk.ask("b2b_list")["Tuples"]] == ["7.10.2"]

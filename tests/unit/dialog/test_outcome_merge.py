"""Properties of the merge of a call's answer and end, on records that the real transitions have produced.

Up to three nodes start from one record, and each sees its own messages. Every record on the way may be replicated.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import reduce
from itertools import pairwise, permutations

import orjson
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from proxy.dialog.billing.call_detail import format_cdr
from proxy.dialog.billing.duplicate_cdrs import end_ms_of_rank, rank_duplicate_cdr, select_best_cdrs
from proxy.dialog.billing.last_seen import observe_lost_call, store_last_seen
from proxy.dialog.billing.outage import Outage
from proxy.dialog.billing.pending_cdrs import find_earliest_cdr_end_ms
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.optional_fields import PENDING_BYE_FIELD
from proxy.dialog.legs.pending_byes import list_pending_byes, mark_bye_as_completed
from proxy.dialog.profiles import DialogProfiles
from proxy.dialog.replication.replica_merge import DialogCodec
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import PING_END_REASONS, DialogEvent, EndReason
from proxy.dialog.store import DialogStore
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import DialogView
from proxy.limits import counters as counter_ids
from proxy.shm.dialog_table import DialogTable
from proxy.shm.process_table import ProcessTable
from proxy.shm.profile_table import DialogProfileTable
from proxy.versions.hlc import HybridClock
from tests.support.calls.call_messages import WALL_MS, invite, response

CODEC = DialogCodec()
CALLEE = response(200).to_tag
BILLED_FIELDS = ("answer", "end", "duration", "reason", "inferred", "end_basis")


def answer(call):
    call.on_answer(response(200), b"s:2", b"192.0.2.2:5060", flags=layout.LEG_FLAG_GATEWAY)
    call.on_ack()


def respond_to_ping(call):
    if call.is_live:
        store_last_seen(call)


def forward_bye(call):
    if call.is_live:
        call.set_optional_field(PENDING_BYE_FIELD, b"%d" % call.store.wall)


def hang_up(is_caller, status):
    def event(call):
        call.select_sender(CALLEE, is_caller)
        call.on_bye_response(9, status)

    return event


def end_by_server(reason, flags=0):
    def event(call):
        if call.end(DialogEvent.ENDED_BY_SERVER, reason, 0, sends_byes=True) and flags:
            # a node's verdict needs a clusterer
            draft = DialogView(call.key, call.encoded_record)
            draft.flags |= flags
            call.store.commit_record(call.key, call.cas_token, draft.encoded_record)

    return event


def complete_own_byes(status):
    def change(party):
        if status == 481 and party.is_gateway() and party.dialog.end_reason in (*PING_END_REASONS, COMMAND):
            observe_lost_call(party)
        return mark_bye_as_completed(party, party.dialog.store.wall, party.dialog.store.rules.timer_settings, status)

    def event(call):
        for party in list_pending_byes(call):
            party.update(change)

    return event


COMMAND = EndReason.MI_TERMINATION
EVENTS = {
    "ping": respond_to_ping,
    "BYE forwarded": forward_bye,
    "caller's BYE": hang_up(True, 200),
    "callee's BYE": hang_up(False, 200),
    "BYE without a response": hang_up(True, 408),
    "ping timeout": end_by_server(EndReason.PING_TIMEOUT),
    "isolated timeout": end_by_server(EndReason.PING_TIMEOUT, layout.FLAG_TIMED_OUT_WHILE_NODE_ISOLATED),
    "maximum duration": end_by_server(EndReason.LIFETIME_TIMEOUT),
    "command": end_by_server(COMMAND),
    "own BYEs accepted": complete_own_byes(200),
    "own BYEs get 481": complete_own_byes(481),
}


@dataclass(frozen=True)
class History:
    """What one node sees: the 2xx after `answer_s`, and each event after its delay."""

    events: tuple[tuple[int, str], ...]
    answer_s: int = 1


class Nodes:
    """Produces the records of one call on several nodes."""

    def __init__(self, directory):
        self.table = DialogTable.create(str(directory / "dialogs.table"), 10)
        self.table.reseed_dialog_id_generator(WALL_MS // 1_000)
        self._profiles = DialogProfiles(DialogProfileTable.create(None, 10, 10), (), ())
        self._slots = ProcessTable.create(None, 1, counter_ids.COUNTER_COUNT)
        call = self._start_node(1).create(invite(), b"s:1", flags=layout.FLAG_OPTIONS_PING_CALLEE)
        call.on_provisional(response(180), b"s:2", b"192.0.2.2:5060", flags=layout.LEG_FLAG_GATEWAY)
        self.key, self._ringing = call.key, call.encoded_record

    def _start_node(self, number):
        rules = DialogTrackingSettings(node_id=number, replicated=True)
        store = DialogStore(self.table, self._profiles, rules, HybridClock(), self._slots.counters(0))
        store.set_time(WALL_MS)
        return DialogTracker(store)

    def play(self, number, history):
        """Return a node's record after the answer and after each event."""
        tracker, records, now_s = self._start_node(number), [], 0
        tracker.store.commit_record(self.key, tracker.get_dialog(self.key).cas_token, self._ringing)
        for delay_s, event in ((history.answer_s, answer), *((each, EVENTS[name]) for each, name in history.events)):
            now_s += delay_s
            tracker.store.set_time(WALL_MS + now_s * 1_000)
            call = tracker.get_dialog(self.key)
            call.select_sender(CALLEE, True)
            event(call)
            records.append(tracker.get_dialog(self.key).encoded_record)
        return records

    def play_all(self, histories):
        return [self.play(number, history) for number, history in enumerate(histories, 1)]

    def view(self, record):
        return DialogView(self.key, record)

    def cdr(self, record):
        return orjson.loads(format_cdr(self.view(record), ()))

    def bill(self, record):
        """Return what a record bills, or only its answer while the call lasts."""
        cdr = self.cdr(record)
        return {name: cdr.get(name) for name in (("answer",) if self.view(record).is_live else BILLED_FIELDS)}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    return Nodes(tmp_path_factory.mktemp("outcomes"))


STEPS = st.lists(st.tuples(st.sampled_from([1, 15, 30]), st.sampled_from(sorted(EVENTS))), max_size=5).map(tuple)
# The second time is that of a retransmitted 2xx.
HISTORIES = st.builds(History, STEPS.map(lambda steps: ((5, "ping"), *steps)), st.sampled_from([1, 1, 4]))
BYES_AT_60_AND_75_S = [History(((60, "caller's BYE"),)), History(((75, "callee's BYE"),))]


def merge_all(records):
    return reduce(CODEC.merge, records)


@given(st.lists(HISTORIES, min_size=2, max_size=3), st.data())
def test_order_and_repetition_do_not_change_the_bill(nodes, histories, data):
    everything = [record for records in nodes.play_all(histories) for record in records]
    chosen = data.draw(st.lists(st.sampled_from(everything), min_size=2, max_size=4))
    merged = merge_all(chosen)
    for order in permutations(chosen):
        assert nodes.bill(merge_all(order)) == nodes.bill(merged)
    for record in chosen:
        assert nodes.bill(CODEC.merge(merged, record)) == nodes.bill(merged)
    assert CODEC.merge(chosen[0], chosen[1]) == CODEC.merge(chosen[1], chosen[0])
    assert CODEC.is_valid_body(merged)


@given(HISTORIES)
@example(History(((30, "ping"), (20, "command"), (1, "own BYEs get 481"))))
def test_older_copy_does_not_undo_a_change(nodes, history):
    for older, newer in pairwise(nodes.play(1, history)):
        is_cut_off = nodes.view(newer).has_flag(layout.FLAG_TIMED_OUT_WHILE_NODE_ISOLATED)
        assert CODEC.merge(older, newer) == (older if is_cut_off and nodes.view(older).is_live else newer)


@given(st.lists(st.builds(History, STEPS), min_size=2, max_size=3))
@example(BYES_AT_60_AND_75_S)
@example([History(((each, "ping"), (40, "ping timeout"), (1, "own BYEs get 481"))) for each in (90, 30)])
def test_replication_and_cdr_merge_bill_the_same(nodes, histories):
    ended = [records[-1] for records in nodes.play_all(histories) if not nodes.view(records[-1]).is_live]
    if ended:
        (best,) = select_best_cdrs([nodes.cdr(record) for record in ended])
        replicated, selected = nodes.bill(merge_all(ended)), nodes.bill(ended[best])
        assert (replicated["duration"], replicated["inferred"]) == (selected["duration"], selected["inferred"])


@given(st.lists(HISTORIES, min_size=2, max_size=3))
def test_latest_activity_and_forwarded_bye_survive(nodes, histories):
    calls = [nodes.view(records[-1]) for records in nodes.play_all(histories)]
    merged = nodes.view(merge_all(call.encoded_record for call in calls))
    assert int(merged.last_seen) == max(int(call.last_seen) for call in calls)
    assert merged.get_optional_field(PENDING_BYE_FIELD) == max(x.get_optional_field(PENDING_BYE_FIELD) for x in calls)


@pytest.mark.parametrize("event", ["ping timeout", "maximum duration", "command"])
def test_pending_byes_survive_a_later_change_of_the_live_call(nodes, event):
    ended, live = nodes.play_all([History(((60, event),)), History(((61, "ping"),))])
    before, merged = nodes.view(ended[-1]), nodes.view(CODEC.merge(live[-1], ended[-1]))
    assert not merged.is_live
    assert merged.flags & layout.GATEWAY_BYE_PENDING_FLAGS == layout.GATEWAY_BYE_PENDING_FLAGS
    expected = [(party.is_caller, party.own_cseq) for party in list_pending_byes(before)]
    assert [(party.is_caller, party.own_cseq) for party in list_pending_byes(merged)] == expected
    assert len(expected) == 2


def test_earlier_of_two_byes_is_billed(nodes):
    first, second = (records[-1] for records in nodes.play_all(BYES_AT_60_AND_75_S))
    assert nodes.bill(CODEC.merge(first, second))["duration"] == 60


@pytest.mark.parametrize(
    ("fields", "certainty"),
    [({"answer": 1.0}, 7), ({"answer": 2.5, "inferred": ["answer"]}, 5), ({"answer": None, "code": 486}, 1)],
)
def test_observed_end_has_the_rank_that_earlier_versions_stored_in_the_cdr_tables(fields, certainty):
    assert rank_duplicate_cdr({"end": 2.5, **fields}) == certainty << 48 | (1 << 48) - 1 - 2_500


@pytest.mark.parametrize("certainty", range(8))
def test_end_is_read_from_a_rank_that_an_earlier_version_has_stored(certainty):
    assert end_ms_of_rank(certainty << 48 | (1 << 48) - 1 - WALL_MS) == WALL_MS


def test_answer_with_a_margin_and_an_observed_end_supersedes_a_timeout():
    timeout = {"answer": 1.0, "end": 31.0, "inferred": ["end"], "reason": "Ping Timeout"}
    retransmitted = {"answer": 4.0, "end": 60.0, "inferred": ["answer"], "answer_margin": 4.0}
    assert rank_duplicate_cdr(retransmitted) > rank_duplicate_cdr(timeout)


@pytest.mark.parametrize("delay_s", [2, 32])
def test_period_stays_open_while_a_bye_may_be_waiting_for_its_response(nodes, delay_s):
    call = nodes.view(nodes.play(1, History(()))[-1])
    call.flags &= ~layout.FLAG_OPTIONS_PING_CALLEE
    bye_ms, outage = WALL_MS + 600_000, Outage(nodes.table)
    assert find_earliest_cdr_end_ms(call.key, call.encoded_record, outage, bye_ms + delay_s * 1_000) <= bye_ms

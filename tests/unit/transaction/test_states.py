"""Transaction state tables, transaction matching and timers."""

from __future__ import annotations

import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.constants import OWN_VIA_BRANCH_LENGTH
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.sip.message import Message, parse
from proxy.transaction.matching import TransactionEntry, TransactionTable, server_transaction_key
from proxy.transaction.states import TRANSITION_TABLES, TransactionKind
from proxy.transaction.timers import TimerConfig, TimerOwner, Timers


@pytest.mark.parametrize("machine", TransactionKind)
def test_every_state_handles_every_stimulus(machine):
    stimuli = set().union(*TRANSITION_TABLES[machine].values())
    for state, row in TRANSITION_TABLES[machine].items():
        assert set(row) == stimuli, state


# -- Transaction matching -------------------------------------------------------------------------


def request(via: str, method: str = "INVITE", call_id: str = "c1") -> Message:
    return parse(
        f"{method} sip:bob@example.com SIP/2.0\r\nVia: SIP/2.0/UDP {via}\r\n"
        f"From: <sip:alice@example.com>;tag=a\r\nTo: <sip:bob@example.com>\r\n"
        f"Call-ID: {call_id}\r\nCSeq: 1 {method}\r\nContent-Length: 0\r\n\r\n".encode()
    )


@pytest.mark.parametrize(
    "via",
    [
        "192.0.2.1:5060;branch=z9hG4bKone",
        "192.0.2.1:5060;branch=z9hG4bKone;rport",
        "192.0.2.1:5060;rport;branch=z9hG4bKone",
        "192.0.2.1:5060;rport=5070;received=192.0.2.9;branch=z9hG4bKone;x=y",
        "192.0.2.1:5060;Branch=z9hG4bKone",
        "192.0.2.1:5060;branch = z9hG4bKone",
    ],
)
def test_other_parameters_of_the_via_do_not_matter(via):
    assert server_transaction_key(request(via)) == b"192.0.2.1:5060;branch=z9hG4bKone"
    assert server_transaction_key(request(via, "ACK")) == server_transaction_key(request(via))


@pytest.mark.parametrize("via", ["192.0.2.1:5060;branch=z9hG4bKtwo", "192.0.2.2:5060;branch=z9hG4bKone"])
def test_another_branch_or_sender_is_another_transaction(via):
    assert server_transaction_key(request(via)) != server_transaction_key(request("192.0.2.1:5060;branch=z9hG4bKone"))


@pytest.mark.parametrize("via", ["192.0.2.1", "192.0.2.1;branch=1", "192.0.2.1;branch=z9hG4bK"])
def test_without_an_rfc_3261_branch_the_whole_request_is_the_key(via):
    assert server_transaction_key(request(via)) == server_transaction_key(request(via, "ACK"))
    assert server_transaction_key(request(via)) != server_transaction_key(request(via, call_id="c2"))


def test_latest_entry_for_a_key_is_found_and_entries_are_removed_singly():
    table = TransactionTable(16)
    one, other = TransactionEntry(), TransactionEntry()
    table.add("BYE", b"a", one)
    table.add("BYE", b"a", other)
    assert table.find("BYE", b"a") is other
    assert table.find("INVITE", b"a") is None
    assert table.find("BYE", b"b") is None
    table.remove(other)
    assert table.list_by_method("BYE") == table.all_entries() == [one]
    assert table.list_by_method("INVITE") == []
    table.remove(other)  # already removed
    table.remove(one)
    assert table.find("BYE", b"a") is None
    assert len(table) == 0


@given(st.lists(st.tuples(st.sampled_from(("INVITE", "BYE")), st.integers(0, 300)), max_size=400))
def test_crowded_table_behaves_like_a_dict(steps):
    table = TransactionTable(0)
    model: dict[tuple[str, bytes], TransactionEntry] = {}
    for method, number in steps:
        key = b"%d" % number
        removed = model.pop((method, key), None)
        assert table.find(method, key) is removed
        if removed is not None:
            table.remove(removed)
        else:
            model[method, key] = one = TransactionEntry()
            table.add(method, key, one)
    assert len(table) == len(model)
    assert set(map(id, table.all_entries())) == set(map(id, model.values()))


def test_own_branches_are_found_and_spread_evenly():
    signer = BranchAndRouteSigner(b"a secret of the cluster")
    table = TransactionTable(4_000, is_keyed_by_own_via_branch=True)
    sent = {}
    for number in range(1_000):
        message = request(f"192.0.2.1:5060;branch=z9hG4bK{number}")
        branch = signer.make_via_branch(message, b"192.0.2.1", 1, 2)
        sent[branch] = TransactionEntry()
        table.add("INVITE", branch, sent[branch])
    for branch, one in sent.items():
        assert table.find("INVITE", branch) is one
        assert table.find("INVITE", branch[:-1] + b"x") is None
    # As many of the 2,048 or more buckets are used as a random hash would use.
    assert len({table.hash_key(branch) & 2_047 for branch in sent}) > 700
    short = TransactionEntry()
    table.add("CANCEL", b"z9hG4bK1", short)
    assert table.find("CANCEL", b"z9hG4bK1") is short


def test_removal_from_the_middle_of_a_chain_keeps_the_other_entries():
    table, entries = TransactionTable(16), [TransactionEntry() for _ in range(5)]
    for entry in entries:
        table.add("BYE", b"a", entry)
    table.remove(entries[1])
    assert table.all_entries() == [entries[4], entries[3], entries[2], entries[0]]


def test_foreign_keys_are_hashed_over_all_their_bytes():
    """Otherwise a sender could force all entries into one chain."""
    table = TransactionTable(16)
    keys = [b"%0*d" % (OWN_VIA_BRANCH_LENGTH, number) for number in range(99)]
    assert len({table.hash_key(key) for key in keys}) > 1


# -- Timers fire on time, in order, and only once -------------------------------------------------


class RecordingTarget(TimerOwner):
    """A timer target that records each firing with its timer ID and time."""

    def __init__(self) -> None:
        self.firings: list[tuple[int, float]] = []

    def on_timer(self, timer: int, now: float) -> None:
        self.firings.append((timer, now))


class RestartingTarget(RecordingTarget):
    """A timer target that restarts its timer when it fires."""

    def __init__(self, timers: Timers, times: int) -> None:
        super().__init__()
        self.timers = timers
        self.times = times

    def on_timer(self, timer: int, now: float) -> None:
        super().on_timer(timer, now)
        if self.times:
            self.times -= 1
            self.timers.start(now, 0.5, self, timer)


def test_the_base_values_are_those_of_table_4():
    config = TimerConfig()
    assert (config.t1, config.t2, config.t4) == (0.5, 4.0, 5.0)
    assert config.timer_c > 180  # §16.6 step 11


def test_a_timer_fires_once_at_its_deadline_and_not_before():
    timers, target = Timers(), RecordingTarget()
    timers.start(100.0, 0.5, target, 7)
    assert timers.next_deadline() == 100.5
    assert timers.fire_due(100.4999) == 0
    assert timers.fire_due(100.5) == 1
    assert timers.fire_due(200.0) == 0
    assert target.firings == [(7, 100.5)]
    assert timers.next_deadline() is None


def test_a_timer_started_by_a_timer_waits_its_own_time():
    timers = Timers()
    target = RestartingTarget(timers, 2)
    timers.start(0.0, 0.5, target, 1)
    assert timers.fire_due(10.0) == 1  # a late iteration delays the timers that it starts
    assert timers.next_deadline() == 10.5
    assert timers.fire_due(10.5) == 1
    assert timers.fire_due(11.0) == 1
    assert len(timers) == 0


@given(
    st.lists(
        st.tuples(st.floats(0, 100, allow_nan=False), st.sampled_from([0.5, 1.0, 2.0, 4.0, 5.0, 32.0])), max_size=40
    ),
    st.lists(st.floats(0, 200), max_size=10),
)
def test_every_started_timer_fires_by_its_deadline(starts, poll_times):
    timers, target = Timers(), RecordingTarget()
    starts.sort()
    for number, (now, duration) in enumerate(starts):
        timers.start(now, duration, target, number)
    deadlines = [now + duration for now, duration in starts]
    assert timers.next_deadline() == min(deadlines, default=None)
    for now in [*sorted(poll_times), 1000.0]:
        timers.fire_due(now)
        fired = {number for number, _ in target.firings}
        assert fired == {number for number, deadline in enumerate(deadlines) if deadline <= now}
    assert len(target.firings) == len(starts)
    assert len(timers) == 0


class RaisingTarget(RecordingTarget):
    """A timer target that raises when it fires."""

    def on_timer(self, timer: int, now: float) -> None:
        super().on_timer(timer, now)
        raise RuntimeError("broken")


def test_failing_timer_does_not_affect_others_with_the_same_deadline():
    timers, before, broken, after = Timers(), RecordingTarget(), RaisingTarget(), RecordingTarget()
    for target in (before, broken, after):
        timers.start(0.0, 0.5, target, 1)
    assert len(timers) == 3
    with pytest.raises(RuntimeError):
        timers.fire_due(1.0)
    assert len(timers) == 1
    assert timers.fire_due(1.0) == 1
    assert len(timers) == 0
    assert [len(target.firings) for target in (before, broken, after)] == [1, 1, 1]


def test_timers_still_work_after_the_last_one_failed():
    timers, broken, after = Timers(), RaisingTarget(), RecordingTarget()
    timers.start(0.0, 0.5, broken, 1)
    with pytest.raises(RuntimeError):
        timers.fire_due(1.0)
    timers.start(0.0, 0.5, after, 2)
    timers.start(1.0, 0.5, after, 3)
    assert timers.fire_due(1.0) == 1
    assert timers.fire_due(2.0) == 1
    assert after.firings == [(2, 1.0), (3, 2.0)]


def test_fired_timers_release_their_target():
    timers, target = Timers(), RecordingTarget()
    holders = sys.getrefcount(target)
    for _ in range(3):
        timers.start(0.0, 0.5, target, 1)
    assert timers.fire_due(1.0) == 3
    assert sys.getrefcount(target) == holders


def test_many_timers_with_one_deadline_all_fire():
    timers, target = Timers(), RecordingTarget()
    for number in range(1_000):
        timers.start(0.0, 1.0, target, number)
    assert timers.fire_due(1.0) == 1_000
    assert target.firings == [(number, 1.0) for number in range(1_000)]

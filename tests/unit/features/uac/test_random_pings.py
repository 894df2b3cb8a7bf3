"""Pings of established calls whose records have random combinations of unusual values."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP
from proxy.dialog.billing.outage import Outage
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, encode_dialog_record
from proxy.dialog.legs.cseq_shift import note_received_cseq
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import DialogState
from proxy.dialog.timers.deadlines import OPTIONS_PING_FLAGS
from proxy.dialog.timers.intervals import DialogTimerSettings
from proxy.features.uac.dialog_requests import InDialogSender
from proxy.limits.bounds import MAX_CSEQ
from proxy.shm.flows import FlowTable, FlowTables
from proxy.shm.named_values import encode_pairs
from tests.support.calls.world import World, address
from workers.settings.storage import DialogSettings

SEEDS = 400
SOCKET = b"192.0.2.100:5060"


class RandomCalls:
    """Pings established calls that differ from an ordinary one in a few random ways."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.world = World(directory, streams=("tcp:192.0.2.100:5060",), dialogs=DialogSettings(enabled=True))
        flows = FlowTable.create(0, 7)
        flows.reset()
        self.flow = flows.add_connection(1, FIRST_STREAM_LISTENER_ID, TCP, False, 0, address("192.0.2.1:7").sockaddr)
        self.world.worker.open_connection_tables = FlowTables([flows])
        self.tracker = self.world.worker.dialog_tracker
        self.random, self.oddity = Random(), 0.12

    def pick(self, usual, *others):
        return self.random.choice(others) if self.random.random() < self.oddity else usual

    def leg(self, tag: bytes, host: bytes) -> LegRecord:
        pick, uri = self.pick, b"sip:" + host
        flows = (b"%b:7;transport=tcp;flow=%x" % (host, flow) for flow in (self.flow, self.flow, self.flow + 1))
        return LegRecord(
            tag,
            pick(uri, uri + b":5070;ob", uri + b";transport=tcp", b"sip:10.0.0.1", b"sip:name.test", b"tel:1", b""),
            pick(b"", b"<%b:5080;lr>,<sip:far.test;lr>" % uri, b"<%b>" % uri, b"<sip:192.0.2.9;lr>"),
            pick(SOCKET, b"", SOCKET + b";transport=tcp"),
            DialogState.CONFIRMED,
            flags=self.random.choice((0, layout.LEG_FLAG_GATEWAY)),
            cseq=pick(0, 5, MAX_CSEQ - 1),
            caller_cseq=pick(1, 9, MAX_CSEQ),
            proxy_cseq_to_callee=pick(0, 3),
            proxy_cseq_to_caller=pick(0, 4),
            destination=host + pick(b":5060", b":5060;transport=tcp"),
            nat_address=pick(self.random.choice((b"", host + b":40000")), *flows),
        )

    def store_call(self, key: bytes) -> None:
        pick, now = self.pick, self.world.worker.wall
        answered_at = now - pick(30, 29, 31, 95, -100)
        flags = pick(OPTIONS_PING_FLAGS, layout.FLAG_OPTIONS_PING_CALLER, layout.FLAG_OPTIONS_PING_CALLEE, 0)
        record = DialogRecord(
            key,
            state=DialogState.CONFIRMED,
            owner_node=1,
            created_ms=1_000 * answered_at,
            answered_ms=1_000 * answered_at + 700,
            timeout_at=pick(now + 3_600, now, now + 10, 0),
            next_check_at=answered_at + pick(30, 20, 60),
            flags=flags | self.random.choice((0, layout.FLAG_CALLER_IS_GATEWAY)) | pick(0, layout.FLAG_END_REQUESTED),
            from_uri=b"sip:alice@example.com",
            to_uri=b"sip:bob@example.com",
            mangled_from_uri=pick(b"", b"sip:1@x"),
            mangled_to_uri=pick(b"", b"sip:2@x"),
            source=b"192.0.2.1:5060",
            callee_call_id=pick(b"", b"", b"other"),
            trunks=pick(b"", b"", encode_pairs([(b"192.0.2.2", b"gw.test 5060 us.test")])),
            unreachable_since=pick(b"", b"%d %d" % (now, now)),
            caller=self.leg(b"a", b"192.0.2.1"),
            callees=[self.leg(tag, b"192.0.2.2") for tag in pick((b"b",), (b"",), (b"c", b"b"))],
        )
        record.callees[0].state = pick(DialogState.CONFIRMED, DialogState.DELETED, DialogState.CONFIRMED_NA)
        store = self.tracker.store
        store.commit_record(key, store.read_record(key)[1], encode_dialog_record(record))

    def play(self, seed: int) -> list:
        """Return the requests of two rounds of pings, which get random responses."""
        self.random.seed(seed)
        world, key, requests = self.world, b"call-%d\0a" % seed, []
        self.store_call(key)
        if self.pick(False, True):
            Outage(world.dialog_table).record(world.worker.wall_ms - 20_000, world.worker.wall_ms)
        for _ in range(2):
            world.unreachable_addresses = self.pick(set(), {address("192.0.2.2:5060")})
            world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(key)
            for request in world.collect_sent_messages():
                start_line = b"SIP/2.0 %d X\r\n" % self.pick(200, 100, 405, 407, 408, 480, 481, 503)
                world.deliver(start_line + request.data.partition(b"\r\n")[2], request.to)
                requests.append(request.message)
            world.wait(33)
        return requests


def test_each_ping_names_its_leg_and_has_a_new_stored_cseq(tmp_path):
    calls, count = RandomCalls(tmp_path / "world"), 0
    for seed in range(SEEDS):
        pings = [(each.to_tag, each.from_tag, each.cseq) for each in calls.play(seed) if each.method == "OPTIONS"]
        assert len(set(pings)) == len(pings), seed
        for to_tag, from_tag, cseq in pings:
            party = calls.tracker.find_party_by_tags(b"call-%d" % seed, to_tag, from_tag)
            assert party.other.cseq < cseq <= party.own_cseq, seed
        count += len(pings)
    assert count > 2 * SEEDS
    assert not [event for event in calls.world.log.events if event[0] == "error"]


def play_many_rounds(calls: RandomCalls, seed: int, has_memory: bool) -> tuple[list, int]:
    """Return the first copy of each request with the record after its round, and the number of transactions."""
    calls.random.seed(seed)
    world, key, trace, seen = calls.world, b"call-%d\0a" % seed, [], set()
    calls.store_call(key)
    sender, transaction_count = world.bridged_calls.in_dialog_sender, world.count("tm:UAC_transactions")

    def respond(statuses: tuple[int, ...]) -> None:
        for request in world.collect_sent_messages():
            if request.data not in seen:
                seen.add(request.data)
                trace.append((request.to, request.data))
            if status := calls.pick(*statuses):
                world.deliver(b"SIP/2.0 %d X\r\n" % status + request.data.partition(b"\r\n")[2], request.to)

    for _ in range(6):
        if calls.pick(False, True) and (dialog := calls.tracker.get_dialog(key)):
            dialog.callees[0].update(note_received_cseq, calls.random.randrange(50))
        (sender if has_memory else InDialogSender(world.worker, calls.tracker)).send_due_requests_for_dialog(key)
        respond((200, 100, 405, 407, 408, 481, 503, 0))
        world.wait(30)
        if dialog := calls.tracker.get_dialog(key):
            trace.append(replace(dialog.record(), version=0, unreachable_since=b"", ended_ms=0))
    world.wait(40)
    return trace, world.count("tm:UAC_transactions") - transaction_count


def test_repeated_pings_equal_those_of_the_general_code_and_need_no_transaction(tmp_path):
    worlds, counts = [RandomCalls(tmp_path / name) for name in ("general", "repeating")], [0, 0]
    for seed in range(SEEDS // 2):
        (expected, before), (trace, after) = (play_many_rounds(each, seed, each is worlds[1]) for each in worlds)
        assert trace == expected, seed
        counts = [counts[0] + before, counts[1] + after]
    assert counts[1] < 0.7 * counts[0]


@pytest.mark.parametrize("status", [0, 100])
def test_repeated_ping_without_final_response_is_retransmitted(tmp_path, status):
    calls = RandomCalls(tmp_path / "world")
    calls.oddity, world, sender = 0, calls.world, calls.world.bridged_calls.in_dialog_sender
    calls.store_call(b"call\0a")
    for each_status in (200, 200, status):
        world.wait(30)
        sender.send_due_requests_for_dialog(b"call\0a")
        pings = world.collect_sent_messages()
        for ping in pings if each_status else ():
            response = b"SIP/2.0 %d X\r\n" % each_status + ping.data.partition(b"\r\n")[2]
            world.core.receive_batch([(0, ping.to.sockaddr, 0, response)])
    assert world.count("tm:UAC_transactions") == 2
    assert world.wait(0.49) == []
    assert [each.data for each in world.wait(0.2)] == [each.data for each in pings]
    assert (world.count("tm:UAC_transactions"), world.count("sipherd:dialog_pings")) == (4, 6)


def test_reloaded_interval_applies_to_existing_calls(tmp_path):
    calls = RandomCalls(tmp_path / "world")
    calls.oddity, sender = 0, calls.world.bridged_calls.in_dialog_sender
    calls.tracker.store.rules = DialogTrackingSettings(timer_settings=DialogTimerSettings(options_ping_interval_s=10))
    calls.store_call(b"call\0a")
    sender.send_due_requests_for_dialog(b"call\0a")
    assert calls.tracker.get_dialog(b"call\0a").next_check_at == calls.world.worker.wall + 10

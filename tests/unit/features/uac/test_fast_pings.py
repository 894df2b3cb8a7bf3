"""The fast path for in-dialog pings sends and stores exactly what the general path does."""

from __future__ import annotations

from pathlib import Path
from random import Random

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP
from proxy.dialog import layout
from proxy.dialog.deadlines import OPTIONS_PING_FLAGS, DialogTimerSettings
from proxy.dialog.decoded import DialogRecord, Leg, encode_dialog_record
from proxy.dialog.outage import Outage
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import DialogState
from proxy.features.uac import dialog_requests
from proxy.features.uac.fast_pings import send_routine_pings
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

    def leg(self, tag: bytes, host: bytes) -> Leg:
        pick, uri = self.pick, b"sip:" + host
        flows = (b"%b:7;transport=tcp;flow=%x" % (host, flow) for flow in (self.flow, self.flow, self.flow + 1))
        return Leg(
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

    def play(self, seed: int) -> list[object]:
        """Return all messages and records of two rounds of pings."""
        self.random.seed(seed)
        world, key, trace = self.world, b"call-%d\0a" % seed, []
        self.store_call(key)
        if self.pick(False, True):
            Outage(world.dialog_table).record(world.worker.wall_ms - 20_000, world.worker.wall_ms)
        for _ in range(2):
            world.unreachable_addresses = self.pick(set(), {address("192.0.2.2:5060")})
            world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(key)
            sent = world.collect_sent_messages()
            for request in sent[:]:
                start_line = b"SIP/2.0 %d X\r\n" % self.pick(200, 100, 405, 407, 408, 480, 481, 503)
                sent += world.deliver(start_line + request.data.partition(b"\r\n")[2], request.to)
            trace += [(each.data, each.to.hostport, each.listener) for each in sent + world.wait(33)]
            record = self.tracker.get_dialog(key).record()
            for leg in (record.caller, *record.callees):
                leg.nat_address = leg.nat_address.partition(b";flow")[0]  # each table numbers its flows differently
            trace += [record, world.count("sipherd:dialog_pings")]
        return trace


def test_fast_path_equals_general_path(tmp_path, monkeypatch):
    fast, general, taken = RandomCalls(tmp_path / "fast"), RandomCalls(tmp_path / "general"), []

    def send_if_fast(worker, *arguments):
        taken.append(worker is fast.world.worker and send_routine_pings(worker, *arguments))
        return taken[-1]

    monkeypatch.setattr(dialog_requests, "send_routine_pings", send_if_fast)
    for seed in range(SEEDS):
        assert fast.play(seed) == general.play(seed), f"seed {seed}"
    assert sum(taken) > SEEDS / 2
    assert not [event for event in fast.world.log.events if event[0] == "error"]


def test_reloaded_interval_applies_to_both_paths(tmp_path):
    calls = RandomCalls(tmp_path / "world")
    calls.oddity, sender = 0, calls.world.bridged_calls.in_dialog_sender
    calls.tracker.store.rules = DialogTrackingSettings(timer_settings=DialogTimerSettings(options_ping_interval_s=10))
    for key, callee_call_id in ((b"fast\0a", b""), (b"general\0a", b"other")):
        calls.store_call(key)
        calls.tracker.get_dialog(key).set_optional_field(b"call_id", callee_call_id)
        sender.send_due_requests_for_dialog(key)
        assert calls.tracker.get_dialog(key).record().next_check_at == calls.world.worker.wall + 10

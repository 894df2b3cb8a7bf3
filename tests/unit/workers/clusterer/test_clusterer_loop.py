"""Tests for the clusterer's event loop in simulated time: scheduling and wakeups."""

from __future__ import annotations

import os
import select
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import orjson
import pytest

from proxy.cluster.cluster import Cluster
from proxy.cluster.counts import COUNT_KIND_DIALOG_PROFILE, COUNT_KIND_RATE_LIMIT
from proxy.cluster.frames import ClusterFrame, decode_frame, encode_frame
from proxy.cluster.messages import FrameKind
from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE
from proxy.limits.algorithms import ALGORITHM_TAILDROP
from proxy.limits.counters import CLUSTER_BAD_FRAMES
from proxy.registrar import binding
from proxy.registrar.edit import LocationEditor
from proxy.shm.changes import MAX_RING_READERS
from proxy.shm.dialog_table import DialogTable
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.shm.table_ids import CHANGE_LOG_READER_ID_FOR_CLUSTER, CHANGE_LOG_READER_ID_FOR_STORAGE, LOCATION_TABLE_ID
from proxy.storage.queries import (
    QueryKind,
    QueryResultPart,
    QueryStatus,
    StorageQuery,
    decode_storage_query,
    encode_query_result_chunk,
)
from proxy.versions.hlc import HybridClock
from tests.support.cluster.frame_text import describe_frame
from tests.support.cluster.node_rows import row
from tests.support.cluster.simulated_store import MemoryStore
from tests.support.cluster.virtual_ip import VIP, FakeAddressWatcher
from tests.support.storage.sqlite_database import phone
from workers.clusterer import process as module
from workers.clusterer import tag_watch
from workers.clusterer import throttle as throttling
from workers.clusterer.keys import generate_key_pair
from workers.clusterer.process import ClustererProcess
from workers.clusterer.saved_state import load_clusterer_state_file
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import CLUSTERER_PSEUDO_WORKER_INDEX, InternalMessage
from workers.runtime.mailbox import IpcMailbox
from workers.settings.cluster import ClusterMembershipSettings, SharingTagSettings
from workers.settings.registrar_rules import build_registrar_rules
from workers.settings.replicated_data import OPENSIPS_CAPABILITY_BY_COUNTER_TYPE
from workers.settings.sections import Config
from workers.settings.storage import DialogSettings
from workers.system.wakeups import ChangeLogNotifier

WALL = 1_700_000_000_000
MANY = range(2, 30)
CLUSTER = 0x309


def command_message(name: str, **arguments: object) -> bytes:
    order = {"number": 5, "name": name, "arguments": arguments}
    return bytes((InternalMessage.CLUSTER_COMMAND,)) + orjson.dumps(order)


@pytest.fixture
def config(config: Config) -> Config:
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    cluster = {
        "id": CLUSTER,
        "bind": "tcp://127.0.0.1",
        "insecure": True,
        "peers": {2: "tcp://127.0.0.2"},
        "seed": True,
        "tags": {"vip": "backup", "near": "backup"},
        "contents": ["location", "limits"],
        "provisioned": ["domain"],
    }
    return Config.model_validate({**sections, "cluster": cluster})


class Addresses(FakeAddressWatcher):
    """Fake kernel address list that signals changes through an eventfd."""

    def __init__(self) -> None:
        super().__init__()
        self.fd = os.eventfd(0, os.EFD_NONBLOCK)

    def read_pending_messages(self) -> None:
        with suppress(BlockingIOError):
            os.eventfd_read(self.fd)

    def change(self, addresses: set[Any]) -> None:
        self.local_addresses = addresses
        os.eventfd_write(self.fd, 1)


class World:
    """Fake bus and environment of a clusterer: clock, scripted events and peer node 2."""

    def __init__(self, context: ChildProcessContext) -> None:
        self.context = context
        self.now = self.iterations = self.peer_at = 0
        self.steps: deque[tuple[int, str, Callable[[], object]]] = deque()
        self.log_lines: list[str] = []
        self.last_state = ""
        self.inbox: list[bytes] = []
        self.poller, self.traffic_counters, self.is_sending_to_any_peer_failing = (self, Counter[str](), False)
        self._epoll = select.epoll()
        self.unregister = self._epoll.unregister
        self.call_counts = Counter[str]()
        for name in ("set_peers", "authenticate_peers", "reopen_failed_connections", "close"):
            setattr(self, name, lambda *_, name=name: self.call_counts.update([name]))
        self.pop_rejected_client_addresses = self.pop_peers_that_rejected_our_auth = list
        self.is_connected = lambda _: False

    def join(self, cluster: Cluster) -> None:
        """Create node 2 as a member of `cluster`."""
        self.store = MemoryStore(1_000)
        settings = replace(cluster.settings, node=2, peers=(7,), is_seed_node=False)
        self.peer = Cluster(settings, self.store, HybridClock(), 1)

    def leave(self) -> None:
        self.peer.announce_shutdown()
        self.peer.set_peers((), {})

    def register(self, fd: int, events: int = select.EPOLLIN) -> None:
        self._epoll.register(fd, events)

    def poll(self, wait_ms: int, is_nap: bool = False) -> set[Any]:
        """Advance time until an event arrives; with `is_nap`, events do not end the wait."""
        until = self.now + wait_ms
        self.iterations += 1
        self.record_state()
        while True:
            ready: set[Any] = {fd for fd, _ in self._epoll.poll(0)}
            if (ready or self.inbox) and not is_nap:
                return ready
            step_at = self.steps[0][0]
            if min(self.peer_at, step_at) >= until:
                self.now = until
                return set()
            self.now = max(self.now, min(self.peer_at, step_at))
            if step_at <= self.now:
                _, label, action = self.steps.popleft()
                self.log_lines.append(f"{self.now} {label}, after {self.iterations} iterations")
                action()
                self.peer_at = self.now
            if self.now >= self.peer_at:
                self.peer_at = max(self.peer.tick(self.now, WALL + self.now), self.now + 1)
            for _, _, data in self.peer.drain_outbox():
                self.inbox.append(data)
                self.say(2, data)

    def record_state(self) -> None:
        """Record the clusterer's externally visible state if it has changed."""
        tables, tags = self.context.tables, self.peer.sharing_tags
        page = orjson.loads(tables.cluster_status.read())
        active = [tag for tag in tags.names if tables.cluster_state.is_sharing_tag_active_here(tag.encode())]
        holders = [tags.get(tag).active_node for tag in tags.names]
        bad = tables.process_table.counter_total(CLUSTER_BAD_FRAMES)
        reason = page["clusters"][0]["status"]["why"].partition(":")[0]
        state = f"{reason}, {page['answers']}, bad frames {bad}, active for {active}, node 2: {holders}"
        if state != self.last_state:
            self.last_state = state
            self.log_lines.append(f"{self.now} {state}")

    def say(self, node: int, data: bytes) -> None:
        frame = decode_frame(data)
        if frame.kind not in (FrameKind.HEARTBEAT, FrameKind.NODE_REPORT):  # these are periodic
            self.log_lines.append(f"{self.now} node {node}: {describe_frame(frame)}")

    def send(self, node: int, channel: int, data: bytes) -> None:
        self.say(7, data)
        self.peer.on_frame(data, self.now, WALL + self.now)
        self.peer_at = self.now + 1

    def receive(self, limit: int, ready: object) -> list[bytes]:
        frames, self.inbox = self.inbox[:limit], self.inbox[limit:]
        return frames


@pytest.fixture
def world(context: ChildProcessContext, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    fds = [os.eventfd(0, os.EFD_NONBLOCK) for _ in range(2 + MAX_RING_READERS)]
    context.stop_fd, context.supervisor_liveness_fd, *context.eventfds_of_change_readers = fds
    context.waker_for_table_change_readers = ChangeLogNotifier(
        context.tables.change_ring, context.eventfds_of_change_readers
    )
    context.clusterer_mailbox = IpcMailbox.open(1 << 16)
    world, addresses = World(context), Addresses()
    world.addresses = addresses
    world.end_naps = []
    naps = SimpleNamespace(register=world.end_naps.append, poll=lambda wait_ms: world.poll(wait_ms, is_nap=True))
    clock = SimpleNamespace(thread_time_ns=int, monotonic=lambda: world.now / 1_000)
    monkeypatch.setattr(ChildProcessContext, "heartbeat", lambda _: world.call_counts.update(["heartbeat"]))
    monkeypatch.setattr(module, "ClusterBus", lambda *_: world)
    monkeypatch.setattr(module, "ZmqEpollPoller", lambda: naps)
    monkeypatch.setattr(module, "monotonic_ms", lambda: world.now)
    monkeypatch.setattr(module, "wall_ms", lambda: WALL + world.now)
    monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(tag_watch, "NetlinkAddressWatcher", lambda: addresses)
    yield world
    for fd in (*fds, addresses.fd):
        os.close(fd)


ROWS = bytes((InternalMessage.PROVISIONED_ROWS,)) + b"\2\0rows"
EVENT = bytes((InternalMessage.HISTORY_EVENT,)) + b"event"
FOREIGN = encode_frame(ClusterFrame(FrameKind.COUNTS, 9, 2, 7, 1, 1))
ROWS_RESPONSE = encode_frame(ClusterFrame(FrameKind.PROVISIONED_ROWS, CLUSTER, 2, 7, 1, 1, b"more"))
TIMELINE = """
0 not synced, {}, bad frames 0, active for [], node 2: [0, 0]
0 an event waits for node 2, after 1 iterations
1 node 7: HELLO 0.0
2 node 2: HELLO 0.0
2 node 7: WELCOME 0
3 node 2: SNAPSHOT_REQUEST
3 node 2: ACK 0
3 node 7: SNAPSHOT_END
4 node 2: SNAPSHOT_ACK
4 node 2: ACK 0 whole
250 node 7: HISTORY_EVENT
550 node 7: HELLO 0.0
551 node 2: WELCOME 0
551 node 7: SNAPSHOT_REQUEST
551 node 7: ACK 0
552 node 2: SNAPSHOT_END
552 node 7: SNAPSHOT_ACK
552 node 7: ACK 0 whole
5250 synced, {}, bad frames 0, active for [], node 2: [0, 0]
5251 node 2: SNAPSHOT_REQUEST
5251 node 7: SNAPSHOT_END
5252 node 2: SNAPSHOT_ACK
5252 node 2: ACK 0 whole
8000 all is synced, after 199 iterations
9000 a phone registers here, after 202 iterations
9000 node 7: DATA 1
9001 node 2: ACK 1 whole
9100 one registers at node 2, after 204 iterations
9100 node 2: DATA 1
9100 node 7: ACK 1 whole
9200 many register here, after 206 iterations
9200 node 7: DATA 28
9201 one more, after 207 iterations
9201 node 2: ACK 29 whole
9201 node 7: DATA 1
9202 node 2: ACK 30 whole
9300 many register at node 2, after 210 iterations
9300 node 2: DATA 28
9300 node 7: ACK 29 whole
9302 one here, after 211 iterations
9302 node 7: DATA 1
9303 node 2: ACK 31 whole
9400 a pipe admits a request, after 214 iterations
9625 node 7: COUNTS 1
10050 the tag is given to this node, after 218 iterations
10050 synced, {'5': ''}, bad frames 0, active for ['vip'], node 2: [7, 0]
10200 node 7: COUNTS 0
10700 the tag is given to node 2, after 221 iterations
10700 synced, {'5': ''}, bad frames 0, active for [], node 2: [2, 0]
10800 rows are sent, after 222 iterations
10800 node 7: PROVISIONED_ROWS
10900 rows arrive, after 223 iterations
11000 foreign frames arrive, after 224 iterations
11825 synced, {'5': ''}, bad frames 2, active for [], node 2: [2, 0]
12000 nothing happens, after 228 iterations
21000 node 2 leaves, after 252 iterations
21000 node 2: BYE
21200 synced, {'5': ''}, bad frames 2, active for ['vip'], node 2: [2, 0]
21500 a phone registers without a peer, after 257 iterations
22000 the server is stopping, after 261 iterations
24000 node 7: BYE
set_peers 1, heartbeat 461, authenticate_peers 461, reopen_failed_connections 43, close 1
"""


def schedule_timeline_steps(world, context) -> None:
    """Queue the events whose effects `TIMELINE` lists."""
    editor = LocationEditor(context.tables.location, build_registrar_rules(context), HybridClock())
    admit = partial(context.tables.rate_limits.check_request, b"p", 9, ALGORITHM_TAILDROP)
    activate, changes = world.peer.activate_sharing_tag, context.tables.change_ring

    def register_locally(*users: int) -> None:
        """Register phones at a local worker, which wakes the change ring's readers."""
        context.tables.change_ring.cancel_reader_wakeup(CHANGE_LOG_READER_ID_FOR_STORAGE)
        for user in users:
            aor, now_ms = b"%d@example.com" % user, WALL + world.now
            editor.add_binding(aor, phone(b"sip:a@h"), now_ms // 1_000, now_ms)
        context.waker_for_table_change_readers.wake_readers()

    def register_at_peer(*users: int) -> None:
        """Register phones at the peer while the local storage process sleeps."""
        changes.request_reader_wakeup(CHANGE_LOG_READER_ID_FOR_STORAGE, changes.head_position)
        for user in users:
            one = binding.Binding(b"sip:b@h", b"c", 1)
            one.replication_version, one.origin_node = (WALL + world.now) << 16, 2
            world.store.commit(LOCATION_TABLE_ID, b"%d@example.org" % user, binding.encode_bindings([one]), "edge")

    order = command_message("activate", tag="vip")
    world.steps.extend(
        (
            (0, "an event waits for node 2", lambda: context.clusterer_mailbox.put(EVENT)),
            (8_000, "all is synced", int),
            (9_000, "a phone registers here", lambda: register_locally(1)),
            (9_100, "one registers at node 2", lambda: register_at_peer(1)),
            (9_200, "many register here", lambda: register_locally(*MANY)),
            (9_201, "one more", lambda: register_locally(30)),
            (9_300, "many register at node 2", lambda: register_at_peer(*MANY)),
            (9_302, "one here", lambda: register_locally(31)),
            (9_400, "a pipe admits a request", lambda: admit(world.now)),
            (10_050, "the tag is given to this node", lambda: context.clusterer_mailbox.put(order)),
            (10_700, "the tag is given to node 2", lambda: activate("vip", 0, WALL)),
            (10_800, "rows are sent", lambda: context.clusterer_mailbox.put(ROWS)),
            (10_900, "rows arrive", lambda: world.inbox.append(ROWS_RESPONSE)),
            (11_000, "foreign frames arrive", lambda: world.inbox.extend([FOREIGN] * 2)),
            (12_000, "nothing happens", int),
            (21_000, "node 2 leaves", world.leave),
            (21_500, "a phone registers without a peer", lambda: register_locally(32)),
            (22_000, "the server is stopping", lambda: os.eventfd_write(context.stop_fd, 1)),
            (99_000, "", int),
        )
    )


def test_lease_follows_an_address_change_at_once(world, context):
    tags = {"near": SharingTagSettings(address=str(VIP))}
    context.config = context.config.model_copy(
        update={"cluster": context.config.cluster.model_copy(update={"tags": tags})}
    )
    context.tables.cluster_state = SharedClusterState.create(None, 7, ["near"], [CLUSTER])
    process = ClustererProcess(context)
    world.join(process.clusters_by_id[CLUSTER])
    world.steps.extend(
        (
            (2_010, "added", lambda: world.addresses.change({VIP})),
            (2_030, "removed", lambda: world.addresses.change(set())),
            (2_100, "stopping", lambda: os.eventfd_write(context.stop_fd, 1)),
            (99_000, "", int),
        )
    )
    assert process.serve() == 0
    changes = [(line.split()[0], line.partition("active for ")[2]) for line in world.log_lines if "active for" in line]
    assert changes[1:3] == [("2010", "['near'], node 2: [7]"), ("2030", "[], node 2: [0]")]


def test_clusterer_follows_expected_timeline(world, context, lines):
    process = ClustererProcess(context)
    world.join(process.clusters_by_id[CLUSTER])
    schedule_timeline_steps(world, context)
    assert process.serve() == 0
    assert world.end_naps == [context.stop_fd, context.supervisor_liveness_fd]
    assert process.cluster_topology.last_tick_at == world.now, "manual resyncs are timed from this"
    wakeups = os.eventfd_read(context.eventfds_of_change_readers[CHANGE_LOG_READER_ID_FOR_STORAGE])
    assert wakeups == 2, "one wakeup per batch"
    world.log_lines.append(", ".join(f"{name} {n}" for name, n in world.call_counts.items()))
    assert "\n".join(world.log_lines) == TIMELINE.strip()
    ((*_, query),) = context.tables.storage_query_inbox.pop_batch(9)
    expected = StorageQuery(QueryKind.PROVISIONING_SYNC_FROM_PEER, CLUSTERER_PSEUDO_WORKER_INDEX, 2, [b"more"])
    assert decode_storage_query(query) == expected
    assert "nodes are not authenticated bind=127.0.0.1:5555" in "".join(lines)


@pytest.mark.parametrize("of_database", [False, True])
def test_secure_clusterer_startup(of_database, world, context, lines, tmp_path):
    """It starts with the configured nodes minus removed ones, or queries the database."""
    keys = {"insecure": False, "key_file": tmp_path / "key", "peer_keys": {2: "x" * 40}}
    generate_key_pair(keys["key_file"])
    with_cluster(context, **keys, tags={}, from_database=of_database)
    memory = load_clusterer_state_file(context, WALL)
    memory.operator_commands_in_effect = [("remove_node", {"cluster": CLUSTER, "node": 2})]
    memory.write(), context.tables.cluster_state.set_clusterer_instance_id(memory.start_epoch)
    world.now, process = 9_000, ClustererProcess(context)
    process.run_iteration(())
    assert [cluster.link_by_peer for cluster in process.clusters_by_id.values()] == [{}] * (not of_database)
    query_kinds = [decode_storage_query(data).kind for *_, data in context.tables.storage_query_inbox.pop_batch(9)]
    assert (query_kinds, process.next_tick_at > world.now) == ([QueryKind.READ_CLUSTER_NODES] * of_database, True)
    assert "not authenticated" not in "".join(lines)
    for update in (
        lambda: process.command_executor.publish_command_result(5),
        lambda: process.cluster_topology.set_nodes([]),
    ):
        process.run_iteration(())
        assert process.prepare_poll_timeout_ms() > 0
        update()
        assert process.prepare_poll_timeout_ms() == 0


def with_cluster(context: ChildProcessContext, **settings: object) -> None:
    cluster = context.config.cluster.model_copy(update=settings)
    context.config = context.config.model_copy(update={"cluster": cluster})


def nodes_in_the_database(context: ChildProcessContext, *nodes: int) -> None:
    """Save `nodes` as if a previous clusterer had read them from the database."""
    with_cluster(context, from_database=True)
    memory = load_clusterer_state_file(context, WALL)
    memory.node_rows = [
        [f"{n}", f"{CLUSTER}", f"{n}", f"bin:127.0.0.{n}:5555", "1", "3", "50", None, None, None] for n in nodes
    ]
    memory.write()


def test_tag_survives_clusterer_restart_with_nodes_from_database(world, context):
    nodes_in_the_database(context, 2, 7)
    page, epoch = context.tables.cluster_state, WALL << 16 | 7
    page.set_sharing_tag_state(b"vip", epoch, True)
    process = ClustererProcess(context)
    process.run_iteration(())
    world.join(process.clusters_by_id[CLUSTER])
    world.now, world.inbox = 1, [ROWS_RESPONSE]
    process.run_iteration(())
    assert (page.version_of_sharing_tag(b"vip"), page.is_sharing_tag_active_here(b"vip")) == (epoch, True)


def test_reload_keeps_nodes_loaded_from_database_meanwhile(world, context):
    nodes_in_the_database(context, 2, 7)
    process = ClustererProcess(context)
    with_cluster(context, peer_keys={2: "x" * 40})
    commit = context.reload_prepare_callback(context)
    process.run_iteration(())
    commit()
    assert ([*process.clusters_by_id[CLUSTER].link_by_peer], process.cluster_topology.peer_public_keys) == (
        [2],
        {2: "x" * 40},
    )


def test_profiles_are_resent_after_quick_disable_and_enable(world, context):
    context.config = context.config.model_copy(update={"dialog": DialogSettings(enabled=True)})
    with_cluster(context, contents=("profiles",))
    context.tables.dialogs = DialogTable.create(str(context.config.node.runtime_dir / "calls"), 64)
    context.tables.dialog_profiles = DialogProfileTable.create(None, 16, 16)
    assert context.tables.dialog_profiles.add_dialog_within_limit(b"trunk\0a", bytes(16), 7, 0, 1)
    process = ClustererProcess(context)
    world.join(process.clusters_by_id[CLUSTER])
    process.run_iteration(())
    for status in (False, True):
        arguments = {
            "cluster": CLUSTER,
            "capability": OPENSIPS_CAPABILITY_BY_COUNTER_TYPE[COUNT_KIND_DIALOG_PROFILE],
            "status": status,
        }
        context.clusterer_mailbox.put(command_message("set_cap_status", **arguments))
        process.run_iteration(())
    world.now, counts = 1_000, process.clusters_by_id[CLUSTER].profile_and_rate_limit_counts
    counts.on_counts_from_peer(2, 1, 1, [(COUNT_KIND_DIALOG_PROFILE, GATEWAY_CALLS_PROFILE + b"\0north", 3)], world.now)
    process.run_iteration(())
    assert counts.local_counts == {(COUNT_KIND_DIALOG_PROFILE, b"trunk\0a"): 1}
    sizes = [
        context.tables.dialog_profiles.member_count(GATEWAY_CALLS_PROFILE + b"\0north", WALL // 1_000 + s)
        for s in (10, 12)
    ]
    assert sizes == [3, 0], "node 2's count is valid for ten seconds"


def test_reload_command_completes_once_nodes_are_loaded(world, context):
    nodes_in_the_database(context)
    process = ClustererProcess(context)
    assert process.prepare_poll_timeout_ms() == 0
    context.clusterer_mailbox.put(command_message("reload"))
    process.run_iteration(())
    assert (process.command_executor.error_by_command_id, process.prepare_poll_timeout_ms()) == ({}, 0)
    ((*_, query),) = context.tables.storage_query_inbox.pop_batch(9)
    part = QueryResultPart(decode_storage_query(query).query_id, QueryStatus.ANSWERED, False, [row(2), row(7)])
    context.clusterer_mailbox.put(bytes((InternalMessage.STORAGE_RESULT,)) + encode_query_result_chunk(part))
    process.run_iteration(())
    assert orjson.loads(context.tables.cluster_status.read())["answers"] == {"5": ""}
    assert [node.node_id for node in process.cluster_topology.nodes] == [2, 7]


def test_supervisor_exit_replicates_last_changes_and_stops(world, context, lines, tmp_path):
    with_cluster(context, key_file=tmp_path / "none is needed")
    process = ClustererProcess(context)
    world.join(process.clusters_by_id[CLUSTER])
    context.tables.process_table.release_row(3)  # no worker is left
    editor = LocationEditor(context.tables.location, build_registrar_rules(context), HybridClock())

    def die() -> None:
        editor.add_binding(b"a@example.com", phone(b"sip:a@h"), WALL // 1_000, WALL + world.now)
        os.eventfd_write(context.supervisor_liveness_fd, 1)

    world.steps += [(1_530, "a reload", lambda: os.eventfd_write(context.wakeup_fd, 1))]
    world.steps += [(1_531, "", int), (1_555, "the supervisor exits", die), (9_000, "", int)]
    assert process.serve() == 0
    last_lines = world.log_lines[-6:]
    before, after = (int(line.split()[-2]) for line in last_lines[:2])
    assert after == before + 1, "a reload is applied at once"
    assert last_lines[3:] == ["1565 node 7: DATA 1", "1566 node 2: ACK 1 whole", "1566 node 7: BYE idle"]
    assert orjson.loads(context.tables.cluster_status.read())["at"] == WALL + 1_566


# -- pacing, in two clusters ----------------------------------------------------------------------


class Paced:
    """Clusterer at t = 1 s with two clusters whose next tick times are set by the test."""

    def __init__(self, world: World) -> None:
        second_cluster = ClusterMembershipSettings.model_validate({"id": 2, "peers": {2: "tcp://127.0.0.2"}})
        with_cluster(world.context, further=(second_cluster,))
        self.world, world.now = world, 1_000
        self.process = ClustererProcess(world.context)
        self.clusters = [*self.process.clusters_by_id.values()]
        self.next_tick_at = {CLUSTER: 9_000, 2: 9_000}
        self.tick_times: list[int] = []
        for number, cluster in self.process.clusters_by_id.items():
            cluster.is_idle = True
            cluster.next_deadline = lambda number=number: self.next_tick_at[number]
            cluster.tick = lambda now, _, due=cluster.next_deadline: self.tick_times.append(now) or due()
        self.run_iteration()

    def run_iteration(self, *ready: int, frames: int = 0) -> tuple[list[int], int]:
        """Run one loop iteration; return the times of its ticks and the next poll timeout."""
        self.tick_times, self.world.inbox = [], [ROWS_RESPONSE] * frames
        self.process.run_iteration(ready)
        return self.tick_times[::2], self.process.prepare_poll_timeout_ms()


@pytest.fixture
def paced(world: World, monkeypatch: pytest.MonkeyPatch) -> Paced:
    fixture = Paced(world)
    fixture.actions = []
    monkeypatch.setattr(os, "sched_yield", lambda: fixture.actions.append("yield"))
    return fixture


@pytest.mark.parametrize(
    ("next_ticks", "pipes", "wait"),
    [
        ((1_300, 1_100), 0, 100),
        ((1_100, 1_300), 0, 100),
        ((9_000, 9_000), 0, 1_000),  # its heartbeat is due
        ((1_002, 9_000), 499, 2),
        ((9_000, 9_000), 501, 1),  # more than one batch
        ((9_000, 1_000), 501, 0),
    ],
)
def test_sleeps_until_earliest_cluster_tick(paced, next_ticks, pipes, wait):
    paced.next_tick_at = dict(zip(paced.next_tick_at, next_ticks, strict=True))
    paced.clusters[0].profile_and_rate_limit_counts.on_counts_from_peer(
        2, 1, 1, [(COUNT_KIND_RATE_LIMIT, b"%d" % n, 1) for n in range(pipes)], 1_000
    )
    assert paced.run_iteration(paced.process.table_change_ring_eventfd) == ([1_000], wait)
    assert paced.process.table_change_ring.is_reader_sleeping(CHANGE_LOG_READER_ID_FOR_CLUSTER) == (wait > 1), (
        "workers need to wake the reader only if it sleeps"
    )


@pytest.mark.parametrize("by_frames", [False, True])
def test_under_load_ticks_once_per_millisecond_unless_urgent(paced, by_frames):
    process = paced.process

    def tick_after_frame() -> list[int]:
        if not by_frames:
            return paced.run_iteration(process.table_change_ring_eventfd)[0]
        paced.clusters[1].next_deadline = lambda: -1  # it has a reply to send
        return paced.run_iteration(frames=1)[0]

    assert [tick_after_frame() for _ in range(6)] == [[1_000]] * 4 + [[]] * 2
    assert process.prepare_poll_timeout_ms() == 1
    process.request_immediate_tick()
    assert tick_after_frame() == [1_000]
    paced.world.now += 1
    assert paced.run_iteration()[0] == []
    assert tick_after_frame() == [1_001]


def test_unread_change_waits_only_for_next_tick(paced):
    process, waits = paced.process, []
    process.table_change_ring.append_change(LOCATION_TABLE_ID, b"somebody")
    for process.replication_loop_pacer.next_tick_at in (990, 1_001):
        process.next_tick_at = 9_000
        waits.append((process.prepare_poll_timeout_ms(), process.next_tick_at))
        process.replicated_table_stores[0].encode_unread_changes(9, 0, paced.clusters[0].replication.change_encoder)
    assert waits == [(0, 990), (1, 1_001)]


def test_frames_of_all_clusters_are_sent(paced, world):
    world.send = lambda node, channel, data: paced.actions.append(decode_frame(data).cluster_id)
    for cluster in paced.clusters:
        cluster.announce_shutdown()
    paced.run_iteration()
    assert paced.actions == [CLUSTER, 2]


def test_does_not_sleep_while_mailbox_has_messages(paced):
    for _ in range(module.MAILBOX_BATCH_SIZE + 1):
        paced.process.mailbox.put(b"\xfe of a later version")
    assert [paced.run_iteration()[1] for _ in range(2)] == [0, 1_000]


def test_work_due_during_receive_runs_in_same_iteration(paced, world):
    repairs: list[int] = []
    world.reopen_failed_connections = repairs.append
    world.receive = lambda *_: setattr(world, "now", 9_000) or []
    assert (paced.run_iteration()[0], repairs) == ([9_000], [9_000])


def test_tag_of_unreachable_node_is_checked_five_times_a_second(paced, world):
    """The rate does not depend on how many frames arrive."""
    paced.clusters[0].sharing_tags.on_peer_tag_state("vip", WALL << 16 | 2, 2, WALL)
    waits = []
    for world.now, frames in ((1_010, 1), (1_110, 1), (1_210, 0)):
        waits.append(paced.run_iteration(frames=frames)[1])
    assert waits == [200, 100, 200]


@pytest.mark.parametrize(
    ("work", "used_ns", "is_waited_for", "next_ticks", "expected"),
    [
        ("records", 2_000_000, False, 9_000, ["nap 20", "wait 0"]),
        ("applied", 2_000_000, False, 9_000, ["nap 5", "wait 0"]),
        ("records", 0, True, 9_000, ["wait 1000"]),  # another node waits for a snapshot
        ("records", 0, True, 0, ["wait 0"]),
        ("", 2_000_000, False, 0, ["wait 0"]),
    ],
)
def test_sleeps_after_heavy_work(paced, world, work, used_ns, is_waited_for, next_ticks, expected):
    process = paced.process
    process.next_tick_at, module.time.thread_time_ns = next_ticks, lambda: used_ns
    for cluster, waits in zip(paced.clusters, (False, is_waited_for), strict=True):
        cluster.outbox.counters[work] = throttling.MAX_BURST_RECORDS // 2
        cluster.anti_entropy = SimpleNamespace(is_transferring_snapshot=waits)
    world.poll = lambda ms, is_nap=False: paced.actions.append(f"{'nap' if is_nap else 'wait'} {ms}")
    process._wait_for_work()
    assert (paced.actions, process.is_idle) == (expected, not work)


def test_short_burst_is_replicated_without_sleeping():
    throttle = throttling.ReplicationThrottle()
    sleeps = []
    for now, total_records in ((10_000, 300), (10_001, 600), (20_000, 900)):
        throttle.on_tick(now)
        sleeps.append(throttle.sleep_ms_before_next_batch(total_records, 0, 0))
    assert sleeps == [0, throttling.MIN_SLEEP_BETWEEN_BATCHES_MS, 0]


def test_backlog_of_frames_is_handled_without_yielding_the_cpu(paced):
    paced.run_iteration(frames=20)
    assert (paced.actions, paced.world.inbox) == ([], [])

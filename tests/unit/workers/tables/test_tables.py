"""Tests for the table files in the runtime directory."""

from __future__ import annotations

import errno
import fcntl
import os
import resource
import shutil
import time
from hashlib import blake2b
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID

import pytest

from loadtests.machine.ports import find_free_port
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.dialog.encoding.decoded import encode_dialog_record as encode_dialog
from proxy.dialog.encoding.record import packed_early_and_active_count
from proxy.dialog.states import DialogState
from proxy.errors import ShmError, ShmUnavailable
from proxy.limits.measures import SHM_COLUMNS_FOR_ALL_METRICS
from proxy.registrar.binding import Binding, encode_bindings
from proxy.script_tables.table import KeyValueTableContext, ScriptTable
from proxy.shm import layout, table_ids
from proxy.shm.change_reader import TableChangeLogReader
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.location_table import LocationTable
from proxy.shm.nonce_table import NONCE_ACCEPTED, NONCE_TOO_OLD
from proxy.shm.process_table import ProcessTable
from proxy.shm.table_integrity import table_intact_since_ms
from proxy.versions.hlc import HybridClock
from tests.support.workers.child_fixtures import without_root_privileges
from workers.settings.cluster import ClusterSettings
from workers.settings.phones import LocationSettings
from workers.settings.script_tables import TableSettings
from workers.settings.sections import Config
from workers.settings.storage import DialogSettings
from workers.system.clocks import wall_ms
from workers.tables import runtime_dir as module
from workers.tables import shared_files
from workers.tables.file_specs import TableSetupContext
from workers.tables.inherited import inherit_tables, mapped_files
from workers.tables.location import SHARED_FILE_SPECS, create_process_local_location_table
from workers.tables.persistent import quarantine_file
from workers.tables.runtime_dir import (
    LOCK_FILE,
    load_or_create_node_secret,
    lock_runtime_dir,
    prepare_runtime_dir,
    read_boot_id,
    supervisor_pid,
)
from workers.tables.shared_files import HISTORY_EVENT_QUEUE_BYTES, HISTORY_EVENT_QUEUE_FILE, open_shared_tables
from workers.tables.streams import StreamListenersAndQueues


def record(contact: bytes) -> bytes:
    return encode_bindings([Binding(contact), Binding(contact + b"2")])


def test_start_creates_expected_files_and_removes_stale_ones(config, log, tmp_path):
    for name in ("sources.table", "cluster.state", "worker-1.private"):
        (tmp_path / name).write_text("of the last start")
    open_shared_tables(config, log).close(is_clean_shutdown=True)
    create_process_local_location_table(config, "worker-1").close(is_clean_shutdown=True)
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "changes.ring",
        "destinations.table",
        "dns.table",
        "events.ring",
        "figures.state",
        "gateways.table",
        "inbox-1.ring",
        "inbox-2.ring",
        "kept-1.set",
        "kept-2.set",
        "limits.table",
        "location.table",
        "processes.table",
        "questions.ring",
        "refusals.state",
        "reloads.state",
        "runs.state",
        "shards.table",
        "storage.state",
        "tasks.state",
        "trace-off.state",
        "traced.ring",
        "traces.state",
        "waking.table",
        "workers.table",
    ]


def test_records_survive_restart(config, log, lines):
    tables = open_shared_tables(config, log)
    tables.location.commit(b"a@x", 0, record(b"sip:a@b"), 99, 2)
    tables.close(is_clean_shutdown=True)
    again = open_shared_tables(config, log)
    assert again.location.read_with_cas_token(b"a@x")[0] == record(b"sip:a@b")
    assert table_intact_since_ms(again.location) > 0
    assert "table attached" in lines[-1]
    assert "was_clean=True" in lines[-1]
    again.close(is_clean_shutdown=True)


def test_records_are_migrated_when_capacity_changes(config, log, tmp_path):
    tables = open_shared_tables(config, log)
    for number in range(300):
        tables.location.commit(b"u%d@x" % number, 0, record(b"sip:a@b"), 99 + number, 2)
    tables.close(is_clean_shutdown=True)
    (tmp_path / "location.table.new").write_text("left by a killed server")
    larger = config.model_copy(update={"location": LocationSettings(capacity=5_000)})
    again = open_shared_tables(larger, log)
    table = again.location
    assert (table.capacity, table.count, table.total_item_count) == (5_000, 300, 600)
    assert again.location.expires_at(b"u7@x") == 106
    again.close(is_clean_shutdown=True)
    for expected, capacity in ((299, 5_000), (300, 300)):
        smaller = config.model_copy(update={"location": LocationSettings(capacity=expected)})
        reopened = open_shared_tables(smaller, log)
        assert (reopened.location.capacity, reopened.location.count) == (capacity, 300)
        reopened.close(is_clean_shutdown=True)


@pytest.mark.parametrize("has_released_file", [False, True])
def test_capacity_users_fit_with_three_devices_each(config, log, tmp_path, has_released_file):
    capacity, three_bindings = 15_000, bytes(1_200)
    if has_released_file:
        released = LocationTable.create(str(tmp_path / "location.table"), capacity, bytes_per_record=600)
        released.commit(b"u0@x", 0, three_bindings, 99, 3)
        released.close()
    tables = open_shared_tables(config.model_copy(update={"location": LocationSettings(capacity=capacity)}), log)
    for number in range(has_released_file, capacity):
        tables.location.commit(b"u%d@x" % number, 0, three_bindings, 99, 3)
    assert tables.location.count_aors_and_bindings() == (capacity, 3 * capacity)
    tables.close(is_clean_shutdown=True)


def test_capacity_is_kept_if_records_do_not_fit_smaller_table(config, log, lines, tmp_path):
    large = record(b"sip:a@" + b"b" * 900) + bytes(20_000)
    for capacity in (30_000, 500):
        location = LocationSettings(capacity=capacity)
        tables = open_shared_tables(config.model_copy(update={"location": location}), log)
        for number in range(tables.location.count, 500):
            tables.location.commit(b"u%d@x" % number, 0, large, 99, 2)
        assert (tables.location.capacity, tables.location.count) == (30_000, 500)
        tables.close(is_clean_shutdown=True)
    assert sum("table not resized" in line and "want=500" in line for line in lines) == 1
    assert not (tmp_path / "location.table.new").exists()


def test_removed_policy_entries_stay_uncounted_after_resize(config, log):
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    for capacity in (100, 5_000):
        settings = {"tables": {"notes": {"capacity": capacity}}}
        tables = open_shared_tables(Config.model_validate({**sections, **settings}), log)
        records = tables.script_tables["notes"]
        if not records.count:
            writer = KeyValueTableContext(1, HybridClock(), wall_ms, tables.process_table.counters(0))
            notes = ScriptTable("notes", records, 60, writer)
            for name in ("alice", "bob"):
                notes.set(name, b"away")
            notes.remove("bob")
        assert (records.capacity, records.count, records.total_item_count) == (capacity, 2, 1)
        tables.close(is_clean_shutdown=True)


def test_dialog_gauges_are_preserved_by_resize(config, log):
    for capacity in (100, 5_000):
        dialog = DialogSettings(enabled=True, capacity=capacity)
        tables = open_shared_tables(config.model_copy(update={"dialog": dialog}), log)
        states = (DialogState.EARLY, *[DialogState.CONFIRMED] * 2, DialogState.DELETED)
        for number, state in enumerate(states if capacity == 100 else ()):
            call = DialogRecord(key=b"%d\0a" % number, node=7, dialog_id_serial_number=number, state=state)
            tables.dialogs.commit(call.key, 0, encode_dialog(call), 2**31, packed_early_and_active_count(state))
        assert (tables.dialogs.capacity, tables.dialogs.count_early_and_active()) == (capacity, (1, 2))
        tables.close(is_clean_shutdown=True)


def test_profiles_without_values_have_room_for_all_calls_too(config, log):
    dialog = DialogSettings(enabled=True, capacity=5_000, profiles_no_value=("a", "b", "c"))
    tables = open_shared_tables(config.model_copy(update={"dialog": dialog}), log)
    assert tables.dialog_profiles.member_slot_count >= 40_000
    tables.close(is_clean_shutdown=True)


def test_table_records_unclean_shutdown(config, log):
    open_shared_tables(config, log).close(is_clean_shutdown=False)
    tables = open_shared_tables(config, log)
    assert (tables.location.crash_recovery_result.was_clean, tables.location.crash_recovery_result.same_boot) == (
        False,
        True,
    )
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    assert read_boot_id() == UUID(boot_id).bytes
    tables.close(is_clean_shutdown=True)


def test_each_table_reports_changes_under_its_id(config, log):
    settings = {"dialog": {"enabled": True, "capacity": 100}, "tables": {"notes": {"capacity": 100}}}
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    tables = open_shared_tables(Config.model_validate({**sections, **settings}), log)
    table_by_id = {
        table_ids.LOCATION_TABLE_ID: tables.location,
        table_ids.DIALOGS_TABLE_ID: tables.dialogs,
        table_ids.GATEWAY_STATES_TABLE_ID: tables.gateway_states,
        table_ids.SUBSCRIPTIONS_TABLE_ID: tables.subscriptions,
        table_ids.STORED_REQUESTS_TABLE_ID: tables.requests_awaiting_phones,
        table_ids.SCRIPT_TABLES_TABLE_ID: tables.script_tables["notes"],
    }
    reader = TableChangeLogReader(tables.change_ring)
    for table in table_by_id.values():
        table.commit(b"key", 0, b"record", 99, 1)
    assert [change.table for change in reader.read_next_changes(9, 0)] == [*table_by_id]
    tables.close(is_clean_shutdown=True)


@pytest.mark.parametrize(
    ("hours", "url", "is_kept"), [(0, "", False), (1, "", True), (0, "http://192.0.2.9/events", True)]
)
def test_event_ring_exists_only_for_history_or_webhooks(config, log, tmp_path, hours, url, is_kept):
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    settings = {"control": {"history_hours": hours}, "webhook": {"url": url}}
    config = Config.model_validate({**sections, **settings})
    # left by a version with a smaller ring
    InterProcessQueue.create(str(tmp_path / HISTORY_EVENT_QUEUE_FILE), 4_096).arena.close()
    for is_fresh_start in (True, False):
        tables = open_shared_tables(config, log)
        assert (tables.history_event_inbox is not None) == is_kept
        if is_kept:
            assert tables.history_event_inbox.capacity_bytes == HISTORY_EVENT_QUEUE_BYTES
            assert tables.history_event_inbox.is_empty == is_fresh_start, "the events survive a restart"
            tables.history_event_inbox.push(0, b"", 0, b"event")
            tables.history_event_inbox.arena.close()
        tables.close(is_clean_shutdown=True)


def test_reused_worker_position_starts_empty(config, log, tmp_path):
    tables = open_shared_tables(config, log)
    assert {tables.worker_by_call_id_shard.owning_worker(call) for call in range(9)} == {0, 1}, "both workers own calls"
    assert tables.inbox(0).push(0, b"", 0, b"late")
    assert tables.calls_of_draining_workers[0].add(7)
    tables.prepare_worker_slot(0, tmp_path, 4_096)
    assert tables.inbox(0).is_empty
    assert not tables.calls_of_draining_workers[0].contains_call(7)
    tables.close(is_clean_shutdown=True)


def test_upgrade_inherits_each_file_and_creates_missing_ones(config, log, tmp_path):
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    config = Config.model_validate({**sections, "tables": {"notes": {"capacity": 100}}})
    tables = open_shared_tables(config, log)
    # from a version with fewer counters
    tables.process_table = ProcessTable.create(None, tables.process_table.row_count, 5)
    path = str(tmp_path / "processes-2.table")  # from the next version, which lacks one counter
    tables.process_table.extra_counters_table = ProcessTable.create(
        path, tables.process_table.row_count, SHM_COLUMNS_FOR_ALL_METRICS - 6
    )
    tables.script_tables["notes"].commit(b"key", 0, b"record", 99, 1)
    tables.inbox(1).push(0, b"", 0, b"late")
    tables.calls_of_draining_workers[1].add(7)
    fds = {name: arena.descriptor for name, arena in mapped_files(tables).items()}
    assert {*fds} == {path.name for path in tmp_path.iterdir()}
    del fds["figures.state"]
    earlier = []
    for number in (1, 2):
        earlier.append(tables)
        tables = inherit_tables(fds, TableSetupContext(tmp_path, config, log))
        tables.process_table.counters(3).add(SHM_COLUMNS_FOR_ALL_METRICS - 1)
        assert (
            tables.process_table.counters_per_process,
            tables.process_table.counter_total(SHM_COLUMNS_FOR_ALL_METRICS - 1),
        ) == (SHM_COLUMNS_FOR_ALL_METRICS, number)
        fds = {name: arena.descriptor for name, arena in mapped_files(tables).items()}
        assert {*fds} == {path.name for path in tmp_path.iterdir()} >= {"processes-3.table"}
    assert (tables.inbox(1).pop_next(), tables.calls_of_draining_workers[1].contains_call(7)) == (b"late", True)
    assert (tables.script_tables["notes"].read(b"key"), tables.inboxes[2]) == (b"record", None)
    with pytest.raises(ShmError, match="is not a location file: restart the server instead"):
        inherit_tables({"location.table": fds["shards.table"]}, TableSetupContext(tmp_path, config, log))


def test_flow_ids_differ_between_starts_and_survive_upgrade(config):
    assert StreamListenersAndQueues.open(config) is None
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    config = Config.model_validate({**sections, "listen": {"tcp": [f"127.0.0.1:{find_free_port()}"]}})
    numbers = set()
    for _ in range(2):
        streams = StreamListenersAndQueues.open(config)
        assert streams is not None
        numbers |= {table.add_connection(0, 0, 0, False, 0, b"") for table in streams.flow_tables.tables}
        sockets = {number: os.dup(fd) for number, fd in streams.listener_descriptors().items()}
        eventfds = tuple(mailbox.eventfd for mailbox in streams.outgoing_message_queues)
        streams.outgoing_message_queues[-1].put(b"late")
        upgraded = StreamListenersAndQueues.from_descriptors(config, sockets, streams.file_descriptors(), eventfds)
        assert upgraded.listen_addresses == streams.listen_addresses
        assert upgraded.outgoing_message_queues[-1].pop_messages(9) == [b"late"]
        assert [table.process_index for table in upgraded.flow_tables.tables] == [*range(len(eventfds))]
        streams.stop_listening(), upgraded.stop_listening()
    assert len({number & 0xFFFF_FFFF for number in numbers}) == 2 * len(streams.flow_tables.tables)


def test_dialog_ids_differ_between_starts(config, log):
    started_at = int(time.time())
    config = config.model_copy(update={"dialog": DialogSettings(enabled=True, capacity=100)})
    for start in range(2):
        tables = open_shared_tables(config, log)
        assert tables.dialogs.dialog_id_generator_seed() >= started_at + start
        tables.close(is_clean_shutdown=True)


def test_profiles_are_rebuilt_from_dialogs_at_start(config, log, lines):
    """Undeclared profiles, and entries that no longer match the profile's kind, are skipped."""
    dialog = {"enabled": True, "capacity": 100, "profiles": ["trunk"], "profiles_no_value": ["all"]}
    config = config.model_copy(update={"dialog": DialogSettings(**dialog)})
    memberships = [(b"trunk", b"a"), (b"trunk", b""), (b"all", b""), (b"all", b"b"), (b"other", b"c")]
    tables = open_shared_tables(config, log)
    for number, state in enumerate((DialogState.CONFIRMED, DialogState.EARLY, DialogState.DELETED)):
        key, leg = b"call%d\0a" % number, LegRecord(state=state)
        record = DialogRecord(key=key, node=7, dialog_id_serial_number=number, state=state, callees=[leg])
        record.profiles = memberships
        assert tables.dialogs.commit(key, 0, encode_dialog(record), 2**31, 0)
    for number in range(50):
        assert tables.dialogs.commit(b"damaged%d" % number, 0, b"", 2**31, 0)
    tables.close(is_clean_shutdown=True)
    again = open_shared_tables(config, log)
    assert sorted(again.dialog_profiles.dialog_counts_by_key_prefix(b"", 0)) == [(b"all\0", 2, 0), (b"trunk\0a", 2, 0)]
    assert sorted(again.dialog_profiles.list_dialog_hashes(b"all\0")) == sorted(
        again.dialogs.hash_key(b"call%d\0a" % number) for number in (0, 1)
    )
    assert sum("dialog profiles rebuilt members=4" in line for line in lines) == 1
    again.close(is_clean_shutdown=True)


@pytest.mark.parametrize(
    ("contents", "groups", "members"),
    [
        ([], 4_096 + 15_000, 30_000),
        # each gateway twice: for its calls and for its channels
        (["dialogs"], 8_192 + 15_000, 40_000),
        (["profiles"], 8_192 + 30_000, 40_000),  # plus values that only other nodes have calls in
    ],
)
def test_profiles_have_room_for_all_calls(config, log, contents, groups, members):
    peers = {"bind": "tcp://127.0.0.1", "peers": {2: "tcp://127.0.0.2"}, "contents": contents}
    if contents:
        config = config.model_copy(update={"cluster": ClusterSettings.model_validate(peers)})
    dialog = DialogSettings(enabled=True, capacity=5_000, profiles=("caller", "trunk"))
    for capacity in (5_000, 100):  # a lower capacity, but existing calls keep their slots
        dialog = dialog.model_copy(update={"capacity": capacity})
        tables = open_shared_tables(config.model_copy(update={"dialog": dialog}), log)
        assert groups <= tables.dialog_profiles.profile_entry_capacity < 2 * groups
        assert members <= tables.dialog_profiles.member_slot_count < 2 * members
        for number in range(101):
            tables.dialogs.commit(b"%d" % number, 0, b"", 2**31, 0)
        tables.close(is_clean_shutdown=True)


@pytest.mark.parametrize(("before", "now"), [(100, 1_000), (1_000, 100)])
def test_auth_cache_and_nonce_table_follow_configured_size(config, log, before, now):
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    for capacity in (before, now):
        storage = {"urls": ["sqlite:///a.db"], "list_bytes": 64 * capacity}
        settings = {"auth": {"enabled": True, "cache": capacity, "nonces": capacity}, "storage": storage}
        tables = open_shared_tables(Config.model_validate(sections | settings), log)
        assert tables.query_cache.capacity == 1.5 * capacity
        assert capacity <= tables.nonces.capacity < 2 * capacity
        assert tables.domain_and_address_rows.max_list_bytes >= 64 * max(before, capacity), (
            "a larger file is kept with its rows"
        )
        tables.close(is_clean_shutdown=True)


def test_nonce_older_than_new_table_file_is_rejected(config, log):
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    settings = {"auth": {"enabled": True, "nonces": 100}, "storage": {"urls": ["sqlite:///a.db"]}}
    before_ms = wall_ms() - 1_000
    tables = open_shared_tables(Config.model_validate(sections | settings), log)
    now_ms = wall_ms() + 1
    used = [tables.nonces.check_and_record_nonce_count(at, at, 1, 1, now_ms // 1_000) for at in (before_ms, now_ms)]
    assert used == [NONCE_TOO_OLD, NONCE_ACCEPTED]
    tables.close(is_clean_shutdown=True)


def test_new_table_gets_random_hash_seed(config, log, tmp_path):
    values = set()
    for _ in range(3):
        tables = open_shared_tables(config, log)
        values.add(tables.location.hash_key(b"a@x"))
        tables.close(is_clean_shutdown=True)
        (tmp_path / "location.table").unlink()
    assert len(values) > 1


def test_corrupt_table_file_is_renamed(config, log, lines, tmp_path):
    (tmp_path / "location.table").write_bytes(os.urandom(65_536))
    tables = open_shared_tables(config, log)
    assert tables.location.count == 0
    assert (tmp_path / "location.table.bad-1").exists()
    assert "table file refused" in lines[-1]
    assert f'is not a sipherd shared file" kept_as={tmp_path}/location.table.bad-1' in lines[-1]
    tables.close(is_clean_shutdown=True)


def test_intact_table_of_another_version_stops_the_start_and_is_kept(config, log, tmp_path, monkeypatch):
    (location, *_), context = SHARED_FILE_SPECS, TableSetupContext(tmp_path, config, log, b"")
    monkeypatch.setattr(layout, "TABLE_LAYOUT_DESCRIPTION", "of a later version")
    location.startup_opener(context).close(is_clean_shutdown=True)
    monkeypatch.undo()
    with pytest.raises(ShmUnavailable, match="another record layout: start the version that wrote it"):
        location.startup_opener(context)
    assert [path.name for path in tmp_path.glob("location.table*")] == ["location.table"]


def test_file_is_not_renamed_on_temporary_os_error(config, log, tmp_path):
    tables = open_shared_tables(config, log)
    tables.location.commit(b"a@x", 0, record(b"sip:a@b"), 99, 2)
    tables.close(is_clean_shutdown=True)
    (location, *_) = SHARED_FILE_SPECS
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1, hard))
    try:
        with pytest.raises(ShmUnavailable, match="cannot be mapped: Too many open"):
            location.startup_opener(TableSetupContext(tmp_path, config, log, b""))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    again = location.startup_opener(TableSetupContext(tmp_path, config, log, b""))
    assert again.read_with_cas_token(b"a@x")[0] == record(b"sip:a@b")
    again.close(is_clean_shutdown=True)


def test_three_bad_files_are_kept(tmp_path):
    file = tmp_path / "t"
    for number in range(5):
        file.write_text(str(number))
        quarantine_file(file)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {
        "t.bad-1": "4",
        "t.bad-2": "3",
        "t.bad-3": "2",
    }


@pytest.mark.parametrize(("free_bytes", "kept"), [(350, "432"), (349, "43"), (249, "4"), (149, "")])
def test_bad_files_leave_room_for_the_new_table_and_the_cdrs(tmp_path, monkeypatch, free_bytes, kept):
    file = tmp_path / "t"
    for number in range(5):
        file.write_text(str(number) * 100)
        if number == 4:
            monkeypatch.setattr(
                shutil,
                "disk_usage",
                lambda _: SimpleNamespace(total=1_000, free=free_bytes + 300 - 100 * len([*tmp_path.iterdir()])),
            )
        path = quarantine_file(file)
    assert "".join(each.read_text()[0] for each in sorted(tmp_path.iterdir())) == kept
    assert path == (tmp_path / "t.bad-1" if kept else None)


def test_new_tables_open_after_a_power_cut(config, log, lines, tmp_path, monkeypatch):
    config = config.model_copy(update={"dialog": DialogSettings(enabled=True), "tables": {"spent": TableSettings()}})
    on_disk = {}

    def sync_header(path):
        with path.open("rb") as file:
            on_disk[path] = file.read(layout.HEADER_BYTES)

    monkeypatch.setattr(shared_files, "sync_header", sync_header)
    open_shared_tables(config, log).close(is_clean_shutdown=False)
    for path in filter(Path.is_file, tmp_path.iterdir()):
        size = path.stat().st_size
        path.write_bytes(on_disk.get(path, b""))
        os.truncate(path, size)
    open_shared_tables(config, log).close(is_clean_shutdown=True)
    assert {"location.table", "dialogs.table", "table-spent.table"} <= {path.name for path in on_disk}
    assert [line for line in lines if "refused" in line] == []


def test_runtime_directory_is_locked_exclusively(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "RUNTIME_DIR_LOCK_TIMEOUT_S", 0.02)
    (tmp_path / LOCK_FILE).write_text("999999999999\n")
    with (tmp_path / LOCK_FILE).open() as probe:
        fcntl.flock(probe, fcntl.LOCK_SH)  # as a command does that only checks the lock
        assert supervisor_pid(tmp_path) == 0, "that process no longer exists"
    lock = lock_runtime_dir(tmp_path)
    assert supervisor_pid(tmp_path) == os.getpid()
    with pytest.raises(ShmError, match=f"in use by another sipherd \\(PID {os.getpid()}\\)"):
        lock_runtime_dir(tmp_path)
    os.ftruncate(lock, 0)
    assert supervisor_pid(tmp_path) == 0, "the owner has not written its PID yet"
    monkeypatch.setattr(module, "RUNTIME_DIR_LOCK_TIMEOUT_S", 20.0)
    # the other server's last process exits
    monkeypatch.setattr(module.time, "sleep", lambda _: os.close(lock))
    os.close(lock_runtime_dir(tmp_path))


def test_start_waits_for_the_children_of_an_exited_supervisor(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "RUNTIME_DIR_LOCK_TIMEOUT_S", 0.0)
    lock_of_child = lock_runtime_dir(tmp_path)
    (tmp_path / LOCK_FILE).write_text("999999999999\n")
    monkeypatch.setattr(module.time, "sleep", lambda _: os.close(lock_of_child))
    lock = lock_runtime_dir(tmp_path)
    assert supervisor_pid(tmp_path) == os.getpid()
    os.close(lock)


def test_a_file_system_without_locks_is_not_taken_for_another_server(tmp_path, monkeypatch):
    def refuse(*_: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(module.fcntl, "flock", refuse)
    with pytest.raises(ShmError, match="cannot be locked: No locks available"):
        lock_runtime_dir(tmp_path)


def test_runtime_directory_is_created_private(tmp_path):
    directory = tmp_path / "a" / "b"
    prepare_runtime_dir(directory)
    os.close(lock_runtime_dir(directory))
    assert {path.stat().st_mode & 0o007 for path in (directory, directory / LOCK_FILE)} == {0}


def test_uncreatable_runtime_directory_gives_readable_error(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(ShmError, match=r"file/var is not writable: Not a directory\."):
        prepare_runtime_dir(tmp_path / "file" / "var")
    assert supervisor_pid(tmp_path / "file") == 0


def test_node_secret_is_generated_stored_and_replaced_if_corrupt(config, tmp_path):
    generated = load_or_create_node_secret(config)
    assert len(generated) == 32
    assert load_or_create_node_secret(config) == generated
    assert (tmp_path / "secret").stat().st_mode & 0o777 == 0o600
    # the secret is binary and must not be stripped
    for stored in (b" " + bytes(31), bytes(31) + b"\n"):
        (tmp_path / "secret").write_bytes(stored)
        assert load_or_create_node_secret(config) == stored
    for damaged in (b"cut", bytes(33)):
        (tmp_path / "secret").write_bytes(damaged)
        regenerated = load_or_create_node_secret(config)
        assert (len(regenerated), load_or_create_node_secret(config)) == (32, regenerated)
    assert load_or_create_node_secret(config) != generated
    values = set()
    for directory in (tmp_path, tmp_path / "of another node"):
        node = {"secret": "0123456789abcdef", "runtime_dir": directory}
        node = config.node.model_copy(update=node)
        values.add(load_or_create_node_secret(config.model_copy(update={"node": node})))
    key = blake2b(b"0123456789abcdef", digest_size=32).digest()
    assert values == {key}, "nodes of any version with the same secret can continue each other's calls"
    assert values.isdisjoint({generated, load_or_create_node_secret(config)})


def test_full_disk_error_names_directory(tmp_path):
    (tmp_path / ".writable").symlink_to("/dev/full")
    with pytest.raises(ShmError, match=f"^{tmp_path} is not writable: No space left"):
        prepare_runtime_dir(tmp_path)
    prepare_runtime_dir(tmp_path)
    assert not list(tmp_path.iterdir())


def test_directory_of_another_user_error_names_the_remedy(tmp_path):
    tmp_path.chmod(0o555)
    with without_root_privileges(), pytest.raises(ShmError, match=r"Permission denied\. .* \[node] runtime_dir"):
        prepare_runtime_dir(tmp_path)

"""After a power cut, the journal brings back the answered calls that the dialog table's file lacks."""

from __future__ import annotations

import shutil
from types import SimpleNamespace

import pytest

from proxy.dialog.billing.outage import Outage
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.dialog_table import DialogTable
from proxy.shm.table_ids import DIALOGS_TABLE_ID
from tests.support.features.default_trunk import default_trunk
from tests.support.features.gateway_calls import answered_call, call, requests
from workers.settings.file import load_config
from workers.tables.dialog_journal import find_journal_path, replay_journal
from workers.tables.file_specs import TableSetupContext
from workers.tables.runtime_dir import read_boot_id
from workers.timekeeper import dialog_journal
from workers.timekeeper.dialog_journal import DialogJournal


class Server:
    """A server with a journal. `disk_table` is the dialog table as the kernel has last written it back."""

    def __init__(self, directory, log) -> None:
        self.kit, self.config, self.log = default_trunk(directory), load_config(directory / "sipherd.toml"), log
        self.config.node.runtime_dir.mkdir()
        self.table, self.path = self.kit.world.dialog_table, find_journal_path(self.config.node.runtime_dir)
        self.table.enable_change_log(ring := ChangeLogRingBuffer.create(), DIALOGS_TABLE_ID)
        context = SimpleNamespace(config=self.config, log=log, tables=SimpleNamespace(change_ring=ring))
        context.heartbeat = context.heartbeat_and_yield_cpu = lambda: None
        self.journal, self.disk_table = DialogJournal(context, self.table), directory / "disk.table"
        self.tick()
        self.write_table_back()

    def tick(self) -> None:
        self.kit.advance(1)
        Outage(self.table).note_running(self.kit.world.worker.wall_ms)
        self.journal.tick(self.kit.world.now)

    def write_table_back(self) -> None:
        self.disk_table.write_bytes(self.table.arena.copy(0, self.table.arena.size))

    def boot(self, boot_id=b"another boot") -> DialogTable:
        table = DialogTable.open_and_recover(str(self.disk_table), boot_id=boot_id)
        replay_journal(TableSetupContext(self.config.node.runtime_dir, self.config, self.log, boot_id), table)
        return table


def read_records(table: DialogTable) -> dict[bytes, bytes]:
    return dict(table.scan(0, 10_000)[0])


@pytest.mark.parametrize("mode", ["appended", "rewritten", "changes missed"])
def test_power_cut_loses_no_answered_call_and_revives_no_billed_one(tmp_path, log, monkeypatch, mode):
    if mode == "rewritten":
        monkeypatch.setattr(dialog_journal, "_MIN_BYTES_FOR_REWRITE", 1)
        monkeypatch.setattr(dialog_journal, "_GROWTH_FOR_REWRITE", 0)
    server = Server(tmp_path, log)
    kit = server.kit
    billed, ended = answered_call(kit), answered_call(kit)
    server.tick(), server.write_table_back()
    answered_call(kit)
    kit.answer(*requests(kit.follow_up(ended, "BYE"), "BYE"), 200)
    (key,) = (key for key in read_records(server.table) if key.startswith(billed.message.call_id + b"\0"))
    server.table.commit(key, server.table.read_with_cas_token(key)[1], None, 0, 0)
    expected = read_records(server.table)
    call(kit)  # it is not answered
    for _ in range(70_000 * (mode == "changes missed")):
        server.journal._changes.ring.append_change(0x7F, b"another table's key")
    server.tick(), server.tick()
    table = server.boot()
    assert read_records(table) == expected
    Outage(table).on_server_start(kit.world.worker.wall_ms + 60_000)
    assert Outage(table).unattended_since_ms(kit.world.worker.wall_ms + 60_000) == kit.world.worker.wall_ms


@pytest.mark.parametrize("cause", ["no journal", "same boot", "clean shutdown"])
def test_table_is_left_alone(tmp_path, log, cause):
    server = Server(tmp_path, log)
    answered_call(server.kit), server.tick()
    if cause == "no journal":
        server.path.unlink()
    elif cause == "clean shutdown":
        DialogTable.open_and_recover(str(server.disk_table)).close(is_clean_shutdown=True)
    assert read_records(server.boot(read_boot_id() if cause == "same boot" else b"another boot")) == {}


def test_journal_that_is_cut_off_anywhere_gives_an_earlier_state(tmp_path, log):
    server = Server(tmp_path, log)
    for _ in range(2):
        answered_call(server.kit), server.tick()
    whole, empty, counts = server.path.read_bytes(), server.disk_table.read_bytes(), []
    for size in (*range(0, len(whole), 701), len(whole)):
        server.path.write_bytes(whole[:size].ljust(len(whole), b"\0")), server.disk_table.write_bytes(empty)
        table = server.boot()
        assert read_records(table).items() <= read_records(server.table).items()
        counts.append(table.count), table.close()
    assert (counts, {*counts}) == (sorted(counts), {0, 1, 2})


def test_journal_is_complete_again_after_a_write_error(tmp_path, log):
    server = Server(tmp_path, log)
    shutil.rmtree(server.config.node.runtime_dir)
    answered_call(server.kit), server.tick()
    server.config.node.runtime_dir.mkdir()
    for _ in range(11):
        server.tick()
    assert read_records(server.boot()) == read_records(server.table) != {}

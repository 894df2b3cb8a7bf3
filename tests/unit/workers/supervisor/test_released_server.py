"""Tests for upgrading from a running server of the last release, for rolling back, and for opening older data.

`tests/released/running-*.tar.xz` holds the state that such a server hands over (state.json), its
shared files and its configuration: three phones, a call, a database and a peer node.
`tests/released/record.py` makes one.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.errors import SipherdError
from proxy.limits import counters, measures
from proxy.registrar.binding import decode_bindings
from proxy.registrar.edit import LocationEditor
from proxy.registrar.key_migration import migrate_aor_keys
from proxy.registrar.rules import RegistrarRules
from proxy.shm.cipher_switch import read_switch_time
from proxy.versions.hlc import HybridClock
from tests.support.workers.released_state import RECORDED, ReleasedServer
from workers.runtime.child import ChildProcessSpec
from workers.settings.reloadable import restart_required_errors, settings_for_upgrade
from workers.settings.sections import Config
from workers.supervisor.resources import SupervisorResources
from workers.supervisor.slots import ChildProcesses
from workers.supervisor.systemd import SystemdNotifier
from workers.supervisor.upgrade_restore import adopt_inherited_children, adopt_inherited_resources, build_upgrade_state
from workers.supervisor.upgrade_state import build_rollback_state
from workers.tables import shared_files
from workers.tables.file_specs import SharedFileSpec, TableSetupContext, make_reopen_function_for_upgrade
from workers.tables.inherited import inherit_tables

pytestmark = pytest.mark.compiled
RECORDINGS = sorted(RECORDED.glob("running-*.tar.xz"))


def child_specs(config: Config) -> list[ChildProcessSpec]:
    from workers import process_roles  # which needs the compiled modules

    return process_roles.build_child_process_specs(config)


@pytest.fixture
def running(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ReleasedServer]:
    server = ReleasedServer(getattr(request, "param", RECORDINGS[-1]), tmp_path / "run")
    yield server
    server.close()


def take_over(
    running: ReleasedServer, config: Config, specs: list[ChildProcessSpec]
) -> tuple[SupervisorResources, ChildProcesses]:
    new = running.directory / "new"
    new.mkdir()
    resources = adopt_inherited_resources(config, running.state, SystemdNotifier(), new)
    return resources, adopt_inherited_children(running.state, specs)


def test_upgrade_adopts_all_tables_and_children(running):
    config = running.config
    resources, family = take_over(running, config, child_specs(config))
    tables = resources.tables
    assert tables.location.count == 3
    assert tables.dialogs is not None
    assert tables.dialogs.count_early_and_active() == (0, 1)
    assert tables.process_table.counter_total(counters.REGISTERS_ACCEPTED) == 3
    assert (
        tables.process_table.counter_total(
            measures.BASE_COLUMN_OF_REQUESTS_RECEIVED + measures.COUNTED_SIP_METHODS.index("REGISTER")
        )
        == 3
    )
    assert tables.process_table.counters_per_process >= measures.SHM_COLUMNS_FOR_ALL_METRICS
    roles = {child["role"] for child in running.raw_state["children"]}
    assert {slot.spec.role for slot in family.slots if slot.pid} == roles


def test_upgrade_issues_the_released_tokens_for_a_rollback(running):
    resources, _ = take_over(running, running.config, child_specs(running.config))
    assert running.state.counters, "they identify the release, if an earlier upgrade has left a switch time"
    assert read_switch_time(resources.tables.location.arena) > time.time()


def test_rollback_state_uses_format_of_released_version(running):
    config = running.config
    resources, family = take_over(running, config, child_specs(config))
    now = build_upgrade_state(resources, family, is_reload_pending=False)
    rollback = json.loads(build_rollback_state(now, running.state, "why").to_json())
    form = running.raw_state
    assert form.keys() <= rollback.keys()
    assert all(rollback[name] == form[name] for name in ("form", "family", "settings"))
    assert rollback["counters"] == [], "release 1.4 requires the field, and rejects a name that it lacks"
    assert rollback["own"]["edition"] == form["before"]["edition"]
    assert form["files"].keys() <= rollback["files"].keys()
    for name in ("events", "pipes", "sockets"):
        assert rollback[name].keys() == form[name].keys()
    for old, new in zip(form["children"], rollback["children"], strict=True):
        assert old.keys() <= new.keys()
        assert (old["role"], old["pid"], old["row"]) == (new["role"], new["pid"], new["row"])


def test_upgrade_creates_what_released_version_lacks(running, monkeypatch):
    """The additions are a shared file, a process role and counters."""
    config = running.config
    added = SharedFileSpec(
        "further", "further.state", create_further_file, make_reopen_function_for_upgrade(shared_files.SharedByteString)
    )
    monkeypatch.setattr(shared_files, "SharedTables", WithMore)
    monkeypatch.setattr("workers.tables.inherited.SHARED_FILE_SPECS", (*shared_files.SHARED_FILE_SPECS, added))
    monkeypatch.setattr(shared_files, "SHARED_FILE_SPECS", (*shared_files.SHARED_FILE_SPECS, added))
    monkeypatch.setattr(measures, "SHM_COLUMNS_FOR_ALL_METRICS", measures.SHM_COLUMNS_FOR_ALL_METRICS + 5)
    specs = [ChildProcessSpec("further", lambda child: 0), *child_specs(config)]
    resources, family = take_over(running, config, specs)
    assert resources.tables.process_table.counters_per_process == measures.SHM_COLUMNS_FOR_ALL_METRICS
    assert {path.name for path in (running.directory / "new").iterdir()} >= {"further.state", "processes-2.table"}
    now = build_upgrade_state(resources, family, is_reload_pending=False)
    assert "further.state" in now.files
    assert "further" in {child.role for child in now.children}
    rollback = build_rollback_state(now, running.state, "why")
    assert "further" not in {child.role for child in rollback.children}


@pytest.mark.parametrize("running", RECORDINGS[:-1], ids=lambda path: path.name, indirect=True)
def test_upgrade_from_an_older_release_is_rejected_by_name(running):
    version = running.raw_state["before"]["command"]["version"]
    with pytest.raises(SipherdError, match=re.escape(f"runs sipherd {version}: upgrade it to 1.4 first, or stop all")):
        take_over(running, running.config, [])


def test_upgrade_is_rejected_while_a_worker_of_an_older_release_runs(running):
    context = TableSetupContext(running.directory, running.config, Mock())
    worker = next(child for child in running.state.children if child.generation)
    inherit_tables(running.state.files, context).process_table.set_program_version(worker.row, "1.3.0")
    with pytest.raises(SipherdError, match=r"a worker of sipherd 1\.3\.0 is still finishing its calls"):
        take_over(running, running.config, [])


@pytest.mark.parametrize("running", RECORDINGS, ids=lambda path: path.name, indirect=True)
def test_start_opens_the_registrations_and_calls_of_every_release(running):
    tables = shared_files.open_shared_tables(running.config, Mock())
    rules = RegistrarRules([b"example.com"])
    migrate_aor_keys(LocationEditor(tables.location, rules, HybridClock()), 0, lambda: None)
    records = tables.location.scan(0, 1_000)[0]
    assert [(key.partition(b"@")[2], len(decode_bindings(record))) for key, record in records] == [
        (b"example.com", 1)
    ] * 3
    ((key, record),) = tables.dialogs.scan(0, 1_000)[0]
    assert [leg.is_confirmed for leg in decode_dialog_record(key, record).callees] == [True]
    assert not list(running.directory.glob("*.bad-*"))


@pytest.mark.parametrize("line", (RECORDED / "settings.jsonl").read_text().splitlines(), ids=lambda line: line[11:30])
def test_changed_default_does_not_prevent_the_upgrade(line):
    recorded = json.loads(line)
    config = Config.model_validate(recorded["config"])
    assert restart_required_errors(recorded["settings"], config) == []
    assert restart_required_errors(settings_for_upgrade(config), config) == []


@pytest.mark.parametrize("line", (RECORDED / "settings.jsonl").read_text().splitlines(), ids=lambda line: line[11:30])
def test_rollback_needs_only_the_settings_that_the_changelog_names(line):
    recorded = json.loads(line)
    ours, theirs = settings_for_upgrade(Config.model_validate(recorded["config"])), recorded["settings"]
    common = [(section, name) for section in ours for name in ours[section].keys() & theirs.get(section, {}).keys()]
    changed = {name for section, name in common if name != "further" and ours[section][name] != theirs[section][name]}
    assert changed <= {"enabled", "cdr_file", "sharing_tag"}


def create_further_file(opening: TableSetupContext) -> shared_files.SharedByteString:
    return shared_files.SharedByteString.create(opening.delete_old_file_and_get_path("further.state"))


class WithMore(shared_files.SharedTables):
    """The tables of a later version."""

    def __init__(self, further: Any, **tables: Any) -> None:
        super().__init__(**tables)
        self.further = further

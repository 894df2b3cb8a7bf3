"""Tests for reloads: a configuration revision is applied by all processes or by none."""

from __future__ import annotations

import marshal
import os
import signal
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.errors import ConfigError
from proxy.shm.rate_limit_admin import list_pipes
from tests.support.workers.reload_supervisor import CODE, NEW, NEW_CODE, OLD, Process, World
from workers.runtime.child import ExitCode
from workers.runtime.log_levels import LEVEL_NUMBER_BY_NAME
from workers.runtime.reload_outcome import ReloadOutcome
from workers.runtime.revision import CONFIG_RELOAD_SHM_BYTES, ConfigReloadCoordinator, ConfigRevision
from workers.settings.file import load_config
from workers.settings.reloadable import (
    RELOADABLE_SETTINGS,
    changed_settings,
    restart_only_settings,
    restart_required_errors,
)
from workers.settings.sections import Config
from workers.supervisor.reload import (
    MAX_ERROR_MESSAGE_CHARS,
    MAX_REPORTED_ERRORS,
    RELOAD_APPLY_TIMEOUT_S,
    RELOAD_PREPARE_TIMEOUT_S,
    VALIDATION_TIME_AT_IDLE_PRIORITY_S,
    load_config_revision,
    validate_config_files,
)
from workers.supervisor.resources import SupervisorResources
from workers.supervisor.slots import NO_DEADLINE, ProcessExit
from workers.supervisor.upgrade import LiveUpgradeProcedure
from workers.supervisor.validation import EXIT_OUT_OF_MEMORY, MAX_OUTPUT_BYTES, run_validation
from workers.system.descriptors import create_memory_file


def test_supervisor_applies_new_revision(context):
    """Configured pipes are declared, and all processes use the new log level."""
    resources: Any = SimpleNamespace(config=context.config, tables=context.tables, log_output=context)
    settings = {"log": {"level": "error"}, "ratelimit": {"pipes": [{"name": "new", "limit": 3}]}}
    SupervisorResources.apply_config_revision(resources, ConfigRevision(Config.model_validate(settings), NEW_CODE))
    assert [pipe[0] for pipe in list_pipes(context.tables.rate_limits, 1_000)] == [b"new"]
    assert (context.log_levels.get_level(5), resources.policy_bytecode) == (LEVEL_NUMBER_BY_NAME["error"], NEW_CODE)
    context.log_levels.set_level(LEVEL_NUMBER_BY_NAME["debug"])
    SupervisorResources.apply_config_revision(resources, ConfigRevision(Config.model_validate(settings), NEW_CODE))
    assert context.log_levels.get_level(5) == LEVEL_NUMBER_BY_NAME["debug"], "the level set by a command is kept"


def test_revision_is_committed_once_all_children_accept():
    world = World()
    first, second = world.children
    world.request_reload(ConfigRevision(NEW, NEW_CODE))
    world.poll_children(first)
    first.poll()
    assert (world.config, first.config, world.config_reload_state.committed_revision_number) == (OLD, OLD, 1)
    world.poll_children(second)
    assert world.config == NEW
    assert first.config is OLD  # until it polls
    for child in world.children:
        child.poll()
        child.poll()
        assert (child.config, child.policy_bytecode, child.commits) == (NEW, NEW_CODE, 1)
    assert [world.config_reload_state.get_active_revision(row) for row in (1, 2)] == [2, 2]
    world.tick()
    assert world.log_lines == [("reloaded", {"edition": 2, "changed": "registrar.max_contacts,policy"})]


def test_reload_is_reported_only_when_every_child_has_applied_it():
    """Otherwise a new connection could get the old certificate after `sipherd reload` has returned."""
    world = World()
    first, second = world.children
    world.request_reload(ConfigRevision(NEW, CODE))
    world.poll_children()
    world.poll_children(first)
    assert (ReloadOutcome.read(world.tables.reload_outcome).ended, world.log_lines) == (0, [])
    world.poll_children(second)
    assert ReloadOutcome.read(world.tables.reload_outcome).ended == 1
    assert [event for event, _ in world.log_lines] == ["reloaded"]


def test_child_that_blocks_after_the_commit_is_named_and_applies_it_later():
    world = World()
    first, second = world.children
    world.request_reload(ConfigRevision(NEW, CODE))
    world.poll_children()
    first.poll()
    world.tick(RELOAD_APPLY_TIMEOUT_S + 0.1)
    assert ReloadOutcome.read(world.tables.reload_outcome)[:3] == (1, 1, 2)
    assert world.log_lines[1:] == [("process has not applied the reload yet", {"what": "process 2"})]
    second.poll()
    assert second.config == NEW


def test_long_list_of_changes_is_truncated():
    """The full list would not fit into the shared status page."""
    world, names = World(), [f"customer-{number:03}".ljust(64, "x") for number in range(500)]
    config = Config.model_validate({"dialog": {"enabled": False}, "gateways": {name: {} for name in names}})
    world.request_reload(ConfigRevision(config, NEW_CODE))
    world.finish_reload()
    expected = ",".join([*(f"gateways.{name}" for name in names[:50]), "450 more", "policy"])
    assert ReloadOutcome.read(world.tables.reload_outcome) == (1, 1, 2, expected, [])


def test_one_rejecting_child_fails_reload_for_all():
    world = World()
    world.children[1].accepts_reload = False
    world.request_reload(ConfigRevision(NEW, CODE))
    world.poll_children()
    assert world.rejection_reasons == ["process 2 cannot apply the configuration: see its log message"]
    for child in world.children:
        child.poll()
        assert (child.config, child.commits) == (OLD, 0)
    assert [world.config_reload_state.get_active_revision(row) for row in (1, 2)] == [1, 1]
    assert (
        world.config_reload_state.last_committed_or_aborted_revision
        == world.config_reload_state.proposed_revision_number
    ), "a restarted child has no revision to prepare"
    assert ReloadOutcome.read(world.tables.reload_outcome).edition == 1, "the previous configuration stays in use"


def test_reload_waits_for_slow_child():
    world = World()
    first, second = world.children
    second.is_busy = True
    world.request_reload(ConfigRevision(NEW, CODE))
    for _ in range(2):
        world.poll_children()
    assert (first.config, world.rejection_reasons) == (OLD, [])
    second.is_busy = False
    world.poll_children(second)
    second.poll()
    assert (second.config, second.commits, world.config) == (NEW, 1, NEW)


def test_unresponsive_child_fails_reload_for_all():
    world = World()
    first, second = world.children
    world.request_reload(ConfigRevision(NEW, CODE))
    first.poll()
    world.tick(RELOAD_PREPARE_TIMEOUT_S - 1)
    assert world.rejection_reasons == []
    world.tick(2)
    assert world.rejection_reasons == [f"process 2 did not respond within {RELOAD_PREPARE_TIMEOUT_S:.0f} s"]
    first.poll()
    second.poll()  # too late: the offer has been withdrawn
    assert (first.commits, second.commits, second.config) == (0, 0, OLD)


def test_child_of_previous_program_is_not_asked():
    world = World()
    world.slots[1].program_number = 0
    world.request_reload(ConfigRevision(NEW, CODE))
    world.finish_reload(world.children[0])
    assert world.config == NEW
    assert world.log_lines[-1] == ("older process keeps its settings", {"what": "process 2"})
    world.request_reload(ConfigRevision(NEW, NEW_CODE))
    world.finish_reload(world.children[0])
    assert world.log_lines[-1][0] == "reloaded"  # no warning, because no setting has changed
    world.slots[1].is_expected_to_exit = True
    world.request_reload(ConfigRevision(OLD, NEW_CODE))
    world.finish_reload(world.children[0])
    assert world.log_lines[-1][0] == "reloaded"  # no warning, because it exits when its calls end
    world.slots[1].is_expected_to_exit, world.slots[1].pid = False, 0
    world.request_reload(ConfigRevision(NEW, NEW_CODE))
    world.finish_reload(world.children[0])
    # no warning, because its replacement runs this program
    assert world.log_lines[-1][0] == "reloaded"
    assert ReloadOutcome.read(world.tables.reload_outcome)[:3] == (4, 4, 5)


def test_same_policy_in_different_encoding_is_no_change():
    world = World()
    world.request_reload(ConfigRevision(OLD, marshal.dumps("policy", 2)))
    world.finish_reload()
    assert world.log_lines == [("reloaded", {"edition": 2, "changed": "nothing"})]


def test_os_error_during_reload_rejects_it():
    world = World()
    world.wake_all_children = partial(os.close, -1)
    world.request_reload(ConfigRevision(NEW, CODE))
    assert (world.rejection_reasons, world.config) == (["Bad file descriptor"], OLD)


def test_child_forked_during_open_offer_replies_to_it():
    world = World()
    first, _ = world.children
    world.request_reload(ConfigRevision(NEW, CODE))
    first.poll()
    world.slots[1].pid = 0  # the child has crashed
    replacement = Process(world.config_reload_state, 2)
    world.slots[1].pid = 3
    world.tick()
    assert world.config_reload_state.committed_revision_number == 1
    world.poll_children(replacement)
    assert world.config_reload_state.committed_revision_number == 2
    replacement.poll()
    assert replacement.config == NEW


def test_slot_without_process_is_not_waited_for():
    world = World()
    world.slots[1].pid = 0
    world.request_reload(ConfigRevision(NEW, CODE))
    world.poll_children(world.children[0])
    assert world.config == NEW


def test_child_forked_after_commit_starts_with_current_revision():
    world = World()
    world.request_reload(ConfigRevision(NEW, CODE))
    world.poll_children()
    replacement = Process(world.config_reload_state, 2)
    replacement.poll()
    assert (replacement.commits, world.config_reload_state.get_active_revision(2)) == (0, 2)


def test_workers_started_for_rejected_revision_are_abandoned():
    world = World()
    given_up: list[str] = []
    world.children[1].accepts_reload = False
    world.request_reload(ConfigRevision(NEW, CODE))
    world.generations.starting_generation = "workers for other addresses"
    world.generations.abandon_new_generation = given_up.append
    world.poll_children()
    assert given_up == ["the reload was rejected"]


def test_offer_after_rejected_one_gets_new_number():
    world = World()
    second = world.children[1]
    second.accepts_reload = False
    world.request_reload(ConfigRevision(NEW, CODE))
    world.poll_children()
    second.accepts_reload = True
    world.request_reload(ConfigRevision(NEW, CODE))
    world.poll_children()
    for child in world.children:
        child.poll()
    assert [child.commits for child in world.children] == [1, 1]
    assert world.config_reload_state.get_active_revision(1) == world.config_reload_state.committed_revision_number == 3


@pytest.mark.parametrize(
    ("status", "output", "reasons"),
    [
        (
            ExitCode.CONFIG_ERROR,
            b"x.toml:3:\fno.\n\n  x.toml:4: cut \xc3\n",
            ["x.toml:3:\fno.", "x.toml:4: cut \ufffd"],
        ),
        (ExitCode.CONFIG_ERROR, b"", ["validation failed: exit status 4 (config error)"]),
        (ExitCode.CRASHED, b"", ["validation failed: exit status 1 (crashed)"]),
        (EXIT_OUT_OF_MEMORY, b"", ["not enough memory to validate the configuration"]),
    ],
)
def test_failed_trial_is_logged(status, output, reasons):
    world = World()
    before = {*os.listdir("/proc/self/fd")}
    world.request_reload(None, status, output)
    assert (world.rejection_reasons, {*os.listdir("/proc/self/fd")} - before) == (reasons, set())
    assert world.config_reload_state.proposed_revision_number == 1


def test_trial_waits_for_idle_workers_and_ends_on_exit_despite_open_pipe():
    world = World()
    world.generations.can_start_generation = False
    world.scheduler.queue_reload(), world.tick()
    assert world.validation_count == 0
    world.generations.can_start_generation = True
    world.tick(1.0)
    world.scheduler.on_process_exit(ProcessExit(1, ExitCode.CRASHED)), world.tick()
    assert (world.rejection_reasons, world.scheduler.next_deadline(1.0)) == (
        [],
        1.0 + VALIDATION_TIME_AT_IDLE_PRIORITY_S,
    )
    world.scheduler.on_process_exit(ProcessExit(77, None, signal.SIGSEGV)), world.tick()
    assert "killed by SIGSEGV" in str(world.rejection_reasons)
    os.close(world.validation_output_fd)


def test_reload_works_again_after_unexpected_error():
    world = World()
    world.fork_error = ValueError("?")
    with pytest.raises(ValueError, match=r"\?"):
        world.request_reload(None)
    world.fork_error = None
    world.request_reload(ConfigRevision(NEW, CODE)), world.poll_children()
    assert world.config == NEW


def test_reload_command_receives_first_errors():
    """The errors are limited in number and length, because they share one page of memory."""
    world = World()
    world.request_reload(None, ExitCode.CONFIG_ERROR, b"".join(b"%d%b\n" % (n, b"x" * 2_000) for n in range(30)))
    refused = ReloadOutcome.read(world.tables.reload_outcome).refused
    assert [reason[:2] for reason in refused] == [*(f"{n}x" for n in range(MAX_REPORTED_ERRORS))]
    assert {len(reason) for reason in refused} == {MAX_ERROR_MESSAGE_CHARS}
    assert [len(reason) for reason in world.rejection_reasons] == [2_001] * MAX_REPORTED_ERRORS, (
        "the log has the full errors"
    )


@pytest.mark.parametrize(
    ("error", "status", "output"),
    [
        (MemoryError(), EXIT_OUT_OF_MEMORY, ""),
        (SystemError("?"), ExitCode.CONFIG_ERROR, "SystemError('?') during validation."),
        (SystemExit(0), ExitCode.CONFIG_ERROR, "SystemExit(0) during validation."),
        (ConfigError(["x.toml:3: no\n."]), ExitCode.CONFIG_ERROR, "x.toml:3: no ."),
        (ConfigError(["\udcff", *"abcdefghij"]), ExitCode.CONFIG_ERROR, "\n".join("?abcdefghi")),
        (ConfigError(["x" * MAX_OUTPUT_BYTES + "y"]), ExitCode.CONFIG_ERROR, "x"),
    ],
)
@pytest.mark.parametrize("where", ["memory.set_memory_limit", "load_config_revision"])
def test_any_failure_in_trial_gives_an_exit_status(where, error, status, output, monkeypatch):
    def failing(*args: object) -> None:
        raise error

    entered: list[bool] = []
    monkeypatch.setattr("workers.supervisor.signals.init_child_signals", partial(entered.append, True))
    for name in ("signal.alarm", "memory.set_memory_limit"):
        monkeypatch.setattr(f"workers.supervisor.reload.{name}", lambda *args: None)
    monkeypatch.setattr(f"workers.supervisor.reload.{where}", failing)
    os.set_blocking(write := create_memory_file("said"), False)
    work = partial(validate_config_files, ConfigReloadCoordinator(), OLD, 0)
    assert (run_validation(work, write), entered) == (status, [True])
    assert os.get_blocking(write), "blocking, so that a trial with much output waits instead of failing"
    assert os.pread(write, 2 * MAX_OUTPUT_BYTES, 0).decode().endswith(output)
    os.close(write)


def test_trial_has_time_and_memory_limits_and_idle_priority(monkeypatch):
    limits = {}
    for name in ("signal.alarm", "memory.set_memory_limit", "priority.use_idle_scheduling"):
        monkeypatch.setattr(f"workers.supervisor.reload.{name}", partial(limits.__setitem__, name))
    monkeypatch.setattr("workers.supervisor.reload.load_config_revision", lambda *_: None)
    assert validate_config_files(SimpleNamespace(store_revision=bool), OLD, 7, -1) == ExitCode.OK
    assert [limits[name] for name in sorted(limits)] == [OLD.workers.memory_mb, 7, 30]


@pytest.mark.parametrize(
    ("error", "reason"), [(OSError(11, ""), "Resource temporarily unavailable"), (MemoryError(), "out of memory")]
)
def test_fork_failure_rejects_reload(error, reason):
    world = World()
    world.fork_error = error
    world.scheduler.queue_reload()
    assert world.scheduler.next_deadline(5.0) == 5.0
    world.tick()
    assert world.rejection_reasons == [f"cannot fork the validation process: {reason}"]
    assert world.scheduler.next_deadline(5.0) == NO_DEADLINE


def test_requests_during_reload_cause_one_more_reload():
    world = World()
    world.request_reload(ConfigRevision(NEW, CODE))
    for _ in range(10):
        world.scheduler.queue_reload()
    world.finish_reload()
    assert world.validation_count == 2
    world.end_validation(ProcessExit(77, ExitCode.CRASHED))
    assert world.scheduler.next_deadline(world.now) == NO_DEADLINE


def test_continuous_reloads_do_not_starve_upgrade(monkeypatch):
    trials = []
    monkeypatch.setattr(
        LiveUpgradeProcedure, "dry_run_and_exec", lambda _: trials.append(world.validation_count) or iter(())
    )
    world = World()
    world.request_reload(ConfigRevision(NEW, CODE))
    world.scheduler.queue_upgrade()
    world.scheduler.queue_reload()
    world.finish_reload()
    for _ in range(2):
        world.tick()
    assert (trials, world.validation_count) == ([1], 2)
    world.end_validation(ProcessExit(77, ExitCode.CRASHED))


def test_changed_settings_that_need_restart_are_reported(tmp_path):
    file = tmp_path / "a.toml"
    file.write_text("")
    running = load_config(file)
    file.write_text("[node]\nid = 2\n")
    with pytest.raises(ConfigError, match=r"a\.toml: \[node\] id cannot be changed"):
        load_config_revision(running)
    other = Config.model_validate({"node": {"id": 2}, "location": {"capacity": 99}, "log": {}})
    assert restart_required_errors(restart_only_settings(OLD), NEW) == []
    assert [
        sentence.split(" cannot")[0] for sentence in restart_required_errors(restart_only_settings(OLD), other)
    ] == ["[node] id", "[location] capacity"]


def test_live_settings_exist():
    for section, names in RELOADABLE_SETTINGS.items():
        model = type(getattr(OLD, section))
        assert names <= set(model.model_fields), section


def test_identical_files_have_no_changes(tmp_path):
    file = tmp_path / "a.toml"
    file.write_text('[ratelimit]\npipes = [{name = "a", limit = 3}]\n[flood]\ntrusted = ["::/64"]\n')
    assert changed_settings(load_config(file), load_config(file)) == []
    file.write_text('[listen]\nudp = ["127.0.0.1=192.0.2.1"]\n')
    current = load_config(file)
    file.write_text('[listen]\nudp = ["127.0.0.1=192.0.2.2"]\n')
    assert changed_settings(current, load_config(file)) == [("listen", "udp")], (
        "the advertised address differs, although the socket is the same"
    )


def test_changed_gateway_set_is_reported_and_reloadable(tmp_path):
    file = tmp_path / "a.toml"
    text = '[gateways.carriers.members]\nnorth = {{ uri = "sip:192.0.2.50", weight = {} }}\n'
    file.write_text(text.format(1))
    before = load_config(file)
    file.write_text(text.format(2))
    assert changed_settings(before, load_config(file)) == [("gateways", "carriers")]
    assert restart_required_errors(restart_only_settings(before), load_config(file)) == []
    file.write_text(f"{text.format(1)}[gateways.more]\n")
    more = load_config(file)
    assert changed_settings(before, more) == changed_settings(more, before) == [("gateways", "more")]


def test_oversized_policy_gives_readable_error():
    reload_state = ConfigReloadCoordinator()
    spare_bytes = CONFIG_RELOAD_SHM_BYTES - len(ConfigRevision(NEW, b"").to_bytes()) - 100
    with pytest.raises(ConfigError, match="too large"):
        reload_state.store_revision(ConfigRevision(NEW, bytes(spare_bytes)))
    reload_state.store_revision(ConfigRevision(NEW, bytes(spare_bytes - 2_000)))
    os.close(reload_state.fd)


def test_revision_encoding_round_trip():
    revision = ConfigRevision(NEW, NEW_CODE)
    assert ConfigRevision.from_bytes(revision.to_bytes()) == revision

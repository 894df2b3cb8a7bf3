"""Editions: offered, answered by everybody, taken by all or none."""

from __future__ import annotations

import marshal
import os
import signal
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.errors import ConfigError
from proxy.shm.page import Page
from proxy.shm.pipe_view import listing
from workers.runtime.child import ExitCode, RevisionFollower
from workers.runtime.log_levels import LEVELS
from workers.runtime.reload_outcome import ReloadOutcome
from workers.runtime.revision import AREA_BYTES, ConfigRevision, RevisionBoard
from workers.settings.file import load
from workers.settings.policy_script import compile_script
from workers.settings.reloadable import LIVE_SETTINGS, changes, fixed, moved
from workers.settings.sections import Config
from workers.supervisor.process import Changes
from workers.supervisor.reload import (
    GENTLE_S,
    MISTAKE_CHARACTERS,
    MISTAKES_TOLD,
    PATIENCE_S,
    read_revision,
    try_files,
)
from workers.supervisor.resources import Resources
from workers.supervisor.slots import FOREVER, Exit, Slot
from workers.supervisor.systemd import ServiceManager
from workers.supervisor.upgrade import Upgrade
from workers.supervisor.upgrade_state import ProgramHistory
from workers.supervisor.validation import NO_MEMORY, SAID_BYTES, be_trial

OLD = Config()
NEW = Config.model_validate({"registrar": {"max_contacts": 3}})

CODE, NEW_CODE = marshal.dumps("policy"), marshal.dumps("another policy")


class World:
    """A supervisor's reload with two processes, and all that it asks the system for."""

    def __init__(self) -> None:
        self.board = RevisionBoard()
        self.config = OLD
        self.script = CODE
        self.manager = ServiceManager()
        self.said: list[tuple[str, dict[str, object]]] = []
        self.killed: list[int] = []
        self.hurried: list[int] = []
        self.nice = 7
        self.fork_fails: Exception | None = None
        say = lambda event, **fields: self.said.append((event, fields))  # noqa: E731
        self.log = SimpleNamespace(notice=say, warning=say, error=say)
        count = SimpleNamespace(add=lambda column: None)
        self.tables = SimpleNamespace(
            reloads=Page.create(), slots=SimpleNamespace(counters=lambda row: count)
        )
        self.slots = [slot(1), slot(2)]
        self.children = [Process(self.board, 1), Process(self.board, 2)]
        self.lineage = ProgramHistory()
        self.generations = SimpleNamespace(  # of which nothing is wanted here
            idle=True,
            wanted=2,
            coming=None,
            serving=SimpleNamespace(slots=self.slots, endpoints=OLD.listen.udp),
            due=lambda now: FOREVER,
            tick=lambda now: None,
            follow=lambda: None,
        )
        self.changes = Changes(self, self, self.generations, self.slots)  # type: ignore[arg-type]
        self.now = 0.0
        self.trials = 0
        self.said_by_trial = -1

    def fork(self, child: Any) -> int:
        if self.fork_fails:
            raise self.fork_fails
        self.trials += 1
        assert child.args[0].args == (self.board, self.config, self.script, self.nice)
        assert not os.get_inheritable(child.args[1])
        self.said_by_trial = os.dup(child.args[1])
        return 77

    def kill(self, pid: int, number: int) -> None:
        self.killed.append(pid)

    def hurry(self, pid: int) -> None:
        self.hurried.append(pid)

    def wake_all(self) -> None:
        pass

    def take_over(self, revision: ConfigRevision) -> None:
        self.config = revision.config

    def tick(self, later: float = 0.0) -> None:
        self.now += later
        self.changes.tick(self.now)

    def answers(self, *some: Process) -> None:
        """All processes, or some, look at what is offered, then the supervisor at what they say."""
        for child in some or self.children:
            child.look()
        self.tick()

    def tried(self, found: ConfigRevision | None, status: int = 0, said: bytes = b"") -> None:
        """Ask for a reload whose trial comes to this verdict."""
        self.changes.reload()
        self.tick()
        if found is not None:
            self.board.put(found)
        self.trial_ends(Exit(77, status), said)

    def trial_ends(self, exit: Exit, said: bytes = b"") -> None:
        os.write(self.said_by_trial, said)
        os.close(self.said_by_trial)
        self.changes.process_ended(exit)
        self.tick()

    @property
    def reasons(self) -> list[object]:
        return [fields["reason"] for event, fields in self.said if event == "reload refused"]


class Process:
    """What a child is to its Taker."""

    def __init__(self, board: RevisionBoard, row: int) -> None:
        self.config = OLD
        self.script = CODE
        self.row = row
        self.willing = True
        self.is_busy = False
        self.commits = 0
        self.log = SimpleNamespace(error=lambda event, **fields: None)
        self.taker = RevisionFollower(board, row)

    def prepare(self, candidate: Any) -> Any:
        assert candidate.config is not self.config
        if not self.willing:
            raise ZeroDivisionError
        return None if self.is_busy else self.commit

    def commit(self) -> None:
        self.commits += self.config is not OLD  # it finds what holds from now on

    def look(self) -> None:
        self.taker.look(self)  # type: ignore[arg-type]


def slot(row: int) -> Slot:
    spec = SimpleNamespace(title=lambda index: f"process {row}")
    return Slot(spec, 0, row, image=1, pid=row)  # type: ignore[arg-type]


def test_what_the_supervisor_does_by_a_new_edition(child):
    """Pipes of the file are listed, and all processes log by the new level."""
    held: Any = SimpleNamespace(config=child.config, tables=child.tables, log_output=child)
    settings = {"log": {"level": "error"}, "ratelimit": {"pipes": [{"name": "new", "limit": 3}]}}
    Resources.take_over(held, ConfigRevision(Config.model_validate(settings), NEW_CODE))
    assert [each[0] for each in listing(child.tables.pipes, 1_000)] == [b"new"]
    assert (child.page.level(5), held.script) == (LEVELS["error"], NEW_CODE)
    child.page.set_level(LEVELS["debug"])
    Resources.take_over(held, ConfigRevision(Config.model_validate(settings), NEW_CODE))
    assert child.page.level(5) == LEVELS["debug"], "a command has set it since"


def test_an_edition_is_taken_by_all_at_once():
    world = World()
    first, second = world.children
    world.tried(ConfigRevision(NEW, NEW_CODE))
    world.answers(first)
    first.look()
    assert (world.config, first.config, world.board.holds) == (OLD, OLD, 1)
    world.answers(second)
    assert world.config == NEW
    assert first.config is OLD  # until it looks
    for child in world.children:
        child.look()
        child.look()
        assert (child.config, child.script, child.commits) == (NEW, NEW_CODE, 1)
    assert [world.board.active(row) for row in (1, 2)] == [2, 2]
    assert world.said == [("reloaded", {"edition": 2, "changed": "registrar.max_contacts,policy"})]


def test_of_very_many_changes_the_first_are_named():
    """All of them would not fit into the page on which it is told."""
    world, names = World(), [f"customer-{number:03}".ljust(64, "x") for number in range(500)]
    config = Config.model_validate({"gateways": {name: {} for name in names}})
    world.tried(ConfigRevision(config, NEW_CODE))
    world.answers()
    told = ",".join([*(f"gateways.{name}" for name in names[:50]), "450 more", "policy"])
    assert ReloadOutcome.read(world.tables.reloads) == (1, 1, 2, told, [])


def test_one_that_cannot_take_it_keeps_all_from_it():
    world = World()
    world.children[1].willing = False
    world.tried(ConfigRevision(NEW, CODE))
    world.answers()
    assert world.reasons == ["process 2 cannot take it over: see the line of that process"]
    for child in world.children:
        child.look()
        assert (child.config, child.commits) == (OLD, 0)
    assert [world.board.active(row) for row in (1, 2)] == [1, 1]
    assert world.board.settled == world.board.offered, "the next has nothing to prepare"
    assert ReloadOutcome.read(world.tables.reloads).edition == 1, "which goes on"


def test_one_that_needs_time_has_all_wait():
    world = World()
    first, second = world.children
    second.is_busy = True
    world.tried(ConfigRevision(NEW, CODE))
    for _ in range(2):
        world.answers()
    assert (first.config, world.reasons) == (OLD, [])
    second.is_busy = False
    world.answers(second)
    second.look()
    assert (second.config, second.commits, world.config) == (NEW, 1, NEW)


def test_one_that_does_not_answer_keeps_all_from_it():
    world = World()
    first, second = world.children
    world.tried(ConfigRevision(NEW, CODE))
    first.look()
    world.tick(PATIENCE_S - 1)
    assert world.reasons == []
    world.tick(2)
    assert world.reasons == [f"process 2 did not answer within {PATIENCE_S:.0f} s"]
    first.look()
    second.look()  # too late: it is withdrawn
    assert (first.commits, second.commits, second.config) == (0, 0, OLD)


def test_one_of_a_program_before_is_not_asked():
    world = World()
    world.slots[1].image = 0
    world.tried(ConfigRevision(NEW, CODE))
    world.answers(world.children[0])
    assert world.config == NEW
    assert world.said[-1] == ("older process keeps its settings", {"what": "process 2"})
    world.tried(ConfigRevision(NEW, NEW_CODE))
    world.answers(world.children[0])
    assert world.said[-1][0] == "reloaded"  # it has none that are others now
    world.slots[1].leaving = True
    world.tried(ConfigRevision(OLD, NEW_CODE))
    world.answers(world.children[0])
    assert world.said[-1][0] == "reloaded"  # it ends with the calls that it has
    world.slots[1].leaving, world.slots[1].pid = False, 0
    world.tried(ConfigRevision(NEW, NEW_CODE))
    world.answers(world.children[0])
    assert world.said[-1][0] == "reloaded"  # its successor will be ours
    assert ReloadOutcome.read(world.tables.reloads)[:3] == (4, 4, 5)


def test_the_same_policy_in_other_bytes_is_no_change():
    world = World()
    world.tried(ConfigRevision(OLD, marshal.dumps("policy", 2)))
    world.answers()
    assert world.said == [("reloaded", {"edition": 2, "changed": "nothing"})]


def test_what_the_system_refuses_on_the_way_refuses_the_reload():
    world = World()
    world.wake_all = partial(os.close, -1)
    world.tried(ConfigRevision(NEW, CODE))
    assert (world.reasons, world.config) == (["Bad file descriptor"], OLD)


def test_who_is_forked_while_an_offer_is_open_answers_it():
    world = World()
    first, _ = world.children
    world.tried(ConfigRevision(NEW, CODE))
    first.look()
    world.slots[1].pid = 0  # it has died
    reborn = Process(world.board, 2)
    world.slots[1].pid = 3
    world.tick()
    assert world.board.holds == 1
    world.answers(reborn)
    assert world.board.holds == 2
    reborn.look()
    assert reborn.config == NEW


def test_a_place_without_a_process_is_not_waited_for():
    world = World()
    world.slots[1].pid = 0
    world.tried(ConfigRevision(NEW, CODE))
    world.answers(world.children[0])
    assert world.config == NEW


def test_who_is_forked_after_an_offer_begins_with_what_holds():
    world = World()
    world.tried(ConfigRevision(NEW, CODE))
    world.answers()
    reborn = Process(world.board, 2)
    reborn.look()
    assert (reborn.commits, world.board.active(2)) == (0, 2)


def test_workers_made_for_a_revision_that_is_refused_are_given_up():
    world = World()
    given_up: list[str] = []
    world.children[1].willing = False
    world.tried(ConfigRevision(NEW, CODE))
    world.generations.coming = "workers for other addresses"
    world.generations.abandon = given_up.append
    world.answers()
    assert given_up == ["the reload was refused"]


def test_an_offer_that_follows_a_refused_one_is_another():
    world = World()
    second = world.children[1]
    second.willing = False
    world.tried(ConfigRevision(NEW, CODE))
    world.answers()
    second.willing = True
    world.tried(ConfigRevision(NEW, CODE))
    world.answers()
    for child in world.children:
        child.look()
    assert [child.commits for child in world.children] == [1, 1]
    assert world.board.active(1) == world.board.holds == 3


@pytest.mark.parametrize(
    ("status", "said", "reasons"),
    [
        (
            ExitCode.CONFIG_ERROR,
            b"x.toml:3:\fno.\n\n  x.toml:4: cut \xc3\n",
            ["x.toml:3:\fno.", "x.toml:4: cut \ufffd"],
        ),
        (ExitCode.CONFIG_ERROR, b"", ["trying it ended by exit status 4 (config error)"]),
        (ExitCode.CRASHED, b"", ["trying it ended by exit status 1 (crashed)"]),
        (NO_MEMORY, b"", ["there is not enough memory to try it"]),
    ],
)
def test_a_trial_that_fails_is_told(status, said, reasons):
    world = World()
    before = {*os.listdir("/proc/self/fd")}
    world.tried(None, status, said)
    assert (world.reasons, {*os.listdir("/proc/self/fd")} - before) == (reasons, set())
    assert world.board.offered == 1


def test_a_trial_begins_when_workers_may_and_is_over_when_it_ends_whoever_holds_its_pipe():
    world = World()
    world.generations.idle = False
    world.changes.reload(), world.tick()
    assert world.trials == 0
    world.generations.idle = True
    world.tick(1.0)
    world.changes.process_ended(Exit(1, ExitCode.CRASHED)), world.tick()
    assert (world.reasons, world.changes.due(1.0)) == ([], 1.0 + GENTLE_S)
    world.changes.process_ended(Exit(77, None, signal.SIGSEGV)), world.tick()
    assert "killed by SIGSEGV" in str(world.reasons)
    os.close(world.said_by_trial)


def test_a_reload_that_ends_by_an_unexpected_error_is_not_the_last():
    world = World()
    world.fork_fails = ValueError("?")
    with pytest.raises(ValueError, match=r"\?"):
        world.tried(None)
    world.fork_fails = None
    world.tried(ConfigRevision(NEW, CODE)), world.answers()
    assert world.config == NEW


def test_who_waits_for_a_reload_is_told_of_the_first_mistakes():
    """However many there are, and however long: they have a page of shared memory."""
    world = World()
    world.tried(
        None, ExitCode.CONFIG_ERROR, b"".join(b"%d%b\n" % (n, b"x" * 2_000) for n in range(30))
    )
    refused = ReloadOutcome.read(world.tables.reloads).refused
    assert [each[:2] for each in refused] == [*(f"{n}x" for n in range(MISTAKES_TOLD))]
    assert {len(each) for each in refused} == {MISTAKE_CHARACTERS}
    assert [len(each) for each in world.reasons] == [2_001] * MISTAKES_TOLD, (
        "the log has them whole"
    )


@pytest.mark.parametrize(
    ("error", "status", "said"),
    [
        (MemoryError(), NO_MEMORY, ""),
        (SystemError("?"), ExitCode.CONFIG_ERROR, "SystemError('?') while it was tried."),
        (SystemExit(0), ExitCode.CONFIG_ERROR, "SystemExit(0) while it was tried."),
        (ConfigError(["x.toml:3: no\n."]), ExitCode.CONFIG_ERROR, "x.toml:3: no ."),
        (ConfigError(["\udcff", *"abcdefghij"]), ExitCode.CONFIG_ERROR, "\n".join("?abcdefghi")),
        (ConfigError(["x" * SAID_BYTES + "y"]), ExitCode.CONFIG_ERROR, "x"),
    ],
)
@pytest.mark.parametrize("where", ["memory.bound", "read_revision"])
def test_whatever_fails_in_a_trial_is_a_verdict(where, error, status, said, monkeypatch):
    def failing(*args: object) -> None:
        raise error

    entered: list[bool] = []
    monkeypatch.setattr("workers.supervisor.signals.enter_child", partial(entered.append, True))
    for name in ("signal.alarm", "memory.bound"):
        monkeypatch.setattr(f"workers.supervisor.reload.{name}", lambda *args: None)
    monkeypatch.setattr(f"workers.supervisor.reload.{where}", failing)
    os.set_blocking(write := os.memfd_create("said"), False)
    work = partial(try_files, RevisionBoard(), OLD, b"", 0)
    assert (be_trial(work, write), entered) == (status, [True])
    assert os.get_blocking(write), "a program that says much is held up, and does not fail"
    assert os.pread(write, 2 * SAID_BYTES, 0).decode().endswith(said)
    os.close(write)


def test_a_trial_is_bound_in_time_and_memory_and_goes_behind_all_others(monkeypatch):
    bound = {}
    for name in ("signal.alarm", "memory.bound", "priority.run_when_idle"):
        monkeypatch.setattr(f"workers.supervisor.reload.{name}", partial(bound.__setitem__, name))
    monkeypatch.setattr("workers.supervisor.reload.read_revision", lambda *_: None)
    assert try_files(SimpleNamespace(put=bool), OLD, b"", 7, -1) == ExitCode.OK
    assert [bound[name] for name in sorted(bound)] == [OLD.workers.memory_mb, 7, 30]


@pytest.mark.parametrize(
    ("error", "why"),
    [(OSError(11, ""), "Resource temporarily unavailable"), (MemoryError(), "no memory")],
)
def test_no_process_for_a_trial(error, why):
    world = World()
    world.fork_fails = error
    world.changes.reload()
    assert world.changes.due(5.0) == 5.0
    world.tick()
    assert world.reasons == [f"no process can be forked to try it: {why}"]
    assert world.changes.due(5.0) == FOREVER


def test_asked_while_under_way_it_happens_once_more():
    world = World()
    world.tried(ConfigRevision(NEW, CODE))
    for _ in range(10):
        world.changes.reload()
    world.answers()
    assert world.trials == 2
    world.trial_ends(Exit(77, ExitCode.CRASHED))
    assert world.changes.due(world.now) == FOREVER


def test_reloads_without_end_do_not_keep_an_upgrade_waiting(monkeypatch):
    trials = []
    monkeypatch.setattr(Upgrade, "steps", lambda _: trials.append(world.trials) or iter(()))
    world = World()
    world.tried(ConfigRevision(NEW, CODE))
    world.changes.upgrade()
    world.changes.reload()
    for child in world.children:
        child.look()
    for _ in range(3):
        world.tick()
    assert (trials, world.trials) == ([1], 2)
    world.trial_ends(Exit(77, ExitCode.CRASHED))


def test_what_cannot_change_is_named(tmp_path):
    file = tmp_path / "a.toml"
    file.write_text("")
    running = load(file)
    file.write_text("[node]\nid = 2\n")
    with pytest.raises(ConfigError, match=r"a\.toml: \[node\] id cannot change"):
        read_revision(running, CODE)
    other = Config.model_validate({"node": {"id": 2}, "location": {"capacity": 99}, "log": {}})
    assert moved(fixed(OLD), NEW) == []
    assert [sentence.split(" cannot")[0] for sentence in moved(fixed(OLD), other)] == [
        "[node] id",
        "[location] capacity",
    ]


def test_live_settings_exist():
    for section, names in LIVE_SETTINGS.items():
        model = type(getattr(OLD, section))
        assert names <= set(model.model_fields), section


def test_equal_files_differ_in_nothing(tmp_path):
    file = tmp_path / "a.toml"
    file.write_text(
        '[ratelimit]\npipes = [{name = "a", limit = 3}]\n[flood]\ntrusted = ["::/64"]\n'
    )
    assert changes(load(file), load(file)) == []
    file.write_text('[listen]\nudp = ["127.0.0.1=192.0.2.1"]\n')
    known = load(file)
    file.write_text('[listen]\nudp = ["127.0.0.1=192.0.2.2"]\n')
    assert changes(known, load(file)) == [("listen", "udp")], "though it is the same socket"


def test_a_changed_set_of_gateways_is_named_and_taken_over(tmp_path):
    file = tmp_path / "a.toml"
    text = '[gateways.carriers.members]\nnorth = {{ uri = "sip:192.0.2.50", weight = {} }}\n'
    file.write_text(text.format(1))
    before = load(file)
    file.write_text(text.format(2))
    assert changes(before, load(file)) == [("gateways", "carriers")]
    assert moved(fixed(before), load(file)) == []
    file.write_text(f"{text.format(1)}[gateways.more]\n")
    more = load(file)
    assert changes(before, more) == changes(more, before) == [("gateways", "more")]


@pytest.mark.parametrize(
    ("pipe", "more", "slips"), [("old", "", []), ("other", "", ["old"]), ("old", "x = 1", ["new"])]
)
def test_the_policy_that_serves_keeps_its_slips_but_gets_no_more(pipe, more, slips, tmp_path):
    file, policy = tmp_path / "s.toml", tmp_path / "policy.py"
    text = '[routing]\nscript = "policy.py"\n[ratelimit]\npipes = [{name = "old", limit = 3}]\n'
    policy.write_text("async def on_request(r):\n    r.pipe('new'), r.pipe('old')\n")
    file.write_text(text)
    running, serving = load(file), compile_script(policy)
    file.write_text(text.replace("old", pipe))
    policy.write_text(policy.read_text() + more)
    found = []
    try:
        read_revision(running, serving)
    except ConfigError as error:
        found = [each.partition("pipe(): ")[2].split()[0] for each in error.mistakes]
    assert found == slips


def test_a_policy_that_is_too_large_is_a_sentence():
    board = RevisionBoard()
    room = AREA_BYTES - len(ConfigRevision(NEW, b"").encoded()) - 100
    with pytest.raises(ConfigError, match="too large"):
        board.put(ConfigRevision(NEW, bytes(room)))
    board.put(ConfigRevision(NEW, bytes(room - 2_000)))
    os.close(board.fd)


def test_an_edition_survives_its_way():
    revision = ConfigRevision(NEW, NEW_CODE)
    assert ConfigRevision.decoded(revision.encoded()) == revision

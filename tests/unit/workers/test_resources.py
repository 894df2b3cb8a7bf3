"""What the supervisor owns: a child's share of it, and what the next program makes of it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import orjson
import pytest

from loadtests.machine.ports import free_port
from proxy.limits.counters import LOG_LINES_DROPPED
from workers.child import ChildSpec
from workers.settings.sections import Config
from workers.supervisor.generations import first_children
from workers.supervisor.resources import LogOutput, Resources
from workers.supervisor.systemd import ServiceManager
from workers.supervisor.upgrade_restore import adopt, state_of
from workers.supervisor.upgrade_state import returned
from workers.tables.folder import FolderInUse

SPECS = [ChildSpec("streams", int), ChildSpec("udp worker", int, count=3, reads_sockets=True)]


def is_open(fd: int) -> bool:
    return os.path.exists(f"/proc/self/fd/{fd}")


@pytest.fixture
def held(config: Config, tmp_path: Path) -> Iterator[Resources]:
    """Of a server with three workers, connections, web servers and another node."""
    given = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    here = [f"127.0.0.1:{free_port()}"]
    given["listen"] = {"udp": here, "tcp": here, "receive_buffer": 65_536}
    given["cluster"] = {"bind": "tcp://127.0.0.1", "peers": {2: "tcp://127.0.0.2"}}
    given["log"] = {"format": "json", "file": tmp_path / "log"}
    config = Config.model_validate({**given, "lookups": {"enabled": True}, "workers": {"udp": 3}})
    made = Resources.open(config, LogOutput.open(config), ServiceManager(), {})
    yield made
    for fd in (*made.inbox_eventfds, *made.reader_eventfds, made.lock_fd):
        os.close(fd)
    made.streams.stop_listening()


def test_a_second_start_hears_of_the_running_server_and_not_of_its_addresses(held, monkeypatch):
    monkeypatch.setattr("workers.tables.folder.LOCK_WAIT_S", 0.0)
    with pytest.raises(FolderInUse):
        Resources.open(held.config, held.log_output, ServiceManager(), {})


def test_a_worker_keeps_its_share_and_knows_when_its_predecessor_was_alive(held, monkeypatch):
    for name in (
        "set_title",
        "signals.enter_child",
        "faulthandler.enable",
        "faulthandler.register",
    ):
        monkeypatch.setattr(f"workers.supervisor.resources.{name}", lambda *_, **__: None)
    family, (group,) = first_children(SPECS, held.config.listen.udp), held.groups.values()
    for each in family.slots:
        held.open_slot(each), held.open_slot(each)
    slot, output = family.slots[2], held.log_output
    slot.ever_up, slot.heartbeat_at = True, 77.0
    ready = os.dup(held.ready[0])
    child = held.enter_child(slot, family.slots, family.generations)
    assert (child.index, child.first, child.slot, child.beaten_at) == (1, False, slot.row, 77.0)
    assert (child.sockets, child.neighbours) == ([group.fds[1:2]], [group.fds[2:]])
    assert [is_open(each.stop_fd) for each in family.slots] == [False, False, True, False]
    assert [*map(is_open, group.fds)] == [False, True, True]
    assert not any(map(is_open, (held.life[1], held.ready[0], output.pipe.reader)))
    assert [each.fd for each in held.streams.listeners] == [-1]
    assert (child.lookups, child.clusterer) == (held.lookups, held.clusterer)
    child.log.error("nobody reads this")
    assert held.tables.slots.counters(slot.row).get(LOG_LINES_DROPPED) == 1
    child.beat()
    assert os.read(ready, 9) == os.getpid().to_bytes(4, "little")
    for fd in (ready, *group.fds[1:]):
        os.close(fd)


def test_the_next_program_has_all_that_this_one_had_and_can_give_it_back(held, tmp_path):
    family = first_children(SPECS, held.config.listen.udp)
    held.nice, held.script = 3, b"of this program"
    held.board.offer(), held.board.settle(holds=True)
    held.board.set_active(family.slots[0].row, 1)
    held.lookups.put(b"a question"), held.clusterer.put(b"an order")
    state = state_of(held, family, reload_asked=False)
    state = state.model_copy(update={"backlog": '"\xc3\xa4 waits"\n'})
    taken = adopt(held.config, state, ServiceManager(), tmp_path)
    same = ("nice", "groups", "life", "ready", "secret", "inbox_eventfds", "reader_eventfds")
    assert [getattr(taken, name) for name in same] == [getattr(held, name) for name in same]
    assert (taken.lookups.take(9), taken.clusterer.take(9)) == ([b"a question"], [b"an order"])
    assert taken.streams.listening() == held.streams.listening()
    assert (taken.board.holds, taken.board.active(family.slots[0].row)) == (3, 1)
    assert (taken.lineage.number, taken.script != held.script) == (2, True)
    now = state_of(taken, family, reload_asked=False)
    assert (now.before, now.backlog) == (state.before, state.backlog)
    taken.log.error("new")
    waited, said = map(orjson.loads, (tmp_path / "log").read_bytes().splitlines()[-2:])
    assert (waited, said["event"]) == ("ä waits", "new")
    back = adopt(held.config, returned(now, state, "why"), ServiceManager(), tmp_path)
    assert (back.board.fd, back.board.holds, back.script) == (held.board.fd, 2, held.script)
    for each in (taken, back):
        each.streams.listeners[0].sock.detach()
    held.give_back(set())

"""An event log grows with its events, stays within its limits, and survives damage."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from proxy.errors import ShmError
from proxy.shm.event_log import LogSegment
from proxy.shm.history import CallAndRegistrationHistory, EventKind, HistoryEvent
from workers.tables.log_files import LogWriter, open_log

MIB = 1 << 20


def count_bytes(directory) -> int:
    return sum(path.stat().st_size for path in directory.iterdir())


def fill(writer: LogWriter, size: int) -> list[bool]:
    return [writer.log.append(bytes(10_000), [b"key"]) for _ in range(size // 10_000)]


def test_log_grows_up_to_its_limit_and_shrinks_with_it(tmp_path):
    writer = LogWriter(tmp_path, 8 * MIB, pytest.fail)
    assert count_bytes(tmp_path) == MIB // 8
    assert all(fill(writer, MIB))
    assert (count_bytes(tmp_path), writer.log.segments[-1].has_displaced) == (2 * MIB, False)
    assert all(fill(writer, 20 * MIB))
    assert (count_bytes(tmp_path), writer.log.segments[-1].has_displaced) == (8 * MIB, True)
    assert 650 < len([*open_log(tmp_path).find(b"key")]) < 840
    writer.log.close()
    writer = LogWriter(tmp_path, 2 * MIB, pytest.fail)
    assert count_bytes(tmp_path) == 2 * MIB
    writer.log.erase_oldest(lambda _: True, 999)
    writer.delete_empty_segments()
    assert (count_bytes(tmp_path), [*open_log(tmp_path).scan()]) == (MIB, [])


def test_log_leaves_three_quarters_of_the_available_space(tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=16 * MIB - count_bytes(tmp_path)))
    assert all(fill(LogWriter(tmp_path, 99 * MIB, pytest.fail), 9 * MIB))
    assert count_bytes(tmp_path) == 4 * MIB


def test_log_that_cannot_grow_warns_once_and_recovers(tmp_path):
    warnings = []
    writer = LogWriter(tmp_path, 8 * MIB, lambda text, **_: warnings.append(text))
    (obstacle := tmp_path / "2.segment").mkdir()
    assert (fill(writer, MIB).count(True), warnings) == (12, ["cannot write history"])
    obstacle.rmdir()
    writer.delete_empty_segments()
    assert all(fill(writer, MIB))


def test_only_one_process_can_be_the_writer(tmp_path):
    writer = LogWriter(tmp_path, MIB, pytest.fail)
    with pytest.raises(ShmError, match="in use"):
        LogWriter(tmp_path, MIB, pytest.fail)
    assert all(fill(writer, MIB))


def test_unfinished_segment_is_skipped_and_then_deleted(tmp_path):
    LogSegment.create(str(tmp_path / "1.segment"), MIB, 1).append(b"kept", [b"key"])
    (tmp_path / "2.segment").write_bytes(bytes(8_192))
    assert [body for _, body in open_log(tmp_path).find(b"key")] == [b"kept"]
    warnings = []
    assert all(fill(LogWriter(tmp_path, 8 * MIB, lambda text, **_: warnings.append(text)), 2 * MIB))
    assert (warnings, next(open_log(tmp_path).scan())[1]) == (["damaged log segment deleted"], b"kept")


@pytest.mark.parametrize("seed", range(6))
def test_history_works_on_after_a_power_cut_has_lost_or_garbled_pages(tmp_path, seed):
    choices, history = random.Random(seed), CallAndRegistrationHistory(LogWriter(tmp_path, MIB, pytest.fail).log)
    events = [HistoryEvent(EventKind.CALL, n, b"%d@x" % (n % 9), call_id=b"c%d" % n, code=200) for n in range(1_000)]
    for event in events[:-1]:
        history.add(event)
    arena = history.log.segments[-1].arena
    for page in choices.sample(range(1, 20), 4):
        arena.put(page * 4_096, choices.randbytes(4_096) if seed % 2 else bytes(4_096))
    history.add(events[-1])
    assert history.search(b"0@x", 999)[0] == events[-1]
    assert len([*history.events()]) < 1_500
    history.delete_older_than(1 << 62, 99_999)

"""What a line of the log is, whatever a policy or a phone has put into it."""

from __future__ import annotations

from datetime import UTC, datetime

import orjson
import pytest

from workers.logs import LINE_BYTES, json_line, text_line

WHEN = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
HEAD = {"time": "2026-01-02T03:04:05.000Z", "level": "info", "process": "p[a]", "pid": 7}


def said(event: str, /, **fields: object) -> dict[str, object]:
    """What a JSON line has besides its head; it is one piece in a pipe, and steers nothing."""
    line = json_line(WHEN, "info", "p[a][7]", event, fields)
    assert (len(line) <= LINE_BYTES, line.decode()[:-1].isprintable()) == (True, True)
    found = orjson.loads(line)
    assert {name: found.pop(name) for name in HEAD} == HEAD
    return found


def test_no_field_takes_the_place_of_the_head():
    assert said("e", time=3, pid="x") == {"event": "e", "time_": 3, "pid_": "x"}


def test_an_object_stays_whole_however_much_is_said():
    assert said("\x9b" * 5_000, a=1) == {"event": "\x9b" * 256, "a": "1"}
    assert said("\udcff") == {"event": "\\udcff"}
    many = {f"k{number}": "x" * 300 for number in range(500)}
    some = dict([*many.items()][:20])
    assert said("\x9b", **some) == {"event": "\x9b", **dict.fromkeys(some, "...")}
    assert said("e", **many) == {"event": "e"}


@pytest.mark.parametrize("event", ["e", "ee"])
def test_text_is_cut_between_letters(event):
    assert text_line(WHEN, "info", "p[7]", event, {"a": "ë" * 3_000}).decode().endswith("ë...\n")

"""Tests for `sipherd cdr merge` and the rule by which one CDR supersedes another."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
from itertools import combinations, permutations

import pytest

from proxy.errors import SipherdError
from sipherd.cli.command_line import run_command
from tests.support.workers.repeated_calls import REPEATED_CALLS
from workers.cdrs import reader


def cdr(number: int = 1, **more: object) -> dict[str, object]:
    call = {"did": f"1.7.{number}", "call_id": f"c{number}", "caller_tag": "a", "caller": "Zoë"}
    return call | {"answer": 10.5, "end": 70.0 + number, "code": 200, "variables": {}} | more


def lines(*cdrs: dict[str, object]) -> bytes:
    return "".join(json.dumps(cdr, ensure_ascii=False) + "\n" for cdr in cdrs).encode()


@pytest.fixture
def merge(tmp_path, capfd, monkeypatch):
    """Return a function that merges files with given contents: exit status, CDRs and messages."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(reader, "MAX_CDR_CHARS", 300)  # so that CDRs span chunks

    def run(*contents: bytes, options: tuple[str, ...] = ()):
        for number, content in enumerate(contents):
            (tmp_path / f"f{number}").write_bytes(content)
        status = run_command(["cdr", "merge", *options, *(f"f{n}" for n in range(len(contents)))])
        output, messages = capfd.readouterr()
        return status, [json.loads(line) for line in output.splitlines()], messages.splitlines()

    return run


BEST_FIRST = [
    cdr(gateways="north"),
    cdr(),
    cdr(end=99.0),
    cdr(end=50.0, inferred=["end"]),
    cdr(answer=40.0, end=40.0),  # as earlier versions write a missed answer
    cdr(answer=41.0, end=42.0, inferred=["answer"]),
    cdr(answer=None, end=30.0, code=487),
    cdr(answer=None, end=20.0, code=408),
    cdr(answer=None, end=25.0, code=480, inferred=["end"]),
]


def test_better_cdr_supersedes_in_either_order(merge):
    for pair in combinations(BEST_FIRST, 2):
        for first, second in permutations(pair):
            assert merge(lines(first), lines(second))[1] == [pair[0]]


def test_period_is_selected_by_the_end_of_each_calls_best_cdr(merge):
    start = 1_796_083_200.0  # 2026-12-01T00:00Z
    first, last, later = (cdr(n, end=start + delay) for n, delay in ((1, 0), (2, 86_399), (3, 86_400)))
    superseded, earlier = cdr(4, end=start + 5, inferred=["end"]), cdr(4, end=start - 1)
    options = ("--from", "2026-12-01T00:00Z", "--to", "2026-12-02T00:00Z")
    status, cdrs, messages = merge(lines(first, superseded), lines(later, last, earlier), options=options)
    assert (status, cdrs) == (0, [first, last])
    assert messages[-1].endswith("2 calls are outside the period.")


def test_each_call_appears_once_in_the_order_of_its_end(merge):
    anycast, retry = cdr(2, did="2.9.2", end=99.0), cdr(3, call_id="c1")
    status, cdrs, messages = merge(lines(retry, cdr(2), cdr(1)), b"", lines(cdr(1), anycast))
    assert (status, cdrs) == (0, [cdr(1), cdr(2), retry])
    assert messages == ["5 CDRs read: 3 calls, 1 duplicate and 1 superseded CDRs."]


CDRS = [cdr(number) for number in range(9)]
PLAIN = lines(*CDRS)


@pytest.mark.parametrize(
    "content",
    [
        gzip.compress(PLAIN[:200]) + gzip.compress(PLAIN[200:]),
        bz2.compress(PLAIN),
        lzma.compress(PLAIN, preset=0),
        PLAIN.rstrip(),
        PLAIN.replace(b"\n", b"\r\n\r\n"),
        PLAIN.replace(b"\n", b"\r"),
        PLAIN.replace(b'{"did"', b'\xef\xbb\xbf{"did"'),
        PLAIN.decode().encode("utf-16"),
        PLAIN + bytes(4_096),
        json.dumps(CDRS, indent=2).encode(),
    ],
    ids=range(10),
)
def test_file_is_read_however_it_was_saved(merge, content):
    status, cdrs, messages = merge(content)
    assert (status, cdrs, len(messages)) == (0, CDRS, 1)


@pytest.mark.parametrize(
    ("content", "status", "count", "message"),
    [
        (PLAIN[:-9], 0, 8, "f0:9: incomplete last line skipped."),
        (PLAIN[:-2], 0, 8, "f0:9: incomplete last line skipped."),
        (b"December\n" + PLAIN, 0, 9, "f0:1: text skipped: 'December'."),
        (PLAIN[:30] + PLAIN, 1, 9, "f0:1: not a CDR (invalid JSON at character "),
        (PLAIN + lines(cdr(end="soon")), 1, 9, "f0:10: not a CDR (the field end is not a Unix time"),
        (PLAIN + b'{"did": "1", "inferred": "end"}\n', 1, 9, "f0:10: not a CDR (the field inferred is not a list)"),
        (PLAIN + b'{"end": 70}\n', 1, 9, "f0:10: not a CDR (no JSON object with the field did)"),
        (PLAIN + b'{"did": x}\n', 1, 9, "f0:10: not a CDR (invalid JSON at character 9)"),
        (PLAIN + lines(cdr(start=float("nan"))), 1, 9, "f0:10: not a CDR (a number is NaN"),
        (gzip.compress(PLAIN)[:-8], 1, 9, "f0:10: unreadable from here: "),
        (b"PK\3\4" + PLAIN, 1, 0, "f0:1: a ZIP file; unpack it first."),
        (b"did;end\n1.7.1;70\n", 1, 0, "f0:1: no CDR found; each CDR must be a JSON object."),
        (PLAIN.decode().encode("cp1252"), 1, 0, "f0:9: not UTF-8; use --encoding."),
    ],
    ids=range(13),
)
def test_damage_is_reported_and_the_rest_is_merged(merge, content, status, count, message):
    result = merge(content)
    assert (result[:2], result[2][-2][: len(message)]) == ((status, CDRS[:count]), message)


def test_other_encoding_can_be_named(merge):
    assert merge(PLAIN.decode().encode("cp1252"), options=("--encoding", "cp1252"))[1] == CDRS
    with pytest.raises(SipherdError, match="unknown encoding"):
        merge(PLAIN, options=("--encoding", "runes"))


def test_missing_file_stops_the_merge_before_any_output(merge, capfd):
    with pytest.raises(SipherdError, match="absent: No such file"):
        merge(PLAIN, options=("absent",))
    assert capfd.readouterr().out == ""


@pytest.mark.parametrize("name", REPEATED_CALLS)
def test_times_tell_calls_with_the_same_identifiers_apart(merge, name):
    cdrs, durations = REPEATED_CALLS[name]
    for order in permutations(cdrs):
        merged = merge(*map(lines, order))[1]
        assert sorted(each["duration"] for each in merged) == durations
        assert merge(lines(*merged), lines(*cdrs))[1] == merged

"""Tests for the human-readable formatting of command results."""

import json

import pytest

from sipherd.cli.quick_commands import fit_rows_to_width, flatten_ul_dump, format_result_lines
from workers.system.terminal_json import terminal_safe_json

CONTACTS = [{"Contact": "sip:a@b", "Expires": 3}, {"Contact": "sip:alice@b", "Expires": 3600}]


@pytest.mark.parametrize(
    ("result", "lines"),
    [
        ("OK", ["OK"]),
        ([], ["none"]),
        ({}, ["none"]),
        (["ps", "which"], ["ps", "which"]),
        ({"up": True, "since": None, "why": ""}, ["up     yes", "since  -", "why    -"]),
        ({"up": False, "by": ["ë", True], "of": {}}, ["up  no", "by  ë, yes", "of  -"]),
        ([{"a": 1}, {"bb": 2.5}], ["a   bb", "1    -", "-  2.5"]),
        ([{"Expires": 7}, {"Expires": "never"}], ["Expires", "7", "never"]),
        ({"a": [[1]], "b": [[2]]}, ["a:", "    1", "b:", "    2"]),
        ({"Contacts": CONTACTS}, ["Contact      Expires", "sip:a@b            3", "sip:alice@b     3600"]),
        (
            {"AORs": [{"AOR": "a", "Contacts": CONTACTS[:1]}, {"AOR": "b", "Contacts": []}]},
            ["AOR  a", "Contacts:", "    Contact  Expires", "    sip:a@b        3", "", "AOR       b", "Contacts  -"],
        ),
        ([{"a": 1}, "b"], ["a  1", "b"]),
        (
            {"a": 1, "b": [{"c": [[]], "d": {"e": {"f": 2}}}]},
            ["a  1", "b:", "    c:", "        none", "    d:", "        f  2"],
        ),
        ({"\a": 1, "c": 3, "\b": [[2]]}, ["\\x07  1", "c     3", "\\x08:", "    2"]),
        ({"User-Agent": "\x1b[2Jphone\n"}, ["User-Agent  \\x1b[2Jphone\\n"]),
    ],
)
def test_result_is_formatted_as_lines_and_columns(result, lines):
    assert list(format_result_lines(result)) == lines


def test_dump_has_one_line_per_contact():
    contact = {"Contact": "sip:a@example.com@10.0.0.1;ob", "Expires": 3, "User-agent": "x"}
    behind = {**contact, "Received": "sip:192.0.2.1:1024"}
    phones = [{"AOR": "alice", "Contacts": [contact, behind]}, {"AOR": "bob"}]
    rows = flatten_ul_dump({"Domains": [{"AORs": [phone]} for phone in phones]})
    assert [row.get("Contact") for row in rows] == ["10.0.0.1", "192.0.2.1:1024", None]
    assert [row["AOR"] for row in rows] == ["alice", "alice", "bob"]


def test_longest_columns_are_truncated_to_fit_width():
    assert list(format_result_lines(fit_rows_to_width(CONTACTS, 20))) == list(format_result_lines(CONTACTS))
    lines = list(
        format_result_lines(fit_rows_to_width([*CONTACTS, {"Contact": "sip:b@" + 99 * "c", "Expires": 7}], 20))
    )
    assert [len(line) for line in lines] == [20] * 4
    assert lines[2:] == ["sip:alice@b     3600", "sip:b@ccc..        7"]
    both = list(format_result_lines(fit_rows_to_width([{"Caller": 30 * "x", "Callee": 30 * "y"}], 21)))
    assert both[1:] == ["xxxxxxx..  yyyyyyyy.."], "truncated no more than necessary"
    three = fit_rows_to_width([dict.fromkeys("abc", "x" * 9)], 19)
    assert (three, fit_rows_to_width(three, 5)) == ([dict.fromkeys("abc", "xxx..")], three), (
        "never truncated below the minimum width"
    )
    assert fit_rows_to_width([], 20) == []


CONTROL_CHARACTERS = "\x1b[2J\x7f\x9b2J\u202e\u2028\U000e0001"


def test_json_escapes_control_characters_without_changing_value():
    result = {"agent": CONTROL_CHARACTERS, "name": "Zoë \N{BLACK TELEPHONE}"}
    written = terminal_safe_json(json.dumps(result, ensure_ascii=False, indent=2).encode())
    assert json.loads(written) == result
    assert written.decode().replace("\n", "").isprintable()
    assert "Zoë \N{BLACK TELEPHONE}" in written.decode()
    assert terminal_safe_json(b'"\x7f"') == b'"\\u007f"'

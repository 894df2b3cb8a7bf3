"""Tests for dialplan number translation, compatible with OpenSIPS' `dp_translate`."""

from __future__ import annotations

import string

import pytest

from proxy.features.policy_tools.dialplan import (
    DIALPLAN_TABLE_COLUMNS,
    MAX_REPORTED_BAD_ROWS,
    ROWS_PER_LOAD_BATCH,
    Dialplan,
)
from proxy.limits.bounds import MAX_DIALPLAN_NUMBER_BYTES
from sipherd.testing.policy_kit import PolicyKit
from tests.support.policy_text import EVERY_REQUEST

DEFAULT_COLUMNS = {"dpid": "1", "pr": "0", "match_op": "1"}
ALNUM = string.ascii_letters + string.digits


def dialplan(*rules: dict[str, str]) -> Dialplan:
    plan = Dialplan()
    plan.replace_rules(
        [[({**DEFAULT_COLUMNS, **rule}.get(name) or "").encode() for name in DIALPLAN_TABLE_COLUMNS] for rule in rules]
    )
    return plan


@pytest.mark.parametrize(
    ("rule", "number", "expected"),
    [
        ({"match_exp": "^00", "subst_exp": "^00(.+)", "repl_exp": r"+\1"}, "0049301", "+49301"),
        ({"match_exp": "^00", "subst_exp": "^00(.+)", "repl_exp": r"+\1"}, "49301", None),
        ({"match_exp": "^0", "subst_exp": "^(.)(..)", "repl_exp": r"\2-\1-\0"}, "0123", "12-0-012"),
        ({"match_exp": "1", "subst_exp": "^9", "repl_exp": "x"}, "123", None),
        ({"match_exp": "1", "subst_exp": "^9"}, "123", "123"),
        ({"match_exp": "1", "repl_exp": r"always\1"}, "123", r"always\1"),
        ({"match_exp": "1"}, "123", "123"),
        ({"match_exp": "110", "match_op": "0", "repl_exp": "police"}, "110", "police"),
        ({"match_exp": "110", "match_op": "0", "repl_exp": "police"}, "1100", None),
        ({"match_exp": "Bob", "match_op": "0", "repl_exp": "x"}, "bob", None),
        ({"match_exp": "Bob", "match_op": "0", "match_flags": "1", "repl_exp": "x"}, "bOB", "x"),
        ({"match_exp": "bob", "match_flags": "2"}, "BOB", None),
        ({"match_exp": "b", "match_flags": "1", "subst_exp": "^b(.*)", "repl_exp": r"\1"}, "BOB", "OB"),
        ({"match_exp": "b(a)?", "subst_exp": "b(a)?", "repl_exp": r"[\1]"}, "b", "[]"),
        ({"match_exp": "^[[:digit:]+]{3}$"}, "+49", "+49"),
        ({"match_exp": "^[[:digit:]+]{3}$"}, "dig", None),
        ({"match_exp": "^[[:alpha:]][[:digit:]]$"}, "a1", "a1"),
        ({"match_exp": "30", "subst_exp": "3(.)", "repl_exp": r"\1"}, "49301", "0"),
        ({"match_exp": r"^\d$", "match_flags": "1"}, "\N{ARABIC-INDIC DIGIT ONE}", None),
        ({"match_exp": "^bob$"}, "BOB", None),
        ({"match_exp": "^1$"}, "^1$", None),
        ({"match_exp": r"^\d$"}, "\N{ARABIC-INDIC DIGIT ONE}", None),
        ({"match_exp": "1", "disabled": "1"}, "1", None),
        ({"match_exp": "1", "dpid": "2"}, "1", None),
        ({"match_exp": "1"}, "1" * MAX_DIALPLAN_NUMBER_BYTES, "1" * MAX_DIALPLAN_NUMBER_BYTES),
        ({"match_exp": "1"}, "1" * (MAX_DIALPLAN_NUMBER_BYTES + 1), None),
    ],
)
def test_rule_translates_number(rule, number, expected):
    translation = dialplan(rule | {"attrs": "pstn"}).translate(number, 1)
    assert translation == (None if expected is None else (expected.encode(), b"pstn"))


def test_lowest_priority_value_wins_then_first_row():
    def matching_attrs(*rules: tuple[str, str, str]) -> bytes:
        rows = [
            {"match_exp": "^1$" if op == "1" else "1", "match_op": op, "pr": pr, "attrs": name}
            for op, pr, name in rules
        ]
        result = dialplan(*rows).translate(b"1", 1)
        assert result is not None
        return result.attrs

    assert matching_attrs(("1", "5", "a"), ("0", "2", "b"), ("1", "3", "c")) == b"b"
    assert matching_attrs(("1", "5", "a"), ("1", "2", "b")) == b"b"
    assert matching_attrs(("0", "10", "a"), ("0", "9", "b")) == b"b"
    assert matching_attrs(("1", "0", "a"), ("0", "0", "b")) == b"a"
    assert matching_attrs(("0", "0", "a"), ("1", "0", "b"), ("0", "0", "c")) == b"a"


@pytest.mark.parametrize(
    ("rule", "error"),
    [
        ({"match_exp": "(1"}, "is not a valid Python regular expression"),
        ({"match_exp": "^0{4930123456789}"}, "is not a valid Python regular expression"),
        ({"match_exp": "[[:graph:]]"}, "uses the unsupported character class [:graph:]"),
        ({"match_exp": "1", "subst_exp": "(1)", "repl_exp": r"\1\2"}, r"\2, which its subst"),
        ({"match_exp": "1", "repl_exp": "$rU"}, "has a variable"),
        ({"match_exp": "1", "match_op": "2"}, "has an invalid match_op 2"),
        ({"match_exp": "1", "timerec": "20260101T000000"}, "has a timerec"),
        ({"match_exp": "1", "pr": "high"}, "pr 'high' is not a number"),
    ],
)
def test_invalid_rule_is_reported_and_skipped(rule, error):
    rules = dialplan(rule, {"match_exp": "2"})
    assert rules.bad_row_count == 1
    assert error in rules.bad_row_errors[0]
    assert rules.translate("2", 1) == (b"2", b"")


@pytest.mark.parametrize(
    ("name", "members"),
    [
        *[("digit", string.digits), ("xdigit", string.hexdigits), ("punct", string.punctuation)],
        *[("lower", string.ascii_lowercase), ("upper", string.ascii_uppercase)],
        *[("alpha", string.ascii_letters), ("alnum", ALNUM), ("word", ALNUM + "_")],
        *[("space", string.whitespace), ("blank", " \t")],
    ],
)
def test_posix_character_classes(name, members):
    def matched(name: str) -> set[str]:
        rules = dialplan({"match_exp": f"[[:{name}:]]"})
        return {character for character in string.printable if rules.translate(character, 1)}

    assert matched(name) == {*members}
    if name in ("digit", "space", "word"):
        assert matched(f"^{name}") == {*string.printable} - {*members}


def test_rule_with_non_utf8_attrs_is_accepted():
    rules = Dialplan()
    rules.replace_rules([[b"1", *[None] * (len(DIALPLAN_TABLE_COLUMNS) - 2), b"K\xf6ln"]])
    assert rules.translate("", 1) == (b"", "K\ufffdln".encode())


def test_old_rules_stay_in_effect_during_incremental_load():
    rules = dialplan({"match_exp": "1"})
    steps = rules.load_rows_incrementally([[None] * len(DIALPLAN_TABLE_COLUMNS)] * (2 * ROWS_PER_LOAD_BATCH + 1))
    assert [rules.translate("1", 1) for _ in steps] == [(b"1", b"")] * 2
    assert rules.translate("1", 1) is None


def test_number_of_reported_bad_rows_is_limited():
    plan = Dialplan()
    assert (plan.bad_row_count, plan.bad_row_errors, plan.translate("1", 1)) == (0, [], None)
    plan = dialplan(*[{"match_exp": "("}] * (MAX_REPORTED_BAD_ROWS + 1))
    assert (plan.bad_row_count, len(plan.bad_row_errors)) == (MAX_REPORTED_BAD_ROWS + 1, MAX_REPORTED_BAD_ROWS)


def test_translate_in_policy(tmp_path):
    (tmp_path / "policy.py").write_text(
        f"{EVERY_REQUEST}    found = request.translate(request.uri.user, 7)\n"
        "    request.reply(200, '%s %s' % found if found else 'none')\n"
    )
    kit = PolicyKit(tmp_path / "policy.py")
    kit.add_rule("^0([1-9].*)", r"+49\1", plan=7, attrs="de")
    assert kit.request("OPTIONS", "sip:0301@example.com")[-1].line == "200 +49301 de"
    assert kit.request("OPTIONS", "sip:301@example.com")[-1].line == "200 none"

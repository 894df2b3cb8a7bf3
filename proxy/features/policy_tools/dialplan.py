"""Numbers by rules of the table `dialplan`, as OpenSIPS' dp_translate makes them.

Of the rules of a plan that match, the one with the lowest `pr` holds, then the row that came first.
Expressions are those of Python, which lacks some of PCRE's; POSIX' classes become Python's.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from proxy.limits.bounds import TRANSLATED_BYTES
from proxy.sip.grammar import as_bytes, as_text

EQUAL: Final = 0  # match_op
EXPRESSION: Final = 1
COLUMNS: Final = (
    *("dpid", "pr", "match_op", "match_exp", "match_flags", "subst_exp", "repl_exp", "timerec"),
    *("disabled", "attrs"),
)
ROWS_AT_ONCE: Final = 200  # some milliseconds
TOLD: Final = 20  # rows that are named one by one
_GROUP: Final = re.compile(r"\\([0-9])")
_CLASS: Final = re.compile(r"\[:(\^?[a-z]+):\]")
CLASSES: Final = {  # within [ ]; Python takes them for single letters
    "digit": "0-9",
    "alpha": "a-zA-Z",
    "alnum": "a-zA-Z0-9",
    "xdigit": "0-9a-fA-F",
    "lower": "a-z",
    "upper": "A-Z",
    "space": r"\s",
    "word": r"\w",
    "blank": r" \t",
    "^digit": r"\D",
    "^space": r"\S",
    "^word": r"\W",
    "punct": r"!-/:-@\[-`{-~",
}

Row = Sequence[bytes | None]


class Translation(NamedTuple):
    """What has become of a number."""

    number: bytes
    attrs: bytes


class Rule(NamedTuple):
    """One row; of two the lower one holds, by its rank."""

    rank: tuple[int, int]
    match: str
    pattern: re.Pattern[str] | None  # None: the number is `match`
    has_case: bool
    subst: re.Pattern[str] | None
    replacement: str
    attrs: str

    def applied(self, number: str) -> Translation | None:
        """The new number; None when the rule cannot take it apart."""
        made = self.replacement or number
        if self.subst is not None and self.replacement:
            found = self.subst.search(number)
            if found is None:
                return None
            made = _GROUP.sub(lambda group: found[int(group[1])] or "", made)
        return Translation(as_bytes(made), as_bytes(self.attrs))


class Plan:
    """The rules under one `dpid`."""

    def __init__(self) -> None:
        self.equal: dict[str, Rule] = {}  # by what a number has to be
        self.alike: dict[str, Rule] = {}  # the same in small letters
        self.patterns: list[Rule] = []

    def add(self, rule: Rule) -> None:
        """One more."""
        if rule.pattern is not None:
            self.patterns.append(rule)
            return
        rules, text = self.equal, rule.match
        if not rule.has_case:
            rules, text = self.alike, rule.match.lower()
        rules[text] = min(rule, rules.get(text, rule))

    def find(self, number: str) -> Rule | None:
        """The rule that holds for a number."""
        named = (self.equal.get(number), self.alike.get(number.lower()))
        found = [rule for rule in named if rule is not None]
        matching = (each for each in self.patterns if each.pattern and each.pattern.search(number))
        found += [rule for rule in (next(matching, None),) if rule is not None]
        return min(found, default=None)


class Dialplan:
    """All plans."""

    def __init__(self) -> None:
        self.bad_rows = 0
        self.mistakes: list[str] = []  # what is wrong with the first of those
        self._plans: dict[int, Plan] = {}

    def replace(self, rows: Iterable[Row]) -> None:
        """Rows of COLUMNS; unusable ones are counted."""
        for _ in self.replacing(rows):
            pass

    def replacing(self, rows: Iterable[Row]) -> Iterator[None]:
        """The same in small steps; until the last one the old rows hold."""
        plans: dict[int, Plan] = {}
        bad = 0
        mistakes: list[str] = []
        for place, row in enumerate(rows):
            if place % ROWS_AT_ONCE == ROWS_AT_ONCE - 1:
                yield
            try:
                plan, rule = rule_of(row, place)
            except ValueError as error:
                bad += 1
                if len(mistakes) < TOLD:
                    mistakes.append(str(error))
            else:
                if rule is not None:
                    plans.setdefault(plan, Plan()).add(rule)
        for each in plans.values():
            each.patterns.sort()
        self._plans, self.bad_rows, self.mistakes = plans, bad, mistakes

    def translate(self, number: str | bytes, plan: int) -> Translation | None:
        """What the rules make of a number; None: none does, or it is too long for one."""
        rules, text = self._plans.get(plan), as_text(number)
        if rules is None or len(text) > TRANSLATED_BYTES:
            return None
        rule = rules.find(text)
        return None if rule is None else rule.applied(text)


def rule_of(row: Row, place: int) -> tuple[int, Rule | None]:
    """The plan and the rule of a row, None if it is disabled; ValueError says what is wrong."""
    fields = [(value or b"").decode("utf-8", "replace") for value in row]
    texts = dict(zip(COLUMNS, fields, strict=True))
    numbers = {name: _number(texts[name], name) for name in ("dpid", "pr", "match_op", "disabled")}
    if numbers["disabled"]:
        return numbers["dpid"], None
    match, subst, replacement = texts["match_exp"], texts["subst_exp"], texts["repl_exp"]
    if texts["timerec"]:
        raise ValueError(f"{match!r} has a timerec, which only gateways may have")
    if numbers["match_op"] not in (EQUAL, EXPRESSION):
        raise ValueError(f"{match!r} has a match_op {numbers['match_op']}: 0 or 1")
    if "$" in replacement:
        raise ValueError(f"{match!r} has a variable in its repl_exp: the policy has to put it in")
    has_case = _number(texts["match_flags"], "match_flags") & 1 == 0
    pattern = _compiled(match, has_case) if numbers["match_op"] == EXPRESSION else None
    taken = _compiled(subst, has_case) if subst else None
    wanted = max(map(int, _GROUP.findall(replacement)), default=0) if taken else 0
    if taken and wanted > taken.groups:
        raise ValueError(f"{match!r} has a repl_exp with \\{wanted}, which its subst_exp lacks")
    rank = numbers["pr"], place
    return numbers["dpid"], Rule(rank, match, pattern, has_case, taken, replacement, texts["attrs"])


def _number(text: str, column: str) -> int:
    try:
        return int(text or "0")
    except ValueError:
        raise ValueError(f"{column} {text!r} is no number") from None


def _compiled(expression: str, has_case: bool) -> re.Pattern[str]:
    unknown = [name for name in _CLASS.findall(expression) if name not in CLASSES]
    if unknown:
        raise ValueError(f"{expression!r} has a class [:{unknown[0]}:], which Python lacks")
    plain = _CLASS.sub(lambda found: CLASSES[found[1]], expression)
    try:
        return re.compile(plain, re.ASCII if has_case else re.ASCII | re.IGNORECASE)
    except (re.error, OverflowError) as error:
        raise ValueError(f"{expression!r} is no expression of Python: {error}") from None

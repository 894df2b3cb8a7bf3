"""Number translation by the `dialplan` table, like OpenSIPS' `dp_translate`.

Among a plan's matching rules, the lowest `pr` wins, then the earliest row. Regular expressions use
Python syntax, which lacks some PCRE features; POSIX character classes are converted.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from proxy.limits.bounds import MAX_DIALPLAN_NUMBER_BYTES
from proxy.sip.grammar import as_bytes, ensure_str

MATCH_EQUAL: Final = 0  # match_op
MATCH_REGEX: Final = 1
DIALPLAN_TABLE_COLUMNS: Final = (
    *("dpid", "pr", "match_op", "match_exp", "match_flags", "subst_exp", "repl_exp", "timerec"),
    *("disabled", "attrs"),
)
ROWS_PER_LOAD_BATCH: Final = 200  # takes a few milliseconds
MAX_REPORTED_BAD_ROWS: Final = 20  # at most this many invalid rows are reported individually
_BACKREFERENCE_PATTERN: Final = re.compile(r"\\([0-9])")
_POSIX_CLASS_PATTERN: Final = re.compile(r"\[:(\^?[a-z]+):\]")
_POSIX_CLASSES: Final = {  # POSIX classes inside [ ], which Python would read as literal characters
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

DatabaseRow = Sequence[bytes | None]


class NumberTranslationResult(NamedTuple):
    """The result of a dialplan translation: the new number and the rule's attributes."""

    number: bytes
    attrs: bytes


class DialplanRule(NamedTuple):
    """One `dialplan` row; of two matching rules, the one with the lower `priority_and_row_index` wins."""

    priority_and_row_index: tuple[int, int]
    match_expression: str
    pattern: re.Pattern[str] | None  # None: the number must equal `match_expression`
    is_case_sensitive: bool
    substitution_pattern: re.Pattern[str] | None
    replacement: str
    attrs: str

    def apply(self, number: str) -> NumberTranslationResult | None:
        """Return the translated number, or None if `substitution_pattern` does not match it."""
        result = self.replacement or number
        if self.substitution_pattern is not None and self.replacement:
            match = self.substitution_pattern.search(number)
            if match is None:
                return None
            result = _BACKREFERENCE_PATTERN.sub(lambda group: match[int(group[1])] or "", result)
        return NumberTranslationResult(as_bytes(result), as_bytes(self.attrs))


class DialplanRuleSet:
    """The number translation rules of one dial plan: the `dialplan` rows with the same `dpid`."""

    def __init__(self) -> None:
        self.exact_rules: dict[str, DialplanRule] = {}  # exact-match rules, by number
        # case-insensitive exact-match rules, by lower-case number
        self.caseless_rules: dict[str, DialplanRule] = {}
        self.regex_rules: list[DialplanRule] = []

    def add(self, rule: DialplanRule) -> None:
        """Add a dial plan rule. If two exact-match rules have the same number, only the one with
        the higher precedence is kept.
        """
        if rule.pattern is not None:
            self.regex_rules.append(rule)
            return
        rules, text = self.exact_rules, rule.match_expression
        if not rule.is_case_sensitive:
            rules, text = self.caseless_rules, rule.match_expression.lower()
        rules[text] = min(rule, rules.get(text, rule))

    def find_rule(self, number: str) -> DialplanRule | None:
        """Return the dial plan rule with the highest precedence that matches `number`, or None."""
        exact_matches = (self.exact_rules.get(number), self.caseless_rules.get(number.lower()))
        candidates = [rule for rule in exact_matches if rule is not None]
        matching = (pattern for pattern in self.regex_rules if pattern.pattern and pattern.pattern.search(number))
        candidates += [rule for rule in (next(matching, None),) if rule is not None]
        return min(candidates, default=None)


class Dialplan:
    """The rules of the `dialplan` table, grouped by `dpid`."""

    def __init__(self) -> None:
        self.bad_row_count = 0
        self.bad_row_errors: list[str] = []  # error messages for the first invalid rows
        self._rule_sets_by_dpid: dict[int, DialplanRuleSet] = {}

    def replace_rules(self, rows: Iterable[DatabaseRow]) -> None:
        """Replace all dial plan rules with the `dialplan` table rows `rows`, counting and skipping invalid rows."""
        for _ in self.load_rows_incrementally(rows):
            pass

    def load_rows_incrementally(self, rows: Iterable[DatabaseRow]) -> Iterator[None]:
        """Replace all dial plan rules with `rows`, as a generator that yields after each batch.

        The worker can do other work between batches. The old rules apply until the generator ends.
        """
        rule_sets: dict[int, DialplanRuleSet] = {}
        invalid_count = 0
        errors: list[str] = []
        for row_index, row in enumerate(rows):
            if row_index % ROWS_PER_LOAD_BATCH == ROWS_PER_LOAD_BATCH - 1:
                yield
            try:
                dpid, rule = parse_rule_row(row, row_index)
            except ValueError as error:
                invalid_count += 1
                if len(errors) < MAX_REPORTED_BAD_ROWS:
                    errors.append(str(error))
            else:
                if rule is not None:
                    rule_sets.setdefault(dpid, DialplanRuleSet()).add(rule)
        for item in rule_sets.values():
            item.regex_rules.sort()
        self._rule_sets_by_dpid = rule_sets
        self.bad_row_count = invalid_count
        self.bad_row_errors = errors

    def translate(self, number: str | bytes, plan: int) -> NumberTranslationResult | None:
        """Translate `number` with the dial plan whose `dpid` is `plan`. Return None if no rule
        matches or the number is too long.
        """
        rules, text = self._rule_sets_by_dpid.get(plan), ensure_str(number)
        if rules is None or len(text) > MAX_DIALPLAN_NUMBER_BYTES:
            return None
        rule = rules.find_rule(text)
        return None if rule is None else rule.apply(text)


def parse_rule_row(row: DatabaseRow, row_index: int) -> tuple[int, DialplanRule | None]:
    """Parse a row of the `dialplan` table into its dial plan ID (`dpid`) and its rule. The rule is
    None if the row is disabled. Raise ValueError if the row is invalid.
    """
    fields = [(value or b"").decode("utf-8", "replace") for value in row]
    texts = dict(zip(DIALPLAN_TABLE_COLUMNS, fields, strict=True))
    numbers = {name: _parse_int_column(texts[name], name) for name in ("dpid", "pr", "match_op", "disabled")}
    if numbers["disabled"]:
        return numbers["dpid"], None
    match, subst, replacement = texts["match_exp"], texts["subst_exp"], texts["repl_exp"]
    if texts["timerec"]:
        raise ValueError(f"{match!r} has a timerec, which is supported only for gateway routes")
    if numbers["match_op"] not in (MATCH_EQUAL, MATCH_REGEX):
        raise ValueError(f"{match!r} has an invalid match_op {numbers['match_op']}: use 0 or 1")
    if "$" in replacement:
        raise ValueError(f"{match!r} has a variable in its repl_exp: substitute it in the policy instead")
    is_case_sensitive = _parse_int_column(texts["match_flags"], "match_flags") & 1 == 0
    pattern = _compile_regex(match, is_case_sensitive) if numbers["match_op"] == MATCH_REGEX else None
    subst_pattern = _compile_regex(subst, is_case_sensitive) if subst else None
    highest_group = max(map(int, _BACKREFERENCE_PATTERN.findall(replacement)), default=0) if subst_pattern else 0
    if subst_pattern and highest_group > subst_pattern.groups:
        raise ValueError(f"{match!r} has a repl_exp with \\{highest_group}, which its subst_exp lacks")
    rank = numbers["pr"], row_index
    return numbers["dpid"], DialplanRule(
        rank, match, pattern, is_case_sensitive, subst_pattern, replacement, texts["attrs"]
    )


def _parse_int_column(text: str, column: str) -> int:
    try:
        return int(text or "0")
    except ValueError:
        raise ValueError(f"{column} {text!r} is not a number") from None


def _compile_regex(expression: str, is_case_sensitive: bool) -> re.Pattern[str]:
    unknown = [name for name in _POSIX_CLASS_PATTERN.findall(expression) if name not in _POSIX_CLASSES]
    if unknown:
        raise ValueError(f"{expression!r} uses the unsupported character class [:{unknown[0]}:]")
    translated = _POSIX_CLASS_PATTERN.sub(lambda match: _POSIX_CLASSES[match[1]], expression)
    try:
        return re.compile(translated, re.ASCII if is_case_sensitive else re.ASCII | re.IGNORECASE)
    except (re.error, OverflowError) as error:
        raise ValueError(f"{expression!r} is not a valid Python regular expression: {error}") from None

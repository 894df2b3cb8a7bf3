"""Translation of method tests, regular expression matches and status code patterns."""

from __future__ import annotations

import re

from workers.convert.code import (
    BOOL,
    COMPARED,
    FALSE,
    TEXT,
    TRUE,
    PythonExpression,
    as_bytes,
    logical_or,
    quote_python_string,
    regex_literal,
)
from workers.convert.failover import statuses_matching_regex
from workers.convert.flow_state import METHODS
from workers.convert.grammar import Expression, Literal
from workers.convert.mappings import CALLS
from workers.convert.scope import REPLY, TranslationScope
from workers.convert.tokens import unquote_string_literal
from workers.convert.variables import posix_to_python_regex


def build_method_test(scope: TranslationScope, asked: set[str]) -> PythonExpression:
    """Build the simplest Python condition that tests for the SIP methods in `asked`.

    Methods that cannot occur at this point of the script need not be tested.
    """
    possible = scope.path.methods
    odd = sorted(asked - set(METHODS) - {"ACK", "CANCEL"}) if "other" in possible else []
    named = [each for each in METHODS if each in asked & possible]
    others = [each for each in METHODS if each in possible - asked]
    if not named and not odd:
        return FALSE
    if not odd and not others:
        return TRUE
    owner = "reply" if scope.function.context == REPLY else "request"
    if "other" in named or (len(others) == 1 and others != ["other"] and not odd):
        return _one_of(f"{owner}.method", others, "!=", "not in")
    return _one_of(f"{owner}.method", [*named, *odd], "==", "in")


def _one_of(name: str, values: list[str], equals: str, among: str) -> PythonExpression:
    if len(values) == 1:
        return PythonExpression(f'{name} {equals} "{values[0]}"', BOOL, COMPARED)
    texts = ", ".join(f'"{each}"' for each in values)
    return PythonExpression(f"{name} {among} ({texts})", BOOL, COMPARED)


def translate_regex_match(
    scope: TranslationScope, left: PythonExpression, right: Expression, by_lines: bool = False
) -> PythonExpression:
    """Translate the script's regular expression match `left =~ "pattern"` into Python.

    The match is case-insensitive, as it is in both OpenSIPS and Kamailio.
    """
    if not isinstance(right, Literal):
        pattern = as_bytes(scope.translate_as_value(right)).text
        return PythonExpression(
            f"re.search({pattern}, {as_bytes(left).text}, re.I{' | re.M' * by_lines})", BOOL
        )
    text = posix_to_python_regex(unquote_string_literal(scope.defined.get(right.text, right.text)))
    try:
        re.compile(text)
    except re.error:
        return scope.report_unsupported(f"=~ {text}", "Python's `re` cannot compile this pattern")
    if left.text.endswith(".status"):
        return build_status_test(scope, left.text, text)
    flags = ", re.I" if re.search("[A-Za-z]", re.sub(r"\\.|\[[^]]*\]", "", text)) else ""
    if re.search(r"\[[^]]*[A-Za-z]", text):
        flags = ", re.I"
    if flags and scope.calling == "pcre_match" and "(?i)" not in text:
        scope.add_report_note(
            f"=~ {text}: case-insensitive here, unlike without pcre_caseless", CALLS
        )
    if re.search(r"(?<!\\)(?:\\\\)*\\d", text) and "pcre" not in scope.calling:
        scope.add_report_note(
            f"=~ {text}: \\d never matched in the original; here it matches a digit", CALLS
        )
    if by_lines and re.search(r"(?<!\[)\^|\$", text):  # anchors apply to each line of the message
        return PythonExpression(f"re.search({regex_literal(text)}, {left.text}, re.I | re.M)", BOOL)
    plain = re.fullmatch(r"\^((?:[0-9#_-]|\\[+*])+)", text)
    value = as_bytes(left)
    if left.kind == TEXT and "UDP" not in left.text and re.fullmatch(r"[a-z]+", text):
        return PythonExpression(f'"{text}" in {left.text}', BOOL, COMPARED)
    if plain:
        head = plain[1].replace("\\", "")
        return PythonExpression(
            f"{value.as_operand(9)}.startswith({quote_python_string(head.encode())})", BOOL
        )
    return PythonExpression(f"re.search({regex_literal(text)}, {value.text}{flags})", BOOL)


def build_status_test(scope: TranslationScope, name: str, pattern: str) -> PythonExpression:
    """Translate a regular expression for SIP status codes into numeric comparisons.

    For example, "5[0-9][0-9]" becomes `500 <= status <= 599`.
    """
    found = statuses_matching_regex(pattern)
    if found is None:
        return scope.report_unsupported(
            pattern, "cannot tell which status codes this pattern matches"
        )
    runs: list[list[int]] = []
    for each in found:
        if runs and runs[-1][-1] == each - 1:
            runs[-1].append(each)
        else:
            runs.append([each])
    singles = [run[0] for run in runs if len(run) == 1]
    made = FALSE
    if len(singles) > 1:
        runs = [run for run in runs if len(run) > 1]
        made = PythonExpression(f"{name} in ({', '.join(map(str, singles))})", BOOL, COMPARED)
    for run in runs:
        made = logical_or(made, _between(name, run[0], run[-1]))
    return made


def _between(name: str, first: int, last: int) -> PythonExpression:
    if first == last:
        return PythonExpression(f"{name} == {first}", BOOL, COMPARED)
    if last == 699:
        return TRUE if first == 100 else PythonExpression(f"{name} >= {first}", BOOL, COMPARED)
    if first == 100:
        return PythonExpression(f"{name} < {last + 1}", BOOL, COMPARED)
    return PythonExpression(f"{first} <= {name} <= {last}", BOOL, COMPARED)

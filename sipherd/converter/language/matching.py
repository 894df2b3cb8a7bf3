"""Translation of method tests, regular expression matches and status code patterns."""

from __future__ import annotations

import re
import warnings
from functools import cache, reduce

from sipherd.converter.language.flow_state import TRACKED_SIP_METHODS
from sipherd.converter.language.scope import ROUTING_PHASE_REPLY, TranslationScope
from sipherd.converter.language.variables import script_constant_value
from sipherd.converter.output.code import (
    ATOM_PRECEDENCE,
    BOOL_TYPE,
    COMPARISON_PRECEDENCE,
    FALSE_LITERAL,
    NONE_LITERAL,
    NULLABLE_TYPES,
    OPTIONAL_STR_TYPE,
    STR_TYPE,
    TRUE_LITERAL,
    PythonExpression,
    as_str,
    binary_operation,
    logical_and,
    logical_or,
    negate_expression,
    parse_python_expression,
    quote_python_string,
    regex_literal,
    split_outside_brackets,
    str_literal,
    str_literal_value,
)
from sipherd.converter.runtime.values import python_regex
from sipherd.converter.script.grammar import Expression
from sipherd.converter.tables.mappings import SEVERITY_MINOR


def build_method_test(scope: TranslationScope, methods: set[str]) -> PythonExpression:
    """Build the simplest Python condition that tests for the SIP methods in `methods`.

    The condition omits methods that no message can have at this point of the converted script.
    """
    possible = scope.flow_state.possible_sip_methods
    odd = sorted(methods - {*TRACKED_SIP_METHODS, "CANCEL"}) if "other" in possible else []
    tested = [method for method in TRACKED_SIP_METHODS if method in methods & possible]
    others = [method for method in TRACKED_SIP_METHODS if method in possible - methods]
    if not tested and not odd:
        return FALSE_LITERAL
    if not odd and not others:
        return TRUE_LITERAL
    owner = "reply" if scope.routing_phase == ROUTING_PHASE_REPLY else "request"
    is_negated = "other" in tested or (len(others) == 1 and others != ["other"] and not odd)
    names = [*map(quote_python_string, others if is_negated else [*tested, *odd])]
    comparison = f"in ({', '.join(names)})" if names[1:] else f"== {names[0]}"
    test = parse_python_expression(f"{owner}.method {comparison}", BOOL_TYPE)
    return negate_expression(test) if is_negated else test


def translate_regex_match(scope: TranslationScope, left: PythonExpression, right: Expression) -> PythonExpression:
    """Translate `left =~ right`: a POSIX extended regular expression that ignores case."""
    expression = scope.translate_value_expression(right)
    pattern = translate_posix_regex(scope, expression)
    source = script_constant_value(scope, right)
    if left.text.endswith(".status") and isinstance(source, str):
        return translate_status_regex_to_comparisons(scope, left.text, source)
    if prefix := re.fullmatch(r"\^((?:[0-9#_-]|\\[+*.])+)", str_literal_value(pattern) or ""):
        head = quote_python_string(prefix[1].replace("\\", ""))
        return PythonExpression(
            f"{as_str(left).as_parenthesized_operand(ATOM_PRECEDENCE)}.startswith({head})", BOOL_TYPE
        )
    text = as_str(left).text
    if not scope.is_kamailio and left.kind in NULLABLE_TYPES:  # there, null matches no pattern
        text = left.text if left.kind == OPTIONAL_STR_TYPE else f"apply_unless_null({left.text}, str)"
    test = PythonExpression(f"matches({text}, {pattern.text})", BOOL_TYPE)
    if scope.is_kamailio or expression.kind not in NULLABLE_TYPES:
        return test
    return logical_and(binary_operation(expression, "is not", NONE_LITERAL), test)  # null matches nothing


def translate_posix_regex(
    scope: TranslationScope, pattern: PythonExpression, by_line: bool = False
) -> PythonExpression:
    """Return a Python expression for the `re` equivalent of a POSIX extended regular expression. A
    constant pattern is translated now; any other is translated when the policy runs.
    """
    source = str_literal_value(as_str(pattern))
    if source is None:
        option = ", by_line=True" * by_line
        return PythonExpression(f"python_regex({as_str(pattern).text}{option})", STR_TYPE)
    if re.search(r"(?<!\\)(?:\\\\)*\\d", source):
        scope.add_report_note(f"{source}: \\d is the letter d, as in the original, not a digit")
    if anchor := re.search(r"(?<!\\)(?:\\\\)*(\\['`])", source):
        why = "matches an end of the text, as in the original, not a quote"
        scope.add_report_note(f"{source}: {anchor[1]} {why}", SEVERITY_MINOR)
    if re.search(r"\{[\d,]+\}[+?]", source):
        scope.add_report_note(f"{source}: Python reads + or ? after {{}} differently: add a group")
    return validated_regex_literal(scope, python_regex(source, by_line))


def validated_regex_literal(scope: TranslationScope, pattern: str) -> PythonExpression:
    """Return the Python string literal for a regular expression. If `re` cannot compile the
    pattern, list it as unsupported in the conversion report instead.
    """
    try:
        with warnings.catch_warnings(action="error"):
            re.compile(pattern)
    except (re.error, Warning):
        return scope.report_unsupported(pattern, "Python's `re` cannot compile this pattern")
    return PythonExpression(regex_literal(pattern), STR_TYPE)


def translate_status_regex_to_comparisons(
    scope: TranslationScope, status_expression: str, pattern: str
) -> PythonExpression:
    """Translate a regular expression for SIP status codes into numeric comparisons.

    For example, "5[0-9][0-9]" becomes `500 <= status <= 599`.
    """
    source = str_literal_value(checked := translate_posix_regex(scope, str_literal(pattern)))
    if source is None:
        return checked
    if re.search(r"\$\(?[A-Za-z]", pattern):
        return scope.report_unsupported(pattern, "the pattern contains a variable")
    return _build_status_set_test(status_expression, source)


def highest_status_code_matching(python_condition: str) -> int:
    """Return an upper bound of the status codes for which a reply route's Python test is true."""
    for operator, combine in ((" or ", max), (" and ", min)):
        parts = split_outside_brackets(python_condition, (operator,))
        if parts[1:] and " if " not in python_condition:
            return combine(highest_status_code_matching(part.removeprefix(operator)) for part in parts)
    match = re.fullmatch(r"(?:\d+ <= )?reply\.status (<|<=|==|in) \(?(\d+(?:, \d+)*)\)?", python_condition)
    return max(map(int, match[2].split(","))) - (match[1] == "<") if match else 699


@cache
def _build_status_set_test(name: str, pattern: str) -> PythonExpression:
    runs: list[list[int]] = []
    for status in map(int, filter(re.compile(pattern).search, map(str, range(100, 700)))):
        if runs and runs[-1][-1] == status - 1:
            runs[-1].append(status)
        else:
            runs.append([status])
    runs.sort(key=lambda run: len(run) > 1)  # so that single codes merge into one test
    tests = (_build_status_range_test(name, run[0], run[-1]) for run in runs)
    return reduce(logical_or, tests, FALSE_LITERAL)


def _build_status_range_test(name: str, first: int, last: int) -> PythonExpression:
    if (first, last) == (100, 699):
        return TRUE_LITERAL
    if first == last:
        return parse_python_expression(f"{name} == {first}", BOOL_TYPE)
    if first == 100 or last == 699:
        limit = f">= {first}" if last == 699 else f"< {last + 1}"
        return parse_python_expression(f"{name} {limit}", BOOL_TYPE)
    return PythonExpression(f"{first} <= {name} <= {last}", BOOL_TYPE, COMPARISON_PRECEDENCE)

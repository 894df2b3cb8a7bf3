"""Helpers that build, combine and simplify the Python expressions of a generated policy."""

from __future__ import annotations

import ast
import re
from functools import cache, reduce
from typing import Final, NamedTuple

from sipherd.converter.runtime import values
from sipherd.converter.runtime.source import functions_defined_in_module
from sipherd.converter.runtime.values import to_int_or_zero
from sipherd.converter.tables.mappings import split_words

# Value types. BOOL_TYPE is any expression that is only tested for truth.
STR_TYPE, INT_TYPE, BOOL_TYPE, NONE_TYPE = "str", "int", "bool", "none"
OPTIONAL_STR_TYPE = "str | None"
OPTIONAL_INT_TYPE = "int | None"
STR_OR_INT_TYPE = "str | int"
ANY_TYPE = "any"
NULLABLE_TYPES: Final = (OPTIONAL_STR_TYPE, OPTIONAL_INT_TYPE, ANY_TYPE, NONE_TYPE)
# Operator precedence levels, from tightest to loosest.
ATOM_PRECEDENCE = 9
ADDITION_PRECEDENCE = 6
COMPARISON_PRECEDENCE = 5
NOT_PRECEDENCE = 4
AND_PRECEDENCE = 3
OR_PRECEDENCE = 2
TERNARY_PRECEDENCE = 1


class PythonExpression(NamedTuple):
    """A generated Python expression with its value type and operator precedence."""

    text: str
    kind: str = ANY_TYPE
    precedence: int = ATOM_PRECEDENCE

    def as_parenthesized_operand(self, min_precedence: int) -> str:
        """Return the text, in parentheses if its precedence is lower than `min_precedence`."""
        return self.text if self.precedence >= min_precedence else f"({self.text})"


TRUE_LITERAL: Final = PythonExpression("True", BOOL_TYPE)
FALSE_LITERAL: Final = PythonExpression("False", BOOL_TYPE)
NONE_LITERAL: Final = PythonExpression("None", NONE_TYPE)
# return code of a failed lookup()
LOOKUP_FAILURE_RETURN_CODE: Final = PythonExpression("(-2 if request.is_method_unsupported else -1)", INT_TYPE)
AUTH_FAILURE_RETURN_CODE: Final = PythonExpression("auth_failure_code(request)", INT_TYPE)
RETURN_CODE_PATTERN: Final = re.compile(r"\((-?\d+) if ([\w.]+) else (-?\d+|\(.+\))\)")
_NEGATED_OPERATORS: Final = {
    "==": "!=",
    "!=": "==",
    " in ": " not in ",
    " not in ": " in ",
    " is None": " is not None",
    " is not None": " is None",
    " > ": " <= ",
    " < ": " >= ",
    " >= ": " < ",
    " <= ": " > ",
}
_LITERAL_REGEX: Final = r'(?:"[\w.-]*"|-?\d+|None)'
_EQUALITY_TEST_PATTERN: Final = re.compile(
    rf"(.+)(?<! not) (?:==|in) ({_LITERAL_REGEX}|\({_LITERAL_REGEX}(?:, {_LITERAL_REGEX})+\))"
)
STRING_LITERAL_REGEX: Final = r""""(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*\'"""
_SIDE_EFFECT_OR_CALL_PATTERN: Final = re.compile(rf"{STRING_LITERAL_REGEX}|(await |:=|\.?\w+(?=\())")
# Functions and methods that only compute a value. Code that calls any other is never dropped.
_SIDE_EFFECT_FREE_CALLS: Final = frozenset(
    [
        *functions_defined_in_module(values).keys() - values.FUNCTIONS_WITH_SIDE_EFFECTS,
        *split_words(
            "any bool dict filter format getattr int isinstance len map range str destination_uri"
            " auth_failure_code failure_status is_timeout uri_port_or_default find_contacts"
            " is_first_hop"
            " is_gateway has_stored_branch_flag display_name replace_uri_user_or_host"
            " is_myself is_contact_behind_nat nat_test .get .get_all .table"
            " .is_local .is_local_domain .find_gateway .check_source_address .profile_size .lower"
            " .upper .startswith .endswith .strip .lstrip .rstrip .split .join .partition .find"
            " .rpartition .rfind .replace .search .match .fullmatch .findall .sub .hex .time"
            " .localtime .strftime .validate_dialog"
        ),
    ]
)
_COMPARISON_PATTERN: Final = re.compile(r" not in | in | is not None$| is None$|==|!=| [<>]=? ")


@cache
def parse_python_expression(python_source: str, value_type: str = ANY_TYPE) -> PythonExpression:
    """Return Python source as an expression with the precedence of its outermost operator."""
    operators_by_precedence = {
        TERNARY_PRECEDENCE: (" if ",),
        OR_PRECEDENCE: (" or ",),
        AND_PRECEDENCE: (" and ",),
        COMPARISON_PRECEDENCE: (" == ", " != ", " <", " >", " in ", " is "),
        ADDITION_PRECEDENCE: (" ",),
    }
    levels = [NOT_PRECEDENCE if python_source.startswith("not ") else ATOM_PRECEDENCE]
    for level, operators in operators_by_precedence.items():
        levels += [level] * (len(split_outside_brackets(python_source, operators)) > 1)
    return PythonExpression(python_source, value_type, min(levels))


def binary_operation(
    left: PythonExpression, operator: str, right: PythonExpression, kind: str = BOOL_TYPE
) -> PythonExpression:
    """Build `left operator right` for `and`, `or`, `+` or a comparison, with any parentheses."""
    levels = {"or": OR_PRECEDENCE, "and": AND_PRECEDENCE, "+": ADDITION_PRECEDENCE}
    inner = levels.get(operator, ADDITION_PRECEDENCE)
    text = f" {operator} ".join(side.as_parenthesized_operand(inner) for side in (left, right))
    return PythonExpression(text, kind, levels.get(operator, COMPARISON_PRECEDENCE))


def logical_and(left: PythonExpression, right: PythonExpression) -> PythonExpression:
    """Build `left and right`, simplifying constants and repeated terms."""
    if FALSE_LITERAL in (left, right) and is_side_effect_free(left):
        return FALSE_LITERAL
    if left == TRUE_LITERAL:
        return right
    if right == TRUE_LITERAL or (left.text == right.text and is_side_effect_free(left)):
        return left
    if none := _merge_into_membership(negate_expression(left), negate_expression(right)):
        return negate_expression(none)
    return binary_operation(left, "and", right)


def logical_or(left: PythonExpression, right: PythonExpression) -> PythonExpression:
    """Build `left or right`, simplifying constants and repeated terms."""
    if left == TRUE_LITERAL or (right == TRUE_LITERAL and is_side_effect_free(left)):
        return TRUE_LITERAL
    if left == FALSE_LITERAL:
        return right
    if right == FALSE_LITERAL or (left.text == right.text and is_side_effect_free(left)):
        return left
    return _merge_into_membership(left, right) or binary_operation(left, "or", right)


def split_outside_brackets(text: str, operators: tuple[str, ...]) -> list[str]:
    """Split text before each of `operators` that is outside brackets and quotes."""
    parts, start, depth, quote, at = [], 0, 0, "", 0
    while at < len(text):
        char = text[at]
        if quote:
            if char == "\\":
                at += 1
            elif char == quote:
                quote = ""
        elif char in "\"'":
            quote = char
        elif char in "([{":
            depth += 1
        elif char in ")]}":
            depth -= 1
        elif not depth and at > start and text.startswith(operators, at):
            parts.append(text[start:at])
            start = at
        at += 1
    return [*parts, text[start:]]


def _merge_into_membership(left: PythonExpression, right: PythonExpression) -> PythonExpression | None:
    """Merge the alternatives `x == 1` and `x == 2` into `x in (1, 2)`.

    Return None unless both compare the same side-effect-free expression with constants.
    """
    match = _EQUALITY_TEST_PATTERN.fullmatch(left.text)
    other = _EQUALITY_TEST_PATTERN.fullmatch(right.text)
    if not match or not other or match[1] != other[1] or not is_side_effect_free(left):
        return None
    if not left.precedence == right.precedence == COMPARISON_PRECEDENCE:
        return None
    literals = f"{match[2].strip('()')}, {other[2].strip('()')}".split(", ")
    return PythonExpression(f"{match[1]} in ({', '.join(dict.fromkeys(literals))})", BOOL_TYPE, COMPARISON_PRECEDENCE)


def negate_expression(value: PythonExpression) -> PythonExpression:
    """Negate an expression, inverting its comparison operator where possible."""
    if value in (TRUE_LITERAL, FALSE_LITERAL):
        return FALSE_LITERAL if value == TRUE_LITERAL else TRUE_LITERAL
    if value.text.startswith("not ") and value.precedence == NOT_PRECEDENCE:
        return parse_python_expression(value.text[4:])
    if value.precedence == COMPARISON_PRECEDENCE:
        operators = _COMPARISON_PATTERN.findall(value.text)
        is_last = len(operators) == 1 and operators[0].endswith("None")
        if is_last or (len(operators) == 1 and value.text.partition(operators[0])[0].count('"') % 2 == 0):
            negated = _NEGATED_OPERATORS[operators[0]].join(value.text.rsplit(operators[0], 1))
            return PythonExpression(negated, BOOL_TYPE, COMPARISON_PRECEDENCE)
    return PythonExpression(f"not {value.as_parenthesized_operand(COMPARISON_PRECEDENCE)}", BOOL_TYPE, NOT_PRECEDENCE)


def simplify_return_code(return_code: PythonExpression, condition: PythonExpression) -> PythonExpression:
    """Simplify the expression for a script return code inside a branch where `condition` is true.

    For example, `(1 if found else -1)` becomes `1` if `found` is known to be true.
    """
    match = RETURN_CODE_PATTERN.fullmatch(return_code.text)
    if not match or match[2] not in (condition.text, negate_expression(condition).text):
        return return_code
    return PythonExpression(match[1] if match[2] == condition.text else match[3], INT_TYPE)


def is_side_effect_free(value: PythonExpression) -> bool:
    """Return True if evaluating the expression has no side effects."""
    return _SIDE_EFFECT_FREE_CALLS.issuperset(filter(None, _SIDE_EFFECT_OR_CALL_PATTERN.findall(value.text)))


def quote_python_string(text: str) -> str:
    """Return a Python string literal, in double quotes where possible."""
    plain = repr(text)
    return f'"{plain[1:-1]}"' if '"' not in text else plain


def str_literal(text: str) -> PythonExpression:
    """Return a script string as a Python literal."""
    return PythonExpression(quote_python_string(text), STR_TYPE)


def regex_literal(pattern: str) -> str:
    """Return a regular expression as a literal, raw where that avoids doubled backslashes."""
    is_raw = "\\" in pattern and '"' not in pattern and pattern.isprintable() and pattern[-1] != "\\"
    return f'r"{pattern}"' if is_raw else quote_python_string(pattern)


@cache
def _parse_string_literal(text: str) -> str | None:
    is_literal = re.fullmatch(r'r?"(?:[^"\\]|\\.)*"|\'(?:[^\'\\]|\\.)*\'', text)
    return str(ast.literal_eval(text)) if is_literal else None


def str_literal_value(value: PythonExpression) -> str | None:
    """Return the value of a string literal, or None for any other expression."""
    return _parse_string_literal(value.text)


def int_literal_value(value: PythonExpression) -> int | None:
    """Return the value of an integer literal, or None for any other expression."""
    return int(value.text) if re.fullmatch(r"-?\d+", value.text) else None


def is_not_converted_placeholder(expression: PythonExpression) -> bool:
    """Return True if generated code is only the placeholder for an unsupported script construct."""
    return bool(re.fullmatch(rf"not_converted\((?:{STRING_LITERAL_REGEX})\)", expression.text))


def strip_or_none_suffix(expression: PythonExpression) -> PythonExpression:
    """Strip a trailing `or None` from a generated expression.

    That suffix is added where an empty part of a SIP message must read as null in the script.
    """
    plain = expression.text.removesuffix(" or None")
    if plain == expression.text or expression.kind not in (OPTIONAL_STR_TYPE, OPTIONAL_INT_TYPE):
        return expression
    if plain.startswith(("name_addr(", "param_value(", "uri_par")):  # None for malformed text
        return PythonExpression(f'{plain} or ""', STR_TYPE, OR_PRECEDENCE)
    return parse_python_expression(plain, STR_TYPE if expression.kind == OPTIONAL_STR_TYPE else INT_TYPE)


def build_expression_with_default(value: PythonExpression, default: PythonExpression) -> PythonExpression:
    """Return an expression that yields the constant `default` where `value` yields None."""
    if value.kind not in NULLABLE_TYPES or is_not_converted_placeholder(value):
        return value
    if value.kind == NONE_TYPE:
        return default
    is_same = (value.kind, default.kind) in ((OPTIONAL_STR_TYPE, STR_TYPE), (OPTIONAL_INT_TYPE, INT_TYPE))
    kind, plain = default.kind if is_same else STR_OR_INT_TYPE, strip_or_none_suffix(value)
    is_empty = is_same and default.text in ('""', "0")
    if plain != value and is_empty:
        return plain
    if plain != value:
        return parse_python_expression(value.text.removesuffix("None") + default.text, kind)
    last = split_outside_brackets(value.text, (".",))[-1]
    has_one_argument = len(split_outside_brackets(last[5:-1], (",",))) == 1
    is_get = value.precedence == ATOM_PRECEDENCE and last.startswith(".get(") and last[-1] == ")"
    may_hold_none = value.text.startswith("request.values.")
    if is_get and has_one_argument and not may_hold_none:
        return PythonExpression(f"{value.text[:-1]}, {default.text})", kind)
    if is_empty:
        return binary_operation(value, "or", default, kind)
    return PythonExpression(f"if_null({value.text}, {default.text})", kind)


def as_str(value: PythonExpression) -> PythonExpression:
    """Convert an expression to one that yields a str; null becomes ""."""
    if value.kind == STR_TYPE or is_not_converted_placeholder(value):
        return value
    if value.kind in (OPTIONAL_STR_TYPE, NONE_TYPE):
        return build_expression_with_default(value, str_literal(""))
    if value.kind in (INT_TYPE, BOOL_TYPE, STR_OR_INT_TYPE):
        text = (value if value.kind == STR_OR_INT_TYPE else as_int(value)).text
        is_constant = re.fullmatch(r"-?\d+", text)
        return str_literal(text) if is_constant else PythonExpression(f"str({text})", STR_TYPE)
    return PythonExpression(f"to_str_or_empty({value.text})", STR_TYPE)


def as_bool(test: PythonExpression) -> PythonExpression:
    """Convert a condition to a real bool, wrapping it in `bool()` if necessary."""
    is_plain = test in (TRUE_LITERAL, FALSE_LITERAL) or test.precedence in (COMPARISON_PRECEDENCE, NOT_PRECEDENCE)
    is_plain |= test.precedence == ATOM_PRECEDENCE and test.text.startswith("bool(")
    if is_not_converted_placeholder(test) or (is_plain and test.kind == BOOL_TYPE):
        return test
    return PythonExpression(f"bool({test.text})", BOOL_TYPE)


def as_int(value: PythonExpression) -> PythonExpression:
    """Convert an expression to one that yields an int. Null and non-numeric text become 0."""
    if value.kind == INT_TYPE or is_not_converted_placeholder(value):
        return value
    if value in (TRUE_LITERAL, FALSE_LITERAL):
        return PythonExpression(str(int(value == TRUE_LITERAL)), INT_TYPE)
    if value.kind in (BOOL_TYPE, "list"):
        return PythonExpression(f"int({as_bool(value).text})", INT_TYPE)
    if value.kind in (OPTIONAL_INT_TYPE, NONE_TYPE):
        return build_expression_with_default(value, PythonExpression("0", INT_TYPE))
    if (text := str_literal_value(value)) is not None:
        return PythonExpression(str(to_int_or_zero(text)), INT_TYPE)
    return PythonExpression(f"to_int_or_zero({strip_or_none_suffix(value).text})", INT_TYPE)


def concatenate(parts: list[PythonExpression]) -> PythonExpression:
    """Join expressions of any type into one str expression, such as `"sip:" + user`."""
    joined: list[PythonExpression] = []
    for part in map(as_str, parts):
        before, text = str_literal_value(joined[-1]) if joined else None, str_literal_value(part)
        if before is not None and text is not None:
            joined[-1] = str_literal(before + text)
        elif text != "":
            joined.append(part)
    return reduce(lambda head, tail: binary_operation(head, "+", tail, STR_TYPE), joined or [str_literal("")])

"""Semantics of unset variables in comparisons and arithmetic.

In OpenSIPS an unset value equals only NULL, and is neither greater nor less than any number.
Kamailio treats it as an empty string or 0, depending on the other operand, and an unset `$var()` is
0.
"""

from __future__ import annotations

import re
from typing import Final

from workers.convert.code import (
    ADDED,
    BOOL,
    BYTES,
    COMPARED,
    FALSE,
    INT,
    TRUE,
    PythonExpression,
    logical_and,
)
from workers.convert.grammar import (
    BinaryOperation,
    Expression,
    Literal,
    UnaryOperation,
    Variable,
    format_expression,
)
from workers.convert.mappings import CALLS, COMFORT, VARIABLE_MAP
from workers.convert.scope import KAMAILIO, TranslationScope
from workers.convert.tokens import NUMBER, parse_script_number, unquote_string_literal
from workers.convert.tokens import TEXT as QUOTED
from workers.convert.variables import (
    SCRIPT_VARIABLE_CLASSES,
    parse_variable,
    posix_to_python_regex,
    reads_optional_part,
    resolved_variable_name,
    translate_base_variable,
)

_HEADER: Final = re.compile(r'header\((request|reply), ("[^"]*")\)')
_ONE_HEADER: Final = re.compile(r'\((\w+\.message\.named\("[^"]*"\)\[[\d:-]+\]) or \[b""\]\)\[0\]')


def build_header_presence_test(code: PythonExpression) -> PythonExpression | None:
    """Convert generated code that reads a SIP header into a test for that header's presence.

    Return None if `code` is not a plain read of a header.
    """
    if found := _HEADER.fullmatch(code.text):
        return PythonExpression(f"{found[1]}.message.named({found[2]})")
    found = _ONE_HEADER.fullmatch(code.text)
    return PythonExpression(found[1]) if found else None


def may_be_unset(scope: TranslationScope, value: Expression) -> bool:
    """Return True if an expression is a variable that may be unset at this point."""
    if not isinstance(value, Variable):
        return False
    named = parse_variable(value.text)
    if named.base in SCRIPT_VARIABLE_CLASSES:
        name = resolved_variable_name(scope, named)
        return name not in scope.results and not scope.is_variable_initialized(name)
    marks = len(scope.report.marks)
    code = translate_base_variable(scope, value.text)
    del scope.report.marks[marks:]
    return reads_optional_part(code)


def _is_set_test(scope: TranslationScope, variable: Variable) -> PythonExpression:
    """Return code that tests whether a variable is set."""
    named = parse_variable(variable.text)
    if named.base in SCRIPT_VARIABLE_CLASSES:
        name = resolved_variable_name(scope, named)
        scope.get_variable_usage(name).may_be_none = True  # so that it starts as None
        return PythonExpression(f"{scope.read_variable(name).text} is not None", BOOL, COMPARED)
    code = translate_base_variable(scope, variable.text)
    return build_header_presence_test(code) or code


def is_optional_integer(scope: TranslationScope, value: Expression) -> bool:
    """Return True for an OpenSIPS variable that holds an integer, or None while unset."""
    if not isinstance(value, Variable) or KAMAILIO in scope.constants:
        return False
    named = parse_variable(value.text)
    name = (
        resolved_variable_name(scope, named)
        if named.base in SCRIPT_VARIABLE_CLASSES and not named.transformations
        else ""
    )
    return bool(name) and scope.is_null_tested(name) and scope.is_integer_variable(name)


def adjust_comparison_for_unset(
    scope: TranslationScope, value: BinaryOperation, code: PythonExpression
) -> PythonExpression:
    """Correct a translated comparison for the case that its left variable is unset.

    The result then behaves as in the original server. In OpenSIPS an unset value equals only NULL,
    whereas Kamailio treats it as "" or 0.
    """
    left, said = value.left, script_constant_value(scope, value.right)
    if "missing(" in code.text or not isinstance(left, Variable):
        return code
    if KAMAILIO in scope.constants:
        return _compared_with_zero(scope, value, said, code)
    if said is None:
        return code
    if isinstance(said, int) and _is_text(scope, left):
        told = "is a string in the original, so comparing it with a number was never true"
        scope.add_report_note(f"{left.text} {told}", CALLS)
    if code in (TRUE, FALSE) or not may_be_unset(scope, left):
        return code
    if not _is_true_when_empty(value.operator, said):
        return code
    if value.operator == "==" and said == 0 and is_optional_integer(scope, left):
        return code
    there = _is_set_test(scope, left)
    if value.operator != "==" or said != "" or parse_variable(left.text).transformations:
        return logical_and(there, code)
    if there.text.endswith(" is not None"):
        return PythonExpression(f'{there.text.removesuffix(" is not None")} == b""', BOOL, COMPARED)
    if ".named(" in there.text:
        one = there.text if there.text.endswith("]") else f"{there.text}[:1]"
        return PythonExpression(f'{one} == [b""]', BOOL, COMPARED)
    scope.add_report_note(
        f"{format_expression(value)} was never true: a missing value is NULL there", CALLS
    )
    return FALSE


def translate_kamailio_not_empty(
    scope: TranslationScope, value: BinaryOperation
) -> PythonExpression | None:
    """Translate the Kamailio test `$var(x) != ""` for a variable that may be unset.

    An unset `$var()` is 0, which Kamailio treats as equal to "". Return None for any other
    comparison.
    """
    if KAMAILIO not in scope.constants or script_constant_value(scope, value.right) != "":
        return None
    if not isinstance(value.left, Variable) or parse_variable(value.left.text).base != "var":
        return None
    code = scope.translate_as_value(value.left)
    if not may_be_unset(scope, value.left):
        return None
    if code.kind == INT:
        return PythonExpression(f"{code.text} != 0", BOOL, COMPARED)
    return PythonExpression(f'{code.as_operand(ADDED)} not in (b"", b"0")', BOOL, COMPARED)


def warn_if_operand_unset(scope: TranslationScope, value: BinaryOperation) -> None:
    """Add a report note if an OpenSIPS calculation starts with a variable that may be unset."""
    first: Expression = value
    while isinstance(first, BinaryOperation):
        first = first.left
    if KAMAILIO in scope.constants or not may_be_unset(scope, first):
        return
    assert isinstance(first, Variable)
    named = parse_variable(first.text)
    if named.base not in SCRIPT_VARIABLE_CLASSES or not scope.is_variable_shared(
        resolved_variable_name(scope, named)
    ):
        text = f"if {first.text} is unset, the original skips this line; here it counts as 0"
        scope.add_report_note(text, COMFORT)


def warn_if_unset_reads_as_zero(
    scope: TranslationScope, value: BinaryOperation, first: Expression
) -> None:
    """Warn in the report if a Kamailio `$var()` that is compared as a string may be unset.

    An unset `$var()` is 0, so Kamailio would compare numerically, unlike the generated code.
    """
    named = parse_variable(first.text) if isinstance(first, Variable) else None
    if not named or named.base != "var" or named.transformations or not may_be_unset(scope, first):
        return
    if not scope.is_variable_shared(resolved_variable_name(scope, named)):
        told = (
            f"if unset, {format_expression(first)} is 0 in the original and the comparison "
            "is numeric"
        )
        scope.add_report_note(f"{format_expression(value)}: {told}", CALLS)


def script_constant_value(scope: TranslationScope, value: Expression) -> str | int | None:
    """Return the value of a string or number constant, or None for any other expression."""
    if isinstance(value, UnaryOperation) and value.operator == "-":
        number = script_constant_value(scope, value.operand)
        return -number if isinstance(number, int) else None
    if not isinstance(value, Literal):
        return None
    if value.kind == NUMBER:
        return parse_script_number(value.text)
    text = scope.defined.get(value.text, value.text).strip()
    if value.kind != QUOTED and text.isdigit():
        return int(text)
    return unquote_string_literal(text) if text[:1] in ("'", '"') else None


def _is_true_when_empty(sign: str, operand: str | int) -> bool:
    """Return True if `x <sign> <operand>` is true when x is an empty string or 0.

    `sign` is a comparison operator of the script, and `operand` is a constant.
    """
    if isinstance(operand, str):
        return (sign == "=~" and bool(re.search(posix_to_python_regex(operand), ""))) or (
            sign,
            operand,
        ) == ("==", "")
    passes = {
        "==": operand == 0,
        "<": operand > 0,
        "<=": operand >= 0,
        ">": operand < 0,
        ">=": operand <= 0,
    }
    return passes.get(sign, False)


def _is_text(scope: TranslationScope, variable: Variable) -> bool:
    """Return True if a variable is a string taken directly from the SIP message."""
    named = parse_variable(variable.text)
    return (
        named.base not in SCRIPT_VARIABLE_CLASSES
        and not named.transformations
        and (
            named.base == "hdr"
            or (named.base in VARIABLE_MAP and VARIABLE_MAP[named.base].conversion_mode == BYTES)
        )
    )


def _is_number(scope: TranslationScope, value: Expression) -> bool:
    """Return True if an expression is a script variable that only holds integers."""
    if not isinstance(value, Variable):
        return False
    named = parse_variable(value.text)
    return (
        named.base in SCRIPT_VARIABLE_CLASSES
        and not named.transformations
        and scope.variable_value_type(resolved_variable_name(scope, named)) == INT
    )


def _compared_with_zero(
    scope: TranslationScope, value: BinaryOperation, said: str | int | None, code: PythonExpression
) -> PythonExpression:
    """Correct a translated Kamailio `==` whose left side is a `$var()` that may be unset.

    An unset `$var()` is 0, which makes Kamailio compare numerically. Where the generated code
    cannot match that, a warning is added to the report.
    """
    assert isinstance(value.left, Variable)
    named = parse_variable(value.left.text)
    if value.operator != "==" or re.fullmatch(r"\s*[+-]?\d+\s*", str(said)):
        return code
    if named.base != "var" or named.transformations or not may_be_unset(scope, value.left):
        return code
    if said == "":
        return FALSE if _is_number(scope, value.left) else code
    if said is None and (_is_number(scope, value.left) or _is_number(scope, value.right)):
        return code
    warn_if_unset_reads_as_zero(scope, value, value.left)
    return code

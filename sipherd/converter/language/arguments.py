"""Helpers for reading the arguments of a function call in the source script."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Final

from sipherd.converter.language.scope import ROUTING_PHASE_REPLY, TranslationScope
from sipherd.converter.language.variables import NULL_AS_EMPTY_TRANSFORMATION, translate_format_string
from sipherd.converter.output.code import PythonExpression, as_str, str_literal_value
from sipherd.converter.script.grammar import (
    BinaryOperation,
    Expression,
    FunctionCall,
    Literal,
    Variable,
    format_expression,
)
from sipherd.converter.script.index import expression_text
from sipherd.converter.script.tokens import STRING_TOKEN
from sipherd.converter.tables.mappings import SEVERITY_ROUTING, SEVERITY_SECURITY

ScriptFunctionTranslator = Callable[[TranslationScope, FunctionCall], PythonExpression]
_ANY_ARGUMENT_PATTERN: Final = "*"


def check_arguments(
    scope: TranslationScope, call: FunctionCall, supported_patterns: Sequence[str], severity: str = SEVERITY_ROUTING
) -> PythonExpression | None:
    """Add a note to the conversion report for each argument of a script function call that does not
    match its regular expression in `supported_patterns`.

    With `SEVERITY_SECURITY`, a mismatch returns code that rejects the request; otherwise None.
    """
    for at in range(len(call.arguments)):
        pattern = supported_patterns[at] if at < len(supported_patterns) else ""
        text = argument_text(scope, call, at)
        if "..." in supported_patterns[: at + 1] or pattern == _ANY_ARGUMENT_PATTERN or not text:
            continue
        if not re.fullmatch(pattern, text, re.I):
            reason = f"argument {at + 1} is not converted"
            if severity == SEVERITY_SECURITY:
                return scope.report_unsupported(format_expression(call), reason, SEVERITY_SECURITY)
            scope.add_report_note(f"{format_expression(call)}: {reason}", severity)
    return None


def reject_script_function_call(
    scope: TranslationScope, call: FunctionCall, reason: str, severity: str = SEVERITY_ROUTING
) -> PythonExpression:
    """Report a script function call as unsupported, and return code that fails the request with 500."""
    return scope.report_unsupported(format_expression(call), reason, severity)


def translate_argument_to_str(scope: TranslationScope, call: FunctionCall, index: int = 0) -> PythonExpression:
    """Translate argument number `index` of a script function call into a Python expression of type str."""
    return as_str(translate_argument(scope, call.arguments[index]))


def translate_argument(scope: TranslationScope, value: Expression) -> PythonExpression:
    """Translate an argument of a script function call into a Python expression.

    Script variables inside a quoted string, as in "sip:$rU@host", are translated too.
    """
    if isinstance(value, Literal) and value.kind == STRING_TOKEN:
        return translate_format_string(scope, literal_argument_text(scope, value))
    code = scope.translate_value_expression(value)
    # such as NAME + ": $rU"
    text = None if isinstance(value, Variable) else str_literal_value(code)
    return code if text is None else translate_format_string(scope, text)


def literal_argument_text(scope: TranslationScope, argument: Expression) -> str:
    """Return the text of a literal argument of a script function, without its quotes.

    A name defined by the preprocessor (`#!define`) is replaced by its value.
    """
    if isinstance(argument, BinaryOperation):
        argument = _with_null_operands_as_empty(argument)
    return expression_text(argument, scope.defines)


def _with_null_operands_as_empty(value: Expression) -> Expression:
    """Mark the variables in a concatenation, so that null stays empty in the resulting string."""
    if isinstance(value, BinaryOperation) and value.operator == "+":
        left, right = map(_with_null_operands_as_empty, (value.left, value.right))
        return BinaryOperation("+", left, right)
    if isinstance(value, Variable) and "{" not in value.text:  # a failed transformation is empty
        name = value.text[2:-1] if value.text.startswith("$(") else value.text[1:]
        return Variable(f"$({name}{{{NULL_AS_EMPTY_TRANSFORMATION}}})")
    return value


def argument_text(scope: TranslationScope, call: FunctionCall, index: int = 0) -> str:
    """Return argument number `index` of a script function call as text, or "" if omitted."""
    return literal_argument_text(scope, call.arguments[index]) if len(call.arguments) > index else ""


def request_or_reply_variable_name(scope: TranslationScope) -> str:
    """Return the variable that holds the SIP message in the code generated for the current route.

    It is "reply" in a route that handles responses and "request" in any other.
    """
    return "reply" if scope.routing_phase == ROUTING_PHASE_REPLY else "request"

"""Determines whether a script rejects a request because of a function's result."""

from __future__ import annotations

from enum import Enum
from typing import Final

from sipherd.converter.language.arguments import argument_text
from sipherd.converter.language.scope import TranslationScope
from sipherd.converter.language.unconverted_actions import (
    called_functions,
    translator_names_for_expression,
    walk_statements,
)
from sipherd.converter.script.grammar import (
    AssignStatement,
    BinaryOperation,
    Expression,
    FunctionCall,
    IfStatement,
    JumpStatement,
    Statement,
    UnaryOperation,
    format_expression,
)
from sipherd.converter.script.index import USE_IN_LOG

_SERVING_MODES: Final = {"relay", "save", "options_reply", "handle_subscribe"}


class ScriptPathOutcome(Enum):
    """What happens to a request for one result of a function."""

    CONTINUES = "the script goes on as it does for the other result"
    REJECTS = "the script rejects or drops the request"
    UNKNOWN = "the converter cannot tell"


def predict_script_outcome(
    scope: TranslationScope, function_call: FunctionCall, assumed_result: bool
) -> ScriptPathOutcome:
    """Return what the script does if `function_call`, in the current statement, has this result."""
    statement = scope.statement
    if function_call is scope.current_call_if_result_unused:
        return ScriptPathOutcome.CONTINUES
    if isinstance(statement, AssignStatement) and statement.value is function_call:
        is_used = scope.script.uses_of(format_expression(statement.target)) - {USE_IN_LOG}
        return ScriptPathOutcome.UNKNOWN if is_used else ScriptPathOutcome.CONTINUES
    if not isinstance(statement, IfStatement):
        return ScriptPathOutcome.UNKNOWN
    is_true = _test_result(statement.test, function_call, assumed_result)
    if is_true is None:
        return ScriptPathOutcome.UNKNOWN
    taken, other = (statement.then_body, statement.else_body)[:: 1 if is_true else -1]
    taken_endings = _endings(scope, taken)
    if not taken_endings and not _endings(scope, other):
        return ScriptPathOutcome.CONTINUES
    if "serve" not in taken_endings and taken_endings & {"reject", "exit", "drop"}:
        is_conditional = any(isinstance(inner, IfStatement) for inner in taken)
        if not is_conditional or isinstance(taken[-1], JumpStatement):
            return ScriptPathOutcome.REJECTS
    return ScriptPathOutcome.UNKNOWN


def _test_result(test: Expression, call: FunctionCall, result: bool) -> bool | None:
    """Return the value of a condition if `call` has this result; None if more decides it."""
    if isinstance(test, UnaryOperation) and test.operator == "!":
        operand = _test_result(test.operand, call, result)
        return None if operand is None else not operand
    if isinstance(test, BinaryOperation) and test.operator in ("&&", "||"):
        left = _test_result(test.left, call, result)
        return left if left == (test.operator == "||") else _test_result(test.right, call, result)
    return result if test is call else None


def _endings(scope: TranslationScope, statements: list[Statement]) -> set[str]:
    """Return the ways in which statements, or the routes that they call, may finish a request."""
    endings = {inner.kind for inner in statements if isinstance(inner, JumpStatement)}
    for inner in walk_statements(statements, scope.route_blocks):
        if isinstance(inner, JumpStatement) and inner.kind in ("exit", "drop"):
            endings.add(inner.kind)
        for call in called_functions(inner):
            modes = translator_names_for_expression(call)
            is_success = argument_text(scope, call).startswith(("1", "2", "3"))
            if modes & _SERVING_MODES or ("reply" in modes and is_success):
                endings.add("serve")
            elif modes & {"reply", "reply_error"}:
                endings.add("reject")
    return endings

"""Translation of conditions and values, folding whatever is known at conversion time."""

from __future__ import annotations

from typing import Final

from sipherd.converter.language.called_routes import translate_route_call
from sipherd.converter.language.calls import translate_call
from sipherd.converter.language.comparisons import (
    COMPARISON_OPERATORS,
    OPERATORS_WITH_CALL_SYNTAX,
    PSEUDO_VARIABLE_BY_CORE_KEYWORD,
    build_integer_comparison,
    build_is_null_condition,
    report_mixed_operand_types,
    translate_comparison,
    translate_number,
)
from sipherd.converter.language.scope import CannotInlineOperandError, TranslationScope
from sipherd.converter.language.script_variables import ZERO_LITERAL
from sipherd.converter.language.variable_reads import translate_variable_read
from sipherd.converter.language.variables import keep_numeric_variable_as_text, script_constant_value
from sipherd.converter.output.code import (
    ADDITION_PRECEDENCE,
    ANY_TYPE,
    ATOM_PRECEDENCE,
    BOOL_TYPE,
    FALSE_LITERAL,
    INT_TYPE,
    NONE_LITERAL,
    NONE_TYPE,
    OPTIONAL_STR_TYPE,
    STR_OR_INT_TYPE,
    STR_TYPE,
    TRUE_LITERAL,
    PythonExpression,
    as_bool,
    as_int,
    as_str,
    binary_operation,
    concatenate,
    int_literal_value,
    is_not_converted_placeholder,
    logical_and,
    logical_or,
    negate_expression,
    str_literal,
    str_literal_value,
    strip_or_none_suffix,
)
from sipherd.converter.script.grammar import (
    BinaryOperation,
    Expression,
    FunctionCall,
    Literal,
    UnaryOperation,
    Variable,
    format_expression,
    walk_expression,
)
from sipherd.converter.script.reading import NUMBER_BY_BOOLEAN_KEYWORD
from sipherd.converter.script.tokens import ADDRESS_TOKEN
from sipherd.converter.tables.mappings import SEVERITY_SECURITY

USE_SEPARATE_CONDITION_HINT: Final = "move it into a separate condition"
_BOOLEAN_OPERATORS: Final = frozenset(["!", "defined", "&&", "||", *COMPARISON_OPERATORS])
# Both servers round towards 0 and survive division by zero; Python rounds down and raises.
_DIVISION_FUNCTION_BY_OPERATOR: Final = {"/": "divide_toward_zero", "%": "remainder"}
_PYTHON_LITERAL_BY_SCRIPT_KEYWORD: Final = {
    "null": NONE_LITERAL,
    "max_len": PythonExpression("65535", INT_TYPE),
    **{word: PythonExpression(text, INT_TYPE) for word, text in NUMBER_BY_BOOLEAN_KEYWORD.items()},
    **{name: str_literal(name) for name in ("udp", "tcp", "tls", "sctp", "ws", "wss")},
}


# -- conditions -----------------------------------------------------------------------------------


def translate_condition(scope: TranslationScope, value: Expression) -> PythonExpression:
    """Translate a script condition into Python, folding the parts whose result is known."""
    if isinstance(value, UnaryOperation) and value.operator == "!":
        return negate_expression(_translate_operand(scope, value.operand))
    if isinstance(value, UnaryOperation) and value.operator == "defined":
        return negate_expression(build_is_null_condition(translate_value(scope, value.operand)))
    if isinstance(value, BinaryOperation) and value.operator in ("&&", "||"):
        return _translate_logical(scope, value)
    if isinstance(value, BinaryOperation) and value.operator in COMPARISON_OPERATORS:
        return translate_comparison(scope, value)
    if isinstance(value, FunctionCall) and value.name == "route":
        return _fold_constant_condition(translate_route_call(scope, value, BOOL_TYPE))
    if _is_condition(value):
        return _fold_constant_condition(translate_value(scope, value))
    if not scope.is_kamailio:
        return _fold_constant_condition(strip_or_none_suffix(translate_value(scope, value)))
    number = translate_number(scope, value)  # so a non-numeric string is false
    return build_integer_comparison(">", number, ZERO_LITERAL)


def _is_condition(value: Expression) -> bool:
    """Return True for an expression that yields true or false, rather than a value."""
    if isinstance(value, FunctionCall):
        return value.name not in OPERATORS_WITH_CALL_SYNTAX
    return isinstance(value, UnaryOperation | BinaryOperation) and value.operator in _BOOLEAN_OPERATORS


def _translate_operand(scope: TranslationScope, value: Expression) -> PythonExpression:
    """Translate an operand of `!`, `&&` or `||`. Kamailio treats the value -1 as true when it is
    such an operand, but as false when it is the whole condition of an `if`.
    """
    if _is_condition(value) or not scope.is_kamailio:
        return translate_condition(scope, value)
    return negate_expression(build_integer_comparison("==", translate_number(scope, value), ZERO_LITERAL))


def _translate_logical(scope: TranslationScope, value: BinaryOperation) -> PythonExpression:
    """Translate the script condition `a && b` or `a || b` into Python.

    `b` is only evaluated for one outcome of `a`, so it is translated and simplified assuming that
    outcome.
    """
    is_and = value.operator == "&&"
    left = _translate_operand(scope, value.left)
    if left == (TRUE_LITERAL if is_and else FALSE_LITERAL):  # such as `!record_route() || ...`
        return _translate_operand(scope, value.right)
    start = after = scope.flow_state
    scope.flow_state = scope.state_inside_if_branch(start, value.left, is_and)
    flow_state = scope.flow_state
    nodes = scope.emitted_nodes[:]
    assigned = set(scope.current_function.assigned_variables)
    scope.short_circuit_operand_depth += 1
    try:
        right = (
            _translate_operand(scope, value.right) if scope.flow_state else (TRUE_LITERAL if is_and else FALSE_LITERAL)
        )
        if scope.flow_state != flow_state:  # lookup() or a route was called for some request kinds
            after = start.merged_with(scope.flow_state)
    except CannotInlineOperandError:
        scope.emitted_nodes[:] = nodes  # undo any change that `b` made to earlier lines
        right = scope.report_unsupported(format_expression(value.right), USE_SEPARATE_CONDITION_HINT)
    finally:
        scope.short_circuit_operand_depth -= 1
        scope.flow_state, scope.current_function.assigned_variables = after, assigned
    return logical_and(left, right) if is_and else logical_or(left, right)


def _fold_constant_condition(code: PythonExpression) -> PythonExpression:
    """Fold a constant expression into `TRUE_LITERAL` or `FALSE_LITERAL`; return any other unchanged."""
    constant = int_literal_value(code) if code.kind == INT_TYPE else str_literal_value(code)
    if code.kind == NONE_TYPE or constant is not None:
        return TRUE_LITERAL if constant else FALSE_LITERAL
    return code


# -- values ---------------------------------------------------------------------------------------


def translate_value(scope: TranslationScope, value: Expression) -> PythonExpression:
    """Translate a script expression into the Python code for its value."""
    if isinstance(value, Variable):
        return translate_variable_read(scope, value.text)
    if isinstance(value, Literal):
        return _translate_literal(scope, value)
    if isinstance(value, FunctionCall) and value.name == "route":
        return translate_route_call(scope, value, INT_TYPE)
    if isinstance(value, FunctionCall):
        return translate_call(scope, value)
    if _is_condition(value):
        return as_bool(translate_condition(scope, value))
    if isinstance(value, BinaryOperation):
        if _calls_function(value.left) and _calls_function(value.right):
            scope.add_report_note("assign each call's result to a variable before combining them")
        return (_translate_sum if value.operator == "+" else _translate_arithmetic)(scope, value)
    if value.operator == "(str)":
        return as_str(translate_value(scope, value.operand))
    number = translate_number(scope, value.operand)
    if value.operator not in ("-", "~"):
        return number
    text = number.as_parenthesized_operand(ATOM_PRECEDENCE)
    return PythonExpression(f"{value.operator}{text}", INT_TYPE)


def _calls_function(value: Expression) -> bool:
    return any(isinstance(node, FunctionCall) and _is_condition(node) for node in walk_expression(value))


def _translate_sum(scope: TranslationScope, value: BinaryOperation) -> PythonExpression:
    """Translate `+`, which adds if its left operand is an integer and concatenates otherwise."""
    left = translate_value(scope, value.left)
    if left.kind in (INT_TYPE, BOOL_TYPE):
        return binary_operation(as_int(left), "+", translate_number(scope, value.right), INT_TYPE)
    right = translate_value(scope, keep_numeric_variable_as_text(value.right))
    right = as_int(right) if right.kind == BOOL_TYPE else right
    if left.kind in (STR_TYPE, OPTIONAL_STR_TYPE, NONE_TYPE):
        if int_literal_value(right) is not None and not scope.is_kamailio and left.kind != NONE_TYPE:
            report_mixed_operand_types(scope, value)
        return concatenate([left, right])
    kind = ANY_TYPE if is_not_converted_placeholder(left) else STR_OR_INT_TYPE
    return PythonExpression(f"add_or_concatenate({left.text}, {right.text})", kind)


def _translate_arithmetic(scope: TranslationScope, value: BinaryOperation) -> PythonExpression:
    """Translate an integer operation other than `+`."""
    sign = value.operator
    if sign not in (*_DIVISION_FUNCTION_BY_OPERATOR, "-", "*", "&", "|", "^", "<<", ">>"):
        return scope.report_unsupported(format_expression(value), "unknown operator")
    left, right = translate_number(scope, value.left), translate_number(scope, value.right)
    if sign in _DIVISION_FUNCTION_BY_OPERATOR:
        return PythonExpression(f"{_DIVISION_FUNCTION_BY_OPERATOR[sign]}({left.text}, {right.text})", INT_TYPE)
    text = f" {sign} ".join(side.as_parenthesized_operand(ATOM_PRECEDENCE) for side in (left, right))
    if sign in "-*":
        return PythonExpression(text, INT_TYPE, ADDITION_PRECEDENCE)
    return PythonExpression(f"({text})", INT_TYPE)  # bit operators bind less tightly than +


def _translate_literal(scope: TranslationScope, value: Literal) -> PythonExpression:
    """Translate a string, number, defined name or keyword into Python code."""
    constant = script_constant_value(scope, value)
    if constant is not None:
        is_text = isinstance(constant, str)
        return str_literal(str(constant)) if is_text else PythonExpression(str(constant), INT_TYPE)
    text = scope.defines.get(value.text, value.text).strip()
    if text.lower() in _PYTHON_LITERAL_BY_SCRIPT_KEYWORD:
        return _PYTHON_LITERAL_BY_SCRIPT_KEYWORD[text.lower()]
    if text.startswith("$") or text in PSEUDO_VARIABLE_BY_CORE_KEYWORD:
        return translate_variable_read(scope, PSEUDO_VARIABLE_BY_CORE_KEYWORD.get(text, text))
    if value.kind == ADDRESS_TOKEN or value.text in scope.defines:
        return str_literal(text)
    return scope.report_unsupported(text, "unknown keyword", SEVERITY_SECURITY)

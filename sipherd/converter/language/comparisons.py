"""Translation of comparisons, by the typing rules of the original server.

In Kamailio the left operand's type decides, and null is "" or 0. OpenSIPS compares integers if both
operands are integers and otherwise strings, ignoring case; there, null equals only null.
"""

from __future__ import annotations

import ipaddress
import operator
import re
from collections.abc import Callable
from typing import Final

from sipherd.converter.language.flow_state import methods_tested_by_condition
from sipherd.converter.language.matching import build_method_test, translate_posix_regex, translate_regex_match
from sipherd.converter.language.scope import TranslationScope
from sipherd.converter.language.switches import CaseLabelComparison
from sipherd.converter.language.variables import (
    keep_numeric_variable_as_text,
    script_constant_value,
    translate_variable,
)
from sipherd.converter.output.code import (
    ANY_TYPE,
    ATOM_PRECEDENCE,
    BOOL_TYPE,
    FALSE_LITERAL,
    INT_TYPE,
    NONE_LITERAL,
    NONE_TYPE,
    NULLABLE_TYPES,
    OPTIONAL_INT_TYPE,
    OPTIONAL_STR_TYPE,
    RETURN_CODE_PATTERN,
    STR_OR_INT_TYPE,
    STR_TYPE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    binary_operation,
    int_literal_value,
    is_side_effect_free,
    logical_and,
    logical_or,
    negate_expression,
    str_literal,
    str_literal_value,
    strip_or_none_suffix,
)
from sipherd.converter.runtime.values import parse_network
from sipherd.converter.script.grammar import (
    BinaryOperation,
    Expression,
    FunctionCall,
    Literal,
    Variable,
    format_expression,
)
from sipherd.converter.script.tokens import ADDRESS_TOKEN, WORD_TOKEN
from sipherd.converter.tables.mappings import SEVERITY_SECURITY

_NEGATED_OPERATORS: Final = {"!=": "==", "!~": "=~", "ne": "eq", "ine": "ieq"}
_OPERATOR_FUNCTIONS: Final[dict[str, Callable[..., bool]]] = {
    "==": operator.eq,
    "<": operator.lt,
    ">": operator.gt,
    "<=": operator.le,
    ">=": operator.ge,
}
_TYPES_THAT_MAY_BE_STR_OR_INT: Final = (ANY_TYPE, STR_OR_INT_TYPE)
_KAMAILIO_VARIABLES_WITH_HIDDEN_NUMBER: Final = ("$rm", "$pr", "$proto", "$rP", "$dP", "$oP", "$rz")
COMPARISON_OPERATORS: Final = frozenset([*_OPERATOR_FUNCTIONS, *_NEGATED_OPERATORS, *_NEGATED_OPERATORS.values()])
PSEUDO_VARIABLE_BY_CORE_KEYWORD: Final = {
    "uri": "$ru",
    "from_uri": "$fu",
    "to_uri": "$tu",
    "method": "$rm",
    "proto": "$proto",
    "src_ip": "$si",
    "src_port": "$sp",
    "dst_ip": "$Ri",
    "dst_port": "$Rp",
    "status": "$rs",
    "retcode": "$rc",
}
OPERATORS_WITH_CALL_SYNTAX: Final = ("strlen", "selval")  # they look like calls, but yield a value


def translate_comparison(scope: TranslationScope, value: BinaryOperation) -> PythonExpression:
    """Translate a comparison such as `a == b`, `a =~ "pattern"` or `a < 5`."""
    comparator = _NEGATED_OPERATORS.get(value.operator, value.operator)
    code = _translate_keyword_test(scope, BinaryOperation(comparator, value.left, value.right))
    code = code or _compare_operands(scope, value, comparator)
    return code if comparator == value.operator else negate_expression(code)


def _bare_word_in_lowercase(scope: TranslationScope, value: Expression) -> str:
    is_word = isinstance(value, Literal) and value.kind == WORD_TOKEN and value.text not in scope.defines
    return format_expression(value).lower() if is_word else ""


def _translate_keyword_test(scope: TranslationScope, value: BinaryOperation) -> PythonExpression | None:
    """Translate a test of the method, of an address or of `myself`; None for any other."""
    if (methods := methods_tested_by_condition(value, scope.defines)) is not None:
        return build_method_test(scope, methods)
    if value.operator != "==":
        return None
    left, right = (_bare_word_in_lowercase(scope, value.left), _bare_word_in_lowercase(scope, value.right))
    if "myself" in (left, right):
        tested = value.left if right == "myself" else value.right
        name = PSEUDO_VARIABLE_BY_CORE_KEYWORD.get(_bare_word_in_lowercase(scope, tested))
        return scope.translate_as_condition(FunctionCall("is_myself", [Variable(name) if name else tested]))
    if left == "af" and right in ("inet", "inet6"):
        among = "in" if right == "inet6" else "not in"
        return binary_operation(str_literal(":"), among, translate_variable(scope, "$si"))
    is_address = left in ("src_ip", "dst_ip")
    if not isinstance(value.right, Literal):
        if not is_address:
            return None
        network = as_str(scope.translate_value_expression(value.right)).text  # an address or a network
        custom_parameter = scope.constants.get(network, "").strip("\"'")
        if custom_parameter and not parse_network(custom_parameter):
            scope.add_report_note(f"{network}: a host name is not resolved", SEVERITY_SECURITY)
        address = scope.translate_value_expression(value.left).text
        return PythonExpression(f"is_ip_in_networks({address}, {network})", BOOL_TYPE)
    text = scope.defines.get(value.right.text, value.right.text).strip()
    if is_address or value.right.kind == ADDRESS_TOKEN or re.match(r"\d+\.\d", text):
        return _translate_address_test(scope, value, re.sub(r"[][\"']", "", text))
    return None


def _translate_address_test(scope: TranslationScope, value: BinaryOperation, text: str) -> PythonExpression:
    """Translate a test such as `src_ip == 10.0.0.0/8`."""
    try:
        network = ipaddress.ip_network(text, strict=False)
    except ValueError:
        reason = f"{text} is not an IP address or network"
        return scope.report_unsupported(format_expression(value), reason, SEVERITY_SECURITY)
    address = as_str(scope.translate_value_expression(value.left))
    if network.num_addresses == 1:
        return _build_python_comparison("==", address, str_literal(str(network.network_address)))
    return PythonExpression(f'is_ip_in_networks({address.text}, "{network}")', BOOL_TYPE)


def _compare_operands(scope: TranslationScope, value: BinaryOperation, comparator: str) -> PythonExpression:
    """Translate a comparison of two ordinary expressions with the operator `comparator`."""
    constant = script_constant_value(scope, value.right)
    # unlike the operator, it observes case
    if isinstance(value, CaseLabelComparison) and comparator == "=~":
        pattern = translate_posix_regex(scope, scope.translate_value_expression(value.right))
        text = as_str(scope.translate_value_expression(value.left))
        return PythonExpression(f"re.search({pattern.text}, {text.text})", BOOL_TYPE)
    if isinstance(value, CaseLabelComparison) and scope.is_kamailio:  # the label's type decides
        comparator = "ieq" if isinstance(constant, int) else "eq"
    if isinstance(value.left, FunctionCall) and value.left.name not in OPERATORS_WITH_CALL_SYNTAX:
        return _compare_function_result(scope, value, comparator)
    is_numeric = scope.is_kamailio and comparator not in ("==", "=~", "eq")
    left = (translate_number if is_numeric else _translate_operand)(scope, value.left)
    if comparator == "=~":
        return translate_regex_match(scope, left, value.right)
    is_null = format_expression(value.right).lower() in ("$null", "null")
    if scope.is_kamailio and constant == "" and value.operator == "==":  # but `!= ""` is numeric
        comparator = "eq"
        if (as_text := keep_numeric_variable_as_text(value.left)) is not value.left:
            left = scope.translate_value_expression(as_text)
    is_numeric |= scope.is_kamailio and (comparator, left.kind) == ("==", INT_TYPE)
    right = (translate_number if is_numeric and not is_null else _translate_operand)(scope, value.right)
    if is_null and comparator in ("==", "eq", "ieq"):
        return build_is_null_condition(left)
    if not scope.is_kamailio or _bare_word_in_lowercase(scope, value.left):
        comparator = comparator if comparator in _OPERATOR_FUNCTIONS else "=="
        if isinstance(constant, int) and left.kind in (STR_TYPE, OPTIONAL_STR_TYPE):
            report_mixed_operand_types(scope, value)  # the test is then false, also for `!=`
            return negate_expression(build_is_null_condition(left)) if value.operator == "!=" else FALSE_LITERAL
        code = _compare_as_opensips(comparator, left, right)
        if isinstance(constant, int) and value.operator == "!=" and left.kind in _TYPES_THAT_MAY_BE_STR_OR_INT:
            return logical_or(PythonExpression(f"isinstance({left.text}, str)", BOOL_TYPE), code)
        return code
    if comparator == "eq":
        return _build_python_comparison("==", as_str(left), as_str(right))
    return build_integer_comparison(comparator, left, right) if is_numeric else _build_kamailio_equality(left, right)


def _translate_operand(scope: TranslationScope, value: Expression) -> PythonExpression:
    code = scope.translate_value_expression(value)
    return as_int(code) if code.kind in (BOOL_TYPE, "list") else code


def translate_number(scope: TranslationScope, value: Expression) -> PythonExpression:
    """Translate an expression in a place where Kamailio needs an integer. There, `+` is numeric
    addition even for strings.
    """
    if not scope.is_kamailio:
        code = scope.translate_value_expression(value)
        if code.kind in (STR_TYPE, OPTIONAL_STR_TYPE):
            report_mixed_operand_types(scope, value)
        return as_int(code)
    if isinstance(value, Variable) and value.text in _KAMAILIO_VARIABLES_WITH_HIDDEN_NUMBER:
        scope.add_report_note(f"{value.text} has an internal number in Kamailio, and is 0 here")
    if not isinstance(value, BinaryOperation) or value.operator != "+":
        return as_int(scope.translate_value_expression(value))
    first: Expression = value
    while isinstance(first, BinaryOperation) and first.operator == "+":
        first = first.left
    if isinstance(script_constant_value(scope, first), str):
        return as_int(scope.translate_value_expression(value))
    left, right = translate_number(scope, value.left), translate_number(scope, value.right)
    return binary_operation(left, "+", right, INT_TYPE)


def report_mixed_operand_types(scope: TranslationScope, value: Expression) -> None:
    """Add a note to the conversion report about an expression that mixes strings and numbers.
    OpenSIPS does not convert a string to a number, so the expression always failed at run time in
    the original script.
    """
    reason = "OpenSIPS logs an error here, because it does not convert a string to a number"
    scope.add_report_note(f"{format_expression(value)}: {reason}", SEVERITY_SECURITY)


def build_is_null_condition(expression: PythonExpression) -> PythonExpression:
    """Return the condition `code == $null`."""
    if expression.kind == NONE_TYPE or (expression.kind not in NULLABLE_TYPES and is_side_effect_free(expression)):
        return TRUE_LITERAL if expression.kind == NONE_TYPE else FALSE_LITERAL
    if (plain := strip_or_none_suffix(expression)) != expression:
        return negate_expression(plain)
    return binary_operation(expression, "is", NONE_LITERAL)


def _build_kamailio_equality(left: PythonExpression, right: PythonExpression) -> PythonExpression:
    """Return the Python code for Kamailio's `left == right`. The run-time helper `equals()` is used
    only if the operand types are unknown.
    """
    if left.kind in (OPTIONAL_INT_TYPE, NONE_TYPE) and right.kind in (INT_TYPE, OPTIONAL_INT_TYPE):
        return build_integer_comparison("==", as_int(left), as_int(right))
    if left.kind == OPTIONAL_STR_TYPE and (str_literal_value(right) or int_literal_value(right)):
        return _build_python_comparison("==", strip_or_none_suffix(left), as_str(right))
    if left.kind == STR_TYPE or (
        left.kind in (OPTIONAL_STR_TYPE, NONE_TYPE) and right.kind in (STR_TYPE, OPTIONAL_STR_TYPE)
    ):
        return _build_python_comparison("==", as_str(left), as_str(right))
    return PythonExpression(f"equals({left.text}, {right.text})", BOOL_TYPE)


def _compare_as_opensips(comparator: str, left: PythonExpression, right: PythonExpression) -> PythonExpression:
    """Return the Python code for a comparison by OpenSIPS' rules. The run-time helper `compare()`
    is used only if the operand types are unknown.
    """
    text = str_literal_value(right)
    if left.kind == right.kind == INT_TYPE:
        return build_integer_comparison(comparator, left, right)
    if int_literal_value(right) is not None and left.kind == NONE_TYPE:
        return FALSE_LITERAL
    if int_literal_value(right) is not None and comparator != "==":
        is_number = PythonExpression(f"isinstance({left.text}, int)", BOOL_TYPE)
        return logical_and(is_number, _build_python_comparison(comparator, left, right))
    if comparator == "==" and (int_literal_value(right) is not None or text == ""):
        return _build_python_comparison(comparator, left, right)
    if comparator == "==" and text:
        left = strip_or_none_suffix(left) if left.kind == OPTIONAL_STR_TYPE and text.isdigit() else as_str(left)
        if text.lower() != text.upper() and not left.text.endswith(".transport"):
            left = PythonExpression(f"{left.as_parenthesized_operand(ATOM_PRECEDENCE)}.lower()", STR_TYPE)
        return _build_python_comparison(comparator, left, str_literal(text.lower()))
    return PythonExpression(f'compare({left.text}, "{comparator}", {right.text})', BOOL_TYPE)


def _build_python_comparison(comparator: str, left: PythonExpression, right: PythonExpression) -> PythonExpression:
    """Return the Python comparison of two expressions of the same type."""
    for read_constant in (str_literal_value, int_literal_value):
        if None not in (constants := (read_constant(left), read_constant(right))):
            return TRUE_LITERAL if _OPERATOR_FUNCTIONS[comparator](*constants) else FALSE_LITERAL
    return binary_operation(left, comparator, right)


def build_integer_comparison(comparator: str, left: PythonExpression, right: PythonExpression) -> PythonExpression:
    """Return the Python code that compares two integer expressions. If `left` is a return code of
    the form `A if condition else B` and `right` is a constant, the comparison is simplified to a
    test of that condition.
    """
    comparator = comparator.replace("ieq", "==")
    match = RETURN_CODE_PATTERN.fullmatch(left.text)
    if not match or int_literal_value(right) is None:
        return _build_python_comparison(comparator, left, right)
    yes, no = (build_integer_comparison(comparator, PythonExpression(match[at], INT_TYPE), right) for at in (1, 3))
    expression = PythonExpression(match[2])
    if yes == no:
        return yes
    return logical_or(expression, no) if yes == TRUE_LITERAL else logical_and(negate_expression(expression), no)


def _compare_function_result(scope: TranslationScope, value: BinaryOperation, comparator: str) -> PythonExpression:
    """Translate a comparison of a function call with a number, such as `f() == 1`. As in the
    original server, the call counts as 1 for success and 0 for failure.
    """
    expression = scope.translate_as_condition(value.left)
    right = translate_number(scope, value.right)
    if comparator not in _OPERATOR_FUNCTIONS or int_literal_value(right) is None:
        return scope.report_unsupported(format_expression(value), "compare a call with a number")
    yes, no = (build_integer_comparison(comparator, PythonExpression(digit, INT_TYPE), right) for digit in "10")
    if yes != no:
        return expression if yes == TRUE_LITERAL else negate_expression(expression)
    reason = "its result never changed, because a function yields only 1 or 0 here"
    scope.add_report_note(f"{format_expression(value)}: {reason}", SEVERITY_SECURITY)
    scope.emit_expression_as_statement(expression)
    return yes

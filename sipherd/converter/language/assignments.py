"""Translation of a script's assignment statements.

Assignments to routing variables, such as `$ru` and `$du`, use the handlers in
`scope.variable_assignment_translators`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from sipherd.converter.functions.shared_tables import translate_shared_table_assignment
from sipherd.converter.language.comparisons import (
    COMPARISON_OPERATORS,
    OPERATORS_WITH_CALL_SYNTAX,
    build_is_null_condition,
)
from sipherd.converter.language.scope import TranslationScope
from sipherd.converter.language.script_variables import emit_script_variable_assignment, find_modparam_that_refers_to
from sipherd.converter.language.variables import (
    SCRIPT_VARIABLE_CLASSES,
    resolved_variable_name,
    script_constant_value,
    translate_format_string,
)
from sipherd.converter.output.code import (
    ANY_TYPE,
    BOOL_TYPE,
    INT_TYPE,
    NULLABLE_TYPES,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    negate_expression,
)
from sipherd.converter.output.layout import IfNode
from sipherd.converter.script.grammar import (
    AssignStatement,
    BinaryOperation,
    Expression,
    FunctionCall,
    Variable,
    format_expression,
    walk_expression,
)
from sipherd.converter.script.variable_syntax import ParsedVariable, parse_variable


def translate_assignment(scope: TranslationScope, statement: AssignStatement) -> None:
    """Translate the assignment `$x = value`."""
    target, value = format_expression(statement.target), statement.value
    target = scope.defines.get(target, target).strip()
    variable = parse_variable(target)
    if statement.operator == ":=" and variable.variable_class == "avp":
        target = f"$(avp({variable.argument})[*])"
    elif statement.operator == "=" and variable.variable_class == "json":
        if "/" not in target and format_expression(value).lower() != "null":
            scope.add_report_note(f"{target}: the value is parsed as JSON text, as with :=")
    elif statement.operator not in ("=", ":="):
        value = BinaryOperation(statement.operator[0], statement.target, value)
    if not scope.is_kamailio and any(map(_compares_calculation, walk_expression(value))):
        scope.add_report_note("in an assignment, OpenSIPS compares before it calculates")
    if isinstance(value, FunctionCall) and value.name not in (*OPERATORS_WITH_CALL_SYNTAX, "strempty"):
        code = scope.translate_return_code(value)
    else:
        code = scope.translate_value_expression(value)
    setting = (
        find_modparam_that_refers_to(scope, variable) if variable.variable_class in SCRIPT_VARIABLE_CLASSES else ""
    )
    if setting in scope.variable_assignment_translators:
        scope.variable_assignment_translators[setting](scope, variable, code)
    elif setting:
        scope.add_report_note(f"{target}: its effect through {setting} is not converted")
    is_valid = _build_operand_not_null_test(scope, value, statement.operator == "+=")
    if statement.operator == "=" and (path := re.fullmatch(r"\$json\((\w+)/([\w/-]+)\)", target)):
        target = f"$json({path[1]})"
        code = _build_json_with_member(scope, target, path[2], code)
    if is_valid == TRUE_LITERAL:
        emit_variable_assignment(scope, target, code)
    else:
        emit_conditional_assignments(scope, is_valid, {target: code})
    if not scope.is_kamailio:  # there, an assignment has a return code too
        scope.return_code = PythonExpression("1", INT_TYPE)
        scope.function_with_unknown_error_code = ""


def _build_json_with_member(
    scope: TranslationScope, variable: str, path: str, value: PythonExpression
) -> PythonExpression:
    """Return the new text of a `$json` variable whose member at `path` is assigned."""
    name = resolved_variable_name(scope, parse_variable(variable))
    if name not in scope.current_function.assigned_variables:
        scope.add_report_note(f"{variable} does not keep the value of an earlier request")
    document, keys = scope.translate_value_expression(Variable(variable)), path.replace("/", '", "')
    member = as_int(value) if value.kind == BOOL_TYPE else value
    return PythonExpression(f'set_json_path({document.text}, {member.text}, "{keys}")', ANY_TYPE)


def _compares_calculation(value: Expression) -> bool:
    """Return True for a comparison such as `$a + 1 == 2`."""
    return (
        isinstance(value, BinaryOperation)
        and value.operator in COMPARISON_OPERATORS
        and any(isinstance(side, BinaryOperation) for side in (value.left, value.right))
    )


def _build_operand_not_null_test(scope: TranslationScope, value: Expression, is_compound: bool) -> PythonExpression:
    """Return the condition that an assignment's arithmetic operand is not null.

    OpenSIPS skips an assignment that calculates with null.
    """
    while isinstance(value, BinaryOperation) and isinstance(value.left, BinaryOperation):
        value = value.left
    if scope.is_kamailio or not isinstance(value, BinaryOperation):
        return TRUE_LITERAL
    is_sum = value.operator == "+" and isinstance(script_constant_value(scope, value.right), int)
    if not isinstance(value.left, Variable) or not (is_sum or is_compound or value.operator in "-*/%&|^"):
        return TRUE_LITERAL
    left = scope.translate_value_expression(value.left)
    return negate_expression(build_is_null_condition(left)) if left.kind in NULLABLE_TYPES else TRUE_LITERAL


def emit_variable_assignment(scope: TranslationScope, target: str, code: PythonExpression) -> None:
    """Emit an assignment of `code` to the script variable named by `target`."""
    variable = parse_variable(target)
    assigner = (
        None
        if variable.subscript
        else scope.variable_assignment_translators.get(variable.variable_class)
        or _ASSIGNER_BY_VARIABLE_CLASS.get(variable.variable_class)
    )
    is_variable = target.startswith("$") and not variable.transformations
    if is_variable and variable.variable_class in SCRIPT_VARIABLE_CLASSES:
        emit_script_variable_assignment(scope, target, variable, code)
    elif is_variable and assigner:
        assigner(scope, variable, code)
    else:
        scope.emit_expression_as_statement(scope.report_unsupported(target, "it cannot be assigned in sipherd"))


def emit_lookup_and_assign_results(
    scope: TranslationScope, lookup_code: str, values_by_variable: dict[str, PythonExpression]
) -> PythonExpression:
    """Emit code for a script function that looks something up and fills output variables.

    The code is `found = <lookup_code>`, followed by the assignments in `values_by_variable` (script
    variable to value), which run only if the lookup succeeds. Return the expression `found`.
    """
    scope.emit_line(f"found = {lookup_code}")
    emit_conditional_assignments(scope, PythonExpression("found"), values_by_variable)
    return PythonExpression("found", BOOL_TYPE)


def emit_conditional_assignments(
    scope: TranslationScope, condition: PythonExpression, values_by_variable: dict[str, PythonExpression]
) -> None:
    """Emit assignments that run only if `condition` is true."""
    outer, scope.emitted_nodes = scope.emitted_nodes, []
    assigned = set(scope.current_function.assigned_variables)
    try:
        for target, code in values_by_variable.items():
            emit_variable_assignment(scope, target, code)
    finally:
        code_nodes = scope.emitted_nodes
        scope.emitted_nodes = outer
        scope.current_function.assigned_variables = assigned
    if code_nodes:
        scope.emitted_nodes.append(IfNode(condition, code_nodes, []))


def _assign_dialog_variable(scope: TranslationScope, variable: ParsedVariable, code: PythonExpression) -> None:
    if scope.is_kamailio and code.text.lstrip("-").isdigit():
        scope.add_report_note("Kamailio rejects a number for $dlg_var(); here it is stored")
    if re.search(r"(?:\.received|message_with_applied_changes\(request\))\.(?:body|text)\b", code.text):
        scope.add_report_note("a large body is not stored: a dialog's variables hold 4,096 bytes")
    name = as_str(translate_format_string(scope, variable.argument.strip('"')))
    # Kamailio scripts may set it long before dlg_manage(), even for requests that they reject.
    option = ", creates=False" if scope.is_kamailio else ""
    scope.emit_line(f"set_dialog_variable(request, {name.text}, {code.text}{option})")


_VariableAssigner = Callable[[TranslationScope, ParsedVariable, PythonExpression], None]
_ASSIGNER_BY_VARIABLE_CLASS: Final[dict[str, _VariableAssigner]] = {
    **dict.fromkeys(("sht", "shtex", "shv"), translate_shared_table_assignment),
    **dict.fromkeys(("dlg_var", "dlg_val"), _assign_dialog_variable),
}

"""Translation of record routing, flags, dialogs and accounting."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from workers.convert.functions.messages import build_initial_request_test
from workers.convert.language.arguments import (
    CallTranslator,
    argument_text,
    reject_call,
    text_argument,
    translate_argument,
)
from workers.convert.language.assignments import emit_variable_assignment
from workers.convert.language.flow_state import Fact
from workers.convert.language.matching import build_method_test
from workers.convert.language.scope import (
    BRANCH_ROUTE_CONTEXT,
    DEFAULT_ONREPLY_ROUTE_KEY,
    REPLY_ROUTE_CONTEXT,
    REQUEST_ROUTE_CONTEXT,
    SCRIPT_CDR_FIELDS_KEY,
    SCRIPT_CHECKS_PRELOADED_ROUTE_KEY,
    OperandNeedsStatementError,
    TranslationScope,
)
from workers.convert.language.variables import ParsedVariable, python_flag_name, translate_variable
from workers.convert.output.code import (
    BOOL_TYPE,
    COMPARISON_PRECEDENCE,
    FALSE_LITERAL,
    INT_TYPE,
    OR_PRECEDENCE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    concatenate,
    constant_number,
    logical_and,
    logical_or,
    negate_expression,
    quote_python_string,
)
from workers.convert.output.layout import CodeNodes, IfNode, SimpleStatementNode
from workers.convert.output.report import VERDICT_CONVERTED
from workers.convert.script.grammar import (
    BinaryOperation,
    Call,
    Literal,
    Variable,
    format_expression,
)
from workers.convert.tables.mappings import SEVERITY_MINOR, SEVERITY_RECORDS

_ROUTE_PARAMS_VARIABLE: Final = "$dlg_var(route_params)"


# -- Route and Record-Route -----------------------------------------------------------------------


def _convert_loose_route(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `loose_route()` into a test of the Route headers.

    It is true for an in-dialog request with this server's own Route, and for an initial request
    with a further Route.
    """
    if scope.may_have_fact(Fact.NEXT_HOP_SET):  # a further Route entry replaces the next hop
        scope.emit_guarded(
            PythonExpression("request.has_route", BOOL_TYPE), 'request.values["destination"] = None'
        )
    scope.add_facts(Fact.NEXT_HOP_FROM_LOOSE_ROUTE)
    if scope.flow_state.in_dialog:
        return PythonExpression("request.came_by_our_route", BOOL_TYPE)
    if scope.context == REQUEST_ROUTE_CONTEXT:
        scope.constants[SCRIPT_CHECKS_PRELOADED_ROUTE_KEY] = ""
        scope.write_variable("follows_route", TRUE_LITERAL)
        scope.add_facts(removed=[Fact.PRELOADED_ROUTE_UNCHECKED])
    if scope.flow_state.in_dialog is None:
        return PythonExpression(
            "request.came_by_our_route or request.has_route", BOOL_TYPE, OR_PRECEDENCE
        )
    return PythonExpression("request.has_route", BOOL_TYPE)


def _convert_record_route(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `record_route()`; with Kamailio's topoh or topos, it hides the topology."""
    if call.name != "record_route":
        text = f'{format_expression(call)}: set the advertised address with [listen] udp = ["a=b"]'
        scope.add_report_note(text)
    if not scope.hides_topology:
        scope.emit_line("request.record_route()")
    else:
        is_masked = scope.modparam("topoh.mask_callid") == "1"
        scope.emit_line(f"request.hide_topology({'call_id=True' * is_masked})")
    scope.add_facts(removed=[Fact.NOT_RECORD_ROUTED])
    return TRUE_LITERAL


def _convert_hide_topology(scope: TranslationScope, call: Call) -> PythonExpression:
    prefix = scope.modparam("topology_hiding.th_callid_prefix")
    call_id = quote_python_string(prefix) if prefix else "True"
    options = {"C": f"call_id={call_id}", "U": "keep_user=True", "D": "dialog_id_in_user=True"}
    arguments = [text for flag, text in options.items() if flag in argument_text(scope, call)]
    scope.emit_line(f"request.hide_topology({', '.join(arguments)})")
    scope.add_facts(removed=[Fact.NOT_RECORD_ROUTED])
    return TRUE_LITERAL


def _convert_add_path(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `add_path()`, and `mid_registrar_save()` if it forwards every REGISTER."""
    if call.name == "mid_registrar_save":
        if scope.context == REPLY_ROUTE_CONTEXT or scope.modparam("mid_registrar.mode") not in (
            "",
            "0",
        ):
            return reject_call(scope, call, "this mid-registrar feature is not supported")
        if scope.modparam("mid_registrar.insertion_mode") not in ("1", "path"):
            scope.add_report_note("the upstream registrar must support Path (RFC 3327)")
    scope.skip_statement("only a REGISTER needs a Path")
    scope.emit_guarded(build_method_test(scope, {"REGISTER"}), "request.add_path()")
    scope.add_facts(removed=[Fact.PATH_HEADER_NOT_ADDED])
    return TRUE_LITERAL


def _convert_route_parameter(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `add_rr_param()` and `check_route_param()` by means of a dialog variable."""
    if call.name == "check_route_param":
        if re.search(r"\b(?:lr|ftag|did|r2|transport)\b", argument_text(scope, call)):
            return reject_call(scope, call, "sipherd's Record-Route has other parameters")
        test = BinaryOperation("=~", Variable(_ROUTE_PARAMS_VARIABLE), call.arguments[0])
        is_in_dialog = negate_expression(build_initial_request_test(scope))
        return logical_and(is_in_dialog, scope.translate_as_condition(test))
    if "check_route_param" not in scope.script_text:
        scope.add_report_note(
            f"{format_expression(call)}: Record-Route stays unchanged", SEVERITY_MINOR
        )
    elif scope.flow_state.is_reachable_by_initial_invite:
        parts = [translate_variable(scope, _ROUTE_PARAMS_VARIABLE), text_argument(scope, call)]
        scope.emit_line(f'set_dialog_variable(request, "route_params", {concatenate(parts).text})')
    return scope.skip_statement("only the initial INVITE's Record-Route counts")


def _convert_is_direction(scope: TranslationScope, call: Call) -> PythonExpression:
    from_caller = PythonExpression("request.from_caller", BOOL_TYPE)
    is_downstream = argument_text(scope, call).lower() == "downstream"
    return from_caller if is_downstream else negate_expression(from_caller)


# -- flags ----------------------------------------------------------------------------------------


def _convert_flag(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `setflag(X)`, `isflagset(X)` and similar into a boolean variable."""
    profile, value = call.arguments[0], argument_text(scope, call)
    if not re.fullmatch(r"[\w.-]+", value):
        return reject_call(scope, call, "the flag must be a constant")
    kind = re.sub(r"^(?:reset|set|is)|set$", "", call.name)
    name = python_flag_name(profile.text if isinstance(profile, Literal) else value)
    # `#!define` can give one flag several names
    name = scope.python_name_by_script_name.setdefault(
        (kind, f"={value}"), scope.python_name_by_script_name.get((kind, name), name)
    )
    is_nat = kind == "bflag" and value == scope.modparam("usrloc.nat_bflag")
    if call.name.startswith("is"):
        return _read_flag(scope, call, name, is_nat)
    if call.name == "setflag" and value == scope.modparam("dialog.dlg_flag"):
        scope.emit_side_effects(_build_create_dialog_code(scope, ""))
    if call.name == "setbflag" and not is_nat and "REGISTER" in scope.flow_state.methods:
        scope.get_variable_usage(f"registered {name}").value_types.add(BOOL_TYPE)
    if (
        kind == "bflag"
        and scope.context == BRANCH_ROUTE_CONTEXT
        and scope.may_have_fact(Fact.MULTIPLE_BRANCHES)
    ):
        scope.get_variable_usage(f"per branch {name}").value_types.add(BOOL_TYPE)
    scope.write_variable(name, TRUE_LITERAL if call.name.startswith("set") else FALSE_LITERAL)
    if is_nat:
        return scope.skip_statement("sipherd's own NAT detection marks the contacts that it stores")
    return scope.skip_statement("no converted statement tests this flag")


def _read_flag(scope: TranslationScope, call: Call, name: str, is_nat: bool) -> PythonExpression:
    flag, has_contact = scope.read_variable(name), scope.may_have_fact(Fact.NEXT_HOP_SET)
    if has_contact and scope.is_variable_assigned(f"registered {name}"):
        scope.add_report_note(f"{format_expression(call)}: a binding stores no such flag")
    if scope.is_variable_assigned(f"per branch {name}"):
        scope.add_report_note(f"{format_expression(call)}: parallel branches share the flag")
    if (
        scope.current_function.name == DEFAULT_ONREPLY_ROUTE_KEY
        and name not in scope.current_function.assigned_variables
    ):
        scope.add_report_note(f"{name}: the original hides the request's flags here")
    if is_nat and has_contact:
        text = "for a registered contact, sipherd's NAT detection replaces the stored flag"
        text += ", and does not count a private address that is also the source address"
        scope.add_report_note(f"{format_expression(call)}: {text}", SEVERITY_MINOR)
        return logical_or(flag, PythonExpression("is_nat_contact(request)", BOOL_TYPE))
    return flag


# -- dialogs --------------------------------------------------------------------------------------


def _build_create_dialog_code(scope: TranslationScope, flags: str) -> PythonExpression:
    """Return the code that tracks the call if the request is an initial INVITE."""
    if not scope.flow_state.is_reachable_by_initial_invite:
        return scope.skip_statement("only an initial INVITE creates a dialog")
    scope.add_facts(Fact.DIALOG_TRACKED)
    if scope.modparam("dialog.send_bye") == "1":
        flags += "B"
    is_other = logical_or(
        negate_expression(build_method_test(scope, {"INVITE"})),
        negate_expression(build_initial_request_test(scope)),
    )
    text = f"create_dialog(request{flags and ', ' + quote_python_string(flags)})"
    return logical_or(is_other, PythonExpression(text, BOOL_TYPE))


def _convert_create_dialog(scope: TranslationScope, call: Call) -> PythonExpression:
    flags = argument_text(scope, call)
    if flags.startswith("ka-") and not all(
        scope.is_modparam_enabled(f"dialog.ka_{each}") for each in ("timer", "interval")
    ):
        return scope.skip_statement(
            "without ka_timer and ka_interval, Kamailio sends no keepalives"
        )
    flags = {"ka-src": "P", "ka-dst": "p"}.get(flags) or re.sub("[^BPpRrE]", "", flags)
    return _build_create_dialog_code(
        scope, "" if "-" in argument_text(scope, call) and len(flags) > 1 else flags
    )


def _convert_dialog_timeout(scope: TranslationScope, call: Call) -> PythonExpression:
    _assign_dialog_timeout(scope, None, translate_argument(scope, call.arguments[0]))
    return TRUE_LITERAL


def _assign_dialog_timeout(scope: TranslationScope, _: object, code: PythonExpression) -> None:
    scope.emit_line(f"set_dialog_timeout(request, {as_int(code).text})")


def _assign_dialog_context(
    scope: TranslationScope, variable: ParsedVariable, code: PythonExpression
) -> None:
    if variable.argument == "timeout":
        _assign_dialog_timeout(scope, variable, code)
    elif variable.argument == "timeout_bye" and constant_number(as_int(code)):
        scope.emit_side_effects(_build_create_dialog_code(scope, "B"))
    else:
        scope.add_report_note(f"$dlg_ctx({variable.argument}) is not converted")


def _convert_profile(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `set_dlg_profile("caller", "$fU")` and the other functions for profiles."""
    name = quote_python_string(argument_text(scope, call).partition("/")[0])
    is_size = call.name == "get_profile_size"
    has_value = len(call.arguments) > 1 + is_size and argument_text(scope, call, 1)
    arguments = f"{name}, {text_argument(scope, call, 1).text}" if has_value else name
    if is_size:
        size = PythonExpression(f"request.profile_size({arguments})", INT_TYPE)
        emit_variable_assignment(scope, argument_text(scope, call, len(call.arguments) - 1), size)
        return TRUE_LITERAL
    if call.name == "is_in_profile":
        profiles = 'getattr(request.dialog, "profiles", ())'
        text = f"({arguments}) in {profiles}" if has_value else f"{name} in dict({profiles})"
        return PythonExpression(text, BOOL_TYPE, COMPARISON_PRECEDENCE)
    verb = "join" if call.name == "set_dlg_profile" else "leave"
    scope.add_facts(Fact.DIALOG_TRACKED)
    return PythonExpression(f"request.{verb}_profile({arguments})", BOOL_TYPE)


# -- accounting -----------------------------------------------------------------------------------


def _convert_accounting(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `do_accounting("db", "cdr")` into the settings for CDRs."""
    scope.constants["[dialog] cdr_file"] = '"calls.jsonl"'
    if "db" in argument_text(scope, call):
        scope.constants["[dialog] cdr_tables"] = "true"
    scope.report.record_verdict(
        scope.statement_first_line,
        scope.statement_first_line,
        VERDICT_CONVERTED,
        "[dialog]: every call gets a CDR",
    )
    if scope.flow_state.methods.isdisjoint(("INVITE", "BYE")):
        scope.add_report_note(f"{format_expression(call)}: only calls get CDRs", SEVERITY_RECORDS)
    return TRUE_LITERAL


def _assign_cdr_field(
    scope: TranslationScope, variable: ParsedVariable, code: PythonExpression
) -> None:
    """Translate `$acc_extra(name) = value` into a dialog variable, which the CDR can include."""
    name = scope.constants.get(f"acc_extra {variable.argument}", variable.argument)
    emit_variable_assignment(scope, f"$dlg_var({name})", as_str(code))


def emit_cdr_fields(scope: TranslationScope) -> None:
    """Emit code that stores the acc module's extra CDR fields in the dialog before the INVITE is
    relayed.
    """
    if (
        SCRIPT_CDR_FIELDS_KEY not in scope.constants
        or not scope.flow_state.is_reachable_by_initial_invite
    ):
        return
    lines: CodeNodes = []
    for name, variable in dict(
        re.findall(r"(\w+)=(\S+)", scope.constants[SCRIPT_CDR_FIELDS_KEY])
    ).items():
        value = translate_variable(scope, variable)
        lines.append(SimpleStatementNode(f'set_dialog_variable(request, "{name}", {value.text})'))
    is_call = logical_and(build_method_test(scope, {"INVITE"}), build_initial_request_test(scope))
    if scope.short_circuit_operand_depth:
        raise OperandNeedsStatementError
    scope.emitted_nodes += [IfNode(is_call, lines, [])] if is_call != TRUE_LITERAL else lines


HANDLERS: Final[dict[str, CallTranslator]] = {
    "loose_route": _convert_loose_route,
    "record_route": _convert_record_route,
    "hide_topology": _convert_hide_topology,
    "add_path": _convert_add_path,
    "route_parameter": _convert_route_parameter,
    "is_direction": _convert_is_direction,
    "flag": _convert_flag,
    "create_dialog": _convert_create_dialog,
    "dialog_timeout": _convert_dialog_timeout,
    "profile": _convert_profile,
    "accounting": _convert_accounting,
}
VARIABLE_ASSIGNERS: Final[dict[str, Callable[..., None]]] = {
    "DLG_timeout": _assign_dialog_timeout,
    "dlg_ctx": _assign_dialog_context,
    "acc_extra": _assign_cdr_field,
}

"""Translation of record routing, flags, dialogs and accounting."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import reduce
from typing import Final

from sipherd.converter.functions.messages import (
    build_initial_invite_condition,
    build_null_check_for_arguments,
    build_out_of_dialog_condition,
    record_script_property,
)
from sipherd.converter.language.arguments import (
    ScriptFunctionTranslator,
    argument_text,
    reject_script_function_call,
    translate_argument,
    translate_argument_to_str,
)
from sipherd.converter.language.assignments import emit_variable_assignment
from sipherd.converter.language.flow_state import DataFlowFact
from sipherd.converter.language.matching import build_method_test
from sipherd.converter.language.scope import (
    DEFAULT_ONREPLY_ROUTE_KEY,
    ROUTING_PHASE_BRANCH,
    ROUTING_PHASE_FAILURE,
    ROUTING_PHASE_REPLY,
    ROUTING_PHASE_REQUEST,
    SCRIPT_PROPERTY_CHECKS_PRELOADED_ROUTE,
    SCRIPT_PROPERTY_EXTRA_CDR_FIELDS,
    SCRIPT_PROPERTY_SENDS_BYE_AT_TIMEOUT,
    CannotInlineOperandError,
    TranslationScope,
)
from sipherd.converter.language.variables import python_flag_name, translate_interpolated_string, translate_variable
from sipherd.converter.output.code import (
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
    int_literal_value,
    logical_and,
    logical_or,
    negate_expression,
    quote_python_string,
)
from sipherd.converter.output.layout import CodeNodes, IfNode, SimpleStatementNode
from sipherd.converter.output.report import VERDICT_CONVERTED
from sipherd.converter.script.grammar import BinaryOperation, FunctionCall, Literal, Variable, format_expression
from sipherd.converter.script.variable_syntax import ParsedVariable, parse_variable
from sipherd.converter.tables.mappings import SEVERITY_MINOR, SEVERITY_RECORD_KEEPING, SEVERITY_ROUTING

_ROUTE_PARAMS_VARIABLE: Final = "$dlg_var(route_params)"
_REQUEST_AND_BRANCH_ROUTE_CONTEXTS: Final = (ROUTING_PHASE_REQUEST, ROUTING_PHASE_BRANCH)
_STATE_BRANCH_FLAG_SET_PREFIX: Final = "branch flag "
_SCRIPT_HIDES_SUBSCRIBE_TOPOLOGY: Final = "the script hides the topology of subscriptions"
_SCRIPT_RECORD_ROUTES_WITHOUT_DIALOG: Final = "the script record-routes calls without a dialog"
_SCRIPT_RECORD_ROUTES_CALLS: Final = "the script record-routes calls or hides their topology"
_BRANCH_RECORD_ROUTES_KEY: Final = "a branch route calls record_route()"
_HAS_DIALOG_EXPRESSION: Final = PythonExpression("request.dialog is not None", BOOL_TYPE, COMPARISON_PRECEDENCE)
_STATE_ACCOUNTING_ENABLED: Final = "the script accounts for the request"
_ACC_FLAG_VARIABLE: Final = "is_accounted"
_SCRIPT_SELECTS_CALLS_FOR_ACC: Final = "the script selects calls for the table acc before it relays them"
_SCRIPT_SELECTS_FOR_ACC_LATE: Final = "a branch or reply route selects calls for the table acc"
_SCRIPT_STARTS_CDRS: Final = "do_accounting() has the flag cdr for an initial INVITE"
_STATE_DIALOG_WITHOUT_BYE: Final = "create_dialog() has run, but not with the flag B"
_SCRIPT_RELAYS_WITHOUT_BYE: Final = "a call may be relayed without BYEs at its timeout"
_STATE_AFTER_DLG_MANAGE: Final = "dlg_manage() has created the dialog"
_STATE_PROFILE_SET_BEFORE_DIALOG: Final = "set_dlg_profile() has run before the dialog exists"
_LONGEST_USUAL_CALL_S: Final = 6 * 3600


# -- Route and Record-Route -----------------------------------------------------------------------


def _convert_loose_route(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `loose_route()` into a test of the Route headers.

    It is true for an in-dialog request with this server's own Route, and for an initial request
    with a further Route.
    """
    if scope.may_data_flow_fact_hold(DataFlowFact.NEXT_HOP_SET):  # a further Route entry replaces the next hop
        scope.emit_conditional_line(
            PythonExpression("request.has_route", BOOL_TYPE), 'request.values["destination"] = None'
        )
    if scope.may_data_flow_fact_hold(DataFlowFact.ROUTE_HEADERS_REMOVED):
        scope.add_report_note("the original follows a Route even after remove_hf(); sipherd does not")
    scope.update_data_flow_facts(DataFlowFact.NEXT_HOP_FROM_LOOSE_ROUTE)
    if scope.flow_state.in_dialog:
        return PythonExpression("request.came_by_our_route", BOOL_TYPE)
    if scope.routing_phase == ROUTING_PHASE_REQUEST:
        scope.constants[SCRIPT_PROPERTY_CHECKS_PRELOADED_ROUTE] = ""
        scope.write_variable("follows_route", TRUE_LITERAL)
        scope.update_data_flow_facts(removed=[DataFlowFact.PRELOADED_ROUTE_UNCHECKED])
    if scope.flow_state.in_dialog is None:
        return PythonExpression("request.came_by_our_route or request.has_route", BOOL_TYPE, OR_PRECEDENCE)
    return PythonExpression("request.has_route", BOOL_TYPE)


def _convert_record_route(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `record_route()`; with Kamailio's topoh or topos, it hides the topology."""
    if call.name != "record_route":
        _convert_advertised_address(scope, call)
    if parameters := re.sub(r"^[^;]*|;(?:lr|r2|transport)\b[^;]*", "", argument_text(scope, call)):
        _add_route_parameters(scope, parameters)
    if scope.flow_state.is_reachable_by_initial_invite and not scope.script.find_function_calls("create_dialog"):
        record_script_property(scope, _SCRIPT_RECORD_ROUTES_WITHOUT_DIALOG)
    if scope.routing_phase == ROUTING_PHASE_BRANCH:
        record_script_property(scope, _BRANCH_RECORD_ROUTES_KEY)
    if scope.flow_state.is_reachable_by_initial_invite:
        record_script_property(scope, _SCRIPT_RECORD_ROUTES_CALLS)
    if not scope.hides_topology:
        scope.emit_line("request.record_route()")
    else:
        is_masked = scope.modparam("topoh.mask_callid") == "1"
        scope.emit_line(f"request.hide_topology({'call_id=True' * is_masked})")
    scope.update_data_flow_facts(removed=[DataFlowFact.NOT_RECORD_ROUTED])
    return TRUE_LITERAL


def _convert_advertised_address(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Handle a script function that sets the address in Via or Record-Route. No code is generated.
    Unless the listeners already advertise that address, the conversion report asks for it to be
    added to `[listen]`.
    """
    texts = (argument_text(scope, call, at) for at in range(len(call.arguments)))
    given = {text.partition(";")[0].removesuffix(":$Rp") for text in texts}
    listeners = scope.constants.get("advertised addresses", "").split()
    forms = [{item, *item.rsplit(":", 1)} for item in listeners if not item.startswith("127.")]
    if not given <= set().union(*forms) or not all(given & item for item in forms):
        text = 'advertise this address in [listen], as in udp = ["10.0.0.1:5060=192.0.2.1:5060"]'
        scope.add_report_note(f"{format_expression(call)}: {text}")
    return scope.skip_statement("the listeners advertise this address")


def _convert_hide_topology(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    prefix = scope.modparam("topology_hiding.th_callid_prefix")
    call_id = quote_python_string(prefix) if prefix else "True"
    options = {"C": f"call_id={call_id}", "U": "keep_user=True", "D": "dialog_id_in_user=True"}
    arguments = [text for flag, text in options.items() if flag in argument_text(scope, call)]
    scope.emit_line(f"request.hide_topology({', '.join(arguments)})")
    scope.update_data_flow_facts(removed=[DataFlowFact.NOT_RECORD_ROUTED])
    record_script_property(scope, _SCRIPT_RECORD_ROUTES_CALLS)
    if "REGISTER" in scope.flow_state.possible_sip_methods:
        severity = SEVERITY_MINOR if scope.script.find_function_calls("save") else SEVERITY_ROUTING
        scope.add_report_note("a relayed REGISTER keeps its Via and Contact", severity)
    edits = scope.script.calls_matching(r"(?:append|insert|subst)_hf|subst|replace(?:_all)?")
    if any(re.search(r"(?im)^\W*Contact(?![\w-])", edit.argument_text()) for edit in edits):
        scope.add_report_note("the hidden Contact replaces the one that the script writes")
    if scope.flow_state.possible_sip_methods & {"SUBSCRIBE", "REFER"}:
        record_script_property(scope, _SCRIPT_HIDES_SUBSCRIBE_TOPOLOGY)
    return TRUE_LITERAL


def _convert_topology_hiding_match(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `topology_hiding_match()`, which tests whether a request belongs to a dialog with
    topology hiding. The translation is also true for tracked calls without topology hiding.

    A policy cannot tell a hidden dialog from a record-routed one, but only calls are tracked.
    """
    is_ours = PythonExpression("request.came_by_our_route", BOOL_TYPE)
    if not scope.script.calls_matching("record_route.*"):
        return is_ours
    hides_subscriptions = scope.is_variable_assigned(_SCRIPT_HIDES_SUBSCRIBE_TOPOLOGY)
    if hides_subscriptions or scope.is_variable_assigned(_SCRIPT_RECORD_ROUTES_WITHOUT_DIALOG):
        severity = SEVERITY_MINOR if scope.script.find_function_calls("loose_route") else SEVERITY_ROUTING
        scope.add_report_note("this is also true for record-routed dialogs", severity)
    return is_ours if hides_subscriptions else logical_and(is_ours, _HAS_DIALOG_EXPRESSION)


def _convert_add_path(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `add_path()` or `mid_registrar_save()` into code that adds a Path header."""
    options = _translate_mid_registrar_mode(scope, call) if call.name == "mid_registrar_save" else ""
    if options is None:
        return reject_script_function_call(scope, call, "this mid-registrar feature is not supported")
    scope.skip_statement("only a REGISTER needs a Path")
    scope.emit_conditional_line(build_method_test(scope, {"REGISTER"}), f"request.add_path({options})")
    scope.update_data_flow_facts(removed=[DataFlowFact.PATH_HEADER_NOT_ADDED])
    return TRUE_LITERAL


def _translate_mid_registrar_mode(scope: TranslationScope, call: FunctionCall) -> str | None:
    """Return the arguments of `add_path()` for `mid_registrar_save(table, flags, aor, outgoing_expires)`, or None.

    Mode 0 forwards every REGISTER, mode 1 throttles each contact, and mode 2 registers one contact per user.
    """
    mode = scope.modparam("mid_registrar.mode") or "0"
    expires = argument_text(scope, call, 3) or scope.modparam("mid_registrar.outgoing_expires") or "600"
    is_supported = mode == "0" or (mode in ("1", "2") and expires.isdecimal() and int(expires) > 0)
    if scope.routing_phase == ROUTING_PHASE_REPLY or not is_supported:
        return None
    options = []
    if mode != "0":
        options.append(f"expires={int(expires)}")
        scope.add_report_note("only relay_to() responds to refreshes itself: make the registrar a gateway set")
    if mode == "2":
        options.append('contact="user"')
    elif scope.modparam("mid_registrar.insertion_mode") not in ("1", "path"):
        options.append('contact="device"')
    return ", ".join(options)


def _convert_route_parameter(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `add_rr_param()` and `check_route_param()` by means of a dialog variable."""
    if call.name == "check_route_param":
        if re.search(r"\b(?:lr|ftag|did|r2|transport)\b", argument_text(scope, call)):
            return reject_script_function_call(scope, call, "sipherd's Record-Route has other parameters")
        test = BinaryOperation("=~", Variable(_ROUTE_PARAMS_VARIABLE), call.arguments[0])
        is_in_dialog = negate_expression(build_out_of_dialog_condition(scope))
        return logical_and(is_in_dialog, scope.translate_as_condition(test))
    _add_route_parameters(scope, argument_text(scope, call))
    return scope.skip_statement("only the initial INVITE's Record-Route counts")


def _add_route_parameters(scope: TranslationScope, text: str) -> None:
    if re.search(r"\b(?:transport|maddr)=", text):
        scope.add_report_note("Record-Route names the listener and transport that the request uses")
    elif not scope.script.find_function_calls("check_route_param"):
        scope.add_report_note("Record-Route does not get these parameters", SEVERITY_MINOR)
    elif scope.flow_state.is_reachable_by_initial_invite:
        parts = [translate_variable(scope, _ROUTE_PARAMS_VARIABLE), translate_interpolated_string(scope, text)]
        scope.emit_line(f'set_dialog_variable(request, "route_params", {concatenate(parts).text})')


def _convert_is_direction_function(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    from_caller = PythonExpression("request.from_caller", BOOL_TYPE)
    is_downstream = argument_text(scope, call).lower() == "downstream"
    return from_caller if is_downstream else negate_expression(from_caller)


# -- flags ----------------------------------------------------------------------------------------


def _convert_script_flag_function(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `setflag(X)`, `isflagset(X)` and similar into a boolean variable."""
    argument, value = call.arguments[0], argument_text(scope, call)
    if not re.fullmatch(r"[\w.-]+", value):
        return reject_script_function_call(scope, call, "the flag must be a constant")
    kind = re.sub(r"^(?:reset|set|is)|set$", "", call.name)
    name = _flag_name(scope, kind, argument.text if isinstance(argument, Literal) else value, value)
    is_nat = kind == "bflag" and value == scope.modparam("usrloc.nat_bflag")
    if is_nat:
        record_script_property(scope, f"NAT flag {name}")
    if call.name.startswith("is"):
        return _translate_isflagset(scope, call, name, is_nat)
    if call.name == "setflag" and value == scope.modparam("dialog.dlg_flag"):
        _create_dialog(scope, "")
    if call.name == "setflag" and value in map(scope.modparam, ("acc.log_flag", "acc.db_flag")):
        _mark_request_as_accounted(scope, call)
    if kind == "flag" and value == scope.modparam("acc.db_flag"):
        _set_acc_flag(scope, call.name == "setflag")
    if kind == "bflag" and scope.routing_phase == ROUTING_PHASE_BRANCH:
        if scope.may_data_flow_fact_hold(DataFlowFact.MULTIPLE_BRANCHES):
            record_script_property(scope, f"per branch {name}")
    elif call.name == "setbflag" and "REGISTER" in scope.flow_state.possible_sip_methods:
        scope.update_data_flow_facts(_STATE_BRANCH_FLAG_SET_PREFIX + name)
    if call.name == "setbflag" and scope.flow_state.possible_sip_methods != {"REGISTER"}:
        record_script_property(scope, f"{scope.routing_phase} {name}")
    if call.name == "resetbflag" and scope.may_data_flow_fact_hold(DataFlowFact.NEXT_HOP_SET):
        record_script_property(scope, f"reset {name}")
    scope.write_variable(name, TRUE_LITERAL if call.name.startswith("set") else FALSE_LITERAL)
    kinds = ("log", "db", "cdr", "log_missed", "db_missed", "failed_transaction")
    if kind == "flag" and value in (scope.modparam(f"acc.{each}_flag") for each in kinds):
        return scope.skip_statement("every tracked call gets a CDR, whatever this flag says")
    return scope.skip_statement("no converted statement tests this flag")


def _flag_name(scope: TranslationScope, kind: str, text: str, value: str) -> str:
    """Return the Python variable name for a script flag, written as `text` in the script. Several
    `#!define` names for the same flag `value` all get the same variable.
    """
    names = scope.python_name_by_script_name
    if (kind, f"={value}") not in names:
        name = names.get((kind, python_flag_name(text)), python_flag_name(text))
        while name in (taken for (_, key), taken in names.items() if key.startswith("=")):
            name += "_"  # the flags differ only in case or punctuation
        names[kind, f"={value}"] = name
    return names[kind, f"={value}"]


def _translate_isflagset(scope: TranslationScope, call: FunctionCall, name: str, is_nat: bool) -> PythonExpression:
    """Return the Python expression that tests the script's flag `name`. If `lookup()` may have run,
    it also tests the branch flag stored with the registered contact.
    """
    flag, function = scope.generate_variable_read_code(name), scope.current_function
    if scope.is_variable_assigned(f"per branch {name}"):
        scope.add_report_note(f"{format_expression(call)}: parallel branches share the flag")
    is_default = function.name == DEFAULT_ONREPLY_ROUTE_KEY
    if scope.may_read_value_set_in_other_route_type(name, is_avp=False) or (
        is_default and name not in function.assigned_variables
    ):
        why = "the original hides the request's flags from the default reply route, and vice versa"
        scope.add_report_note(f"{name}: {why}")
    is_cleared = scope.routing_phase == ROUTING_PHASE_FAILURE and not scope.is_kamailio
    if is_cleared and any(scope.is_variable_assigned(f"{at} {name}") for at in _REQUEST_AND_BRANCH_ROUTE_CONTEXTS):
        scope.add_report_note(f"{name}: OpenSIPS 3.6 clears branch flags for the failure route")
    if (
        not scope.is_kamailio
        and scope.routing_phase in (ROUTING_PHASE_BRANCH, ROUTING_PHASE_REPLY)
        and name not in function.assigned_variables
        and scope.is_variable_assigned(f"{ROUTING_PHASE_BRANCH} {name}")
        and any(kind == "failure_route" for kind, _ in scope.route_blocks)
    ):
        scope.add_report_note(f"{name}: a failover branch inherits this flag, unlike in OpenSIPS")
    if not scope.may_data_flow_fact_hold(DataFlowFact.NEXT_HOP_SET):
        return flag
    target = ", reply.target" * (scope.routing_phase == ROUTING_PHASE_REPLY)
    tests = [f"is_contact_behind_nat(request{target})"] * is_nat  # also for bindings from the old server
    if scope.is_variable_assigned(f"saved {name}"):
        record_script_property(scope, f"looked up {name}")
        scope.constants["[tables.branch_flags] capacity"] = "100_000"
        tests.append(f'has_stored_branch_flag(request, "{name}"{target})')
    if tests and scope.is_variable_assigned(f"reset {name}"):
        scope.add_report_note(f"{format_expression(call)}: a binding's flag cannot be reset")
    return reduce(logical_or, (PythonExpression(test, BOOL_TYPE) for test in tests), flag)


def build_registrar_save_call(scope: TranslationScope) -> PythonExpression:
    """Return the code for `save()`, which also stores the branch flags that the script tests."""
    arguments, helper = "", "save_binding_with_nat_flag"
    for fact in scope.flow_state.facts_with_prefix(_STATE_BRANCH_FLAG_SET_PREFIX):
        name = fact.removeprefix(_STATE_BRANCH_FLAG_SET_PREFIX)
        record_script_property(scope, f"saved {name}")
        if scope.is_variable_assigned(f"looked up {name}"):
            arguments += f", {name}={scope.generate_variable_read_code(name).text}"
            if not scope.is_variable_assigned(f"NAT flag {name}"):
                helper = "save_binding_with_flags"
    text = f"{helper}(request{arguments})" if arguments else "request.save()"
    return PythonExpression(text, BOOL_TYPE)


# -- dialogs --------------------------------------------------------------------------------------


def _build_conditional_function_call(
    scope: TranslationScope, test: PythonExpression, text: str, call: FunctionCall | None
) -> PythonExpression:
    """Return the code `test and text`, or emit it as an `if` if the script ignores the result."""
    if call and call is not scope.current_call_if_result_unused:
        return logical_and(test, PythonExpression(text, BOOL_TYPE))
    scope.emit_conditional_line(test, text)
    return TRUE_LITERAL


def _create_dialog(scope: TranslationScope, flags: str, call: FunctionCall | None = None) -> PythonExpression:
    """Generate the code that starts dialog tracking for the call. The returned expression is false
    for any request other than an initial INVITE.
    """
    if not scope.flow_state.is_reachable_by_initial_invite:
        scope.skip_statement("only an initial INVITE creates a dialog")
        return FALSE_LITERAL
    scope.update_data_flow_facts(DataFlowFact.DIALOG_TRACKED)
    flags += "B" * scope.is_modparam_enabled("dialog.send_bye")
    seconds, avp = scope.modparam("dialog.default_timeout"), scope.modparam("dialog.timeout_avp")
    is_short = seconds.isdecimal() and int(seconds) < _LONGEST_USUAL_CALL_S
    _report_bye_at_dialog_timeout(scope, is_short or bool(avp and _may_be_set(scope, avp)))
    text = f"create_dialog(request{flags and ', ' + quote_python_string(flags)})"
    return _build_conditional_function_call(scope, build_initial_invite_condition(scope), text, call)


def _may_be_set(scope: TranslationScope, avp: str) -> bool:
    """Return True if the script assigns to an AVP, or uses it otherwise, as for a query result."""
    name = parse_variable(avp).argument.removeprefix("s:")
    reads = scope.script.find_variable_reads("avp", include_log_statements=False)
    return bool(scope.script.assignments_to(avp)) or any(read.argument == name for read in reads)


def _report_bye_at_dialog_timeout(scope: TranslationScope, is_chosen: bool) -> None:
    """Note in the conversion report that sipherd sends BYE at the dialog timeout, whereas the
    original script did not. The note is added only if `is_chosen` is True, which means that the
    script sets its own timeout.
    """
    sends_bye = any("B" in call.argument_text() for call in scope.script.find_function_calls("create_dialog"))
    sends_bye &= not scope.is_variable_assigned(_SCRIPT_RELAYS_WITHOUT_BYE)
    values = [each.text for each in scope.script.assignments_to("$dlg_ctx(timeout_bye)")]
    if sends_bye or scope.is_modparam_enabled("dialog.send_bye") or (values and "0" not in values):
        scope.constants[SCRIPT_PROPERTY_SENDS_BYE_AT_TIMEOUT] = ""
        return
    scope.constants.pop(SCRIPT_PROPERTY_SENDS_BYE_AT_TIMEOUT, None)  # from an earlier pass
    if is_chosen:
        scope.add_report_note("sipherd hangs up at the dialog timeout, but the original did not")


def _convert_create_dialog(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    flags = argument_text(scope, call)
    if call.name == "dlg_set_property":
        if not all(scope.is_modparam_enabled(f"dialog.ka_{end}") for end in ("timer", "interval")):
            return scope.skip_statement("keepalives need ka_timer and ka_interval")
        flags = {"ka-src": "P", "ka-dst": "p"}.get(flags, "")
    if "B" in flags:  # OpenSIPS adds the flags to an existing dialog
        scope.update_data_flow_facts(_STATE_AFTER_DLG_MANAGE, removed=[_STATE_DIALOG_WITHOUT_BYE])
    else:
        scope.update_data_flow_facts(_STATE_AFTER_DLG_MANAGE, _STATE_DIALOG_WITHOUT_BYE)
    created = _create_dialog(scope, flags if re.fullmatch("[BPpRrE]+", flags) else "", call)
    is_in_dialog = negate_expression(build_out_of_dialog_condition(scope))
    is_known = scope.is_kamailio and call is not scope.current_call_if_result_unused
    return logical_or(is_in_dialog, created) if is_known else created


def _convert_fix_route(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    scope.emit_line("request.fix_route()")
    return TRUE_LITERAL


def _convert_dialog_timeout(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    _assign_dialog_timeout(scope, None, translate_argument(scope, call.arguments[0]))
    return TRUE_LITERAL


def _assign_dialog_timeout(scope: TranslationScope, _: object, code: PythonExpression) -> None:
    _report_bye_at_dialog_timeout(scope, True)
    seconds = code.text if code.kind == INT_TYPE else f"to_int({code.text})"
    scope.emit_line(f"set_dialog_timeout(request, {seconds})")


def _assign_dialog_context(scope: TranslationScope, variable: ParsedVariable, code: PythonExpression) -> None:
    if variable.argument == "timeout":
        _assign_dialog_timeout(scope, variable, code)
        scope.add_report_note("Kamailio 5.6 does not apply this timeout, but sipherd does")
    elif variable.argument == "timeout_bye" and int_literal_value(as_int(code)):
        _create_dialog(scope, "B")
    else:
        scope.add_report_note(f"$dlg_ctx({variable.argument}) is not converted")


def _convert_dialog_profile_function(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `set_dlg_profile("caller", "$fU")` and the other functions for profiles."""
    name = quote_python_string(argument_text(scope, call).partition("/")[0])
    is_size = call.name == "get_profile_size"
    has_value = len(call.arguments) > 1 + is_size and argument_text(scope, call, 1)
    arguments = name
    if has_value:  # an empty value would stand for all values
        value = translate_argument_to_str(scope, call, 1).text
        arguments += f", {value}" + ' or "<null>"' * has_value.startswith("$")
    if is_size:
        if scope.is_kamailio and scope.may_data_flow_fact_hold(_STATE_PROFILE_SET_BEFORE_DIALOG):
            scope.add_report_note("the size includes this call, which Kamailio counted later")
        size = PythonExpression(f"request.profile_size({arguments})", INT_TYPE)
        emit_variable_assignment(scope, argument_text(scope, call, len(call.arguments) - 1), size)
        return TRUE_LITERAL
    if call.name == "is_in_profile":
        profiles = 'getattr(request.dialog, "profiles", ())'
        text = f"({arguments}) in {profiles}" if has_value else f"{name} in dict({profiles})"
        return PythonExpression(text, BOOL_TYPE, COMPARISON_PRECEDENCE)
    if call.name == "unset_dlg_profile":
        if scope.is_kamailio and scope.routing_phase == ROUTING_PHASE_REQUEST:
            scope.skip_statement("Kamailio ignores this function in a request route")
            return FALSE_LITERAL
        return PythonExpression(f"request.leave_profile({arguments})", BOOL_TYPE)
    is_pending = not scope.may_data_flow_fact_hold(_STATE_AFTER_DLG_MANAGE)
    scope.update_data_flow_facts(DataFlowFact.DIALOG_TRACKED, *[_STATE_PROFILE_SET_BEFORE_DIALOG] * is_pending)
    is_call = logical_or(build_initial_invite_condition(scope), _HAS_DIALOG_EXPRESSION)
    test = logical_and(is_call, build_null_check_for_arguments(scope, call))
    return _build_conditional_function_call(scope, test, f"request.join_profile({arguments})", call)


# -- accounting -----------------------------------------------------------------------------------


def _convert_accounting(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `do_accounting("db", "cdr")` into the settings for CDRs."""
    scope.constants["[dialog] cdr_file"] = '"calls.jsonl"'
    if "cdr" in argument_text(scope, call, 1) and scope.flow_state.is_reachable_by_initial_invite:
        record_script_property(scope, _SCRIPT_STARTS_CDRS)
    if "db" in argument_text(scope, call):
        scope.constants["[dialog] cdr_tables"] = "true"
        _set_acc_flag(scope, True)
    scope.report.record_verdict(
        scope.statement_first_line, scope.statement_first_line, VERDICT_CONVERTED, "[dialog]: every call gets a CDR"
    )
    _mark_request_as_accounted(scope, call)
    return TRUE_LITERAL


def _set_acc_flag(scope: TranslationScope, is_set: bool) -> None:
    """Emit the assignment that decides whether a call gets a row in the table `acc`."""
    if not scope.flow_state.is_reachable_by_initial_invite:
        return
    if scope.routing_phase in (ROUTING_PHASE_BRANCH, ROUTING_PHASE_REPLY):
        record_script_property(scope, _SCRIPT_SELECTS_FOR_ACC_LATE)
        scope.add_report_note(
            "the accounting flag changes after the relay, so every call gets a row in acc", SEVERITY_RECORD_KEEPING
        )
    else:
        record_script_property(scope, _SCRIPT_SELECTS_CALLS_FOR_ACC)
        scope.write_variable(_ACC_FLAG_VARIABLE, TRUE_LITERAL if is_set else FALSE_LITERAL)


def _mark_request_as_accounted(scope: TranslationScope, call: FunctionCall) -> None:
    scope.update_data_flow_facts(_STATE_ACCOUNTING_ENABLED)
    if scope.flow_state.possible_sip_methods.isdisjoint(("INVITE", "BYE")):
        scope.add_report_note(f"{format_expression(call)}: only calls get CDRs", SEVERITY_RECORD_KEEPING)


def _assign_cdr_field(scope: TranslationScope, variable: ParsedVariable, code: PythonExpression) -> None:
    """Translate `$acc_extra(name) = value` into a dialog variable, which the CDR can include.

    With the flag "cdr", an in-dialog request changes the call's record in OpenSIPS too. Otherwise
    it has a record of its own, so it must not overwrite the INVITE's value.
    """
    name = scope.constants.get(f"acc_extra {variable.argument}", variable.argument)
    target, start = f"$dlg_var({name})", len(scope.emitted_nodes)
    emit_variable_assignment(scope, target, as_str(code))
    if scope.flow_state.is_reachable_by_initial_invite:
        record_script_property(scope, f"the INVITE sets the CDR field {name}")
    if scope.flow_state.in_dialog is False or scope.is_variable_assigned(_SCRIPT_STARTS_CDRS):
        return
    if scope.is_variable_assigned(f"the INVITE sets the CDR field {name}"):
        is_unset = f"{translate_variable(scope, target).text} is None"
        test = PythonExpression(is_unset, BOOL_TYPE, COMPARISON_PRECEDENCE)
        test = logical_or(build_out_of_dialog_condition(scope), test)
        scope.emitted_nodes[start:] = [IfNode(test, scope.emitted_nodes[start:], [])]
        if scope.flow_state.in_dialog and scope.script.find_function_calls("do_accounting"):
            text = f"a call has one CDR, which keeps the INVITE's {name}"
            scope.add_report_note(text, SEVERITY_RECORD_KEEPING)


def emit_cdr_fields(scope: TranslationScope) -> None:
    """Emit code that stores the acc module's extra CDR fields in the dialog before the INVITE is
    relayed. Add a note to the conversion report if the script enables accounting for a call that
    sipherd does not track, because that call gets no CDR. Also record whether the call's dialog
    lacks the flag for BYEs at its timeout.
    """
    state = scope.flow_state
    without_bye = state.request_types_where_fact_may_hold(_STATE_DIALOG_WITHOUT_BYE)
    if state.restricted_to_request_types(without_bye).is_reachable_by_initial_invite:
        record_script_property(scope, _SCRIPT_RELAYS_WITHOUT_BYE)
    untracked = state.request_types_where_fact_may_hold(_STATE_ACCOUNTING_ENABLED)
    untracked &= state.request_types_where_fact_may_hold(DataFlowFact.NOT_RECORD_ROUTED)
    untracked &= ~state.request_types_where_fact_may_hold(DataFlowFact.DIALOG_TRACKED)
    if state.restricted_to_request_types(untracked).is_reachable_by_initial_invite and not (
        state.facts_with_prefix("branch_route[") and scope.is_variable_assigned(_BRANCH_RECORD_ROUTES_KEY)
    ):
        scope.add_report_note("a call gets a CDR only with record_route()", SEVERITY_RECORD_KEEPING)
    # Storing the fields starts tracking the call, and so adds Record-Route.
    with_cdr = -1 if scope.is_variable_assigned(_SCRIPT_RECORD_ROUTES_CALLS) else 0
    with_cdr |= state.request_types_where_fact_may_hold(_STATE_ACCOUNTING_ENABLED)
    with_cdr |= state.request_types_where_fact_may_hold(DataFlowFact.DIALOG_TRACKED)
    is_needed = state.restricted_to_request_types(with_cdr).is_reachable_by_initial_invite
    if not is_needed:
        return
    lines: CodeNodes = []
    for name, variable in dict(
        re.findall(r"(\w+)=(\S+)", scope.constants.get(SCRIPT_PROPERTY_EXTRA_CDR_FIELDS, ""))
    ).items():
        value = translate_variable(scope, variable)
        lines.append(SimpleStatementNode(f'set_dialog_variable(request, "{name}", {value.text})'))
    if scope.is_variable_assigned(_SCRIPT_SELECTS_CALLS_FOR_ACC) and not scope.is_variable_assigned(
        _SCRIPT_SELECTS_FOR_ACC_LATE
    ):
        flag = scope.generate_variable_read_code(_ACC_FLAG_VARIABLE)
        lines.append(SimpleStatementNode(f"select_for_acc(request, {flag.text})"))
    if not lines:
        return
    is_call = build_initial_invite_condition(scope)
    if scope.short_circuit_operand_depth:
        raise CannotInlineOperandError
    scope.emitted_nodes += [IfNode(is_call, lines, [])] if is_call != TRUE_LITERAL else lines


CALL_TRANSLATORS_BY_MODE: Final[dict[str, ScriptFunctionTranslator]] = {
    "loose_route": _convert_loose_route,
    "record_route": _convert_record_route,
    "advertised_address": _convert_advertised_address,
    "hide_topology": _convert_hide_topology,
    "hiding_match": _convert_topology_hiding_match,
    "add_path": _convert_add_path,
    "route_parameter": _convert_route_parameter,
    "is_direction": _convert_is_direction_function,
    "flag": _convert_script_flag_function,
    "create_dialog": _convert_create_dialog,
    "fix_route": _convert_fix_route,
    "dialog_timeout": _convert_dialog_timeout,
    "profile": _convert_dialog_profile_function,
    "accounting": _convert_accounting,
}
ASSIGNMENT_TRANSLATORS_BY_VARIABLE: Final[dict[str, Callable[..., None]]] = {
    "DLG_timeout": _assign_dialog_timeout,
    "dlg_ctx": _assign_dialog_context,
    "acc_extra": _assign_cdr_field,
}

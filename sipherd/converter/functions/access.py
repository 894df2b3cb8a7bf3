"""Translation of authentication, and of the checks of domains, addresses and rates."""

from __future__ import annotations

import re
from typing import Final

from sipherd.converter.functions.messages import record_script_property
from sipherd.converter.functions.passwords import realm_argument, translate_password_for_authorize
from sipherd.converter.functions.shared_tables import declare_shared_table
from sipherd.converter.language.arguments import (
    ScriptFunctionTranslator,
    argument_text,
    reject_script_function_call,
    translate_argument,
    translate_argument_to_str,
)
from sipherd.converter.language.assignments import emit_conditional_assignments, emit_lookup_and_assign_results
from sipherd.converter.language.flow_state import DataFlowFact
from sipherd.converter.language.matching import build_method_test
from sipherd.converter.language.outcomes import ScriptPathOutcome, predict_script_outcome
from sipherd.converter.language.scope import ROUTING_PHASE_REPLY, ROUTING_PHASE_REQUEST, TranslationScope
from sipherd.converter.language.unconverted_actions import find_unconverted_actions, is_called_conditionally
from sipherd.converter.language.variables import translate_variable
from sipherd.converter.output.code import (
    AND_PRECEDENCE,
    ATOM_PRECEDENCE,
    AUTH_FAILURE_RETURN_CODE,
    BOOL_TYPE,
    COMPARISON_PRECEDENCE,
    INT_TYPE,
    OR_PRECEDENCE,
    STR_TYPE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    logical_and,
    quote_python_string,
)
from sipherd.converter.output.layout import IfNode, SimpleStatementNode
from sipherd.converter.script.grammar import FunctionCall, IfStatement, format_expression
from sipherd.converter.tables.functions import CONVERSION_BY_FUNCTION_NAME
from sipherd.converter.tables.mappings import SEVERITY_MINOR, SEVERITY_SECURITY

IS_AUTHENTICATED_EXPRESSION: Final = PythonExpression("user is not None", BOOL_TYPE, COMPARISON_PRECEDENCE)
_MAX_BAN_SECONDS: Final = 86_400  # the limit of [flood] remove_latency
_MAX_FLOOD_SAMPLING_SECONDS: Final = 60  # the limit of [flood] sampling_time_unit
_MAX_RATE_LIMIT_PIPES: Final = 65_536  # the limit of [ratelimit] capacity
_AUTHORIZED_BY: Final = "the last authentication was of the kind "  # the prefix of a fact
_AUTHENTICATES_REGISTER_FLAG: Final = "the script authenticates some REGISTER requests"
_HINT_FOR_SOURCE_CHECK_IN_REPLY_ROUTE: Final = "test reply.source for the source of a response"


def _convert_authorize(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `auth_check()`, `www_authorize()` and similar into a call of `authorize()`.

    Unlike the original functions, `authorize()` sends the challenge or rejection itself.
    """
    if scope.routing_phase != ROUTING_PHASE_REQUEST:
        return reject_script_function_call(scope, call, "only the request route can authenticate", SEVERITY_SECURITY)
    report_ignored_message_edits(scope, call)
    report_ignored_auth_failure(scope)
    scope.constants["[auth] check_uri"] = "false"  # neither server checks it
    start = len(scope.emitted_nodes)
    arguments = [*_challenge_arguments(scope, call), "check_user=False"]
    if password := translate_password_for_authorize(scope, call):
        arguments.append(f"password={password}")
    scope.emit_line(f'user = request.values["user"] = await request.authorize({", ".join(arguments)})')
    is_pv = call.name.startswith("pv_")
    flags = argument_text(scope, call, 2 + is_pv) if call.name.endswith("auth_check") else ""
    if flags in ("1", "3"):
        uses_domain = scope.is_modparam_enabled(f"{'auth' if is_pv else 'auth_db'}.use_domain")
        options = f"flags={1 if is_pv else flags}{', use_domain=True' * uses_domain}"
        scope.emit_line(f"user = check_from_matches_user(request, user, {options})")
    if "ACK" in scope.flow_state.possible_sip_methods:
        accept = SimpleStatementNode("user = True", "an ACK cannot be challenged")
        is_ack = build_method_test(scope, {"ACK"})
        scope.emitted_nodes[start:] = [IfNode(is_ack, [accept], scope.emitted_nodes[start:])]
    scope.return_code = AUTH_FAILURE_RETURN_CODE
    scope.update_data_flow_facts(
        _AUTHORIZED_BY + _challenge_kind(call),
        removed=[*scope.flow_state.facts_with_prefix(_AUTHORIZED_BY), DataFlowFact.NOT_AUTHENTICATED],
    )
    if "REGISTER" in scope.flow_state.possible_sip_methods:
        record_script_property(scope, _AUTHENTICATES_REGISTER_FLAG)
    return IS_AUTHENTICATED_EXPRESSION


def report_registration_without_authentication(scope: TranslationScope) -> None:
    """Report a `save()` that a REGISTER can reach without the script's authentication."""
    state = scope.flow_state
    unchecked = state.restricted_to_request_types(
        state.request_types_where_fact_may_hold(DataFlowFact.NOT_AUTHENTICATED)
    )
    if "REGISTER" in unchecked.possible_sip_methods and scope.is_variable_assigned(_AUTHENTICATES_REGISTER_FLAG):
        text = (
            "authenticate every REGISTER: one for user@OWN-ADDRESS, or without use_domain for any"
            " domain, registers the local user of that name"
        )
        scope.add_report_note(text, SEVERITY_SECURITY)


def report_ignored_message_edits(scope: TranslationScope, call: FunctionCall) -> None:
    """Add a note to the conversion report if the script may have called `append_to_reply()` or
    `msg_apply_changes()` before `call`. The code generated for `call` ignores the effects of both.
    """
    if scope.may_data_flow_fact_hold(DataFlowFact.REPLY_HEADERS_ADDED):
        text = f"{call.name}() responds without the headers from append_to_reply()"
        scope.add_report_note(text)
    if scope.may_data_flow_fact_hold(DataFlowFact.MSG_APPLY_CHANGES_CALLED):
        text = f"{call.name}() reads the received request, even after msg_apply_changes()"
        scope.add_report_note(text)


def _challenge_arguments(scope: TranslationScope, call: FunctionCall) -> list[str]:
    """Return the Python source of the arguments for a digest challenge. The first is the realm.
    `www=True` (401) or `www=False` (407) follows if the script's choice may differ from the
    default, which is 401 only for REGISTER.
    """
    arguments = [realm_argument(scope, call).text]
    if "www" in call.name and scope.flow_state.possible_sip_methods != {"REGISTER"}:
        arguments.append("www=True")
    if "proxy" in call.name and "REGISTER" in scope.flow_state.possible_sip_methods:
        arguments.append("www=False")
    return arguments


def report_ignored_auth_failure(scope: TranslationScope) -> None:
    """Report a script that continues after a failed authentication without sending a challenge."""
    if scope.may_data_flow_fact_hold(DataFlowFact.AUTH_REJECTION_ALREADY_SENT):
        text = "the original continues after a failed authentication; authorize() has rejected it"
        scope.add_report_note(text, SEVERITY_SECURITY)
        scope.update_data_flow_facts(removed=[DataFlowFact.AUTH_REJECTION_ALREADY_SENT])


def _challenge_kind(call: FunctionCall) -> str:
    """Return "www" (401), "proxy" (407), or "auth" if the method decides the status code."""
    return next((kind for kind in ("www", "proxy") if kind in call.name), "auth")


def _challenge_status(kind: str, method: str) -> int:
    return 401 if kind == "www" or (kind == "auth" and method == "REGISTER") else 407


def _report_different_challenge(scope: TranslationScope, call: FunctionCall) -> None:
    """Report a challenge whose status code is not the one that `authorize()` has sent."""
    state = scope.flow_state
    rejected = state.request_types_where_fact_may_hold(DataFlowFact.AUTH_REJECTION_ALREADY_SENT)
    for fact in state.facts_with_prefix(_AUTHORIZED_BY):
        affected = state.restricted_to_request_types(rejected & state.request_types_where_fact_may_hold(fact))
        for method in sorted(affected.possible_sip_methods):
            old = _challenge_status(_challenge_kind(call), method)
            new = _challenge_status(fact.removeprefix(_AUTHORIZED_BY), method)
            if old != new:
                text = f"the original challenges with {old}, but authorize() with {new}"
                scope.add_report_note(f"{text}, to match the credentials that the script checks")
                return


def _convert_challenge(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    report_ignored_message_edits(scope, call)
    _report_different_challenge(scope, call)
    if argument_text(scope, call, 1) in ("", "0"):  # phones that lack qop could authenticate
        scope.constants["[auth] allow_rfc2069"] = "true"
    if scope.may_data_flow_fact_hold(DataFlowFact.NOT_YET_REPLIED_OR_RELAYED):
        scope.emit_line(f"request.challenge({', '.join(_challenge_arguments(scope, call))})")
    scope.update_data_flow_facts(
        removed=[DataFlowFact.NOT_YET_REPLIED_OR_RELAYED, DataFlowFact.AUTH_REJECTION_ALREADY_SENT]
    )
    return scope.skip_statement("authorize() has sent the challenge")


def _convert_consume_credentials(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `consume_credentials()`. Only a REGISTER needs code, because `authorize()` already
    removes the credentials from other requests.
    """
    if (
        scope.may_data_flow_fact_hold(DataFlowFact.NOT_YET_REPLIED_OR_RELAYED)
        and "REGISTER" in scope.flow_state.possible_sip_methods
    ):
        test = build_method_test(scope, {"REGISTER"})
        scope.emit_conditional_line(test, "consume_credentials(request)")
    return scope.skip_statement(CONVERSION_BY_FUNCTION_NAME[call.name].sipherd_equivalent)


def _convert_has_credentials(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    realm = translate_argument_to_str(scope, call).text
    return PythonExpression(f"has_credentials(request, {realm})", BOOL_TYPE)


def _convert_check_identity(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `db_check_to()`: the authenticated user must be the one in To or From."""
    user = as_str(translate_variable(scope, "$tU" if call.name.endswith("to") else "$fU"))
    verified = 'request.values.get("user")'
    text = f"{verified} and {verified}.name.lower() == {user.as_parenthesized_operand(ATOM_PRECEDENCE)}.lower()"
    return PythonExpression(text, BOOL_TYPE, AND_PRECEDENCE)


def _convert_local_domain_check(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `is_myself("$rd")`, and the domain module's `is_from_local()` and similar."""
    text = {"is_uri_host_local": "$rd", "is_from_local": "$fd"}.get(call.name)
    if text:
        host = as_str(translate_variable(scope, text)).text
        return PythonExpression(f"request.is_local_domain({host})", BOOL_TYPE)
    if call.name != "is_myself":
        return PythonExpression(f"request.is_local_domain({translate_argument_to_str(scope, call).text})", BOOL_TYPE)
    text = argument_text(scope, call)
    # Unlike `uri == myself`, which also ends up here, OpenSIPS' function takes only a host.
    if not scope.is_kamailio and any(each.node is call for each in scope.script.find_function_calls("is_myself")):
        if text in ("$ru", "$fu", "$tu", "$du", "$ou"):
            scope.add_report_note("as in OpenSIPS, this is false for a URI", SEVERITY_MINOR)
        host = translate_argument_to_str(scope, call).text
        return PythonExpression(f"is_myself(request, {host}, accepts_uri=False)", BOOL_TYPE)
    uris = {"$ru": "request.uri", "$fu": "request.received.from_uri", "$tu": "request.received.to_uri"}
    uri = uris.get({"uri": "$ru", "from_uri": "$fu", "to_uri": "$tu"}.get(text, text))
    if uri and scope.routing_phase != ROUTING_PHASE_REPLY:
        test = "request.is_for_us" if uri == "request.uri" else f"request.is_local({uri})"
        aliases = scope.modparam("alias").split()
        has_any_port = any(not re.search(r":\d", alias) for alias in aliases)
        if not (has_any_port or scope.is_modparam_enabled("domain.register_myself")):
            return PythonExpression(test, BOOL_TYPE)
        return PythonExpression(f"{test} or request.is_local_domain({uri}.host)", BOOL_TYPE, OR_PRECEDENCE)
    return PythonExpression(f"is_myself(request, {translate_argument_to_str(scope, call).text})", BOOL_TYPE)


def _convert_check_address(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `check_source_address()`, `allow_source_address()` and similar."""
    if scope.routing_phase == ROUTING_PHASE_REPLY:
        return reject_script_function_call(scope, call, _HINT_FOR_SOURCE_CHECK_IN_REPLY_ROUTE, SEVERITY_SECURITY)
    text = argument_text(scope, call).removeprefix("default:") or "1"
    if not re.fullmatch(r"\d+|\$.*", text):
        return reject_script_function_call(scope, call, "sipherd has one table of addresses", SEVERITY_SECURITY)
    argument_code = text if text.isdigit() else as_int(translate_argument(scope, call.arguments[0])).text
    if scope.is_kamailio and not re.fullmatch(r"[1-9]\d*", argument_code):
        argument_code = f"({argument_code}) or -1"  # group 0 would match every group
    output = scope.modparam("permissions.peer_tag_avp")
    if call.name.startswith("check_"):  # OpenSIPS' functions have an output and a pattern
        at = 4 if call.name == "check_address" else 1
        output = argument_text(scope, call, at)
        if argument_text(scope, call, at + 1):
            argument_code += f", {translate_argument_to_str(scope, call, at + 1).text}"
    code = f"request.check_source_address({argument_code})"
    if call.name == "allow_trusted":
        code = "await request.check_trusted()"
        if predict_script_outcome(scope, call, True) is ScriptPathOutcome.REJECTS:
            note = "if this is a deny list, every source passes while the query of `trusted` fails"
            scope.add_report_note(note, SEVERITY_SECURITY)
    for at, wildcard, column in (2, "0", "port"), (3, "any", "transport"):
        if "source" not in call.name and argument_text(scope, call, at).lower() == wildcard:
            note = f"a row that has a {column} matches only requests with that {column}"
            scope.add_report_note(note, SEVERITY_MINOR)
    if not scope.is_kamailio and text != "0":
        text = "rows of group 0 match every group, which they do not in OpenSIPS 3.6"
        scope.add_report_note(text, SEVERITY_MINOR)
    if output:
        return _emit_address_table_tag_lookup(scope, code, output)
    return PythonExpression(f"{code} is not None", BOOL_TYPE, COMPARISON_PRECEDENCE)


def _emit_address_table_tag_lookup(scope: TranslationScope, lookup_code: str, target: str) -> PythonExpression:
    """Emit code that looks up a row of the `address` table and assigns its tag to the script
    variable `target`. For a Kamailio script, the variable is left unchanged if the tag is empty.
    Return an expression that is true if a row was found.
    """
    row = emit_lookup_and_assign_results(scope, lookup_code, {})
    tag = PythonExpression(f"{row.text}.context_info", STR_TYPE)
    test = logical_and(row, tag) if scope.is_kamailio else row
    emit_conditional_assignments(scope, test, {target: tag})
    return row


def _convert_get_source_group(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `get_source_group()` or Kamailio's equivalent, which look up the group of the
    source IP address in the `address` table.
    """
    if scope.routing_phase == ROUTING_PHASE_REPLY:
        return reject_script_function_call(scope, call, _HINT_FOR_SOURCE_CHECK_IN_REPLY_ROUTE, SEVERITY_SECURITY)
    is_listed = PythonExpression("request.source_group is not None", BOOL_TYPE, COMPARISON_PRECEDENCE)
    if call.name == "get_source_group":
        group = PythonExpression("request.source_group", INT_TYPE)
        emit_conditional_assignments(scope, is_listed, {argument_text(scope, call): group})
        return is_listed
    if tag_avp := scope.modparam("permissions.peer_tag_avp"):
        _emit_address_table_tag_lookup(scope, "request.check_source_address(0)", tag_avp)
    scope.return_code = PythonExpression("(request.source_group or -1)", INT_TYPE)
    return is_listed


def _convert_flood_check(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `pike_check_req()`. A check that does what sipherd's flood guard does becomes the
    `[flood]` settings, which cost far less CPU time under a flood.
    """
    limit = scope.modparam("pike.reqs_density_per_unit") or "30"
    unit = scope.modparam("pike.sampling_time_unit") or "2"
    are_numbers = re.fullmatch(r"[1-9]\d{0,6} [1-9]\d*", f"{limit} {unit}")
    if scope.routing_phase == ROUTING_PHASE_REPLY or not are_numbers:
        return reject_script_function_call(scope, call, "configure [flood]", SEVERITY_SECURITY)
    seconds = _flood_ban_seconds(scope)
    if not seconds or int(unit) > _MAX_FLOOD_SAMPLING_SECONDS or _is_statement_conditional(scope):
        table = declare_shared_table(scope, "pike_hits", 2 * int(unit))
        return PythonExpression(f"pike_check(request, {table}, {limit}, {unit})", BOOL_TYPE)
    scope.constants["[flood] enabled"] = "true"
    if scope.enclosing_conditions:  # `src_ip != myself`; the addresses are added with the settings
        scope.constants["[flood] trusted"] = "[]"
    scope.constants["[flood] sampling_time_unit"] = unit
    scope.constants["[flood] reqs_density_per_unit"] = limit
    scope.constants["[flood] remove_latency"] = str(seconds)
    return scope.skip_statement("[flood] drops the traffic of a flooding address before the policy runs")


def _is_statement_conditional(scope: TranslationScope) -> bool:
    """Return True if some requests may bypass the current script statement, through a condition, an
    earlier `return` or a conditional route call.
    """
    tests = [format_expression(item) for item in scope.enclosing_conditions]
    if scope.flow_state_at_returns or any(item != "src_ip != myself" for item in tests):
        return True
    return is_called_conditionally(scope.current_function.name.partition("[")[2][:-1], scope.route_blocks)


def _flood_ban_seconds(scope: TranslationScope) -> int:
    """Return the ban duration if the script's only flood check is the current statement, and does
    nothing but ban the source with `$sht(table=>$si) = 1`; otherwise return 0.
    """
    statement = scope.statement
    if len(scope.script.find_function_calls("pike_check_req")) > 1 or not (
        isinstance(statement, IfStatement)
        and format_expression(statement.test) == "!pike_check_req()"
        and any(getattr(each, "kind", "") in ("exit", "drop") for each in statement.then_body)
    ):
        return 0
    actions = "; ".join(find_unconverted_actions(statement.then_body, scope.route_blocks))
    ban = re.fullmatch(r"\$sht\((\w+)\s*=>\s*\$si\) = 1", actions)
    if not (ban and scope.script.uses_of(f"$sht({ban[1]}=>$si)")):  # no route enforces the ban
        return 0
    pattern = rf"(?m)^\s*{ban[1]}\s*=>.*autoexpire\s*=\s*(\d+)"
    expiry = re.search(pattern, scope.modparam("htable.htable"))
    return int(expiry[1]) if expiry and int(expiry[1]) <= _MAX_BAN_SECONDS else 0


def _convert_rate_limit(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `rl_check(name, limit, algorithm)` and `pl_check(name, algorithm, limit)`."""
    limit_at, algorithm_at = (2, 1) if call.name == "pl_check" else (1, 2)
    if len(call.arguments) <= limit_at or (call.name == "rl_check" and scope.is_kamailio):
        return reject_script_function_call(scope, call, "pass the pipe's limit to request.rate_limit()")
    if scope.is_kamailio:
        scope.constants["[ratelimit] limit_per_interval"] = "true"
    if "$" in argument_text(scope, call):  # a full table denies the requests of new pipes
        scope.constants["[ratelimit] capacity"] = str(_MAX_RATE_LIMIT_PIPES)
    arguments = [
        translate_argument_to_str(scope, call).text,
        as_int(translate_argument(scope, call.arguments[limit_at])).text,
    ]
    if algorithm := argument_text(scope, call, algorithm_at):
        arguments.append(quote_python_string(algorithm.upper()))
    return PythonExpression(f"request.rate_limit({', '.join(arguments)})", BOOL_TYPE)


def _convert_update_stat(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `update_stat("name", "+1")` into `request.count()`. Emit nothing for other forms."""
    name = re.sub(r"\W", "_", argument_text(scope, call))
    by = argument_text(scope, call, 1).lstrip("+")
    if name[:1].isalpha() and by.isdigit():
        scope.emit_line(f'request.count("{name}"{"" if by == "1" else f", {int(by)}"})')
    return TRUE_LITERAL


CALL_TRANSLATORS_BY_MODE: Final[dict[str, ScriptFunctionTranslator]] = {
    "authorize": _convert_authorize,
    "challenge": _convert_challenge,
    "consume_credentials": _convert_consume_credentials,
    "has_credentials": _convert_has_credentials,
    "check_identity": _convert_check_identity,
    "is_local": _convert_local_domain_check,
    "check_address": _convert_check_address,
    "source_group": _convert_get_source_group,
    "flood_check": _convert_flood_check,
    "rate_limit": _convert_rate_limit,
    "count": _convert_update_stat,
}

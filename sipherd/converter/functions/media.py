"""Translation of the NAT tests, the media relay functions and the SDP functions."""

from __future__ import annotations

import re
from typing import Final

from sipherd.converter.functions.messages import (
    STATE_SCRIPT_TESTED_FOR_BODY,
    build_initial_invite_condition,
    record_script_property,
    warn_if_change_affects_all_branches,
)
from sipherd.converter.functions.rtpengine_flags import translate_rtpengine_flags
from sipherd.converter.language.arguments import (
    ScriptFunctionTranslator,
    argument_text,
    reject_script_function_call,
    request_or_reply_variable_name,
    translate_argument,
    translate_argument_to_str,
)
from sipherd.converter.language.assignments import emit_lookup_and_assign_results
from sipherd.converter.language.flow_state import DataFlowFact
from sipherd.converter.language.matching import build_method_test
from sipherd.converter.language.outcomes import ScriptPathOutcome, predict_script_outcome
from sipherd.converter.language.scope import (
    DEFAULT_ONREPLY_ROUTE_KEY,
    ROUTING_PHASE_BRANCH,
    ROUTING_PHASE_FAILURE,
    ROUTING_PHASE_REPLY,
    ROUTING_PHASE_REQUEST,
    TranslationScope,
)
from sipherd.converter.language.variable_reads import python_expression_for_received_message
from sipherd.converter.language.variables import translate_interpolated_string, translate_variable
from sipherd.converter.output.code import (
    ATOM_PRECEDENCE,
    BOOL_TYPE,
    COMPARISON_PRECEDENCE,
    STR_TYPE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    logical_and,
    negate_expression,
    parse_python_expression,
)
from sipherd.converter.script.grammar import FunctionCall
from sipherd.converter.script.tokens import parse_script_number
from sipherd.converter.tables.functions import CONVERSION_BY_FUNCTION_NAME
from sipherd.converter.tables.mappings import SEVERITY_MINOR, SEVERITY_RECORD_KEEPING

_SCRIPT_ANCHORS_MEDIA_FLAG: Final = "the policy calls anchor_media()"
_SCRIPT_ANCHORS_ONLY_WITH_SDP_FLAG: Final = "a test of the body precedes anchor_media()"
_SCRIPT_ANCHORS_LATE_OFFERS_FLAG: Final = "a reply route anchors late offers"
_REJECTS_WITHOUT_RELAY_KEY: Final = "the script rejects a call that no media relay accepts"
_NEEDS_EXPLICIT_MEDIA_OPTIONS_FLAG: Final = "a receiver's transport does not imply all media options"
_FIRST_OFFER_OPTION_FLAG_PREFIX: Final = "the initial INVITE may get the media option "
_RELAYED_WITHOUT_RECORD_ROUTE_PREFIX: Final = "relayed without Record-Route or Path: "
_STATE_CONTACT_HAS_PARAMETER: Final = "the original has added the source address as a parameter"
_DIALOG_CREATING_METHODS: Final = frozenset({"INVITE", "SUBSCRIBE"})
# The tests of `nat_test` in runtime/messages.py, by the bits of each module's own flags.
_NAT_TEST_BITS: Final = {
    "kamailio": (1, 2, 4, 8, 16, 32, 64, 128),
    "opensips": (1, 2, 4, 8, 16, 1024, 128),
    "client_nat_test": (1, 2 | 16, 4, 1024),
}
_NAT_TEST_NAMES: Final = {
    "private-contact": 1,
    "diff-ip-src-via": 2,
    "private-via": 4,
    "private-sdp": 8,
    "diff-port-src-via": 16,
    "diff-ip-src-contact": 1024,
    "diff-port-src-contact": 128,
}


def _convert_nat_test(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `nat_uac_test("19")` and `client_nat_test("3")`."""
    text = argument_text(scope, call)
    names = re.split(r"\s*,\s*", text)
    bits = _NAT_TEST_BITS.get(call.name) or _NAT_TEST_BITS["kamailio" if scope.is_kamailio else "opensips"]
    flags = parse_script_number(text) if re.fullmatch(r"\d+|0x[0-9a-f]+", text) else -1
    if not flags >> len(bits):
        tests = sum(test for at, test in enumerate(bits) if flags >> at & 1)
    elif set(names) <= _NAT_TEST_NAMES.keys():
        tests = sum(map(_NAT_TEST_NAMES.__getitem__, set(names)))
    else:
        return reject_script_function_call(scope, call, "these tests are not converted; see request.behind_nat")
    message = request_or_reply_variable_name(scope)
    return PythonExpression(f"nat_test({message}.received, {message}.source, {tests})", BOOL_TYPE)


def _convert_fix_contact(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `fix_nated_contact()` and similar. sipherd keeps the source address in Record-Route
    or Path, so Contact is changed only for the methods that may be relayed without them.
    """
    is_parameter = "alias" in call.name or call.name == "add_rcv_param"
    scope.update_data_flow_facts(DataFlowFact.NAT_CONTACT_FIXED, *[_STATE_CONTACT_HAS_PARAMETER] * is_parameter)
    message = request_or_reply_variable_name(scope)
    needed = {*_DIALOG_CREATING_METHODS, *["REGISTER"] * (message == "request" and not is_parameter)}
    methods = {
        method
        for method in needed & scope.flow_state.possible_sip_methods
        if scope.is_variable_assigned(_RELAYED_WITHOUT_RECORD_ROUTE_PREFIX + method)
    }
    if not methods or call.name == "add_rcv_param":
        return scope.skip_statement(CONVERSION_BY_FUNCTION_NAME[call.name].sipherd_equivalent)
    text = f"fix_nated_contact({message}{', as_alias=True' * is_parameter})"
    scope.emit_conditional_line(build_method_test(scope, methods), text)
    return TRUE_LITERAL


def report_missing_record_route_or_path(scope: TranslationScope) -> None:
    """Handle a relay of requests that may have neither Record-Route nor Path, although the script
    uses a feature for which sipherd needs them: NAT traversal or topology hiding.
    """
    state = scope.flow_state
    unrouted = state.request_types_where_fact_may_hold(DataFlowFact.NOT_RECORD_ROUTED)
    later_facts: set[str] = set()
    armed = [*state.facts_with_prefix("branch_route["), *state.facts_with_prefix("onreply_route[")]
    for key in (*armed, DEFAULT_ONREPLY_ROUTE_KEY):
        if route := scope.previous_pass_route_summaries.get(key):
            later_facts |= route.added_request_facts
            if key.startswith("branch") and (after := route.flow_state_after_return):
                still_unrouted = after.request_types_where_fact_may_hold(DataFlowFact.NOT_RECORD_ROUTED)
                unrouted &= still_unrouted | ~state.request_types_where_fact_may_hold(key)

    def methods_with(fact: str, kinds: int) -> set[str]:
        kinds &= -1 if fact in later_facts else state.request_types_where_fact_may_hold(fact)
        return state.restricted_to_request_types(kinds).possible_sip_methods

    without_path = state.request_types_where_fact_may_hold(DataFlowFact.PATH_HEADER_NOT_ADDED)
    fixed = methods_with(DataFlowFact.NAT_CONTACT_FIXED, unrouted) & _DIALOG_CREATING_METHODS
    without_path &= state.request_types_where_fact_may_hold(DataFlowFact.NAT_CONTACT_FIXED)
    is_register = "REGISTER" in state.restricted_to_request_types(without_path).possible_sip_methods
    for method in (*fixed, *["REGISTER"] * is_register):
        record_script_property(scope, _RELAYED_WITHOUT_RECORD_ROUTE_PREFIX + method)
    if "REGISTER" in methods_with(_STATE_CONTACT_HAS_PARAMETER, without_path):
        scope.add_report_note("a relayed REGISTER keeps its Contact: call request.add_path()")
    elif is_register and _may_accept_connections(scope):
        scope.add_report_note("to call a phone over its TCP connection, call request.add_path()")
    if (
        fixed
        and scope.script.find_function_calls("handle_ruri_alias")
        and not scope.script.find_function_calls("loose_route")
    ):
        scope.add_report_note("sipherd does not decode ;alias=: call request.record_route()")
    # topoh and topos leave REGISTER and PUBLISH as they are
    hidden = state.restricted_to_request_types(unrouted).possible_sip_methods
    if scope.hides_topology and hidden - {"REGISTER", "PUBLISH"}:
        scope.add_report_note(
            "the original also hides the topology of requests that it does not record-route:"
            " call request.hide_topology() for them"
        )


def _may_accept_connections(scope: TranslationScope) -> bool:
    """Return False if the script listens only on UDP."""
    listeners = scope.script.parameter_values("listen") + scope.script.parameter_values("socket")
    is_udp = bool(listeners) and all(each.lower().startswith("udp:") for each in listeners)
    return not (is_udp or scope.is_modparam_enabled("disable_tcp"))


def _convert_force_rport(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    if scope.routing_phase != ROUTING_PHASE_REQUEST:
        return scope.skip_statement("the address for responses is chosen before this route runs")
    scope.emit_line("request.force_rport()")
    return TRUE_LITERAL


def _convert_fix_nated_sdp(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    text = argument_text(scope, call)
    flags = parse_script_number(text) if re.fullmatch(r"\d+|0x[0-9a-fA-F]+", text) else 0
    lines = "c" * bool(flags & 2 or "media-ip" in text) + "o" * bool(flags & 8 or "origin" in text)
    is_given = bool(argument_text(scope, call, 1))
    address = translate_argument_to_str(scope, call, 1) if is_given else as_str(translate_variable(scope, "$si"))
    anchors_media = scope.script.calls_matching(r"rtp(engine|proxy)_(manage|answer|engage)")
    if "c" in lines and anchors_media and scope.routing_phase == ROUTING_PHASE_REPLY:
        scope.add_report_note("in an anchored call, this overwrites the media relay's address")
    if lines:
        warn_if_change_affects_all_branches(scope, "body")
        scope.emit_line(f'fix_nated_sdp({request_or_reply_variable_name(scope)}.sdp, "{lines}", {address.text})')
    return PythonExpression(f"bool({request_or_reply_variable_name(scope)}.sdp)", BOOL_TYPE)


def _convert_anchor_media(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `rtpengine_manage()` and similar into `anchor_media()`, which is needed only for a
    call's first SDP offer.
    """
    is_end = call.name.endswith("manage") and (
        scope.routing_phase == ROUTING_PHASE_FAILURE or scope.flow_state.possible_sip_methods <= {"BYE", "CANCEL"}
    )
    is_first_offer = (
        scope.flow_state.is_reachable_by_initial_invite
        and scope.routing_phase != ROUTING_PHASE_REPLY
        and "answer" not in call.name
    )
    flags = argument_text(scope, call) if "engine_" in call.name and not is_end else ""
    is_recording = "recording" in call.name
    choices = [{"record": True}] if is_recording else translate_rtpengine_flags(scope, flags)
    is_beyond_transport = any(name != "callee" or value == "srtp" for each in choices for name, value in each.items())
    if is_beyond_transport:
        record_script_property(scope, _NEEDS_EXPLICIT_MEDIA_OPTIONS_FLAG)
    if is_end or not is_first_offer:
        return _skip_relay_call_for_subsequent_sdp(scope, call, set().union(*choices))
    record_script_property(scope, _SCRIPT_ANCHORS_MEDIA_FLAG)
    for name in set().union(*choices):
        record_script_property(scope, _FIRST_OFFER_OPTION_FLAG_PREFIX + name)
    if scope.may_data_flow_fact_hold(STATE_SCRIPT_TESTED_FOR_BODY):
        record_script_property(scope, _SCRIPT_ANCHORS_ONLY_WITH_SDP_FLAG)
    _convert_relay_failure(scope, call)
    if "engine_" not in call.name and "l" in argument_text(scope, call).lower():
        scope.add_report_note("with the flag l, rtpproxy did not anchor a new call")
    arguments = [f"{name}={value!r}".replace("'", '"') for name, value in choices[0].items()]
    if any(choices) and "$" in flags and not is_recording:
        arguments = [f"**rtpengine_options({translate_interpolated_string(scope, flags).text})"]
    _report_later_attempt(scope)
    if scope.routing_phase == ROUTING_PHASE_BRANCH and scope.may_data_flow_fact_hold(DataFlowFact.MULTIPLE_BRANCHES):
        arguments.insert(0, "per_branch=True")
        if is_beyond_transport:
            scope.add_report_note("parallel branches all get the media options of the last one")
    scope.emit_line(f"anchor_media({', '.join(['request', *arguments])})")
    scope.update_data_flow_facts(DataFlowFact.DIALOG_TRACKED, _SCRIPT_ANCHORS_MEDIA_FLAG)
    return TRUE_LITERAL


def _convert_relay_failure(scope: TranslationScope, call: FunctionCall) -> None:
    """Set `[media] when_unavailable` according to what the script does if this call fails."""
    outcome = predict_script_outcome(scope, call, False)
    if outcome is ScriptPathOutcome.REJECTS:
        record_script_property(scope, _REJECTS_WITHOUT_RELAY_KEY)
    is_rejected = scope.is_variable_assigned(_REJECTS_WITHOUT_RELAY_KEY)
    if outcome is ScriptPathOutcome.REJECTS or is_rejected:
        scope.constants.pop("[media] when_unavailable", None)
    else:
        scope.constants["[media] when_unavailable"] = '"bypass"'
    if outcome is ScriptPathOutcome.UNKNOWN or (is_rejected and outcome is ScriptPathOutcome.CONTINUES):
        scope.add_report_note("if no relay accepts the call, see [media] when_unavailable")


def _may_first_offer_have(scope: TranslationScope, *option_names: str) -> bool:
    """Return True if the initial INVITE may get any of these arguments of `anchor_media()`."""
    flags = (_FIRST_OFFER_OPTION_FLAG_PREFIX + name for name in option_names)
    return any(map(scope.is_variable_assigned, flags))


def _report_later_attempt(scope: TranslationScope) -> None:
    """Report that an attempt after a failover cannot change how the call's media is anchored."""
    if not scope.may_data_flow_fact_hold(DataFlowFact.REQUEST_RELAYED):
        return
    is_branch = scope.routing_phase == ROUTING_PHASE_BRANCH
    has_options = _may_first_offer_have(scope, "callee", "networks", "codecs", "record", "unknown")
    if has_options or not (is_branch or scope.may_data_flow_fact_hold(_SCRIPT_ANCHORS_MEDIA_FLAG)):
        scope.add_report_note("a later attempt keeps the first one's media relay and its options")
    else:
        scope.add_report_note("this is anchored only if the first attempt was", SEVERITY_MINOR)


def _skip_relay_call_for_subsequent_sdp(
    scope: TranslationScope, call: FunctionCall, option_names: set[str]
) -> PythonExpression:
    """Handle a call of a media relay function for an SDP answer, an in-dialog offer or a late
    offer. It needs no policy code, because `anchor_media()` on the initial INVITE covers the whole
    call. Differences in behaviour are noted in the conversion report.
    """
    if scope.routing_phase == ROUTING_PHASE_REPLY and scope.flow_state.is_reachable_by_initial_invite:
        is_skipped = scope.is_variable_assigned(_SCRIPT_ANCHORS_ONLY_WITH_SDP_FLAG)
        if "offer" in call.name or ("manage" in call.name and is_skipped):
            if scope.is_variable_assigned(_NEEDS_EXPLICIT_MEDIA_OPTIONS_FLAG):
                text = "for a late offer, call anchor_media() for an INVITE without SDP"
                scope.add_report_note(text)
            else:
                record_script_property(scope, _SCRIPT_ANCHORS_LATE_OFFERS_FLAG)
    if scope.pass_number and not scope.is_variable_assigned(_SCRIPT_ANCHORS_MEDIA_FLAG):
        scope.add_report_note("call anchor_media() for the initial INVITE")
    elif "record" in option_names and not (
        re.search("manage|offer", call.name) and _may_first_offer_have(scope, "record")
    ):
        text = "recording must start with the call: anchor_media(record=True)"
        scope.add_report_note(text, SEVERITY_RECORD_KEEPING)
    elif "codecs" in option_names:
        scope.add_report_note("only the codecs for the initial INVITE count", SEVERITY_MINOR)
    return scope.skip_statement("the initial INVITE decides how all SDP of a call is anchored")


def emit_media_anchoring_for_late_offer(scope: TranslationScope) -> None:
    """Emit `anchor_media()` for an initial INVITE without SDP. This is needed if the script engages
    the media relay in a reply route, when the SDP offer arrives in a response (late offer).
    """
    if (
        scope.routing_phase == ROUTING_PHASE_REQUEST
        and scope.flow_state.is_reachable_by_initial_invite
        and scope.is_variable_assigned(_SCRIPT_ANCHORS_LATE_OFFERS_FLAG)
    ):
        has_no_offer = negate_expression(PythonExpression("request.sdp", BOOL_TYPE))
        test = logical_and(build_initial_invite_condition(scope), has_no_offer)
        scope.emit_conditional_line(test, "request.anchor_media(**merge_media_relay_options(request))")


def _convert_media_set(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    number = as_int(translate_argument(scope, call.arguments[0])).text
    record_script_property(scope, _NEEDS_EXPLICIT_MEDIA_OPTIONS_FLAG)
    scope.emit_line(f"merge_media_relay_options(request, relay_set={number})")
    return TRUE_LITERAL


# {sdp} stands for the received SDP, and {0} for the argument.
_SDP_TEST_TEMPLATES: Final = {
    "sdp_with_media": "{0}.lower() in sdp_media_line_fields({sdp}.lower(), 0, 1)",
    "sdp_with_transport": "{0}.lower() in sdp_media_line_fields({sdp}.lower(), 2, 3)",
    "sdp_with_transport_like": '{0} in " ".join(sdp_media_line_fields({sdp}, 2, 3))',
    "sdp_with_codecs_by_name": "has_codec({sdp}, {0})",
}


def _convert_sdp_read(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate the functions that test the received SDP, or copy from it into an AVP."""
    scope.update_data_flow_facts(STATE_SCRIPT_TESTED_FOR_BODY)
    sdp = f"sdp_of({python_expression_for_received_message(scope)})"
    if template := _SDP_TEST_TEMPLATES.get(call.name):
        value = translate_argument_to_str(scope, call).as_parenthesized_operand(ATOM_PRECEDENCE)
        return parse_python_expression(template.format(value, sdp=sdp), BOOL_TYPE)
    code = f"to_list_unless_none({sdp} or None)"
    if call.name == "sdp_get_line_startswith":
        code = f"sdp_lines({sdp}, {translate_argument_to_str(scope, call, 1).text})"
    output = {argument_text(scope, call): PythonExpression("found[0]", STR_TYPE)}
    return emit_lookup_and_assign_results(scope, code, output)


def _convert_sdp(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `is_audio_on_hold()` and the functions that keep or remove codecs."""
    sdp = f"{request_or_reply_variable_name(scope)}.sdp"
    scope.update_data_flow_facts(STATE_SCRIPT_TESTED_FOR_BODY)
    if call.name == "is_audio_on_hold":
        return PythonExpression(f"{sdp}.is_hold", BOOL_TYPE)
    value = translate_argument_to_str(scope, call).as_parenthesized_operand(ATOM_PRECEDENCE)
    warn_if_change_affects_all_branches(scope, "body")
    method = "keep_codecs" if "keep" in call.name else "remove_codecs"
    code = PythonExpression(f'{sdp}.{method}(*{value}.replace(",", " ").split())', BOOL_TYPE)
    if call is scope.current_call_if_result_unused:
        return code
    is_offered = f"{value}.upper() in {sdp}.codecs"  # OpenSIPS is false if it deletes nothing
    test = is_offered if call.name == "codec_delete" else f"bool({sdp})"
    return logical_and(PythonExpression(test, BOOL_TYPE, COMPARISON_PRECEDENCE), code)


CALL_TRANSLATORS_BY_MODE: Final[dict[str, ScriptFunctionTranslator]] = {
    "nat_test": _convert_nat_test,
    "fix_contact": _convert_fix_contact,
    "force_rport": _convert_force_rport,
    "fix_nated_sdp": _convert_fix_nated_sdp,
    "anchor_media": _convert_anchor_media,
    "media_set": _convert_media_set,
    "sdp": _convert_sdp,
    "read_sdp": _convert_sdp_read,
}

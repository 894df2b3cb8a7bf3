"""Translation of the NAT tests, the media relay functions and the SDP functions."""

from __future__ import annotations

import re
from typing import Final

from workers.convert.functions.messages import (
    STATE_SCRIPT_TESTED_FOR_BODY,
    build_initial_invite_condition,
    set_script_wide_flag,
    warn_if_change_affects_all_branches,
)
from workers.convert.language.arguments import (
    ScriptFunctionTranslator,
    argument_text,
    reject_script_function_call,
    request_or_reply_variable_name,
    translate_argument,
    translate_argument_to_str,
)
from workers.convert.language.flow_state import Fact
from workers.convert.language.outcomes import Outcome, outcome_of_result
from workers.convert.language.scope import (
    ROUTING_PHASE_BRANCH,
    ROUTING_PHASE_FAILURE,
    ROUTING_PHASE_REPLY,
    ROUTING_PHASE_REQUEST,
    TranslationScope,
)
from workers.convert.language.variables import (
    split_format_string,
    translate_interpolated_string,
    translate_variable,
)
from workers.convert.output.code import (
    ATOM_PRECEDENCE,
    BOOL_TYPE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    logical_and,
    negate_expression,
)
from workers.convert.runtime.messages import rtpengine_options
from workers.convert.script.grammar import Call
from workers.convert.script.tokens import parse_script_number
from workers.convert.tables.functions import CONVERSION_BY_FUNCTION_NAME
from workers.convert.tables.mappings import SEVERITY_MINOR, SEVERITY_RECORD_KEEPING

_SCRIPT_ANCHORS_MEDIA_FLAG: Final = "the policy calls anchor_media()"
_SCRIPT_ANCHORS_ONLY_WITH_SDP_FLAG: Final = "a test of the body precedes anchor_media()"
_SCRIPT_ANCHORS_LATE_OFFERS_FLAG: Final = "a reply route anchors late offers"
_REJECTS_WITHOUT_RELAY_KEY: Final = "the script rejects a call that no media relay accepts"
_PROFILE_FLAG_PATTERN: Final = re.compile(r"(?<![\w(])S?AVPF?\b|RTP\b.*ICE=")
# Options that a branch's transport cannot replace, as it does the choice between RTP and WebRTC.
_NON_DERIVABLE_RELAY_FLAGS_PATTERN: Final = re.compile(
    r"(?<!TLS/)RTP/SAVP\b|\bSRTP\b|direction=|-iface=|ternal (?:in|ex)ternal|transcode|record-call"
)
_RECORDING_OR_RELAY_SET_PATTERN: Final = re.compile(r"start_recording|set_rtp\w+_set|_use_set")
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
# Flags of rtpengine that describe what sipherd does anyway, and what each media profile adds.
_IMPLIED_RTPENGINE_FLAGS: Final = (
    r"replace-(?:origin|session-connection)|trust-address|sip-source-address|symmetric|force"
    r"|via-branch=\w+|record-call=(?:off|no)"
)
_RTPENGINE_FLAGS_BY_MEDIA_PROFILE: Final = {
    "": "ice=remove",
    "rtp": "ice=remove|dtls=off|sdes-off|rtcp-mux[-=]demux",
    "srtp": "ice=remove|dtls=off|rtcp-mux[-=]demux",
    "webrtc": "ice=force(?:-relay)?|dtls=passive|sdes-off|rtcp-mux[-=](?:offer|require|accept)",
}
# Flags that `rtpengine_options()` understands, by the argument that they must give.
_FLAG_REGEX_BY_OPTION: Final = {
    "callee": r"(?:rtp/)?avp|s?rtp|.*rtp/savpf?",
    "networks": r"(?:direction|in-iface|out-iface)=.+|(?:in|ex)ternal",
    "codecs": r"(?:codec-)?transcode[=-]\w+|codec-(?:mask|strip)[=-]all",
    "record": r"record-call(?:=on|=yes)?",
}


def _convert_nat_test(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `nat_uac_test("19")` and `client_nat_test("3")`."""
    text = argument_text(scope, call)
    names = re.split(r"\s*,\s*", text)
    bits = (
        _NAT_TEST_BITS.get(call.name)
        or _NAT_TEST_BITS["kamailio" if scope.is_kamailio else "opensips"]
    )
    flags = parse_script_number(text) if re.fullmatch(r"\d+|0x[0-9a-f]+", text) else -1
    if not flags >> len(bits):
        tests = sum(test for at, test in enumerate(bits) if flags >> at & 1)
    elif set(names) <= _NAT_TEST_NAMES.keys():
        tests = sum(map(_NAT_TEST_NAMES.__getitem__, set(names)))
    else:
        return reject_script_function_call(
            scope, call, "these tests are not converted; see request.behind_nat"
        )
    message = request_or_reply_variable_name(scope)
    return PythonExpression(f"nat_test({message}.received, {message}.source, {tests})", BOOL_TYPE)


def _convert_fix_contact(scope: TranslationScope, call: Call) -> PythonExpression:
    scope.add_request_facts(Fact.NAT_CONTACT_FIXED)
    return scope.skip_statement(CONVERSION_BY_FUNCTION_NAME[call.name].sipherd_equivalent)


def _convert_fix_nated_sdp(scope: TranslationScope, call: Call) -> PythonExpression:
    text = argument_text(scope, call)
    flags = parse_script_number(text) if re.fullmatch(r"\d+|0x[0-9a-fA-F]+", text) else 0
    lines = "c" * bool(flags & 2 or "media-ip" in text) + "o" * bool(flags & 8 or "origin" in text)
    is_given = bool(argument_text(scope, call, 1))
    address = (
        translate_argument_to_str(scope, call, 1)
        if is_given
        else as_str(translate_variable(scope, "$si"))
    )
    if lines:
        warn_if_change_affects_all_branches(scope, "body")
        scope.emit_line(
            f'fix_nated_sdp({request_or_reply_variable_name(scope)}.sdp, "{lines}", {address.text})'
        )
    return PythonExpression(f"bool({request_or_reply_variable_name(scope)}.sdp)", BOOL_TYPE)


def _convert_anchor_media(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `rtpengine_manage()` and similar into `anchor_media()`, which is needed only for a
    call's first SDP offer.
    """
    is_end = scope.routing_phase == ROUTING_PHASE_FAILURE and call.name.endswith("manage")
    is_first_offer = (
        scope.flow_state.is_reachable_by_initial_invite
        and scope.routing_phase != ROUTING_PHASE_REPLY
        and "answer" not in call.name
    )
    flags = argument_text(scope, call) if "engine_" in call.name else ""
    arguments = _media_arguments(scope, flags, is_first_offer and not is_end)
    arguments += ["record=True"] * ("recording" in call.name)
    if is_end or not is_first_offer:
        return _skip_relay_call_for_subsequent_sdp(scope, call, ", ".join(arguments))
    set_script_wide_flag(scope, _SCRIPT_ANCHORS_MEDIA_FLAG)
    if scope.may_have_request_fact(STATE_SCRIPT_TESTED_FOR_BODY):
        set_script_wide_flag(scope, _SCRIPT_ANCHORS_ONLY_WITH_SDP_FLAG)
    _convert_relay_failure(scope, call)
    if "engine_" not in call.name and "l" in argument_text(scope, call).lower():
        scope.add_report_note("with the flag l, rtpproxy did not anchor a new call")
    if _RECORDING_OR_RELAY_SET_PATTERN.search(scope.script_text):
        arguments = [f"**media_options({', '.join(['request', *arguments])})"]
    if _report_branches_share_media_session(scope, ", ".join(arguments)):
        scope.emit_line(f"anchor_branch_media({', '.join(['request', *arguments])})")
    else:
        scope.emit_line(f"request.anchor_media({', '.join(arguments)})")
    scope.add_request_facts(Fact.DIALOG_TRACKED, _SCRIPT_ANCHORS_MEDIA_FLAG)
    return TRUE_LITERAL


def _convert_relay_failure(scope: TranslationScope, call: Call) -> None:
    """Set `[media] when_unavailable` according to what the script does if this call fails."""
    outcome = outcome_of_result(scope, call, False)
    if outcome is Outcome.REJECTS:
        set_script_wide_flag(scope, _REJECTS_WITHOUT_RELAY_KEY)
    is_rejected = scope.is_variable_assigned(_REJECTS_WITHOUT_RELAY_KEY)
    if outcome is Outcome.REJECTS or is_rejected:
        scope.constants.pop("[media] when_unavailable", None)
    else:
        scope.constants["[media] when_unavailable"] = '"bypass"'
    if outcome is Outcome.UNKNOWN or (is_rejected and outcome is Outcome.CONTINUES):
        scope.add_report_note("if no relay accepts the call, see [media] when_unavailable")


def _report_branches_share_media_session(scope: TranslationScope, arguments: str) -> bool:
    """Note in the conversion report that all branches of a call share one media relay session.
    Return True if an earlier or parallel branch may use other `anchor_media()` options than this
    branch.
    """
    is_later = scope.may_have_request_fact(Fact.REQUEST_RELAYED)
    is_branch = scope.routing_phase == ROUTING_PHASE_BRANCH
    if is_later and (
        arguments or not (is_branch or scope.may_have_request_fact(_SCRIPT_ANCHORS_MEDIA_FLAG))
    ):
        scope.add_report_note("a later attempt keeps the first one's media relay and its options")
    elif is_later:
        scope.add_report_note("this is anchored only if the first attempt was", SEVERITY_MINOR)
    is_parallel = (
        bool(arguments) and is_branch and scope.may_have_request_fact(Fact.MULTIPLE_BRANCHES)
    )
    if is_parallel and _NON_DERIVABLE_RELAY_FLAGS_PATTERN.search(scope.script_text):
        scope.add_report_note("parallel branches all get the media options of the last one")
    return is_later or is_parallel


def _skip_relay_call_for_subsequent_sdp(
    scope: TranslationScope, call: Call, arguments: str
) -> PythonExpression:
    """Handle a call of a media relay function for an SDP answer, an in-dialog offer or a late
    offer. It needs no policy code, because `anchor_media()` on the initial INVITE covers the whole
    call. Differences in behaviour are noted in the conversion report.
    """
    if (
        scope.routing_phase == ROUTING_PHASE_REPLY
        and scope.flow_state.is_reachable_by_initial_invite
    ):
        is_skipped = scope.is_variable_assigned(_SCRIPT_ANCHORS_ONLY_WITH_SDP_FLAG)
        if "offer" in call.name or ("manage" in call.name and is_skipped):
            patterns = (_NON_DERIVABLE_RELAY_FLAGS_PATTERN, _RECORDING_OR_RELAY_SET_PATTERN)
            if any(pattern.search(scope.script_text) for pattern in patterns):
                text = "for a late offer, call anchor_media() for an INVITE without SDP"
                scope.add_report_note(text)
            else:
                set_script_wide_flag(scope, _SCRIPT_ANCHORS_LATE_OFFERS_FLAG)
    if scope.pass_number and not scope.is_variable_assigned(_SCRIPT_ANCHORS_MEDIA_FLAG):
        scope.add_report_note("call anchor_media() for the initial INVITE")
    elif "recording" in call.name or ("record=" in arguments and "answer" in call.name):
        text = "recording must start with the call: anchor_media(record=True)"
        scope.add_report_note(text, SEVERITY_RECORD_KEEPING)
    elif "codecs=" in arguments:
        scope.add_report_note("only the codecs for the initial INVITE count", SEVERITY_MINOR)
    return scope.skip_statement("the initial INVITE decides how all SDP of a call is anchored")


def emit_anchor_media_for_late_offer(scope: TranslationScope) -> None:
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
        scope.emit_guarded(test, "request.anchor_media()")


def _media_arguments(scope: TranslationScope, flags: str, is_first_offer: bool) -> list[str]:
    """Translate rtpengine flags into arguments of `anchor_media()`. Flags that have no equivalent
    are noted in the conversion report.
    """
    variables = [item.text for item in split_format_string(flags) if not isinstance(item, str)]
    pieces = [flags]
    for variable in variables:  # check all that the script puts into it
        values = re.findall(rf"{re.escape(variable)}\s*[+:]?=(?![=~])([^;]*);", scope.script_text)
        pieces += [re.sub(r"[\"'+]", " ", value) for value in values or ["?"]]
        pieces = [piece.replace(variable, "") for piece in pieces]
    words = " ".join(pieces)
    options = rtpengine_options(words)
    # Flags that only work together must be in one piece, because the others may not be added.
    known = [
        pattern
        for name, pattern in _FLAG_REGEX_BY_OPTION.items()
        if all(
            name in rtpengine_options(piece)
            for piece in pieces
            if any(re.fullmatch(pattern, flag, re.I) for flag in piece.split())
        )
    ]
    choices = words.split() if variables else [words]
    profiles = {rtpengine_options(choice).get("callee", "") for choice in choices} - {""} or {""}
    # A receiver on WebSocket gets WebRTC, whatever the flags are.
    has_browsers = re.search("websocket|proto_ws", scope.script_text)
    profiles |= {"webrtc", "rtp"} if has_browsers and (variables or "" in profiles) else set()
    if has_browsers and is_first_offer and not _PROFILE_FLAG_PATTERN.search(scope.script_text):
        scope.add_report_note('only WebSocket peers get WebRTC, unless you pass callee="webrtc"')
    profiles = {"srtp"} if "srtp" in profiles else profiles  # its peers may need ICE
    known += [_RTPENGINE_FLAGS_BY_MEDIA_PROFILE[profile] for profile in profiles]
    understood = re.compile("|".join([_IMPLIED_RTPENGINE_FLAGS, *known]), re.I)
    if unknown := [flag for flag in dict.fromkeys(words.split()) if not understood.fullmatch(flag)]:
        may_combine = variables and re.search("direction|iface|codec", " ".join(unknown))
        verb = "may not be" if may_combine else "are not"
        text = f"rtpengine flags {' '.join(unknown)} {verb} converted: see anchor_media()"
        scope.add_report_note(text)
    for key in ("ICE", "DTLS", "record-call"):
        if len(set(re.findall(rf"(?i)\b{key}=(\S+)", flags))) > 1:
            scope.add_report_note(f"the rtpengine flags for {key} contradict each other")
    if variables and is_first_offer and any(map(rtpengine_options, [words, *pieces])):
        return [f"**rtpengine_options({translate_interpolated_string(scope, flags).text})"]
    return [f"{name}={value!r}".replace("'", '"') for name, value in options.items()]


def _convert_media_set(scope: TranslationScope, call: Call) -> PythonExpression:
    number = as_int(translate_argument(scope, call.arguments[0])).text
    scope.emit_line(f"media_options(request, relay_set={number})")
    return TRUE_LITERAL


def _convert_sdp(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate the script functions that inspect the SDP, such as `sdp_with_media()`, and those
    that keep or remove codecs.
    """
    sdp = f"{request_or_reply_variable_name(scope)}.sdp"
    scope.add_request_facts(STATE_SCRIPT_TESTED_FOR_BODY)
    if call.name == "is_audio_on_hold":
        return PythonExpression(f"{sdp}.is_hold", BOOL_TYPE)
    value = translate_argument_to_str(scope, call).as_parenthesized_operand(ATOM_PRECEDENCE)
    if call.name == "sdp_with_media":
        test = f"any(stream.kind == {value}.lower() for stream in {sdp}.streams)"
        return PythonExpression(test, BOOL_TYPE)
    warn_if_change_affects_all_branches(scope, "body")
    method = "keep_codecs" if "keep" in call.name else "remove_codecs"
    code = PythonExpression(f'{sdp}.{method}(*{value}.replace(",", " ").split())', BOOL_TYPE)
    is_tested = call is not scope.current_call_if_result_unused
    return logical_and(PythonExpression(f"bool({sdp})", BOOL_TYPE), code) if is_tested else code


CALL_TRANSLATORS_BY_MODE: Final[dict[str, ScriptFunctionTranslator]] = {
    "nat_test": _convert_nat_test,
    "fix_contact": _convert_fix_contact,
    "fix_nated_sdp": _convert_fix_nated_sdp,
    "anchor_media": _convert_anchor_media,
    "media_set": _convert_media_set,
    "sdp": _convert_sdp,
}

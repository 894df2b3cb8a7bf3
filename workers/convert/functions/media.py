"""Translation of the NAT tests, the media relay functions and the SDP functions."""

from __future__ import annotations

import re
from typing import Final

from workers.convert.language.arguments import (
    CallTranslator,
    argument_text,
    message_object_name,
    reject_call,
    text_argument,
    translate_argument,
)
from workers.convert.language.flow_state import Fact
from workers.convert.language.idioms import conversion_modes
from workers.convert.language.scope import (
    BRANCH_ROUTE_CONTEXT,
    FAILURE_ROUTE_CONTEXT,
    REPLY_ROUTE_CONTEXT,
    TranslationScope,
)
from workers.convert.language.variables import (
    split_format_string,
    translate_text,
    translate_variable,
)
from workers.convert.output.code import (
    ATOM_PRECEDENCE,
    BOOL_TYPE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
)
from workers.convert.runtime.messages import rtpengine_options
from workers.convert.script.grammar import Call
from workers.convert.script.tokens import parse_script_number
from workers.convert.tables.functions import FUNCTION_MAP
from workers.convert.tables.mappings import SEVERITY_MINOR, SEVERITY_RECORDS

_ANCHOR_MEDIA_CALLS_KEY: Final = "calls of anchor_media()"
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
_RTPENGINE_FLAGS_BY_PROFILE: Final = {
    "": "ice=remove",
    "rtp": "ice=remove|dtls=off|sdes-off|rtcp-mux[-=]demux",
    "srtp": "ice=remove|dtls=off|rtcp-mux[-=]demux",
    "webrtc": "ice=force|dtls=passive|sdes-off|rtcp-mux[-=](?:offer|require|accept)",
}
# Flags that `rtpengine_options()` understands, by the argument that they must give.
_FLAG_REGEX_BY_OPTION: Final = {
    "callee": r"(?:rtp/)?avp|s?rtp|rtp/savp|.*/savpf",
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
    if re.fullmatch(r"\d+|0x[0-9a-f]+", text) and not (flags := parse_script_number(text)) >> len(
        bits
    ):
        tests = sum(item for at, item in enumerate(bits) if flags >> at & 1)
    elif set(names) <= _NAT_TEST_NAMES.keys():
        tests = sum(map(_NAT_TEST_NAMES.__getitem__, set(names)))
    else:
        return reject_call(scope, call, "these tests are not converted; see request.behind_nat")
    message = message_object_name(scope)
    return PythonExpression(f"nat_test({message}.received, {message}.source, {tests})", BOOL_TYPE)


def _convert_fix_contact(scope: TranslationScope, call: Call) -> PythonExpression:
    scope.add_facts(Fact.NAT_CONTACT_FIXED)
    return scope.skip_statement(FUNCTION_MAP[call.name].sipherd_equivalent)


def _convert_fix_nated_sdp(scope: TranslationScope, call: Call) -> PythonExpression:
    text = argument_text(scope, call)
    flags = parse_script_number(text) if re.fullmatch(r"\d+|0x[0-9a-fA-F]+", text) else 0
    lines = "c" * bool(flags & 2 or "media-ip" in text) + "o" * bool(flags & 8 or "origin" in text)
    is_given = bool(argument_text(scope, call, 1))
    address = (
        text_argument(scope, call, 1) if is_given else as_str(translate_variable(scope, "$si"))
    )
    if lines:
        scope.emit_line(
            f'fix_nated_sdp({message_object_name(scope)}.sdp, "{lines}", {address.text})'
        )
    return TRUE_LITERAL


def _convert_anchor_media(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `rtpengine_manage()` and similar into `anchor_media()`, which is needed only for a
    call's first SDP offer.
    """
    context, is_recording = scope.context, "recording" in call.name
    is_end = context == FAILURE_ROUTE_CONTEXT and call.name.endswith("manage")
    is_offer = (
        scope.flow_state.is_reachable_by_initial_invite
        and context != REPLY_ROUTE_CONTEXT
        and "answer" not in call.name
    )
    arguments = _media_arguments(
        scope, argument_text(scope, call) if "engine_" in call.name else ""
    )
    arguments += ["record=True"] if is_recording else []
    if not is_offer and (is_recording or ("record=True" in arguments and "answer" in call.name)):
        scope.add_report_note(
            "recording must start with the call: anchor_media(record=True)", SEVERITY_RECORDS
        )
    if is_end or not is_offer:
        if scope.pass_number and not scope.is_variable_assigned(_ANCHOR_MEDIA_CALLS_KEY):
            scope.add_report_note("call anchor_media() for the initial INVITE")
        elif context == REPLY_ROUTE_CONTEXT and "offer" in call.name:
            scope.add_report_note("for a late offer, call anchor_media() for an INVITE without SDP")
        elif arguments:
            text = "these flags are not applied: only those for the initial INVITE count"
            scope.add_report_note(text, SEVERITY_MINOR)
        return scope.skip_statement(
            "only the initial INVITE decides whether all SDP of a call is anchored"
        )
    if any("has_body" in conversion_modes(test) for test in scope.enclosing_conditions):
        scope.add_report_note("a call with a late offer is not anchored", SEVERITY_MINOR)
    if scope.may_have_fact(Fact.REQUEST_RELAYED):
        scope.add_report_note(
            "a later attempt keeps the media options of the first one", SEVERITY_MINOR
        )
    if (
        arguments
        and context == BRANCH_ROUTE_CONTEXT
        and scope.may_have_fact(Fact.MULTIPLE_BRANCHES)
    ):
        scope.add_report_note("parallel branches all get the media options of the last one")
    scope.get_variable_usage(_ANCHOR_MEDIA_CALLS_KEY).value_types.add(BOOL_TYPE)
    text = ", ".join(arguments)
    if re.search(r"start_recording|set_rtp\w+_set|_use_set", scope.script_text):
        # several calls give options
        text = f"**media_options({', '.join(['request', *arguments])})"
    scope.emit_line(f"request.anchor_media({text})")
    scope.add_facts(Fact.DIALOG_TRACKED)
    return TRUE_LITERAL


def _media_arguments(scope: TranslationScope, flags: str) -> list[str]:
    """Return the arguments of `anchor_media()` for rtpengine's flags, and report the others."""
    variables = [item.text for item in split_format_string(flags) if not isinstance(item, str)]
    words = flags
    for variable in variables:  # check all that the script puts into it
        values = re.findall(rf"{re.escape(variable)}\s*[+:]?=(?![=~])([^;]*);", scope.script_text)
        text = re.sub(r"[\"'+]", " ", " ".join(values) or "?")
        words = f"{words} {text}".replace(variable, "")
    options = rtpengine_options(words)
    known = [pattern for name, pattern in _FLAG_REGEX_BY_OPTION.items() if name in options]
    profiles = {rtpengine_options(item).get("callee", "") for item in words.split()}
    known += [_RTPENGINE_FLAGS_BY_PROFILE[item] for item in profiles - {""} or [""]]
    understood = re.compile("|".join([_IMPLIED_RTPENGINE_FLAGS, *known]), re.I)
    if unknown := [item for item in dict.fromkeys(words.split()) if not understood.fullmatch(item)]:
        text = f"rtpengine flags {' '.join(unknown)} are not converted: see anchor_media()"
        scope.add_report_note(text)
    if variables and options:
        return [f"**rtpengine_options({translate_text(scope, flags).text})"]
    return [f"{name}={value!r}".replace("'", '"') for name, value in options.items()]


def _convert_media_set(scope: TranslationScope, call: Call) -> PythonExpression:
    number = as_int(translate_argument(scope, call.arguments[0])).text
    scope.emit_line(f"media_options(request, relay_set={number})")
    return TRUE_LITERAL


def _convert_sdp(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate the tests of the SDP, and the functions that filter its codecs."""
    sdp = f"{message_object_name(scope)}.sdp"
    if call.name == "is_audio_on_hold":
        return PythonExpression(f"{sdp}.is_hold", BOOL_TYPE)
    value = text_argument(scope, call).as_parenthesized_operand(ATOM_PRECEDENCE)
    if call.name == "sdp_with_media":
        return PythonExpression(f"any(each.kind == {value} for each in {sdp}.streams)", BOOL_TYPE)
    method = "keep_codecs" if "keep" in call.name else "remove_codecs"
    return PythonExpression(f'{sdp}.{method}(*{value}.split(","))', BOOL_TYPE)


HANDLERS: Final[dict[str, CallTranslator]] = {
    "nat_test": _convert_nat_test,
    "fix_contact": _convert_fix_contact,
    "fix_nated_sdp": _convert_fix_nated_sdp,
    "anchor_media": _convert_anchor_media,
    "media_set": _convert_media_set,
    "sdp": _convert_sdp,
}

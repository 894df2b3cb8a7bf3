"""Translation of rtpengine flags into arguments of `anchor_media()`.

`split_rtpengine_flags` in runtime/messages.py is the only translation rule. The policy applies it
to computed flags. The converter applies it to every value that the flags can have, and reports each
flag that is left over and has an effect.
"""

from __future__ import annotations

import re
from typing import Any, Final

from sipherd.converter.language.scope import TranslationScope
from sipherd.converter.language.unconverted_actions import called_functions
from sipherd.converter.runtime.messages import split_rtpengine_flags
from sipherd.converter.script.grammar import BinaryOperation, Expression, FunctionCall, IfStatement, Statement
from sipherd.converter.script.index import ScriptIndex, expression_text
from sipherd.converter.script.variable_syntax import parse_variable, split_format_string

# Flags for what sipherd or rtpengine does anyway, or what tables/differences lists.
_IMPLIED_FLAGS_REGEX: Final = (
    r"replace[-=](?:origin|session-connection|sdp-version)|trust-address|sip-source-address"
    r"|symmetric|force|(?:via-branch|label)=\S+"
)
_IMPLIED_FLAGS_REGEX_BY_MEDIA_PROFILE: Final = {
    "": "ice=remove",
    "rtp": "ice=remove|dtls=(?:off|no|passive)|sdes[-=]off|rtcp-mux[-=]demux",
    "srtp": "ice=remove|dtls=(?:off|no)|sdes[-=]pad|rtcp-mux[-=]demux",
    "webrtc": "ice=force(?:-relay)?|dtls=passive|sdes[-=]off|rtcp-mux[-=](?:offer|require|accept)",
}
_IMPLIED_WITHOUT_RECORDING_REGEX: Final = r"record-call=(?:off|no)|metadata=\S+"
_CLASSES_THAT_ONLY_THE_SCRIPT_SETS: Final = ("var", "vn", "avp", "xavp", "dlg_var", "dlg_val")
# Beyond these limits, a variable's value counts as unknown.
_MAX_VALUES: Final = 500
_MAX_NESTED_VARIABLES: Final = 2
_ValuesByVariable = dict[tuple[str, str], set[str]]


def translate_rtpengine_flags(scope: TranslationScope, flags: str) -> list[dict[str, Any]]:
    """Return the distinct arguments of `anchor_media()` that the flags of the current statement can
    give, and report the flags that are not converted. A variable whose value is unknown gives the
    key "unknown".
    """
    choices: list[dict[str, Any]] = []
    unconverted: list[str] = []
    for text in sorted(_possible_texts(scope, flags, scope.statement, {})):
        options, others = split_rtpengine_flags(text)
        unconverted += _flags_with_effect(scope, options, others)
        options |= {"unknown": True} if re.search(r"(?<!\S)\$", text) else {}
        choices += [options] * (options not in choices)
    if words := " ".join(dict.fromkeys(unconverted)):
        scope.add_report_note(f"rtpengine flags {words} are not converted: see anchor_media()")
    return choices


def _flags_with_effect(scope: TranslationScope, options: dict[str, Any], flags: list[str]) -> list[str]:
    """Return those of `flags` that ask for more than `anchor_media(**options)` does."""
    profiles = [options.get("callee", "")]
    if profiles == [""] and scope.script.loads_any_module("websocket", "proto_ws", "proto_wss"):
        profiles.append("webrtc")  # between two browsers, the offer's profile is kept
    implied = [_IMPLIED_FLAGS_REGEX]
    implied += [] if "record" in options else [_IMPLIED_WITHOUT_RECORDING_REGEX]
    regexes = ("|".join([*implied, _IMPLIED_FLAGS_REGEX_BY_MEDIA_PROFILE[p]]) for p in profiles)
    return min(([flag for flag in flags if not re.fullmatch(regex, flag, re.I)] for regex in regexes), key=len)


def _possible_texts(
    scope: TranslationScope, text: str, statement: Statement | None, known: _ValuesByVariable
) -> set[str]:
    """Return the values that a string with variables can have in `statement`. A variable whose
    value is unknown stays in the text.
    """
    texts = {""}
    for part in split_format_string(text):
        values = {part} if isinstance(part, str) else _possible_values(scope, part.text, statement, known)
        texts = {start + value for start in texts for value in values}
        if len(texts) > _MAX_VALUES:
            return {text}
    return texts


def _possible_values(
    scope: TranslationScope, variable: str, statement: Statement | None, known: _ValuesByVariable
) -> set[str]:
    """Return the values that a variable can have in `statement`, by following its assignments."""
    parsed = parse_variable(variable)
    key, assignments = parsed[:2], scope.script.assignments_to(variable)
    is_plain = not (parsed.subscript or parsed.transformations)
    if is_plain and key in known:
        return known[key]
    if not is_plain or len(known) >= _MAX_NESTED_VARIABLES:
        return {variable}
    if not assignments or parsed.variable_class not in _CLASSES_THAT_ONLY_THE_SCRIPT_SETS:
        return {"" if variable == "$null" else variable}
    texts = {id(each.node): f"$({variable[1:]})" * (each.node.operator == "+=") + each.text for each in assignments}
    routes = {id(each.route): each.route for each in assignments}.values()
    calls = scope.script.calls_matching(r"(?!rtpengine_|x(?:log|dbg|info)).*")
    outputs = {variable for call in calls if variable in ";".join(call.arguments).split(";")}
    anywhere, found = {"", *outputs}, set[str]()

    def follow(statements: list[Statement], values: set[str], from_routes: set[str]) -> set[str]:
        for current in statements:
            if len(routes) > 1 and any(call.name == "route" for call in called_functions(current)):
                values = values | from_routes
            found.update(values if current is statement else ())
            if id(current) in texts:
                values = _possible_texts(scope, texts[id(current)], current, known | {key: values})
                anywhere.update(values)
            elif isinstance(current, IfStatement):
                bodies = [current.else_body]
                bodies += [current.then_body] * _may_be_true(scope.script, current.test)
                values = set().union(*(follow(body, values, from_routes) for body in bodies))
            cases = [body for _, body in getattr(current, "cases", ())]
            for body in (getattr(current, "body", []), *cases):
                for inner in body:  # a `break` may follow any statement
                    values = values | follow([inner], values, from_routes)
        return values

    # The second round adds what one route makes of the values that another route has assigned.
    for _ in range(min(len(routes), 2)):
        from_routes = set(anywhere)
        for route in routes:
            follow(route.body, from_routes, from_routes)
    return (found or anywhere) | outputs


def _may_be_true(script: ScriptIndex, condition: Expression) -> bool:
    """Return False if a condition requires a flag that the script never sets."""
    if isinstance(condition, BinaryOperation) and condition.operator == "&&":
        return _may_be_true(script, condition.left) and _may_be_true(script, condition.right)
    if isinstance(condition, FunctionCall) and condition.name == "isflagset" and condition.arguments:
        flags = {call.constant_argument() for call in script.find_function_calls("setflag")}
        name = expression_text(condition.arguments[0], script.defines)
        return bool(flags & {name, None} or "$" in name or script.assignments("mf", "mF"))
    return True

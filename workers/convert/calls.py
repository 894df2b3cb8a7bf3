"""Translation of OpenSIPS and Kamailio module functions that need more than a table entry."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable
from typing import Final

from workers.convert.arguments import (
    argument_text,
    literal_text,
    message_object_name,
    translate_argument,
)
from workers.convert.assignments import (
    change_uri,
    emit_from_or_to_change,
    emit_lookup_with_outputs,
    emit_set_request_uri,
    emit_target_uri_change,
    emit_variable_assignment,
    last_emitted_node,
    translate_dialog_timeout,
)
from workers.convert.called_routes import translate_route_call
from workers.convert.code import (
    ADDED,
    ANY,
    ATOM,
    BOOL,
    BYTES,
    COMPARED,
    FALSE,
    INT,
    NEGATED,
    NOTHING,
    OR,
    TRUE,
    PythonExpression,
    argument_as_bytes,
    as_bytes,
    as_int,
    bytes_literal,
    concatenate_as_bytes,
    constant_value,
    format_text_argument,
    logical_and,
    negate_expression,
    quote_python_string,
    regex_literal,
)
from workers.convert.external_lookups import (
    convert_does_uri_exist,
    convert_http_request,
    convert_is_user_in,
    convert_sql_query,
)
from workers.convert.flow_state import FlowState, methods_tested_by_condition
from workers.convert.grammar import BinaryOperation, Call, Literal, Variable, format_expression
from workers.convert.identity import (
    convert_alias_lookup,
    convert_auth_check,
    convert_challenge,
    convert_check_address,
    convert_check_identity,
    convert_has_credentials,
    convert_is_myself,
)
from workers.convert.layout import CodeNode, IfNode, JumpNode, LineNode, flatten_code
from workers.convert.log_lines import build_log_call
from workers.convert.mappings import (
    CALLS,
    COMFORT,
    FUNCTION_MAP,
    RECORDS,
    SAFETY,
    is_equivalent_planned,
)
from workers.convert.matching import build_method_test, translate_regex_match
from workers.convert.passwords import convert_pv_auth_check
from workers.convert.relays import (
    REGISTRATION_TABLES,
    convert_append_branch,
    convert_check_status,
    convert_force_send_socket,
    convert_is_from_gateway,
    convert_lookup,
    convert_loose_route,
    convert_next_gateway,
    convert_registered,
    convert_relay,
    convert_select_gateway,
    convert_setdsturi,
    convert_t_is_set,
    convert_t_on_branch,
    convert_t_on_failure,
    convert_t_on_reply,
    convert_t_set_fr,
    convert_uac_auth,
)
from workers.convert.report import CARRIED
from workers.convert.scope import (
    ADDS_PATH,
    CALL_ID_PREFIX,
    CHANGES_FROM_OR_TO,
    CHECKS_PRELOADED_ROUTE,
    CODECS,
    DIALOG_FLAG,
    FAILURE,
    HEADERS,
    KEEPS_REGISTRATIONS,
    REPLY,
    REQUEST,
    TOPOLOGY_HIDING,
    TranslationScope,
)
from workers.convert.shared_tables import convert_cache_call, convert_sht_rm
from workers.convert.tokens import parse_script_number
from workers.convert.variables import (
    build_uri_part_code,
    parse_variable,
    posix_to_python_regex,
    python_flag_name,
    resolved_variable_name,
    translate_format_string,
    translate_variable,
)

Handler = Callable[[TranslationScope, Call], PythonExpression]
B2BUA_CALL: Final = "request.stand_between()"


def translate_call(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate a call of an OpenSIPS or Kamailio function into a Python expression.

    Any statements that must run before the expression is evaluated are added to the generated code.
    """
    try:
        return _translate_call(scope, call)
    except IndexError:
        return scope.report_unsupported(format_expression(call), "an argument is missing", SAFETY)


def _translate_call(scope: TranslationScope, call: Call) -> PythonExpression:
    word = FUNCTION_MAP.get(call.name)
    scope.rc = None
    if call.name == "async" and call.arguments and isinstance(call.arguments[0], Call):
        return _convert_async(scope, call)
    if word is None:
        return scope.report_unsupported(format_expression(call), "unknown function", SAFETY)
    if word.conversion_mode == "done":
        return TRUE
    if word.conversion_mode == "never":
        return FALSE
    if word.conversion_mode == "missing" or is_equivalent_planned(word.sipherd_equivalent):
        # the AVPs that the function would have set
        for text in map(format_expression, call.arguments):
            for variable in re.findall(r"\$x?avp\([^)]*\)", text):
                scope.get_variable_usage(
                    resolved_variable_name(scope, parse_variable(variable))
                ).value_types.add(ANY)
        return scope.report_unsupported(
            format_expression(call), word.sipherd_equivalent, word.severity
        )
    if word.conversion_mode == "remark":
        scope.add_report_note(
            f"{format_expression(call)}: {word.sipherd_equivalent}", word.severity
        )
        return TRUE
    if scope.function.context == REPLY and "await " in word.sipherd_equivalent:
        return scope.report_unsupported(
            format_expression(call), "on_reply cannot wait for async operations", CALLS
        )
    if word.conversion_mode == "own":
        return _HANDLERS[call.name](scope, call)
    given = [translate_argument(scope, each).text for each in call.arguments]
    text = re.sub(r"\{(\d)\}", lambda found: given[int(found[1])], word.sipherd_equivalent)
    if word.conversion_mode == "act":
        scope.emit_line(text)
        return TRUE
    level = COMPARED if " == " in text or " is not " in text else 9
    return PythonExpression(text, word.conversion_mode, level)


def _convert_send_reply(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `sl_send_reply(404, "Not here")` and similar calls into `request.reply()`."""
    if scope.function.context == REPLY:
        return scope.report_unsupported(
            format_expression(call), "on_reply cannot send a response of its own", CALLS
        )
    if scope.path.replied_or_relayed_values == {True} and not scope.path.may_have_failed:
        return TRUE  # authorize() or a gateway has already sent a failure response
    if not call.arguments:
        return _emit_reply(scope, "200")
    body = ""
    if call.name.endswith("with_body"):
        body = (
            f", body={format_text_argument(as_bytes(translate_argument(scope, call.arguments[2])))}"
        )
    code = translate_argument(scope, call.arguments[0])
    if not (constant_value(code) or "0").strip().isdigit():
        return scope.report_unsupported(
            format_expression(call), "the status code is missing or not understood", CALLS
        )
    status = as_int(code).text
    if status == "100":
        return TRUE  # the core sends 100 Trying itself
    reason = (
        translate_argument(scope, call.arguments[1])
        if len(call.arguments) > 1
        else bytes_literal("")
    )
    text = constant_value(reason)
    if text is None:
        said = format_text_argument(as_bytes(reason))
    else:
        said = (
            ""
            if text.strip().lower() == _PHRASES.get(status)
            else format_text_argument(bytes_literal(text.strip()))
        )
    return _emit_reply(scope, (f"{status}, {said}" if said and said != '""' else status) + body)


def _emit_reply(scope: TranslationScope, text: str) -> PythonExpression:
    more = (
        f", headers={scope.read_variable(HEADERS).text}"
        if True in scope.path.has_reply_headers_values
        else ""
    )
    scope.emit_line(f"request.reply({text}{more})")
    status = text.partition(",")[0]
    if not status.isdigit():  # the status may be provisional
        scope.path.map_facts(lambda fact: [fact, fact._replace(acted=True)])
    elif not status.startswith("1"):
        scope.path.set_fact_fields(acted=True)
    return TRUE


def _convert_reply_error(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `sl_reply_error()` into a 500 response if none has been sent yet."""
    is_silent = scope.function.context == REQUEST and scope.path.replied_or_relayed_values == {
        False
    }
    return _emit_reply(scope, "500") if is_silent else TRUE


_PHRASES: Final = {"200": "ok", "404": "not found", "403": "forbidden", "486": "busy here"}


def _convert_append_to_reply(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `append_to_reply()`, which adds a header to all later local responses."""
    if scope.function.context == REPLY:
        return scope.report_unsupported(
            format_expression(call), "use reply.add_header() in on_reply", CALLS
        )
    line = as_bytes(translate_format_string(scope, argument_text(scope, call).strip() + "\r\n"))
    if scope.path.has_reply_headers_values != {False}:
        line = concatenate_as_bytes([scope.read_variable(HEADERS), line])
    scope.path.set_fact_fields(extended=True)
    scope.write_variable(HEADERS, line)
    return TRUE


def _convert_save(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `save("location")` into `request.save()`, which also sends the response."""
    scope.get_variable_usage(REGISTRATION_TABLES).value_types.add(argument_text(scope, call))
    flags = argument_text(scope, call, 1)
    if re.fullmatch(r"0x[0-9a-fA-F]+|\d+", flags):
        is_silent = bool(parse_script_number(flags) & 2)
    else:
        is_silent = "no-reply" in flags or ("-" not in flags and "r" in flags)
    if scope.function.context != REQUEST or is_silent:
        return scope.report_unsupported(
            format_expression(call), "this mid-registrar feature is not supported", CALLS
        )
    if True in scope.path.has_reply_headers_values:
        scope.add_report_note("save() responds without the headers from append_to_reply()", RECORDS)
    scope.emit_line("request.save()")
    scope.path.set_fact_fields(acted=True)
    return TRUE


def _convert_route_type_test(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `is_reply()`, `t_is_failure_route()` and similar into True or False.

    The result is known at conversion time from the type of the route that contains the call.
    """
    context = scope.function.context
    asked = {"is_reply": REPLY, "t_is_reply_route": REPLY, "t_is_failure_route": FAILURE}
    if call.name in asked:
        return TRUE if context == asked[call.name] else FALSE
    if call.name == "is_request":
        return FALSE if context == REPLY else TRUE
    routes = [scope.function.name, *scope.function.inlined_routes]
    if any(each.startswith("branch_route[") for each in routes):
        return TRUE if call.name == "t_is_branch_route" else FALSE
    return TRUE if call.name == "t_is_request_route" and context == REQUEST else FALSE


def _convert_record_route(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `record_route()` into `request.record_route()`.

    If the script uses topology hiding, emit `request.hide()` instead.
    """
    if call.name != "record_route":
        text = f'{format_expression(call)}: set the advertised address with [listen] udp = ["a=b"]'
        scope.add_report_note(text, COMFORT)
    hides = scope.constants.get(TOPOLOGY_HIDING)
    scope.emit_line("request.record_route()" if hides is None else f"request.hide({hides})")
    return TRUE


def _convert_topology_hiding(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `topology_hiding("UCD")` and its flags into `request.hide()`."""
    flags = argument_text(scope, call)
    given = []
    if "C" in flags:
        prefix = scope.constants.get(CALL_ID_PREFIX)
        given.append(f"call_id={quote_python_string(prefix) if prefix else True}")
    if "U" in flags:
        given.append("user=True")
    if "D" in flags:
        given.append("did_in_user=True")
    scope.emit_line(f"request.hide({', '.join(given)})")
    return TRUE


def _convert_b2b_init(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `b2b_init_request("top hiding")` into B2BUA mode plus a relay of the INVITE."""
    if argument_text(scope, call) != "top hiding":
        return scope.report_unsupported(
            format_expression(call), "only the B2B scenario 'top hiding' is supported", CALLS
        )
    scope.emit_line(B2BUA_CALL)
    return convert_relay(scope, Call(call.name, []))


def build_in_dialog_relay() -> IfNode:
    """Build the policy code that relays the in-dialog requests of B2BUA calls.

    The original script has no such code, because these requests bypass its main route.
    """
    ours = PythonExpression("request.in_dialog and request.came_by_our_route", BOOL)
    return IfNode(ours, [LineNode("request.relay()"), JumpNode("exit")], [])


def _convert_has_totag(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `has_totag()`, as a constant if the result is already known at this point."""
    if scope.function.context == REPLY:
        return PythonExpression("reply.message.to_tag", BOOL)
    up = scope.path.in_dialog
    return PythonExpression("request.in_dialog", BOOL) if up is None else TRUE if up else FALSE


def _convert_check_trans(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `t_check_trans()` into True in a reply route and False in any other route.

    In sipherd, on_reply() only receives responses that match a transaction, and on_request() never
    receives retransmissions.
    """
    return TRUE if scope.function.context == REPLY else FALSE


def _convert_maxfwd_check(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate Max-Forwards checks such as `mf_process_maxfwd_header(10)`."""
    if call.name == "is_maxfwd_lt":
        most = as_int(translate_argument(scope, call.arguments[0])).as_operand(COMPARED)
        return PythonExpression(f"0 <= request.message.max_forwards < {most}", BOOL, COMPARED)
    scope.rc = PythonExpression("-1", INT)
    return PythonExpression("not request.last_hop", BOOL, NEGATED)


def _convert_is_method(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `is_method("INVITE|BYE")` into a test of the request method."""
    asked = methods_tested_by_condition(call, scope.defined)
    if asked is None:
        return scope.report_unsupported(
            format_expression(call), "the method name must be a constant", CALLS
        )
    return build_method_test(scope, asked)


def _convert_append_hf(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `append_hf()` and similar calls into code that adds the header."""
    if call.name.endswith("_value"):
        return scope.report_unsupported(
            format_expression(call), "request.replace_header(name, value)", CALLS
        )
    lines = [
        each.partition(":")
        for each in re.split(r"\r?\n(?![ \t])", argument_text(scope, call).strip())
    ]
    if any(not colon or re.search('[$"]', name) for name, colon, _ in lines):
        return scope.report_unsupported(
            format_expression(call), "the header name must be a constant", CALLS
        )
    for name, _, value in lines:
        code = translate_format_string(scope, re.sub(r"\r?\n[ \t]+", " ", value).strip())
        said = format_text_argument(as_bytes(code))
        scope.emit_line(
            f"{message_object_name(scope)}.add_header({quote_python_string(name.strip())}, {said})"
        )
    return TRUE


def _convert_apply_changes(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `msg_apply_changes()` into no code, because sipherd does not need it.

    If the script changes From or To, add a warning to the report that `$fu` and `$tu` keep the
    values that were received.
    """
    if CHANGES_FROM_OR_TO in scope.constants:
        scope.add_report_note("$fu, $tu and their parts keep the values that were received", CALLS)
    return TRUE


def _convert_add_diversion(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `add_diversion("user-busy")`; the URI defaults to the original Request-URI."""
    reason, uri = argument_text(scope, call), argument_text(scope, call, 1) or "$ou"
    value = translate_format_string(scope, f"<{uri}>;reason={reason}")
    scope.emit_line(f'request.add_header("Diversion", {value.text})')
    return TRUE


def _convert_remove_hf(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `remove_hf("Name")` into code that removes the header."""
    name = argument_text(scope, call)
    if not re.fullmatch(r"[\w-]+", name):
        return scope.report_unsupported(
            format_expression(call), "headers cannot be removed by pattern", SAFETY
        )
    if name.lower() == "route" and scope.function.context == REQUEST:
        _reject_preloaded_route(scope)
    if name.lower() in ("route", "record-route", "via", "max-forwards"):  # managed by the core
        return PythonExpression(
            f"{message_object_name(scope)}.message.named({quote_python_string(name)})", BOOL
        )
    return PythonExpression(
        f"{message_object_name(scope)}.remove_header({quote_python_string(name)})", INT
    )


OUT_OF_DIALOG: Final = PythonExpression("not request.in_dialog", BOOL, NEGATED)


def build_preloaded_route_check(condition: PythonExpression) -> IfNode:
    """Build the code that rejects a request with a preloaded Route with 403."""
    refusal: list[CodeNode] = [
        LineNode('request.reply(403, "Preload Route denied")'),
        JumpNode("exit"),
    ]
    return IfNode(logical_and(condition, PythonExpression("request.has_route", BOOL)), refusal, [])


def _reject_preloaded_route(scope: TranslationScope) -> None:
    """Emit a 403 for out-of-dialog requests with a preloaded Route to another server."""
    if scope.path.in_dialog is True or scope.conditional:
        return
    scope.constants[CHECKS_PRELOADED_ROUTE] = ""
    scope.nodes.append(
        build_preloaded_route_check(OUT_OF_DIALOG if scope.path.in_dialog is None else TRUE)
    )
    scope.report.record_verdict(
        scope.row, scope.last_row, CARRIED, "requests with a preloaded Route are rejected"
    )


def _convert_async(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `async(rest_get(...), resume)` into an `await` followed by the resume route."""
    inner = call.arguments[0]
    assert isinstance(inner, Call)
    code = translate_call(scope, inner)
    scope.emit_side_effects(code)
    if len(call.arguments) > 1:
        translate_route_call(scope, Call("route", call.arguments[1:2]))
        scope.nodes.append(JumpNode("exit"))
        scope.path = FlowState({})
    return TRUE


def _convert_json_get(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `jansson_get()` and `json_get_field()` into a JSON field assignment."""
    at = 0 if call.name == "jansson_get" else 1
    text = as_bytes(translate_argument(scope, call.arguments[1 - at])).text
    name = format_text_argument(as_bytes(translate_argument(scope, call.arguments[at])))
    target, field = (
        argument_text(scope, call, 2),
        PythonExpression(f"field_of({text}, {name})", BYTES),
    )
    emit_variable_assignment(scope, target, field)
    has_replaced_text = (
        parse_variable(target)[:2] == parse_variable(argument_text(scope, call, 1 - at))[:2]
    )
    return translate_variable(scope, target) if has_replaced_text else field


def _convert_is_present_hf(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `is_present_hf("Authorization")` into a test for the header."""
    name = argument_text(scope, call)
    if len(call.arguments) > 1 or not re.fullmatch(r"[\w-]+", name):
        return scope.report_unsupported(
            format_expression(call), "search the header values in Python", CALLS
        )
    return PythonExpression(
        f"{message_object_name(scope)}.message.named({quote_python_string(name)})", BOOL
    )


def _convert_has_body(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `has_body("application/sdp")` and `sdp_content()`."""
    owner, kind = message_object_name(scope), argument_text(scope, call).lower()
    body = PythonExpression(f"{owner}.message.body", BOOL)
    if call.name == "sdp_content":
        kind = SDP
    is_for_media = scope.function.context == REPLY or scope.path.methods <= OFFER_METHODS
    if not kind or (kind == SDP and is_for_media):
        return body
    if not re.fullmatch(r"[\w/+.-]+", kind):
        return scope.report_unsupported(
            format_expression(call), "the content type could not be determined", CALLS
        )
    kinds = f'(b"{SDP}", b"multipart/")' if kind == SDP else quote_python_string(kind.encode())
    return logical_and(
        body, PythonExpression(f'header({owner}, "Content-Type").lower().startswith({kinds})', BOOL)
    )


SDP: Final = "application/sdp"
OFFER_METHODS: Final = frozenset(["INVITE", "UPDATE", "PRACK"])


def _convert_rtpengine_manage(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `rtpengine_manage()` and similar into one `anchor_media()` per new call."""
    is_new_call = ("INVITE", False) in scope.path.facts
    flags = argument_text(scope, call).lower()
    records = "recording" in call.name or re.search(r"record-call=(?!off\b|no\b)", flags)
    if scope.function.context != REQUEST or not is_new_call:
        if "recording" in call.name:
            scope.add_report_note(
                "recording must start with the call: anchor_media(record=True)", RECORDS
            )
        return TRUE
    given = ["record=True"] if records else []
    codecs = re.findall(
        r"(?<!\S)codec-transcode[=-](\S+)", argument_text(scope, call), re.IGNORECASE
    )
    if codecs and re.search(r"(?<!\S)codec-(?:mask|strip)[=-]all\b", flags):
        names = [name for each in codecs for name in re.split(r"[,;]", each)]
        given.append(
            f"codecs=({', '.join(map(quote_python_string, names))}{',' * (len(names) == 1)})"
        )
        flags = re.sub(r"codec-(?:transcode|mask|strip)[=-]\S+", "", flags)
    if "transcode" in flags or "codec-" in flags or ("$" in flags and CODECS in scope.constants):
        scope.add_report_note("codec flags are ignored: each side gets the other's codecs", CALLS)
    text = f"request.anchor_media({', '.join(given)})"
    if not any(getattr(node, "text", "") == text for node in scope.nodes):
        scope.emit_line(text)
    return TRUE


def _convert_rtpengine_set(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `rtpengine_use_set(N)` into no code.

    If N is not the default set, add a note to the conversion report on how to select it with
    `anchor_media()`.
    """
    if argument_text(scope, call) in ("0", "1", ""):
        return TRUE
    scope.add_report_note(
        f"set {argument_text(scope, call)}: "
        f"request.anchor_media(engines={argument_text(scope, call)})",
        COMFORT,
    )
    return TRUE


def is_nat_flag(name: str) -> bool:
    """Return True if a flag name refers to NAT: FLT_NATS or CALLER_NAT, but not INTERNATIONAL."""
    return bool(_NAT.search(name))


_NAT: Final = re.compile(
    r"(?:^|[^a-z])nat(?!ion|ive|ur)|(?:nat[sb]?|(?<![gi])natt?ed)(?![a-z])", re.IGNORECASE
)


def _convert_flag_call(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `setflag(X)`, `isflagset(X)` and similar into a boolean variable."""
    given = call.arguments[0]
    text = given.text if isinstance(given, Literal) else format_expression(given)
    if is_nat_flag(text):
        return PythonExpression("request.behind_nat", BOOL) if call.name.startswith("is") else TRUE
    if "$" in text:
        scope.add_report_note(
            f"{format_expression(call)}: the variable flag name is treated as a separate flag",
            CALLS,
        )
    kind = re.search(r"(?:set|is)(.?)flag", call.name)
    name = python_flag_name(text)
    name = scope.twins.get((f"{kind[1] if kind else ''}flag", name)) or name
    if call.name == "setflag" and literal_text(scope, given) == scope.constants.get(DIALOG_FLAG):
        scope.emit_side_effects(_convert_create_dialog(scope, Call("create_dialog", [])))
    if call.name == "setbflag" and scope.path.methods == {"REGISTER"}:
        scope.get_variable_usage(f"registered {name}").writing_routes.add(scope.function.name)
    kept = scope.previous_variables.get(f"registered {name}")
    if call.name == "isbflagset" and kept and scope.path.methods != {"REGISTER"}:
        return scope.report_unsupported(
            format_expression(call), "branch flags are not stored with bindings", CALLS
        )
    if call.name.startswith("is"):
        return scope.read_variable(name)
    scope.write_variable(name, TRUE if call.name.startswith("set") else FALSE)
    return TRUE


def _convert_create_dialog(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `create_dialog("B")`, guarded so that it only runs for an initial INVITE."""
    if ("INVITE", False) not in scope.path.facts or scope.function.context != REQUEST:
        return TRUE
    flags = "".join(each for each in argument_text(scope, call) if each in "BPpRrE")
    text = f"request.create_dialog({quote_python_string(flags) if flags else ''})"
    if scope.path.in_dialog is None:
        text = f"request.in_dialog or {text}"
    if scope.path.methods != {"INVITE"}:
        text = f'request.method != "INVITE" or {text}'
    return PythonExpression(text, BOOL, OR if " or " in text else ATOM)


def _convert_dialog_timeout(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `dlg_set_timeout(3600)` into the timeout argument of `create_dialog()`."""
    translate_dialog_timeout(
        scope, parse_variable("$DLG_timeout"), translate_argument(scope, call.arguments[0])
    )
    return TRUE


def _convert_dialog_profile(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate dialog profile calls such as `set_dlg_profile("caller", "$fU")`."""
    name = quote_python_string(argument_text(scope, call).partition("/")[0])
    has_value = len(call.arguments) > (2 if call.name == "get_profile_size" else 1)
    value = translate_argument(scope, call.arguments[1]) if has_value else bytes_literal("")
    given = (
        name if constant_value(value) == "" else f"{name}, {format_text_argument(as_bytes(value))}"
    )
    if call.name == "get_profile_size":
        target = format_expression(call.arguments[-1]).strip("\"'")
        emit_variable_assignment(
            scope, target, PythonExpression(f"request.profile_size({given})", INT)
        )
        return TRUE
    if call.name == "is_in_profile":
        return scope.report_unsupported(format_expression(call), "request.dialog.profiles()", CALLS)
    verb = "join" if call.name == "set_dlg_profile" else "leave"
    return PythonExpression(f"request.{verb}_profile({given})", BOOL)


def _convert_dialog_value(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `store_dlg_value("name", "value")` and `fetch_dlg_value("name", $avp(x))`."""
    name = quote_python_string(argument_text(scope, call))
    if call.name == "fetch_dlg_value":
        found = PythonExpression(f"noted(request, {name})", BYTES)
        emit_variable_assignment(scope, argument_text(scope, call, 1), found)
        return found._replace(kind=BOOL)
    scope.emit_line(
        f"note(request, {name}, "
        f"{format_text_argument(as_bytes(translate_argument(scope, call.arguments[1])))})"
    )
    return TRUE


def _convert_route_param(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `add_rr_param()` and `check_route_param()` using dialog variables.

    Record-Route parameters that only mark NAT need no code, because sipherd handles NAT itself.
    """
    text = argument_text(scope, call).strip("; ")
    name, _, value = text.partition("=")
    if call.name == "is_direction":
        return scope.report_unsupported(
            format_expression(call), "the direction of the request is not converted", CALLS
        )
    if is_nat_flag(name):
        return TRUE if call.name == "add_rr_param" else FALSE
    if call.name == "check_route_param":
        scope.get_variable_usage(f"parameter {name}").reading_routes.add(scope.function.name)
        if not re.fullmatch(r"[\w-]+", name):
            return scope.report_unsupported(
                format_expression(call), "Route parameters cannot be matched by pattern", CALLS
            )
        said = f"noted(request, {quote_python_string(name)})"
        return PythonExpression(
            f"re.match({regex_literal(posix_to_python_regex(value))}, {said}, re.I)"
            if value
            else said,
            BOOL,
        )
    if not scope.is_variable_read(f"parameter {name}"):
        scope.add_report_note(f"{text}: this parameter is never read", COMFORT)
        return TRUE
    code = format_text_argument(as_bytes(translate_format_string(scope, value or "1")))
    scope.emit_line(f"note(request, {quote_python_string(name)}, {code})")
    return TRUE


def _convert_strip_or_prefix(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `strip(2)`, `strip_tail(2)` and `prefix("+")` into a change of the URI user."""
    if "targets" in scope.path.uri_variables:
        number = translate_variable(scope, "$rU").text
        if call.name == "prefix":
            head = as_bytes(translate_format_string(scope, argument_text(scope, call)))
            emit_target_uri_change(scope, {"user": f"{head.as_operand(ADDED)} + {number}"}, True)
        else:
            part = _strip_slice(scope, call)
            emit_target_uri_change(scope, {"user": f"{number}[{part}]"}, True)
        return TRUE
    number, is_prefix = "request.uri.user", call.name == "prefix"
    if is_prefix:
        step = as_bytes(translate_format_string(scope, argument_text(scope, call))).as_operand(
            ADDED
        )
    else:
        step = _strip_slice(scope, call)
    before = re.fullmatch(
        r"request\.change_uri\(user=(.*)\)", getattr(last_emitted_node(scope), "text", "")
    )
    # merge into the previous change
    if before and not re.search("=| or ", before[1]) and "request.uri" not in step:
        scope.nodes.pop()
        number = argument_as_bytes(before[1])
    if is_prefix:
        scope.emit_line(f"request.change_uri(user={step} + {number})")
        return TRUE
    number = f"({number})" if " " in number else number
    scope.emit_line(f"request.change_uri(user={number}[{step}])")
    return TRUE


def _strip_slice(scope: TranslationScope, call: Call) -> str:
    """Return the Python slice equivalent to `strip(2)` or `strip_tail(2)`."""
    size = as_int(translate_argument(scope, call.arguments[0]))
    if call.name == "strip" or size.text == "0":
        return f"{size.text}:"
    return f":-{size.text}" if size.text.isdigit() else f":-{size.as_operand(ATOM)} or None"


def _convert_uri_rewrite(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `rewritehostport("10.0.0.1:5060")` and similar Request-URI rewrites."""
    text = argument_text(scope, call)
    if call.name in ("rewriteuri", "seturi"):
        emit_set_request_uri(scope, translate_format_string(scope, text))
        return TRUE
    if "user" in call.name and "host" not in call.name and "pass" not in call.name:
        change_uri(
            scope, {"user": format_text_argument(as_bytes(translate_format_string(scope, text)))}
        )
    elif "host" in call.name and re.fullmatch(r"[^$:;@]+(?::\d+)?", text):
        host, _, port = text.partition(":")
        given = {"host": quote_python_string(host)} | (
            {"port": str(int(port))} if port.isdigit() else {}
        )
        change_uri(scope, given, "" if port or "port" in call.name else ", port=request.uri.port")
    elif "port" in call.name and text.isdigit():
        change_uri(scope, {"port": str(int(text))})
    else:
        return scope.report_unsupported(
            format_expression(call), "request.change_uri(host=, port=)", CALLS
        )
    return TRUE


def _convert_revert_uri(scope: TranslationScope, call: Call) -> PythonExpression:
    """Report `revert_uri()`, which restores the original Request-URI, as unsupported."""
    return scope.report_unsupported(
        format_expression(call), "save request.uri in a variable before changing it", CALLS
    )


def _convert_uac_replace(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `uac_replace_from("name", "sip:uri")` and `uac_replace_to()`."""
    which = "from" if call.name.endswith("from") else "to"
    given = [as_bytes(translate_argument(scope, each)) for each in call.arguments]
    if len(given) == 1:
        said = {"uri": format_text_argument(given[0])}
    else:
        display, uri = given[0], given[1]
        shown = constant_value(display)
        if shown is not None:
            display = bytes_literal(shown.strip('"'))
        said = {"display": format_text_argument(display)}
        if shown == "" and f"request.change_{which}(display=" in flatten_code(scope.nodes):
            said = {}  # this removes the received display name, not one set by the script
        said |= {} if constant_value(uri) == "" else {"uri": format_text_argument(uri)}
    if said:
        emit_from_or_to_change(scope, which, said)
    return TRUE


def _convert_xlog(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `xlog()` and similar calls into a log line."""
    texts = [literal_text(scope, each) for each in call.arguments]
    text = build_log_call(scope, call.name, texts) if texts else ""
    if text:
        scope.emit_line(text)
    return TRUE


def _convert_regex_search(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate regular expression tests such as `search()` and `pcre_match("$ua", "pattern")`."""
    if len(call.arguments) < 2:
        part = "body" if call.name == "search_body" else "data"
        lines = PythonExpression(f"{message_object_name(scope)}.message.{part}", BYTES)
        return translate_regex_match(scope, lines, call.arguments[0], by_lines=True)
    value = translate_argument(scope, call.arguments[0])
    scope.calling = call.name
    found = translate_regex_match(scope, value, call.arguments[1])
    scope.calling = ""
    return found


def _convert_string_test(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate string tests such as `starts_with("$rU", "00")` and `strempty($x)`."""
    value = as_bytes(translate_argument(scope, call.arguments[0]))
    if call.name == "strempty":
        found = constant_value(PythonExpression(scope.constants.get(value.text, value.text), BYTES))
        if found is not None:
            return FALSE if found else TRUE
        return negate_expression(PythonExpression(value.text, value.kind, value.level))
    other = as_bytes(translate_argument(scope, call.arguments[1]))
    if call.name == "starts_with":
        return PythonExpression(f"{value.as_operand(9)}.startswith({other.text})", BOOL)
    return PythonExpression(
        f"{value.as_operand(ADDED)} == {other.as_operand(ADDED)}", BOOL, COMPARED
    )


def _convert_number_test(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate number tests such as `is_numeric("$rU")` and `is_uri_user_e164("$ru")`."""
    given = [translate_argument(scope, each) for each in call.arguments] or [
        translate_variable(scope, "$rU")
    ]
    value = as_bytes(given[0])
    if call.name in ("is_uri_user_e164", "uri_is_user_e164") and call.arguments:
        is_own = argument_text(scope, call) == "$ru"
        value = (
            translate_variable(scope, "$rU") if is_own else build_uri_part_code(value.text, "user")
        )
    if "e164" in call.name:
        return PythonExpression(f're.fullmatch(rb"\\+\\d{{2,15}}", {value.text})', BOOL)
    if "tel" in call.name:
        return PythonExpression(f'{value.as_operand(9)}.removeprefix(b"+").isdigit()', BOOL)
    return PythonExpression(f"{value.as_operand(9)}.isdigit()", BOOL)


def _convert_ip_test(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate IP address tests such as `is_ip_rfc1918("$si")` and `is_in_subnet()`."""
    text = argument_text(scope, call)
    value = as_bytes(translate_argument(scope, call.arguments[0])).text
    if "1918" in call.name:
        return PythonExpression(
            f"is_within({value}, {', '.join(map(quote_python_string, PRIVATE))})", BOOL
        )
    address = "ipaddress.ip_address(request.source.host.decode())"
    if call.name == "is_in_subnet":
        networks = [each.strip() for each in argument_text(scope, call, 1).split(",")]
        if not all(map(_is_network, networks)):
            return scope.report_unsupported(
                format_expression(call), "the network could not be determined", SAFETY
            )
        if text != "$si":
            return PythonExpression(
                f"is_within({value}, {', '.join(map(quote_python_string, networks))})", BOOL
            )
        asked = [
            f"{address} in ipaddress.ip_network({quote_python_string(e)}, strict=False)"
            for e in networks
        ]
        return PythonExpression(" or ".join(asked), BOOL, OR if asked[1:] else COMPARED)
    if text != "$si":
        if call.name not in ("is_ip", "is_pure_ip"):
            return scope.report_unsupported(
                format_expression(call), "ipaddress.ip_address(text).version", CALLS
            )
        return PythonExpression(f'is_within({value}, "0.0.0.0/0", "::/0")', BOOL)
    if call.name in ("is_ip", "is_pure_ip"):
        return TRUE
    return PythonExpression(f"{address}.version == {6 if '6' in call.name else 4}", BOOL, COMPARED)


PRIVATE: Final = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")


def _is_network(text: str) -> bool:
    try:
        return bool(ipaddress.ip_network(text, strict=False))
    except ValueError:
        return False


def _convert_is_avp_set(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `is_avp_set("$avp(x)")` into a comparison with null."""
    text = re.sub(r"/\w+$", "", argument_text(scope, call))
    variable = Variable(text if text.startswith("$") else f"$avp({text})")
    return scope.translate_as_condition(BinaryOperation("!=", variable, Variable("$null")))


def _convert_variable_edit(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `pv_printf("$var(x)", "text $rU")` and `avp_copy()` into assignments."""
    if call.name in ("pv_printf", "avp_printf"):
        emit_variable_assignment(
            scope,
            argument_text(scope, call),
            translate_format_string(scope, argument_text(scope, call, 1)),
        )
        return TRUE
    if call.name == "avp_copy":
        emit_variable_assignment(
            scope,
            argument_text(scope, call, 1).partition("/")[0],
            translate_variable(scope, argument_text(scope, call)),
        )
        return TRUE
    return scope.report_unsupported(
        format_expression(call), "rewrite it in Python with the `re` module", CALLS
    )


def _convert_update_stat(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `update_stat("name", "+1")` into `request.count()`."""
    by = argument_text(scope, call, 1).lstrip("+")
    name = re.sub(r"\W", "_", argument_text(scope, call))
    if not re.fullmatch(r"[A-Za-z]\w*", name) or not re.fullmatch(r"\d+", by):
        scope.add_report_note(
            f"{format_expression(call)}: counters can only be incremented", COMFORT
        )
        return TRUE
    scope.emit_line(
        f"request.count({quote_python_string(name)}{'' if by == '1' else f', {int(by)}'})"
    )
    return TRUE


def _convert_dp_translate(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `dp_translate(1, "$rU/$rU", $avp(attrs))` into a dialplan lookup."""
    plan = as_int(translate_argument(scope, call.arguments[0])).text
    more = "" if plan == "1" else f", plan={plan}"
    source, _, target = (argument_text(scope, call, 1) or "$rU/$rU").partition("/")
    rest = [argument_text(scope, call, at) for at in range(2, len(call.arguments))]
    if call.name == "dp_replace":
        target = rest.pop(0)
    if not target and (len(rest) > 1 or (isinstance(call.arguments[-1], Variable) and rest)):
        target = rest.pop(0)
    number = as_bytes(translate_format_string(scope, source)).text
    given = {target: PythonExpression("found.number", BYTES)} if target else {}
    if rest and rest[0].startswith("$"):
        given[rest[0]] = PythonExpression("found.attrs", BYTES)
    return emit_lookup_with_outputs(scope, f"request.translate({number}{more})", given)


def _convert_add_path(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `add_path_received()` and `mid_registrar_save()` into `request.add_path()`.

    The generated code adds a Path header to REGISTER requests. The mid-registrar is only supported
    in mirror mode, where it forwards every REGISTER.
    """
    if call.name == "mid_registrar_save":
        if scope.function.context != REQUEST or KEEPS_REGISTRATIONS in scope.constants:
            return scope.report_unsupported(
                format_expression(call), "this mid-registrar feature is not supported", CALLS
            )
        if ADDS_PATH not in scope.constants:  # the original rewrote Contact instead of adding Path
            scope.add_report_note("the upstream registrar must support Path (RFC 3327)", CALLS)
    if scope.path.methods == {"REGISTER"}:
        scope.emit_line("request.add_path()")
    elif "REGISTER" in scope.path.methods:  # Path only applies to REGISTER
        is_register = build_method_test(scope, {"REGISTER"})
        scope.nodes.append(IfNode(is_register, [LineNode("request.add_path()")], []))
    return TRUE


def _convert_avp_delete(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `avp_delete("$avp(x)")` into an assignment of None."""
    text = re.sub(r"/\w+$", "", argument_text(scope, call))
    emit_variable_assignment(scope, text if text.startswith("$") else f"$avp({text})", NOTHING)
    return TRUE


def _convert_route_exists(scope: TranslationScope, call: Call) -> PythonExpression:
    """Evaluate `route_exists("X")` and `route_if_exists("X")` at conversion time."""
    if "$" in argument_text(scope, call):
        return scope.report_unsupported(
            format_expression(call), "the route name must be a constant", CALLS
        )
    is_there = ("route", argument_text(scope, call)) in scope.blocks
    if is_there and call.name == "route_if_exists":
        translate_route_call(scope, Call("route", call.arguments))
    return TRUE if is_there else FALSE


def _convert_sleep(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `sleep(1)` and `usleep(1000)` into `await request.sleep()`."""
    time = as_int(translate_argument(scope, call.arguments[0]))
    if call.name != "usleep":
        seconds = time.text
    elif time.text.isdigit():
        seconds = f"{int(time.text) / 1_000_000:g}"
    else:
        seconds = f"{time.as_operand(ADDED)} / 1_000_000"
    scope.emit_line(f"await request.sleep({seconds})")
    return TRUE


def _convert_handle_subscribe(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `handle_subscribe()` for BLF; other presence functions are unsupported."""
    if call.name != "handle_subscribe" or "SUBSCRIBE" not in scope.path.methods:
        return scope.report_unsupported(
            format_expression(call), "this needs a presence server", COMFORT
        )
    refusal: list[CodeNode] = [LineNode("request.reply(489)")]
    scope.nodes.append(
        IfNode(PythonExpression("not await request.watch()", BOOL, NEGATED), refusal, [])
    )
    scope.path.set_fact_fields(acted=True)
    return TRUE


def _convert_rl_check(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate the rate limit check `rl_check("name", 10)` into `request.pipe()`."""
    name = format_text_argument(as_bytes(translate_argument(scope, call.arguments[0])))
    limit = (
        as_int(translate_argument(scope, call.arguments[1])).text if len(call.arguments) > 1 else ""
    )
    return PythonExpression(f"request.pipe({name}{', ' + limit if limit else ''})", BOOL)


def _convert_sdp_with_media(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `sdp_with_media("video")`; other media types are unsupported."""
    if argument_text(scope, call) == "video":
        return PythonExpression("request.description.has_video", BOOL)
    return scope.report_unsupported(format_expression(call), "request.description.streams", CALLS)


def _convert_uac_req_send(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `uac_req_send()` and its `$uac_req(...)` assignments into sending a request."""
    for name in ("uac_apasswd", "uac_auser"):  # so that the next pass knows which routes set them
        scope.get_variable_usage(name).reading_routes.add(scope.function.name)
    if scope.is_variable_assigned("uac_apasswd") or scope.is_variable_assigned("uac_auser"):
        return scope.report_unsupported(
            format_expression(call), "configure a gateway with username and password", CALLS
        )
    if not (scope.is_variable_assigned("uac_method") and scope.is_variable_assigned("uac_ruri")):
        return scope.report_unsupported(
            format_expression(call), "the method or the Request-URI is not set", CALLS
        )
    if scope.previous_variables.get("uac_ouri"):
        scope.add_report_note(
            "$uac_req(ouri): send_request() routes by the Request-URI only", CALLS
        )
    scope.get_variable_usage(UAC_SEND_CALLS).value_types.add(str(id(call)))
    is_alone = (
        len(
            (
                scope.previous_variables.get(UAC_SEND_CALLS)
                or scope.get_variable_usage(UAC_SEND_CALLS)
            ).value_types
        )
        == 1
    )
    names = ("uac_method", "uac_ruri", "uac_hdrs", "uac_body", "uac_furi")
    said = {
        name: scope.read_variable(name).text for name in names if scope.is_variable_assigned(name)
    }
    while is_alone and scope.nodes and isinstance(last_line := scope.nodes[-1], LineNode):
        found = re.fullmatch(r"(uac_\w+) = (.*)", last_line.text)
        if (
            not found
            or said.get(found[1]) != found[1]
            or scope.is_variable_assigned(f"asked {found[1]}")
        ):
            break
        said[found[1]] = found[2]
        scope.nodes.pop()
    method = constant_value(PythonExpression(said["uac_method"], BYTES))
    given = [
        quote_python_string(method) if method else f"{said['uac_method']}.decode()",
        said["uac_ruri"],
    ]
    more = {"uac_hdrs": "headers", "uac_body": "body", "uac_furi": "caller"}
    given += [f"{ours}={said[name]}" for name, ours in more.items() if name in said]
    scope.emit_line(f"request.send_request({', '.join(given)})")
    return TRUE


# one call may send values that were set for another
UAC_SEND_CALLS: Final = "calls of uac_req_send()"


def _convert_set_body(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `set_body("text", "text/plain")` and `remove_body()`."""
    given = [
        format_text_argument(as_bytes(translate_argument(scope, each))) for each in call.arguments
    ]
    if given and call.name != "set_body":
        return scope.report_unsupported(
            format_expression(call), "single parts of a body cannot be changed", CALLS
        )
    said = ", ".join(given) or '""'
    scope.emit_line(f"{message_object_name(scope)}.replace_body({said})")
    return TRUE


_HANDLERS_BY_ROW: Final[dict[str, Handler]] = {
    "is_method": _convert_is_method,
    "has_totag": _convert_has_totag,
    "t_check_trans": _convert_check_trans,
    "loose_route": convert_loose_route,
    "loose_route_mode": convert_loose_route,
    "t_relay": convert_relay,
    "t_on_failure": convert_t_on_failure,
    "t_on_reply": convert_t_on_reply,
    "t_on_branch": convert_t_on_branch,
    "t_check_status": convert_check_status,
    "t_set_fr": convert_t_set_fr,
    "t_is_set": convert_t_is_set,
    "is_request": _convert_route_type_test,
    "append_branch": convert_append_branch,
    "avp_delete": _convert_avp_delete,
    "update_stat": _convert_update_stat,
    "dp_translate": _convert_dp_translate,
    "add_path": _convert_add_path,
    "mid_registrar_save": _convert_add_path,
    "jansson_get": _convert_json_get,
    "sht_rm": convert_sht_rm,
    "cache_store": convert_cache_call,
    "sl_send_reply": _convert_send_reply,
    "sl_reply_error": _convert_reply_error,
    "append_to_reply": _convert_append_to_reply,
    "save": _convert_save,
    "lookup": convert_lookup,
    "registered": convert_registered,
    "record_route": _convert_record_route,
    "topology_hiding": _convert_topology_hiding,
    "b2b_init_request": _convert_b2b_init,
    "append_hf": _convert_append_hf,
    "remove_hf": _convert_remove_hf,
    "msg_apply_changes": _convert_apply_changes,
    "add_diversion": _convert_add_diversion,
    "is_present_hf": _convert_is_present_hf,
    "has_body": _convert_has_body,
    "sdp_with_media": _convert_sdp_with_media,
    "add_rr_param": _convert_route_param,
    "check_route_param": _convert_route_param,
    "is_direction": _convert_route_param,
    "rtpengine_manage": _convert_rtpengine_manage,
    "start_recording": _convert_rtpengine_manage,
    "set_rtpengine_set": _convert_rtpengine_set,
    "mf_process_maxfwd_header": _convert_maxfwd_check,
    "xlog": _convert_xlog,
    "setflag": _convert_flag_call,
    "auth_check": convert_auth_check,
    "pv_auth_check": convert_pv_auth_check,
    "www_challenge": convert_challenge,
    "has_credentials": convert_has_credentials,
    "db_check_to": convert_check_identity,
    "create_dialog": _convert_create_dialog,
    "dlg_set_timeout": _convert_dialog_timeout,
    "set_dlg_profile": _convert_dialog_profile,
    "unset_dlg_profile": _convert_dialog_profile,
    "get_profile_size": _convert_dialog_profile,
    "is_in_profile": _convert_dialog_profile,
    "store_dlg_value": _convert_dialog_value,
    "fetch_dlg_value": _convert_dialog_value,
    "uac_replace_from": _convert_uac_replace,
    "uac_replace_to": _convert_uac_replace,
    "uac_auth": convert_uac_auth,
    "strip": _convert_strip_or_prefix,
    "rewriteuser": _convert_uri_rewrite,
    "revert_uri": _convert_revert_uri,
    "setdsturi": convert_setdsturi,
    "force_send_socket": convert_force_send_socket,
    "is_myself": convert_is_myself,
    "check_source_address": convert_check_address,
    "alias_db_lookup": convert_alias_lookup,
    "rl_check": _convert_rl_check,
    "ds_select_dst": convert_select_gateway,
    "do_routing": convert_select_gateway,
    "ds_next_dst": convert_next_gateway,
    "t_next_contacts": convert_next_gateway,
    "ds_is_from_list": convert_is_from_gateway,
    "goes_to_gw": convert_is_from_gateway,
    "avp_db_query": convert_sql_query,
    "db_does_uri_exist": convert_does_uri_exist,
    "db_is_user_in": convert_is_user_in,
    "rest_get": convert_http_request,
    "rest_post": convert_http_request,
    "is_avp_set": _convert_is_avp_set,
    "avp_printf": _convert_variable_edit,
    "strempty": _convert_string_test,
    "pcre_match": _convert_regex_search,
    "is_ip": _convert_ip_test,
    "is_numeric": _convert_number_test,
    "route_exists": _convert_route_exists,
    "usleep": _convert_sleep,
    "uac_req_send": _convert_uac_req_send,
    "set_body": _convert_set_body,
    "handle_publish": _convert_handle_subscribe,
}


def _handlers() -> dict[str, Handler]:
    """Build the map from each script function name to the Python function that translates it.

    Script functions that are listed in the same entry of the `FUNCTIONS` table share one
    translator.
    """
    found: dict[str, Handler] = {}
    row: dict[str, Handler] = {}
    for name, word in FUNCTION_MAP.items():
        if word.conversion_mode == "own":
            handler = _HANDLERS_BY_ROW.get(name) or row[word.sipherd_equivalent]
            row[word.sipherd_equivalent] = handler
            found[name] = handler
    return found


_HANDLERS: Final = _handlers()

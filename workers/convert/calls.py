"""Translation of OpenSIPS and Kamailio module functions that need more than a table entry."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable
from typing import Final

from workers.convert.arguments import argument, first, owner_of, plain
from workers.convert.assignments import (
    change_side,
    change_target,
    change_uri,
    found_by,
    give,
    last,
    limit,
    set_uri,
)
from workers.convert.called_routes import call_route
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
    Code,
    as_bytes,
    as_int,
    as_text_argument,
    both,
    constant,
    in_bytes,
    joined,
    literal,
    opposite,
    quoted,
    raw,
)
from workers.convert.external_lookups import in_group, query, user_exists, web
from workers.convert.flow_state import Path, methods_asked
from workers.convert.grammar import Binary, Call, Literal, Variable, text_of
from workers.convert.identity import (
    alias,
    authorize,
    challenge,
    has_credentials,
    in_address_table,
    is_his,
    is_ours,
)
from workers.convert.layout import Fork, Leave, Line, Node, flat
from workers.convert.log_lines import log_line
from workers.convert.mappings import CALLED, CALLS, COMFORT, RECORDS, SAFETY, is_coming
from workers.convert.matching import matched, method_in
from workers.convert.passwords import own_password
from workers.convert.relays import (
    SAVED,
    append_branch,
    check_status,
    choose_gateway,
    from_gateway,
    from_listener,
    gateway_login,
    is_armed,
    lookup,
    loose_route,
    next_gateway,
    next_hop,
    on_branch,
    on_failure,
    on_reply,
    registered,
    relay,
    timeouts,
)
from workers.convert.report import CARRIED
from workers.convert.scope import (
    ADDS_PATH,
    CALL_ID_PREFIX,
    CHANGES_SIDES,
    CODECS,
    DIALOG_FLAG,
    FAILURE,
    HEADERS,
    HIDES,
    KEEPS_REGISTRATIONS,
    KNOWS_ROUTE,
    REPLY,
    REQUEST,
    Scope,
)
from workers.convert.shared_tables import cache, remove_entry
from workers.convert.tokens import number_in
from workers.convert.variables import (
    flag_name,
    name_in,
    part_of,
    parts,
    posix,
    read,
    text_with_variables,
)

Handler = Callable[[Scope, Call], Code]
STANDS_BETWEEN: Final = "request.stand_between()"


def called(scope: Scope, call: Call) -> Code:
    """Translate a script function call into an expression, emitting any lines it needs first."""
    try:
        return _called(scope, call)
    except IndexError:
        return scope.missing(text_of(call), "an argument is missing", SAFETY)


def _called(scope: Scope, call: Call) -> Code:
    word = CALLED.get(call.name)
    scope.rc = None
    if call.name == "async" and call.arguments and isinstance(call.arguments[0], Call):
        return _asked_later(scope, call)
    if word is None:
        return scope.missing(text_of(call), "unknown function", SAFETY)
    if word.how == "done":
        return TRUE
    if word.how == "never":
        return FALSE
    if word.how == "missing" or is_coming(word.ours):
        for text in map(text_of, call.arguments):  # the AVPs that the function would have set
            for variable in re.findall(r"\$x?avp\([^)]*\)", text):
                scope.keep(name_in(scope, parts(variable))).kinds.add(ANY)
        return scope.missing(text_of(call), word.ours, word.cost)
    if word.how == "remark":
        scope.remark(f"{text_of(call)}: {word.ours}", word.cost)
        return TRUE
    if scope.function.context == REPLY and "await " in word.ours:
        return scope.missing(text_of(call), "on_reply cannot wait for async operations", CALLS)
    if word.how == "own":
        return _OWN[call.name](scope, call)
    given = [argument(scope, each).text for each in call.arguments]
    text = re.sub(r"\{(\d)\}", lambda found: given[int(found[1])], word.ours)
    if word.how == "act":
        scope.line(text)
        return TRUE
    level = COMPARED if " == " in text or " is not " in text else 9
    return Code(text, word.how, level)


def reply(scope: Scope, call: Call) -> Code:
    """Translate `sl_send_reply(404, "Not here")` and similar calls into `request.reply()`."""
    if scope.function.context == REPLY:
        return scope.missing(text_of(call), "on_reply cannot send a response of its own", CALLS)
    if scope.path.acted == {True} and not scope.path.may_have_failed:
        return TRUE  # authorize() or a gateway has already sent a failure response
    if not call.arguments:
        return _say(scope, "200")
    body = ""
    if call.name.endswith("with_body"):
        body = f", body={as_text_argument(as_bytes(argument(scope, call.arguments[2])))}"
    code = argument(scope, call.arguments[0])
    if not (constant(code) or "0").strip().isdigit():
        return scope.missing(text_of(call), "the status code is missing or not understood", CALLS)
    status = as_int(code).text
    if status == "100":
        return TRUE  # the core sends 100 Trying itself
    reason = argument(scope, call.arguments[1]) if len(call.arguments) > 1 else literal("")
    text = constant(reason)
    if text is None:
        said = as_text_argument(as_bytes(reason))
    else:
        said = (
            ""
            if text.strip().lower() == _PHRASES.get(status)
            else as_text_argument(literal(text.strip()))
        )
    return _say(scope, (f"{status}, {said}" if said and said != '""' else status) + body)


def _say(scope: Scope, text: str) -> Code:
    more = f", headers={scope.read(HEADERS).text}" if True in scope.path.extended else ""
    scope.line(f"request.reply({text}{more})")
    status = text.partition(",")[0]
    if not status.isdigit():  # the status may be provisional
        scope.path.turn(lambda fact: [fact, fact._replace(acted=True)])
    elif not status.startswith("1"):
        scope.path.change(acted=True)
    return TRUE


def error_reply(scope: Scope, call: Call) -> Code:
    """Translate `sl_reply_error()` into a 500 response if none has been sent yet."""
    is_silent = scope.function.context == REQUEST and scope.path.acted == {False}
    return _say(scope, "500") if is_silent else TRUE


_PHRASES: Final = {"200": "ok", "404": "not found", "403": "forbidden", "486": "busy here"}


def append_to_reply(scope: Scope, call: Call) -> Code:
    """Translate `append_to_reply()`, which adds a header to all later local responses."""
    if scope.function.context == REPLY:
        return scope.missing(text_of(call), "use reply.add_header() in on_reply", CALLS)
    line = as_bytes(text_with_variables(scope, first(scope, call).strip() + "\r\n"))
    if scope.path.extended != {False}:
        line = joined([scope.read(HEADERS), line])
    scope.path.change(extended=True)
    scope.write(HEADERS, line)
    return TRUE


def save(scope: Scope, call: Call) -> Code:
    """Translate `save("location")` into `request.save()`, which also sends the response."""
    scope.keep(SAVED).kinds.add(first(scope, call))
    flags = first(scope, call, 1)
    if re.fullmatch(r"0x[0-9a-fA-F]+|\d+", flags):
        is_silent = bool(number_in(flags) & 2)
    else:
        is_silent = "no-reply" in flags or ("-" not in flags and "r" in flags)
    if scope.function.context != REQUEST or is_silent:
        return scope.missing(text_of(call), "this mid-registrar feature is not supported", CALLS)
    if True in scope.path.extended:
        scope.remark("save() responds without the headers from append_to_reply()", RECORDS)
    scope.line("request.save()")
    scope.path.change(acted=True)
    return TRUE


def in_route(scope: Scope, call: Call) -> Code:
    """Evaluate `is_reply()`, `t_is_failure_route()` and similar from the enclosing route type."""
    context = scope.function.context
    asked = {"is_reply": REPLY, "t_is_reply_route": REPLY, "t_is_failure_route": FAILURE}
    if call.name in asked:
        return TRUE if context == asked[call.name] else FALSE
    if call.name == "is_request":
        return FALSE if context == REPLY else TRUE
    routes = [scope.function.name, *scope.function.inlined]
    if any(each.startswith("branch_route[") for each in routes):
        return TRUE if call.name == "t_is_branch_route" else FALSE
    return TRUE if call.name == "t_is_request_route" and context == REQUEST else FALSE


def record_route(scope: Scope, call: Call) -> Code:
    """Translate `record_route()`, into `request.hide()` if the script uses topology hiding."""
    if call.name != "record_route":
        text = f'{text_of(call)}: set the advertised address with [listen] udp = ["a=b"]'
        scope.remark(text, COMFORT)
    hides = scope.constants.get(HIDES)
    scope.line("request.record_route()" if hides is None else f"request.hide({hides})")
    return TRUE


def hide(scope: Scope, call: Call) -> Code:
    """Translate `topology_hiding("UCD")` and its flags into `request.hide()`."""
    flags = first(scope, call)
    given = []
    if "C" in flags:
        prefix = scope.constants.get(CALL_ID_PREFIX)
        given.append(f"call_id={quoted(prefix) if prefix else True}")
    if "U" in flags:
        given.append("user=True")
    if "D" in flags:
        given.append("did_in_user=True")
    scope.line(f"request.hide({', '.join(given)})")
    return TRUE


def stand_between(scope: Scope, call: Call) -> Code:
    """Translate `b2b_init_request("top hiding")` into B2BUA mode plus a relay of the INVITE."""
    if first(scope, call) != "top hiding":
        return scope.missing(
            text_of(call), "only the B2B scenario 'top hiding' is supported", CALLS
        )
    scope.line(STANDS_BETWEEN)
    return relay(scope, Call(call.name, []))


def relay_within() -> Fork:
    """Build the code that relays in-dialog B2BUA requests, which bypass a script's main route."""
    ours = Code("request.in_dialog and request.came_by_our_route", BOOL)
    return Fork(ours, [Line("request.relay()"), Leave("exit")], [])


def has_to_tag(scope: Scope, call: Call) -> Code:
    """Translate `has_totag()`, as a constant if the result is already known at this point."""
    if scope.function.context == REPLY:
        return Code("reply.message.to_tag", BOOL)
    up = scope.path.in_dialog
    return Code("request.in_dialog", BOOL) if up is None else TRUE if up else FALSE


def of_transaction(scope: Scope, call: Call) -> Code:
    """Translate `t_check_trans()` into a constant.

    on_reply() only sees responses with a transaction, and on_request() sees no retransmissions.
    """
    return TRUE if scope.function.context == REPLY else FALSE


def last_hop(scope: Scope, call: Call) -> Code:
    """Translate Max-Forwards checks such as `mf_process_maxfwd_header(10)`."""
    if call.name == "is_maxfwd_lt":
        most = as_int(argument(scope, call.arguments[0])).within(COMPARED)
        return Code(f"0 <= request.message.max_forwards < {most}", BOOL, COMPARED)
    scope.rc = Code("-1", INT)
    return Code("not request.last_hop", BOOL, NEGATED)


def is_method(scope: Scope, call: Call) -> Code:
    """Translate `is_method("INVITE|BYE")` into a test of the request method."""
    asked = methods_asked(call, scope.defined)
    if asked is None:
        return scope.missing(text_of(call), "the method name must be a constant", CALLS)
    return method_in(scope, asked)


def add_header(scope: Scope, call: Call) -> Code:
    """Translate `append_hf()` and similar calls into `add_header()`."""
    if call.name.endswith("_value"):
        return scope.missing(text_of(call), "request.replace_header(name, value)", CALLS)
    lines = [
        each.partition(":") for each in re.split(r"\r?\n(?![ \t])", first(scope, call).strip())
    ]
    if any(not colon or re.search('[$"]', name) for name, colon, _ in lines):
        return scope.missing(text_of(call), "the header name must be a constant", CALLS)
    for name, _, value in lines:
        code = text_with_variables(scope, re.sub(r"\r?\n[ \t]+", " ", value).strip())
        said = as_text_argument(as_bytes(code))
        scope.line(f"{owner_of(scope)}.add_header({quoted(name.strip())}, {said})")
    return TRUE


def apply_changes(scope: Scope, call: Call) -> Code:
    """Drop `msg_apply_changes()`, warning that variables keep the received values."""
    if CHANGES_SIDES in scope.constants:
        scope.remark("$fu, $tu and their parts keep the values that were received", CALLS)
    return TRUE


def add_diversion(scope: Scope, call: Call) -> Code:
    """Translate `add_diversion("user-busy")`; the URI defaults to the original Request-URI."""
    reason, uri = first(scope, call), first(scope, call, 1) or "$ou"
    value = text_with_variables(scope, f"<{uri}>;reason={reason}")
    scope.line(f'request.add_header("Diversion", {value.text})')
    return TRUE


def remove_header(scope: Scope, call: Call) -> Code:
    """Translate `remove_hf("Name")` into `remove_header()`."""
    name = first(scope, call)
    if not re.fullmatch(r"[\w-]+", name):
        return scope.missing(text_of(call), "headers cannot be removed by pattern", SAFETY)
    if name.lower() == "route" and scope.function.context == REQUEST:
        refuse_route(scope)
    if name.lower() in ("route", "record-route", "via", "max-forwards"):  # managed by the core
        return Code(f"{owner_of(scope)}.message.named({quoted(name)})", BOOL)
    return Code(f"{owner_of(scope)}.remove_header({quoted(name)})", INT)


NEW: Final = Code("not request.in_dialog", BOOL, NEGATED)


def route_refusal(whose: Code) -> Fork:
    """Build the code that rejects a request with a preloaded Route with 403."""
    refusal: list[Node] = [Line('request.reply(403, "Preload Route denied")'), Leave("exit")]
    return Fork(both(whose, Code("request.has_route", BOOL)), refusal, [])


def refuse_route(scope: Scope) -> None:
    """Emit a 403 for out-of-dialog requests with a preloaded Route to another server."""
    if scope.path.in_dialog is True or scope.conditional:
        return
    scope.constants[KNOWS_ROUTE] = ""
    scope.nodes.append(route_refusal(NEW if scope.path.in_dialog is None else TRUE))
    scope.account.mark(
        scope.row, scope.last_row, CARRIED, "requests with a preloaded Route are rejected"
    )


def _asked_later(scope: Scope, call: Call) -> Code:
    """Translate `async(rest_get(...), resume)` into an `await` followed by the resume route."""
    inner = call.arguments[0]
    assert isinstance(inner, Call)
    code = called(scope, inner)
    scope.effect(code)
    if len(call.arguments) > 1:
        call_route(scope, Call("route", call.arguments[1:2]))
        scope.nodes.append(Leave("exit"))
        scope.path = Path({})
    return TRUE


def json_field(scope: Scope, call: Call) -> Code:
    """Translate `jansson_get()` and `json_get_field()` into a JSON field assignment."""
    at = 0 if call.name == "jansson_get" else 1
    text = as_bytes(argument(scope, call.arguments[1 - at])).text
    name = as_text_argument(as_bytes(argument(scope, call.arguments[at])))
    target, field = first(scope, call, 2), Code(f"field_of({text}, {name})", BYTES)
    give(scope, target, field)
    has_replaced_text = parts(target)[:2] == parts(first(scope, call, 1 - at))[:2]
    return read(scope, target) if has_replaced_text else field


def has_header(scope: Scope, call: Call) -> Code:
    """Translate `is_present_hf("Authorization")` into a test for the header."""
    name = first(scope, call)
    if len(call.arguments) > 1 or not re.fullmatch(r"[\w-]+", name):
        return scope.missing(text_of(call), "search the header values in Python", CALLS)
    return Code(f"{owner_of(scope)}.message.named({quoted(name)})", BOOL)


def has_body(scope: Scope, call: Call) -> Code:
    """Translate `has_body("application/sdp")` and `sdp_content()`."""
    owner, kind = owner_of(scope), first(scope, call).lower()
    body = Code(f"{owner}.message.body", BOOL)
    if call.name == "sdp_content":
        kind = SDP
    is_for_media = scope.function.context == REPLY or scope.path.methods <= WITH_OFFERS
    if not kind or (kind == SDP and is_for_media):
        return body
    if not re.fullmatch(r"[\w/+.-]+", kind):
        return scope.missing(text_of(call), "the content type could not be determined", CALLS)
    kinds = f'(b"{SDP}", b"multipart/")' if kind == SDP else quoted(kind.encode())
    return both(body, Code(f'header({owner}, "Content-Type").lower().startswith({kinds})', BOOL))


SDP: Final = "application/sdp"
WITH_OFFERS: Final = frozenset(["INVITE", "UPDATE", "PRACK"])


def anchor(scope: Scope, call: Call) -> Code:
    """Translate `rtpengine_manage()` and similar into one `anchor_media()` per new call."""
    is_new_call = ("INVITE", False) in scope.path.facts
    flags = first(scope, call).lower()
    records = "recording" in call.name or re.search(r"record-call=(?!off\b|no\b)", flags)
    if scope.function.context != REQUEST or not is_new_call:
        if "recording" in call.name:
            scope.remark("recording must start with the call: anchor_media(record=True)", RECORDS)
        return TRUE
    given = ["record=True"] if records else []
    codecs = re.findall(r"(?<!\S)codec-transcode[=-](\S+)", first(scope, call), re.IGNORECASE)
    if codecs and re.search(r"(?<!\S)codec-(?:mask|strip)[=-]all\b", flags):
        names = [name for each in codecs for name in re.split(r"[,;]", each)]
        given.append(f"codecs=({', '.join(map(quoted, names))}{',' * (len(names) == 1)})")
        flags = re.sub(r"codec-(?:transcode|mask|strip)[=-]\S+", "", flags)
    if "transcode" in flags or "codec-" in flags or ("$" in flags and CODECS in scope.constants):
        scope.remark("codec flags are ignored: each side gets the other's codecs", CALLS)
    text = f"request.anchor_media({', '.join(given)})"
    if not any(getattr(node, "text", "") == text for node in scope.nodes):
        scope.line(text)
    return TRUE


def engines(scope: Scope, call: Call) -> Code:
    """Drop `rtpengine_use_set(N)`, with a report note if it names a non-default set."""
    if first(scope, call) in ("0", "1", ""):
        return TRUE
    scope.remark(
        f"set {first(scope, call)}: request.anchor_media(engines={first(scope, call)})", COMFORT
    )
    return TRUE


def says_nat(name: str) -> bool:
    """Return True if a flag name refers to NAT: FLT_NATS or CALLER_NAT, but not INTERNATIONAL."""
    return bool(_NAT.search(name))


_NAT: Final = re.compile(
    r"(?:^|[^a-z])nat(?!ion|ive|ur)|(?:nat[sb]?|(?<![gi])natt?ed)(?![a-z])", re.IGNORECASE
)


def flag(scope: Scope, call: Call) -> Code:
    """Translate `setflag(X)`, `isflagset(X)` and similar into a boolean variable."""
    given = call.arguments[0]
    text = given.text if isinstance(given, Literal) else text_of(given)
    if says_nat(text):
        return Code("request.behind_nat", BOOL) if call.name.startswith("is") else TRUE
    if "$" in text:
        scope.remark(
            f"{text_of(call)}: the variable flag name is treated as a separate flag", CALLS
        )
    kind = re.search(r"(?:set|is)(.?)flag", call.name)
    name = flag_name(text)
    name = scope.twins.get((f"{kind[1] if kind else ''}flag", name)) or name
    if call.name == "setflag" and plain(scope, given) == scope.constants.get(DIALOG_FLAG):
        scope.effect(create_dialog(scope, Call("create_dialog", [])))
    if call.name == "setbflag" and scope.path.methods == {"REGISTER"}:
        scope.keep(f"registered {name}").writers.add(scope.function.name)
    kept = scope.kept.get(f"registered {name}")
    if call.name == "isbflagset" and kept and scope.path.methods != {"REGISTER"}:
        return scope.missing(text_of(call), "branch flags are not stored with bindings", CALLS)
    if call.name.startswith("is"):
        return scope.read(name)
    scope.write(name, TRUE if call.name.startswith("set") else FALSE)
    return TRUE


def create_dialog(scope: Scope, call: Call) -> Code:
    """Translate `create_dialog("B")`, guarded so that it only runs for an initial INVITE."""
    if ("INVITE", False) not in scope.path.facts or scope.function.context != REQUEST:
        return TRUE
    flags = "".join(each for each in first(scope, call) if each in "BPpRrE")
    text = f"request.create_dialog({quoted(flags) if flags else ''})"
    if scope.path.in_dialog is None:
        text = f"request.in_dialog or {text}"
    if scope.path.methods != {"INVITE"}:
        text = f'request.method != "INVITE" or {text}'
    return Code(text, BOOL, OR if " or " in text else ATOM)


def dialog_timeout(scope: Scope, call: Call) -> Code:
    """Translate `dlg_set_timeout(3600)` into the timeout argument of `create_dialog()`."""
    limit(scope, parts("$DLG_timeout"), argument(scope, call.arguments[0]))
    return TRUE


def profile(scope: Scope, call: Call) -> Code:
    """Translate dialog profile calls such as `set_dlg_profile("caller", "$fU")`."""
    name = quoted(first(scope, call).partition("/")[0])
    has_value = len(call.arguments) > (2 if call.name == "get_profile_size" else 1)
    value = argument(scope, call.arguments[1]) if has_value else literal("")
    given = name if constant(value) == "" else f"{name}, {as_text_argument(as_bytes(value))}"
    if call.name == "get_profile_size":
        target = text_of(call.arguments[-1]).strip("\"'")
        give(scope, target, Code(f"request.profile_size({given})", INT))
        return TRUE
    if call.name == "is_in_profile":
        return scope.missing(text_of(call), "request.dialog.profiles()", CALLS)
    verb = "join" if call.name == "set_dlg_profile" else "leave"
    return Code(f"request.{verb}_profile({given})", BOOL)


def dialog_value(scope: Scope, call: Call) -> Code:
    """Translate `store_dlg_value("name", "value")` and `fetch_dlg_value("name", $avp(x))`."""
    name = quoted(first(scope, call))
    if call.name == "fetch_dlg_value":
        found = Code(f"noted(request, {name})", BYTES)
        give(scope, first(scope, call, 1), found)
        return found._replace(kind=BOOL)
    scope.line(
        f"note(request, {name}, {as_text_argument(as_bytes(argument(scope, call.arguments[1])))})"
    )
    return TRUE


def route_parameter(scope: Scope, call: Call) -> Code:
    """Translate `add_rr_param()` and `check_route_param()`; the core handles NAT parameters."""
    text = first(scope, call).strip("; ")
    name, _, value = text.partition("=")
    if call.name == "is_direction":
        return scope.missing(text_of(call), "the direction of the request is not converted", CALLS)
    if says_nat(name):
        return TRUE if call.name == "add_rr_param" else FALSE
    if call.name == "check_route_param":
        scope.keep(f"parameter {name}").readers.add(scope.function.name)
        if not re.fullmatch(r"[\w-]+", name):
            return scope.missing(
                text_of(call), "Route parameters cannot be matched by pattern", CALLS
            )
        said = f"noted(request, {quoted(name)})"
        return Code(f"re.match({raw(posix(value))}, {said}, re.I)" if value else said, BOOL)
    if not scope.is_read(f"parameter {name}"):
        scope.remark(f"{text}: this parameter is never read", COMFORT)
        return TRUE
    code = as_text_argument(as_bytes(text_with_variables(scope, value or "1")))
    scope.line(f"note(request, {quoted(name)}, {code})")
    return TRUE


def edit_number(scope: Scope, call: Call) -> Code:
    """Translate `strip(2)`, `strip_tail(2)` and `prefix("+")` into a change of the URI user."""
    if "targets" in scope.path.uris:
        number = read(scope, "$rU").text
        if call.name == "prefix":
            head = as_bytes(text_with_variables(scope, first(scope, call)))
            change_target(scope, {"user": f"{head.within(ADDED)} + {number}"}, True)
        else:
            part = _stripped(scope, call)
            change_target(scope, {"user": f"{number}[{part}]"}, True)
        return TRUE
    number, is_prefix = "request.uri.user", call.name == "prefix"
    if is_prefix:
        step = as_bytes(text_with_variables(scope, first(scope, call))).within(ADDED)
    else:
        step = _stripped(scope, call)
    before = re.fullmatch(r"request\.change_uri\(user=(.*)\)", getattr(last(scope), "text", ""))
    # merge into the previous change
    if before and not re.search("=| or ", before[1]) and "request.uri" not in step:
        scope.nodes.pop()
        number = in_bytes(before[1])
    if is_prefix:
        scope.line(f"request.change_uri(user={step} + {number})")
        return TRUE
    number = f"({number})" if " " in number else number
    scope.line(f"request.change_uri(user={number}[{step}])")
    return TRUE


def _stripped(scope: Scope, call: Call) -> str:
    """Return the Python slice equivalent to `strip(2)` or `strip_tail(2)`."""
    size = as_int(argument(scope, call.arguments[0]))
    if call.name == "strip" or size.text == "0":
        return f"{size.text}:"
    return f":-{size.text}" if size.text.isdigit() else f":-{size.within(ATOM)} or None"


def rewrite(scope: Scope, call: Call) -> Code:
    """Translate `rewritehostport("10.0.0.1:5060")` and similar Request-URI rewrites."""
    text = first(scope, call)
    if call.name in ("rewriteuri", "seturi"):
        set_uri(scope, text_with_variables(scope, text))
        return TRUE
    if "user" in call.name and "host" not in call.name and "pass" not in call.name:
        change_uri(scope, {"user": as_text_argument(as_bytes(text_with_variables(scope, text)))})
    elif "host" in call.name and re.fullmatch(r"[^$:;@]+(?::\d+)?", text):
        host, _, port = text.partition(":")
        given = {"host": quoted(host)} | ({"port": str(int(port))} if port.isdigit() else {})
        change_uri(scope, given, "" if port or "port" in call.name else ", port=request.uri.port")
    elif "port" in call.name and text.isdigit():
        change_uri(scope, {"port": str(int(text))})
    else:
        return scope.missing(text_of(call), "request.change_uri(host=, port=)", CALLS)
    return TRUE


def revert(scope: Scope, call: Call) -> Code:
    """Report `revert_uri()`, which restores the original Request-URI, as unsupported."""
    return scope.missing(text_of(call), "save request.uri in a variable before changing it", CALLS)


def rename(scope: Scope, call: Call) -> Code:
    """Translate `uac_replace_from("name", "sip:uri")` and `uac_replace_to()`."""
    which = "from" if call.name.endswith("from") else "to"
    given = [as_bytes(argument(scope, each)) for each in call.arguments]
    if len(given) == 1:
        said = {"uri": as_text_argument(given[0])}
    else:
        display, uri = given[0], given[1]
        shown = constant(display)
        if shown is not None:
            display = literal(shown.strip('"'))
        said = {"display": as_text_argument(display)}
        if shown == "" and f"request.change_{which}(display=" in flat(scope.nodes):
            said = {}  # this removes the received display name, not one set by the script
        said |= {} if constant(uri) == "" else {"uri": as_text_argument(uri)}
    if said:
        change_side(scope, which, said)
    return TRUE


def log(scope: Scope, call: Call) -> Code:
    """Translate `xlog()` and similar calls into a log line."""
    texts = [plain(scope, each) for each in call.arguments]
    text = log_line(scope, call.name, texts) if texts else ""
    if text:
        scope.line(text)
    return TRUE


def search(scope: Scope, call: Call) -> Code:
    """Translate regular expression tests such as `search()` and `pcre_match("$ua", "pattern")`."""
    if len(call.arguments) < 2:
        part = "body" if call.name == "search_body" else "data"
        lines = Code(f"{owner_of(scope)}.message.{part}", BYTES)
        return matched(scope, lines, call.arguments[0], by_lines=True)
    value = argument(scope, call.arguments[0])
    scope.calling = call.name
    found = matched(scope, value, call.arguments[1])
    scope.calling = ""
    return found


def text_question(scope: Scope, call: Call) -> Code:
    """Translate string tests such as `starts_with("$rU", "00")` and `strempty($x)`."""
    value = as_bytes(argument(scope, call.arguments[0]))
    if call.name == "strempty":
        found = constant(Code(scope.constants.get(value.text, value.text), BYTES))
        if found is not None:
            return FALSE if found else TRUE
        return opposite(Code(value.text, value.kind, value.level))
    other = as_bytes(argument(scope, call.arguments[1]))
    if call.name == "starts_with":
        return Code(f"{value.within(9)}.startswith({other.text})", BOOL)
    return Code(f"{value.within(ADDED)} == {other.within(ADDED)}", BOOL, COMPARED)


def is_number(scope: Scope, call: Call) -> Code:
    """Translate number tests such as `is_numeric("$rU")` and `is_uri_user_e164("$ru")`."""
    given = [argument(scope, each) for each in call.arguments] or [read(scope, "$rU")]
    value = as_bytes(given[0])
    if call.name in ("is_uri_user_e164", "uri_is_user_e164") and call.arguments:
        is_own = first(scope, call) == "$ru"
        value = read(scope, "$rU") if is_own else part_of(value.text, "user")
    if "e164" in call.name:
        return Code(f're.fullmatch(rb"\\+\\d{{2,15}}", {value.text})', BOOL)
    if "tel" in call.name:
        return Code(f'{value.within(9)}.removeprefix(b"+").isdigit()', BOOL)
    return Code(f"{value.within(9)}.isdigit()", BOOL)


def is_address(scope: Scope, call: Call) -> Code:
    """Translate IP address tests such as `is_ip_rfc1918("$si")` and `is_in_subnet()`."""
    text = first(scope, call)
    value = as_bytes(argument(scope, call.arguments[0])).text
    if "1918" in call.name:
        return Code(f"is_within({value}, {', '.join(map(quoted, PRIVATE))})", BOOL)
    address = "ipaddress.ip_address(request.source.host.decode())"
    if call.name == "is_in_subnet":
        networks = [each.strip() for each in first(scope, call, 1).split(",")]
        if not all(map(_is_network, networks)):
            return scope.missing(text_of(call), "the network could not be determined", SAFETY)
        if text != "$si":
            return Code(f"is_within({value}, {', '.join(map(quoted, networks))})", BOOL)
        asked = [f"{address} in ipaddress.ip_network({quoted(e)}, strict=False)" for e in networks]
        return Code(" or ".join(asked), BOOL, OR if asked[1:] else COMPARED)
    if text != "$si":
        if call.name not in ("is_ip", "is_pure_ip"):
            return scope.missing(text_of(call), "ipaddress.ip_address(text).version", CALLS)
        return Code(f'is_within({value}, "0.0.0.0/0", "::/0")', BOOL)
    if call.name in ("is_ip", "is_pure_ip"):
        return TRUE
    return Code(f"{address}.version == {6 if '6' in call.name else 4}", BOOL, COMPARED)


PRIVATE: Final = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")


def _is_network(text: str) -> bool:
    try:
        return bool(ipaddress.ip_network(text, strict=False))
    except ValueError:
        return False


def is_set(scope: Scope, call: Call) -> Code:
    """Translate `is_avp_set("$avp(x)")` into a comparison with null."""
    text = re.sub(r"/\w+$", "", first(scope, call))
    variable = Variable(text if text.startswith("$") else f"$avp({text})")
    return scope.test(Binary("!=", variable, Variable("$null")))


def edit_variable(scope: Scope, call: Call) -> Code:
    """Translate `pv_printf("$var(x)", "text $rU")` and `avp_copy()` into assignments."""
    if call.name in ("pv_printf", "avp_printf"):
        give(scope, first(scope, call), text_with_variables(scope, first(scope, call, 1)))
        return TRUE
    if call.name == "avp_copy":
        give(scope, first(scope, call, 1).partition("/")[0], read(scope, first(scope, call)))
        return TRUE
    return scope.missing(text_of(call), "rewrite it in Python with the `re` module", CALLS)


def count(scope: Scope, call: Call) -> Code:
    """Translate `update_stat("name", "+1")` into `request.count()`."""
    by = first(scope, call, 1).lstrip("+")
    name = re.sub(r"\W", "_", first(scope, call))
    if not re.fullmatch(r"[A-Za-z]\w*", name) or not re.fullmatch(r"\d+", by):
        scope.remark(f"{text_of(call)}: counters can only be incremented", COMFORT)
        return TRUE
    scope.line(f"request.count({quoted(name)}{'' if by == '1' else f', {int(by)}'})")
    return TRUE


def translate(scope: Scope, call: Call) -> Code:
    """Translate `dp_translate(1, "$rU/$rU", $avp(attrs))` into a dialplan lookup."""
    plan = as_int(argument(scope, call.arguments[0])).text
    more = "" if plan == "1" else f", plan={plan}"
    source, _, target = (first(scope, call, 1) or "$rU/$rU").partition("/")
    rest = [first(scope, call, at) for at in range(2, len(call.arguments))]
    if call.name == "dp_replace":
        target = rest.pop(0)
    if not target and (len(rest) > 1 or (isinstance(call.arguments[-1], Variable) and rest)):
        target = rest.pop(0)
    number = as_bytes(text_with_variables(scope, source)).text
    given = {target: Code("found.number", BYTES)} if target else {}
    if rest and rest[0].startswith("$"):
        given[rest[0]] = Code("found.attrs", BYTES)
    return found_by(scope, f"request.translate({number}{more})", given)


def add_path(scope: Scope, call: Call) -> Code:
    """Translate `add_path_received()`, and `mid_registrar_save()` in mirror mode, into Path."""
    if call.name == "mid_registrar_save":
        if scope.function.context != REQUEST or KEEPS_REGISTRATIONS in scope.constants:
            return scope.missing(
                text_of(call), "this mid-registrar feature is not supported", CALLS
            )
        if ADDS_PATH not in scope.constants:  # the original rewrote Contact instead of adding Path
            scope.remark("the upstream registrar must support Path (RFC 3327)", CALLS)
    if scope.path.methods == {"REGISTER"}:
        scope.line("request.add_path()")
    elif "REGISTER" in scope.path.methods:  # Path only applies to REGISTER
        is_register = method_in(scope, {"REGISTER"})
        scope.nodes.append(Fork(is_register, [Line("request.add_path()")], []))
    return TRUE


def forget(scope: Scope, call: Call) -> Code:
    """Translate `avp_delete("$avp(x)")` into an assignment of None."""
    text = re.sub(r"/\w+$", "", first(scope, call))
    give(scope, text if text.startswith("$") else f"$avp({text})", NOTHING)
    return TRUE


def route_exists(scope: Scope, call: Call) -> Code:
    """Translate `route_exists("X")` and `route_if_exists("X")` at conversion time."""
    if "$" in first(scope, call):
        return scope.missing(text_of(call), "the route name must be a constant", CALLS)
    is_there = ("route", first(scope, call)) in scope.blocks
    if is_there and call.name == "route_if_exists":
        call_route(scope, Call("route", call.arguments))
    return TRUE if is_there else FALSE


def sleep(scope: Scope, call: Call) -> Code:
    """Translate `sleep(1)` and `usleep(1000)` into `await request.sleep()`."""
    time = as_int(argument(scope, call.arguments[0]))
    if call.name != "usleep":
        seconds = time.text
    elif time.text.isdigit():
        seconds = f"{int(time.text) / 1_000_000:g}"
    else:
        seconds = f"{time.within(ADDED)} / 1_000_000"
    scope.line(f"await request.sleep({seconds})")
    return TRUE


def watch(scope: Scope, call: Call) -> Code:
    """Translate `handle_subscribe()` for BLF; other presence functions are unsupported."""
    if call.name != "handle_subscribe" or "SUBSCRIBE" not in scope.path.methods:
        return scope.missing(text_of(call), "this needs a presence server", COMFORT)
    refusal: list[Node] = [Line("request.reply(489)")]
    scope.nodes.append(Fork(Code("not await request.watch()", BOOL, NEGATED), refusal, []))
    scope.path.change(acted=True)
    return TRUE


def pipe(scope: Scope, call: Call) -> Code:
    """Translate the rate limit check `rl_check("name", 10)` into `request.pipe()`."""
    name = as_text_argument(as_bytes(argument(scope, call.arguments[0])))
    limit = as_int(argument(scope, call.arguments[1])).text if len(call.arguments) > 1 else ""
    return Code(f"request.pipe({name}{', ' + limit if limit else ''})", BOOL)


def media_question(scope: Scope, call: Call) -> Code:
    """Translate `sdp_with_media("video")`; other media types are unsupported."""
    if first(scope, call) == "video":
        return Code("request.description.has_video", BOOL)
    return scope.missing(text_of(call), "request.description.streams", CALLS)


def send_request(scope: Scope, call: Call) -> Code:
    """Translate `uac_req_send()` and its `$uac_req(...)` assignments into `send_request()`."""
    for name in ("uac_apasswd", "uac_auser"):  # so that the next pass knows which routes set them
        scope.keep(name).readers.add(scope.function.name)
    if scope.is_kept("uac_apasswd") or scope.is_kept("uac_auser"):
        return scope.missing(text_of(call), "configure a gateway with username and password", CALLS)
    if not (scope.is_kept("uac_method") and scope.is_kept("uac_ruri")):
        return scope.missing(text_of(call), "the method or the Request-URI is not set", CALLS)
    if scope.kept.get("uac_ouri"):
        scope.remark("$uac_req(ouri): send_request() routes by the Request-URI only", CALLS)
    scope.keep(SENDINGS).kinds.add(str(id(call)))
    is_alone = len((scope.kept.get(SENDINGS) or scope.keep(SENDINGS)).kinds) == 1
    names = ("uac_method", "uac_ruri", "uac_hdrs", "uac_body", "uac_furi")
    said = {name: scope.read(name).text for name in names if scope.is_kept(name)}
    while is_alone and scope.nodes and isinstance(last_line := scope.nodes[-1], Line):
        found = re.fullmatch(r"(uac_\w+) = (.*)", last_line.text)
        if not found or said.get(found[1]) != found[1] or scope.is_kept(f"asked {found[1]}"):
            break
        said[found[1]] = found[2]
        scope.nodes.pop()
    method = constant(Code(said["uac_method"], BYTES))
    given = [quoted(method) if method else f"{said['uac_method']}.decode()", said["uac_ruri"]]
    more = {"uac_hdrs": "headers", "uac_body": "body", "uac_furi": "caller"}
    given += [f"{ours}={said[name]}" for name, ours in more.items() if name in said]
    scope.line(f"request.send_request({', '.join(given)})")
    return TRUE


SENDINGS: Final = "calls of uac_req_send()"  # one call may send values that were set for another


def change_body(scope: Scope, call: Call) -> Code:
    """Translate `set_body("text", "text/plain")` and `remove_body()`."""
    given = [as_text_argument(as_bytes(argument(scope, each))) for each in call.arguments]
    if given and call.name != "set_body":
        return scope.missing(text_of(call), "single parts of a body cannot be changed", CALLS)
    said = ", ".join(given) or '""'
    scope.line(f"{owner_of(scope)}.replace_body({said})")
    return TRUE


_BY_FIRST: Final[dict[str, Handler]] = {
    "is_method": is_method,
    "has_totag": has_to_tag,
    "t_check_trans": of_transaction,
    "loose_route": loose_route,
    "loose_route_mode": loose_route,
    "t_relay": relay,
    "t_on_failure": on_failure,
    "t_on_reply": on_reply,
    "t_on_branch": on_branch,
    "t_check_status": check_status,
    "t_set_fr": timeouts,
    "t_is_set": is_armed,
    "is_request": in_route,
    "append_branch": append_branch,
    "avp_delete": forget,
    "update_stat": count,
    "dp_translate": translate,
    "add_path": add_path,
    "mid_registrar_save": add_path,
    "jansson_get": json_field,
    "sht_rm": remove_entry,
    "cache_store": cache,
    "sl_send_reply": reply,
    "sl_reply_error": error_reply,
    "append_to_reply": append_to_reply,
    "save": save,
    "lookup": lookup,
    "registered": registered,
    "record_route": record_route,
    "topology_hiding": hide,
    "b2b_init_request": stand_between,
    "append_hf": add_header,
    "remove_hf": remove_header,
    "msg_apply_changes": apply_changes,
    "add_diversion": add_diversion,
    "is_present_hf": has_header,
    "has_body": has_body,
    "sdp_with_media": media_question,
    "add_rr_param": route_parameter,
    "check_route_param": route_parameter,
    "is_direction": route_parameter,
    "rtpengine_manage": anchor,
    "start_recording": anchor,
    "set_rtpengine_set": engines,
    "mf_process_maxfwd_header": last_hop,
    "xlog": log,
    "setflag": flag,
    "auth_check": authorize,
    "pv_auth_check": own_password,
    "www_challenge": challenge,
    "has_credentials": has_credentials,
    "db_check_to": is_his,
    "create_dialog": create_dialog,
    "dlg_set_timeout": dialog_timeout,
    "set_dlg_profile": profile,
    "unset_dlg_profile": profile,
    "get_profile_size": profile,
    "is_in_profile": profile,
    "store_dlg_value": dialog_value,
    "fetch_dlg_value": dialog_value,
    "uac_replace_from": rename,
    "uac_replace_to": rename,
    "uac_auth": gateway_login,
    "strip": edit_number,
    "rewriteuser": rewrite,
    "revert_uri": revert,
    "setdsturi": next_hop,
    "force_send_socket": from_listener,
    "is_myself": is_ours,
    "check_source_address": in_address_table,
    "alias_db_lookup": alias,
    "rl_check": pipe,
    "ds_select_dst": choose_gateway,
    "do_routing": choose_gateway,
    "ds_next_dst": next_gateway,
    "t_next_contacts": next_gateway,
    "ds_is_from_list": from_gateway,
    "goes_to_gw": from_gateway,
    "avp_db_query": query,
    "db_does_uri_exist": user_exists,
    "db_is_user_in": in_group,
    "rest_get": web,
    "rest_post": web,
    "is_avp_set": is_set,
    "avp_printf": edit_variable,
    "strempty": text_question,
    "pcre_match": search,
    "is_ip": is_address,
    "is_numeric": is_number,
    "route_exists": route_exists,
    "usleep": sleep,
    "uac_req_send": send_request,
    "set_body": change_body,
    "handle_publish": watch,
}


def _handlers() -> dict[str, Handler]:
    """Map each function name to its handler, shared by all names in its table row."""
    found: dict[str, Handler] = {}
    row: dict[str, Handler] = {}
    for name, word in CALLED.items():
        if word.how == "own":
            handler = _BY_FIRST.get(name) or row[word.ours]
            row[word.ours] = handler
            found[name] = handler
    return found


_OWN: Final = _handlers()

"""Translation of reads of script `$variables` and their transformations."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from functools import cache
from typing import Final, NamedTuple

from workers.convert.code import (
    ADDED,
    ANY,
    BOOL,
    BYTES,
    COMPARED,
    INT,
    NOTHING,
    OR,
    PythonExpression,
    as_bytes,
    as_int,
    bytes_literal,
    concatenate_as_bytes,
    quote_python_string,
    regex_literal,
)
from workers.convert.mappings import CALLS, COMFORT, VARIABLE_MAP
from workers.convert.scope import (
    CHANGES_URI,
    KAMAILIO,
    REPLY,
    REQUEST,
    RESERVED_NAMES,
    REWRITES_URI,
    TranslationScope,
)
from workers.convert.tokens import _after_closing_bracket, _end_of_variable

SCRIPT_VARIABLE_CLASSES: Final = frozenset(
    ["var", "avp", "xavp", "xavu", "xavi", "avpx", "uac_req"]
)
DIALOG_VARIABLE_CLASSES: Final = frozenset(["dlg_var", "dlg_val", "dlg_ctx"])
PRESENCE_ONLY_VARIABLES: Final = frozenset(["DLG_status", "DLG_did", "dlg", "adu"])
# a regular expression may contain braces itself
_TRANSFORMED: Final = re.compile(r"\{((?:[^{}]|\{[^{}]*\})*)\}")


class ParsedVariable(NamedTuple):
    """A parsed variable such as `$(avp(s:x)[1]{s.len})`: class, name, index, transformations."""

    base: str
    argument: str
    subscript: str
    transformations: tuple[str, ...]


@cache
def parse_variable(text: str) -> ParsedVariable:
    """Parse a variable's text into its class, name, index and transformations."""
    inner = text.lstrip("$")
    if inner.startswith("(") and inner.endswith(")"):
        inner = inner[1:-1]
    inner = inner.lstrip("$")
    at = _transformations_start(inner)
    changes = tuple(_TRANSFORMED.findall(inner[at:])) if at >= 0 else ()
    plain = inner[:at] if at >= 0 else inner
    found = re.match(r"@?[\w.:?]+", plain)
    base = found[0] if found else plain
    rest = plain[len(base) :]
    argument = ""
    if rest.startswith("("):
        end = _after_closing_bracket(rest, 0)
        argument, rest = rest[1 : end - 1], rest[end:]
    return ParsedVariable(
        base, argument, rest.strip("[]") if rest.startswith("[") else rest, changes
    )


def _transformations_start(text: str) -> int:
    """Return the index at which transformations such as `{s.len}` start in a variable's text.

    Braces inside parentheses or square brackets are skipped. Return -1 if there is no
    transformation.
    """
    at = 0
    while at < len(text) and text[at] != "{":
        at = _after_closing_bracket(text, at) if text[at] in "([" else at + 1
    return at if at < len(text) else -1


@cache
def python_variable_name(named: ParsedVariable) -> str:
    """Return the Python identifier for a script variable."""
    name = re.sub(r"^[si]:", "", named.argument)
    name = re.sub(r"\[0\]", "", name)
    name = re.sub(r"\W+", "_", name).strip("_").lower()
    if named.subscript.startswith("=>"):
        name += "_" + re.sub(r"\W+", "_", named.subscript).strip("_").lower()
    if named.base == "uac_req" or not name or name[0].isdigit():
        name = f"{'uac' if named.base == 'uac_req' else 'value'}_{name}"
    return f"{name}_" if name in RESERVED_NAMES else name


def python_flag_name(text: str) -> str:
    """Return the Python identifier for a script flag."""
    name = re.sub(r"\W+", "_", text).strip("_").lower()
    return f"flag_{name}" if not name or name[0].isdigit() or name in RESERVED_NAMES else name


def _identity(named: ParsedVariable) -> tuple[str, str]:
    """Return the case-sensitive (class, name) pair that identifies a variable in the script."""
    name = re.sub(r"^[si]:|\[0\]", "", named.argument)
    return named.base, name + (named.subscript if named.subscript.startswith("=>") else "")


def resolve_name_collisions(text: str, routes: Iterable[str]) -> dict[tuple[str, str], str]:
    """Choose distinct Python names for script variables and flags whose names would collide.

    For example, `$var(x)`, `$avp(x)` and a route named x would otherwise all become `x`.
    """
    found: dict[str, dict[tuple[str, str], None]] = {
        name: {("route", name): None} for name in routes
    }
    for each in sorted(set(_OWN_ONE.findall(text)), key=lambda each: (each[:3] != "var", each)):
        named = parse_variable(f"${each}")
        found.setdefault(python_variable_name(named), {})[_identity(named)] = None
    for kind, flag in sorted(set(_FLAG.findall(text))):
        found.setdefault(python_flag_name(flag), {})[f"{kind}flag", python_flag_name(flag)] = None
    made: dict[tuple[str, str], str] = {}
    for name, identities in found.items():
        for identity in list(identities)[1:]:
            made[identity] = f"{name}_{identity[0]}"
            while list(made.values()).count(made[identity]) > 1:
                made[identity] += "_"
    return made


_OWN_ONE: Final = re.compile(r"\$\(?((?:var|x?avp|xav[ui])\([^()$]*\))")
# message, branch and script flags
_FLAG: Final = re.compile(r"(?:set|is)([bs]?)flag(?:set)?\(\s*[\"']?(\w+)")


def resolved_variable_name(scope: TranslationScope, named: ParsedVariable) -> str:
    """Return a variable's Python name in this conversion, with collisions resolved."""
    return scope.twins.get(_identity(named)) or python_variable_name(named)


# -- reading --------------------------------------------------------------------------------------


def translate_variable(scope: TranslationScope, text: str) -> PythonExpression:
    """Translate a read of a variable, including its transformations."""
    named = parse_variable(text)
    code = _read(scope, text, named)
    for change in named.transformations:
        name, _, given = change.partition(",")
        rule = (
            scope.last_assigned_literal(given)
            if name == "re.subst" and given.startswith("$")
            else None
        )
        try:
            made = _apply_transformation(code, change if rule is None else f"{name},{rule}")
        except (IndexError, ValueError):  # such as {s.substr,a,1}
            made = None
        if made is None:
            return scope.report_unsupported(text, f"unsupported transformation {{{change}}}")
        code = made
    return code


def translate_base_variable(scope: TranslationScope, text: str) -> PythonExpression:
    """Translate a read of a variable, ignoring transformations such as `{s.len}`."""
    return _read(scope, text, parse_variable(text))


def _read_script_variable(
    scope: TranslationScope, text: str, named: ParsedVariable
) -> PythonExpression:
    """Translate a read of a variable that the script itself sets, such as `$var` or `$avp`."""
    base = named.base
    if "$" in named.argument:
        scope.read_variable(resolved_variable_name(scope, named))
        return scope.report_unsupported(
            text, "variable names computed at run time are not supported"
        )
    if (
        named.subscript
        and not named.subscript.startswith("=>")
        and named.subscript not in ("0", "*")
    ):
        return scope.report_unsupported(text, "indexed (stacked) values are not supported")
    name = resolved_variable_name(scope, named)
    if base == "uac_req":  # so its assignment is not inlined into send_request()
        scope.get_variable_usage(f"asked {name}").value_types.add(base)
    row = re.fullmatch(r"(\w+)(?:\[0\])?=>(\w+)", named.argument)
    if row and scope.is_variable_assigned(sql_result_name(row[1])):
        found = scope.read_variable(sql_result_name(row[1])).text
        return PythonExpression(f'({found}.first.get("{row[2]}") or b"")', BYTES)
    if name in scope.results:
        return scope.results[name]
    if scope.is_variable_never_written(name):
        scope.read_variable(name)
        if base != "var" or f"given {name}" in scope.constants:
            return scope.report_unsupported(text, "it is never set in this script", CALLS)
        scope.function.initial_values[name] = "0"  # the initial value of every $var()
        return PythonExpression(name, INT)
    return scope.read_variable(name, is_zero=base == "var" and KAMAILIO in scope.constants)


def _read(scope: TranslationScope, text: str, named: ParsedVariable) -> PythonExpression:
    base = named.base
    if base in SCRIPT_VARIABLE_CLASSES:
        return _read_script_variable(scope, text, named)
    if base in PRESENCE_ONLY_VARIABLES:
        scope.add_report_note(f"{text}: only its presence is converted, not its value", CALLS)
    if base in _READERS:
        return _READERS[base](scope, named)
    word = VARIABLE_MAP.get(base)
    if word is None or word.conversion_mode == "-":
        return scope.report_unsupported(text, "unknown variable")
    if "outcome." in word.sipherd_equivalent and scope.function.context == REQUEST:
        return scope.report_unsupported(text, "no response exists at this point")
    is_changed_later = scope.constants.keys() & {CHANGES_URI, REWRITES_URI}
    if (
        base in REQUEST_URI_PARTS
        and base != "rU"
        and is_changed_later
        and "gateways" in scope.path.destination_variables
    ):
        scope.add_report_note(
            f"{text} lacks the gateway's address, which relay_to() sets later", CALLS
        )
    if base in REQUEST_URI_PARTS and "targets" in scope.path.uri_variables:
        part, now = REQUEST_URI_PARTS[base], build_request_uri_code(scope)
        text = f"parse_uri({now}){part}" if part else now
        return PythonExpression(
            _with_default_transport(scope, _URI_DEFAULTS.get(base, "{}").format(text)),
            word.conversion_mode,
        )
    if scope.function.context == REPLY and word.sipherd_equivalent in _SENDER_EXPRESSIONS:
        return scope.report_unsupported(text, "use reply.target for the response's source")
    return _in_context(
        scope,
        PythonExpression(
            _with_default_transport(scope, word.sipherd_equivalent),
            word.conversion_mode,
            _level(word.sipherd_equivalent),
        ),
    )


def _with_default_transport(scope: TranslationScope, text: str) -> str:
    """Adapt generated code that defaults to the transport "udp" to the original server's spelling.

    For a Kamailio script, `b"udp"` is replaced with `b"UDP"`. Code for OpenSIPS is unchanged.
    """
    return text.replace('b"udp"', 'b"UDP"') if KAMAILIO in scope.constants else text


def build_request_uri_code(scope: TranslationScope) -> str:
    """Return code for the current Request-URI, which `$ru =` or lookup() may have replaced."""
    if "targets" not in scope.path.uri_variables:
        return "request.uri.raw"
    return f"uri_of(request, {scope.read_variable('targets').text})"


def build_local_uri_test(scope: TranslationScope) -> PythonExpression:
    """Return code that tests whether the current Request-URI is a local domain or listener."""
    if "targets" not in scope.path.uri_variables:
        return PythonExpression("request.is_for_us", BOOL)
    return PythonExpression(
        f"request.worker.identity.is_ours(parse_uri({build_request_uri_code(scope)}))", BOOL
    )


REQUEST_URI_PARTS: Final = {
    "ru": "",
    "ruri": "",
    "rU": ".user",
    "rd": ".host",
    "rp": ".port",
    "rP": ".transport",
}
_URI_DEFAULTS: Final = {"rp": "({} or 5060)", "rP": '({} or b"udp").decode()'}


def _level(text: str) -> int:
    return ADDED if " + " in text or " % " in text else 9


# These describe the request's sender, so they are wrong for a response.
_SENDER_EXPRESSIONS: Final = frozenset(
    {
        "request.source.host",
        "request.source.port",
        "request.transport",
        'b"sip:" + request.source.hostport',
        VARIABLE_MAP["sut"].sipherd_equivalent,
    }
)


def _in_context(scope: TranslationScope, code: PythonExpression) -> PythonExpression:
    """Adapt generated code that reads the SIP message to the type of the current route.

    In a reply route, `request.message` becomes `reply.message`, and so on. In other routes the code
    is unchanged.
    """
    if scope.function.context != REPLY:
        return code
    text = code.text.replace("request.message.", "reply.message.")
    text = text.replace("header(request,", "header(reply,").replace("(request)", "(reply)")
    text = text.replace("outcome.status", "reply.status")
    return PythonExpression(
        "reply.reason" if "outcome.response" in text else text, code.kind, code.level
    )


def _header(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    name = named.argument.strip("\"'")
    if "$" in name:
        return scope.report_unsupported(f"$hdr({name})", "the header name must be a constant")
    if named.base != "hdr":
        return _in_context(
            scope, PythonExpression(f"len(request.message.named({quote_python_string(name)}))", INT)
        )
    if named.subscript in ("", "0"):
        return _in_context(
            scope, PythonExpression(f"header(request, {quote_python_string(name)})", BYTES)
        )
    if not re.fullmatch(r"-?\d+", named.subscript):
        return scope.report_unsupported(
            f"$hdr({name})[{named.subscript}]", "request.message.named(name)", CALLS
        )
    at = int(named.subscript)
    one = f"{at}:{at + 1 or ''}"
    text = f'(request.message.named({quote_python_string(name)})[{one}] or [b""])[0]'
    return _in_context(scope, PythonExpression(text, BYTES))


def sql_result_name(result: str) -> str:
    """Return the Python variable name for an SQL result that the script calls `result`."""
    return f"found_{re.sub(r'[^a-z0-9]+', '_', result.lower())}"


def _sql_result(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    """Translate a read of an SQL result: `$dbr(ra=>rows)` or `$dbr(ra=>[0,1])`."""
    result, _, what = named.argument.partition("=>")
    found = scope.read_variable(sql_result_name(result)).text
    if what == "rows":
        return PythonExpression(f"len({found}.rows)", INT)
    cell = re.fullmatch(r"\[(\d+|\$var\(\w+\)),\s*(\d+)\]", what)
    if not cell:
        return scope.report_unsupported(
            f"$dbr({named.argument})", "use answer.rows, a dict for each row"
        )
    names = scope.constants.get(f"columns of {result}", "").split()
    if cell[1] == "0" and int(cell[2]) < len(names):
        return PythonExpression(
            f'({found}.first.get({quote_python_string(names[int(cell[2])])}) or b"")', BYTES
        )
    row = cell[1] if cell[1].isdigit() else as_int(translate_variable(scope, cell[1])).text
    return PythonExpression(f"cell_of({found}, {row}, {cell[2]})", BYTES)


def _environment(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    name = re.sub(r"\W", "_", named.argument)
    scope.constants[name] = f'os.environ.get("{name}", "").encode()'
    return PythonExpression(name, BYTES)


def _time(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    """Translate Kamailio's `$time(hour)` or OpenSIPS' `$time(%H)`."""
    form = _CLOCK.get(named.argument, named.argument)
    if "%" not in form:
        return scope.report_unsupported(f"$time({named.argument})", "time.strftime(format)", CALLS)
    said = f"time.strftime({quote_python_string(form)})"
    if named.argument == "wday":  # Kamailio counts Sunday as 1
        return PythonExpression(f"int({said}) + 1", INT, ADDED)
    if named.argument in _CLOCK:
        return PythonExpression(f"int({said})", INT)
    return PythonExpression(f"{said}.encode()", BYTES)


_CLOCK: Final = {
    "sec": "%S",
    "min": "%M",
    "hour": "%H",
    "mday": "%d",
    "mon": "%m",
    "year": "%Y",
    "wday": "%w",
    "yday": "%j",
}


def _parameter(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    """Translate `$param(1)`, an argument passed by `route(name, value)`."""
    return scope.read_variable(f"param_{named.argument}")


def _socket_in(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    if named.argument == "proto":
        return translate_variable(scope, "$proto")
    if named.argument not in ("ip", "port"):
        return scope.report_unsupported(
            f"$socket_in({named.argument})", "LISTENERS only has the address and port"
        )
    return _listener(scope, named._replace(base={"port": "Rp"}.get(named.argument, "Ri")))


def _rc(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    if scope.rc is None and scope.nodes and "raise Not" in getattr(scope.nodes[-1], "text", ""):
        return PythonExpression('missing("the result of the previous, unconverted function")', ANY)
    if scope.rc is None:
        return scope.report_unsupported(
            "$rc", "the previous function's return code is not available"
        )
    return scope.rc


def _user(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    scope.get_variable_usage("user").reading_routes.add(scope.function.name)
    name = "realm" if named.base in ("ar", "ad") else "name"
    if "user" in scope.function.assigned_variables:
        return PythonExpression(f"user.{name}", BYTES)
    if name == "name":
        return PythonExpression("claimed_user(request)", BYTES)
    scope.add_report_note(f"${named.base} is empty here: use user.realm after authorize()", CALLS)
    return bytes_literal("")


def _accounted(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    """Translate `$Au`, the username for accounting.

    It is the authenticated user or, if there is none, the From user. In Kamailio the value also
    includes the domain.
    """
    name, caller = _user(scope, named), "parse_uri(request.message.from_uri)"
    if name.text != "user.name":
        name = PythonExpression(f"{name.text} or {caller}.user", BYTES, OR)
    if named.base == "AU" or KAMAILIO not in scope.constants:
        return name
    realm = "user.realm" if name.text == "user.name" else f"{caller}.host"
    return concatenate_as_bytes([name, bytes_literal("@"), PythonExpression(realm, BYTES)])


def _digest_uri(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    """Translate `$adu`, which scripts use to test for the presence of credentials."""
    given = 'header(request, "Authorization") or header(request, "Proxy-Authorization")'
    return PythonExpression(given, BYTES, OR)


def _dialog(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    return PythonExpression(f"noted(request, {quote_python_string(named.argument)})", BYTES)


def _dialog_state(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    return PythonExpression("request.dialog is not None", BOOL, COMPARED)


def _listener(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    if scope.function.context == REPLY:
        return scope.report_unsupported(
            f"${named.base}", "the receiving socket of a response is not available"
        )
    place = {"Rp": 1, "RAp": 1, "Rn": 2}.get(named.base, 0)
    return PythonExpression(f"LISTENERS[request.listener][{place}]", INT if place == 1 else BYTES)


def _setting(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    """Translate `$sel(cfg_get.pstn.gw_ip)`, a custom parameter, into a policy constant."""
    name = named.argument.removeprefix("cfg_get.").replace(".", "_").upper()
    if not named.argument.startswith("cfg_get."):
        return scope.report_unsupported(f"$sel({named.argument})", "unknown select")
    return PythonExpression(name, BYTES) if name in scope.constants else bytes_literal("")


def _definition(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    found = scope.defined.get(named.argument)
    if found is None:
        return scope.report_unsupported(f"$def({named.argument})", "it is not defined")
    return bytes_literal(found.strip("\"'"))


def _formatted(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    return translate_format_string(scope, named.argument)


def _next_hop(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    if scope.path.destination_variables != {"next_hop"}:
        return scope.report_unsupported(
            f"${named.base}", "the destination is resolved later, by relay()"
        )
    code = scope.read_variable("next_hop")
    part = {"dd": "host", "dp": "port"}.get(named.base)
    if part is None:
        return code
    return build_uri_part_code(code.text, part)


def _contact(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    if named.argument != "uri":
        return scope.report_unsupported(
            f"$ct.fields({named.argument})", "use parse_contacts() for this field"
        )
    return _in_context(scope, PythonExpression("contact(request)", BYTES))


_Reader = Callable[[TranslationScope, ParsedVariable], PythonExpression]
_READERS: Final[dict[str, _Reader]] = {
    "dbr": _sql_result,
    "env": _environment,
    "time": _time,
    "param": _parameter,
    "socket_in": _socket_in,
    **dict.fromkeys(
        ("sht", "shtinc", "shtdec", "shtcn"),
        lambda scope, named: scope.translate_sht_read(named.base, named.argument),
    ),
    "shv": lambda scope, named: scope.translate_sht_read("sht", f"shared=>{named.argument}"),
    **dict.fromkeys(("hdr", "hdrc", "hdrcnt"), _header),
    **dict.fromkeys(("rc", "retcode", "?"), _rc),
    **dict.fromkeys(("au", "aU", "ar", "ad"), _user),
    **dict.fromkeys(("Au", "AU"), _accounted),
    **dict.fromkeys(DIALOG_VARIABLE_CLASSES, _dialog),
    **dict.fromkeys(("DLG_status", "DLG_did", "dlg"), _dialog_state),
    **dict.fromkeys(("Ri", "Rp", "RAi", "RAp", "Rn"), _listener),
    **dict.fromkeys(("du", "dd", "dp", "ds"), _next_hop),
    **dict.fromkeys(("null", "NULL"), lambda scope, named: NOTHING),
    **dict.fromkeys(("ct.fields",), _contact),
    "adu": _digest_uri,
    "sel": _setting,
    "def": _definition,
    "_s": _formatted,
}


def reads_optional_part(code: PythonExpression) -> bool:
    """Return True if generated code reads a part of a SIP message or dialog that may be missing."""
    return bool(_OPTIONAL.fullmatch(code.text))


_OPTIONAL: Final = re.compile(
    r"(?:header|noted|claimed_user)\([^()]*\)"
    r'|\(\w+\.message\.named\([^()]*\)\[.*\] or \[b""\]\)\[0\]'
    r"|request\.uri\.user|parse_uri\(re\w+\.message\.\w+\)\.user"
    r'|\([\w.()"]+\.first\.get\("\w+"\) or b""\)'
    r"|re\w+\.message\.(?:body|\w+_tag|\w+_addr\.display)"
)


def interpolate_unset_as_empty(scope: TranslationScope, text: str) -> None:
    """Prepare for a numeric script variable that is embedded in a string and may be unset.

    The variable is marked so that the generated code inserts "" rather than "0" while it is unset,
    as the original server does.
    """
    named = parse_variable(text)
    if named.transformations[-1:] == ("s.int",) and reads_optional_part(_read(scope, text, named)):
        scope.add_report_note(
            f"if unset, {text} expands to nothing in the original, but to 0 here", COMFORT
        )
    if named.base not in SCRIPT_VARIABLE_CLASSES or (
        named.base == "var" and KAMAILIO in scope.constants
    ):
        return
    name = resolved_variable_name(scope, named)
    if not scope.variable_may_be_string(name) and not scope.is_variable_initialized(name):
        scope.get_variable_usage(name).may_be_none = True


def translate_format_string(scope: TranslationScope, text: str) -> PythonExpression:
    """Translate a string with embedded variables into a bytes expression."""
    found: list[PythonExpression] = []
    start = at = 0
    while (at := text.find("$", at)) >= 0:
        end = _end_of_variable(text, at)
        if end - at < 2 or not re.match(r"\$[\w(?]", text[at : at + 2]):
            at += 1
            continue
        if at > start:
            found.append(bytes_literal(text[start:at]))
        interpolate_unset_as_empty(scope, text[at:end])
        found.append(translate_variable(scope, text[at:end]))
        start = at = end
    if start < len(text) or not found:
        found.append(bytes_literal(text[start:]))
    return found[0] if len(found) == 1 else concatenate_as_bytes(found)


# -- transformations ------------------------------------------------------------------------------


def _apply_transformation(code: PythonExpression, change: str) -> PythonExpression | None:
    """Translate a variable transformation such as `{s.len}` into Python.

    `code` is the expression for the value to transform. Return None if the transformation is not
    supported.
    """
    name, *given = change.split(",")
    value = as_bytes(code)
    text = value.as_operand(9)
    if re.search(r"\$[\w(]", ",".join(given)):
        return None
    if name == "s.substr" and len(given) == 2:
        first, size = int(given[0] or 0), int(given[1] or 0)
        end = "" if not size else str(first + size) if first >= 0 or first + size < 0 else ""
        return PythonExpression(f"{text}[{first or ''}:{end}]", BYTES)
    if name == "s.select" and ",".join(given[1:]):
        fields = f"{text}.split({quote_python_string(','.join(given[1:]).encode())})"
        at = int(given[0])
        if at in (0, -1):
            return PythonExpression(f"{fields}[{at}]", BYTES)
        return PythonExpression(f'({fields}[{at}:{at + 1 or ""}] or [b""])[0]', BYTES)
    if name == "s.int":
        return as_int(value)
    if name in _URI_TRANSFORMATIONS:
        return build_uri_part_code(value.text, _URI_TRANSFORMATIONS[name])
    if name in _SIMPLE_TRANSFORMATIONS:
        form, kind = _SIMPLE_TRANSFORMATIONS[name]
        return PythonExpression(form.format(value.text if "({})" in form else text), kind)
    if name == "re.subst" and given:
        return _substituted(value, ",".join(given))
    if name in ("s.before", "s.after") and given and given[0]:
        part = (
            f"partition({quote_python_string(given[0].encode())})[{0 if name == 's.before' else 2}]"
        )
        return PythonExpression(f"{text}.{part}", BYTES)
    if name in ("s.replace", "s.rm") and given:
        new = given[1] if name == "s.replace" and len(given) > 1 else ""
        return PythonExpression(
            f"{text}.replace({bytes_literal(given[0]).text}, {bytes_literal(new).text})", BYTES
        )
    if name in ("s.strip", "s.striptail") and given and given[0].isdigit():
        part = f"[{int(given[0])}:]" if name == "s.strip" else f"[:{-int(given[0]) or ''}]"
        return PythonExpression(text + part, BYTES)
    if name == "param.value" and given:
        mark = f", {quote_python_string(given[1])}" if len(given) > 1 else ""
        return PythonExpression(
            f"param_of({value.text}, {quote_python_string(given[0])}{mark})", BYTES
        )
    if name == "uri.param" and given:
        return PythonExpression(f"param_of({value.text}, {quote_python_string(given[0])})", BYTES)
    return None


def build_uri_part_code(uri: str, name: str) -> PythonExpression:
    """Return the Python code that extracts one component, such as the user, from a URI.

    The generated code tolerates an invalid URI, unless the URI is known to be validated already.
    """
    kind = INT if name == "port" else BYTES
    if _VALIDATED_URI.fullmatch(uri):
        return PythonExpression(f"parse_uri({uri}).{name}", kind)
    return PythonExpression(f'part_of({uri}, "{name}")', kind)


_VALIDATED_URI: Final = re.compile(
    r"request\.uri\.raw|uri_of\(request, \w+\)"
    r"|request\.message\.(?:request_uri|(?:from|to)_(?:uri|addr\.uri))"
)
_URI_TRANSFORMATIONS: Final = {
    "uri.user": "user",
    "uri.host": "host",
    "uri.domain": "host",
    "uri.port": "port",
    "uri.transport": "transport",
}
_SIMPLE_TRANSFORMATIONS: Final = {
    "s.len": ("len({})", INT),
    "s.tolower": ("{}.lower()", BYTES),
    "s.toupper": ("{}.upper()", BYTES),
    "s.trim": ("{}.strip()", BYTES),
    "s.rtrim": ("{}.rstrip()", BYTES),
    "s.ltrim": ("{}.lstrip()", BYTES),
    "s.md5": ("hashlib.md5({}).hexdigest().encode()", BYTES),
    "nameaddr.uri": ("address_in({})", BYTES),
    "nameaddr.name": ('address_in({}, "display")', BYTES),
    "tobody.uri": ("address_in({})", BYTES),
    "tobody.user": ('part_of(address_in({}), "user")', BYTES),
    "tobody.host": ('part_of(address_in({}), "host")', BYTES),
    "tobody.display": ('address_in({}, "display")', BYTES),
    "s.numeric": ('re.sub(rb"[^0-9]", b"", {})', BYTES),
    "s.decode.base64": ("base64.b64decode({})", BYTES),
    "s.decode.hexa": ("bytes.fromhex({}.decode())", BYTES),
    "s.unescape.user": ("unquote({}).encode()", BYTES),
    "s.escape.param": ("""quote({}, "!*'()[]/:&+$").encode()""", BYTES),
    "s.escape.user": ("""quote({}, "!*'()&=+$,;?").encode()""", BYTES),
    "s.b64decode": ("base64.b64decode({})", BYTES),
    "s.b64encode": ("base64.b64encode({})", BYTES),
    "s.encode.base64": ("base64.b64encode({})", BYTES),
    "s.encode.hexa": ("{}.hex().encode()", BYTES),
}


def _substituted(value: PythonExpression, rule: str) -> PythonExpression | None:
    """Translate a sed-style `/pattern/text/flags` rule into `re.sub()`; None if malformed."""
    found = rule.strip().split(rule.strip()[0])
    if len(found) != 4:
        return None
    # group references have only one digit in the script
    text = re.sub(r"\\(0|\d(?=\d))", r"\\g<\1>", found[2])
    flags = ", flags=re.I" if "i" in found[3] else ""
    count = "" if "g" in found[3] else ", count=1"
    return PythonExpression(
        f"re.sub({regex_literal(posix_to_python_regex(found[1]))}, {regex_literal(text)}, "
        f"{value.text}{count}{flags})",
        BYTES,
    )


def posix_to_python_regex(pattern: str) -> str:
    """Convert the POSIX character classes in a regular expression into Python syntax."""
    names = {
        "digit": "0-9",
        "alpha": "A-Za-z",
        "alnum": "A-Za-z0-9",
        "space": r"\s",
        "upper": "A-Z",
        "lower": "a-z",
        "xdigit": "0-9A-Fa-f",
        "blank": r" \t",
        "print": " -~",
        "graph": "!-~",
        "punct": r"!-/:-@\[-`{-~",
        "cntrl": r"\x00-\x1f\x7f",
    }
    return re.sub(r"\[:(\w+):\]", lambda found: names.get(found[1], found[1]), pattern)

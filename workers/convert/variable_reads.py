"""Translation of reads of variables. Those for the destination are in `scope.readers`."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from typing import Final

from proxy.sip.uri import escape_user
from workers.convert.code import (
    ADDED,
    AND,
    ANY,
    ATOM,
    CONDITIONAL,
    INT,
    NOTHING,
    OPTIONAL,
    OPTIONAL_INT,
    OR,
    STR,
    PythonExpression,
    as_str,
    constant_value,
    quote_python_string,
    split_outside_brackets,
    str_literal,
    without_none,
)
from workers.convert.grammar import Literal
from workers.convert.mappings import CALLS
from workers.convert.scope import REPLY, TranslationScope
from workers.convert.shared_tables import read_table_entry
from workers.convert.storage import avp_stack, read_script_variable, sql_result_key, translate_index
from workers.convert.tokens import WORD
from workers.convert.transformations import translate_transformation
from workers.convert.variables import (
    SCRIPT_VARIABLE_CLASSES,
    ParsedVariable,
    is_kamailio,
    parse_variable,
    translate_format_string,
    translate_text,
)

APPLIES_CHANGES: Final = "calls of msg_apply_changes()"
_USER: Final = re.compile(r"(\S+uri)\.user or None")
_CONTACT: Final = 'MESSAGE.headers.get("Contact", "")'
_BOTH: Final = f"""
str(MESSAGE.from_uri) | {STR} | fu from from.uri
MESSAGE.from_uri.user or None | {OPTIONAL} | fU from.user
MESSAGE.from_uri.host | {STR} | fd from.domain
name_addr(MESSAGE.headers["From"], "name") or None | {OPTIONAL} | fn from.display
MESSAGE.from_tag or None | {OPTIONAL} | ft from.tag
str(MESSAGE.to_uri) | {STR} | tu to to.uri
MESSAGE.to_uri.user or None | {OPTIONAL} | tU to.user
MESSAGE.to_uri.host | {STR} | td to.domain
name_addr(MESSAGE.headers["To"], "name") or None | {OPTIONAL} | tn to.display
MESSAGE.to_tag or None | {OPTIONAL} | tt to.tag
MESSAGE.call_id | {STR} | ci
str(MESSAGE.cseq) | {STR} | cs
decode(MESSAGE.body) or None | {OPTIONAL} | rb
len(MESSAGE.body) | {INT} | bs
to_int(MESSAGE.headers.get("Content-Length")) | {OPTIONAL_INT} | cl
MESSAGE.text | {STR} | mb
len(encode(MESSAGE.text)) | {INT} | ml msg:len
MESSAGE.headers.get("User-Agent") | {OPTIONAL} | ua
MESSAGE.headers.get("Contact") | {OPTIONAL} | ct
MESSAGE.headers.get("Content-Type") | {OPTIONAL} | cT
name_addr({_CONTACT}, "uri") | {OPTIONAL} | ct.fields(uri) sel(contact.uri)
uri_part(name_addr({_CONTACT}, "uri") or "", "host") | {OPTIONAL} | sel(contact.uri.host)
param_value(name_addr({_CONTACT}, "params") or "", "expires") | {OPTIONAL} | sel(contact.expires)
param_value(MESSAGE.headers["Via"], "branch") | {OPTIONAL} | sel(via[1].branch)
name_addr(MESSAGE.headers.get("P-Asserted-Identity", ""), "uri") | {OPTIONAL} | ai
name_addr(MESSAGE.headers.get("P-Preferred-Identity", ""), "uri") | {OPTIONAL} | pu
name_addr(MESSAGE.headers.get("Remote-Party-ID", ""), "uri") | {OPTIONAL} | re
name_addr(MESSAGE.headers.get("Diversion", ""), "uri") | {OPTIONAL} | di
name_addr(MESSAGE.headers.get("Refer-To", ""), "uri") | {OPTIONAL} | rt
int(time.time()) | {INT} | Ts TS TV(s) TV(sn)
time.time_ns() // 1000 % 1_000_000 | {INT} | Tsm TV(u) TV(un)
format(time.time(), ".6f") | {STR} | TV(Sn)
time.ctime() | {STR} | Tf TF
time.localtime().tm_sec | {INT} | time(sec)
time.localtime().tm_min | {INT} | time(min)
time.localtime().tm_hour | {INT} | time(hour)
time.localtime().tm_mday | {INT} | time(mday)
time.localtime().tm_mon | {INT} | time(mon)
time.localtime().tm_year | {INT} | time(year)
time.localtime().tm_yday | {INT} | time(yday)
int(time.strftime("%w")) + 1 | {INT} | time(wday)
os.getpid() | {INT} | pp
random.getrandbits(31) | {INT} | RANDOM
str(uuid.uuid4()) | {STR} | uuid uuid(g) uuid(r)
dialog_state(request) | {OPTIONAL_INT} | DLG_status
request.dialog.id if request.dialog else None | {OPTIONAL} | DLG_did
"""
_REQUEST: Final = f"""
request.method | {STR} | rm
1 | {INT} | mt
str(request.original_uri) | {STR} | ou ouri
request.original_uri.user or None | {OPTIONAL} | oU
request.original_uri.host | {STR} | od
request.source.host | {STR} | si src_ip
request.source.port | {INT} | sp
"sip:" + str(request.source) + transport_suffix(request.source) | {STR} | su
"sip:" + str(request.source) + ";transport=" + request.transport | {STR} | sut
request.transport | {STR} | pr proto socket_in(proto)
request.socket.rpartition(":")[0].strip("[]") | {STR} | Ri socket_in(ip)
int(request.socket.rpartition(":")[2]) | {INT} | Rp socket_in(port)
request.transport + ":" + request.socket | {STR} | socket_in
credential(request, "user") | {OPTIONAL} | au auth.user
credential(request, "username") | {OPTIONAL} | aU
credential(request, "domain") | {OPTIONAL} | ad auth.domain
credential(request, "realm") | {OPTIONAL} | ar auth.realm
credential(request, "uri") | {OPTIONAL} | adu
accounting_user(request) | {STR} | Au
accounting_user(request).rpartition("@")[0] | {STR} | AU
request.dialog and ("downstream" if request.from_caller else "upstream") | {OPTIONAL} | DLG_dir
"""
_REPLY: Final = f"""
reply.method | {STR} | rm
2 | {INT} | mt
getattr(reply.source, "host", "") | {STR} | si src_ip
getattr(reply.source, "port", 0) | {INT} | sp
getattr(reply.source, "transport", "") | {STR} | pr proto socket_in(proto)
"""


def _parse_rows(table: str) -> dict[str, PythonExpression]:
    """Parse rows of the form `Python code | type | variable names`."""
    found: dict[str, PythonExpression] = {}
    for line in table.strip().splitlines():
        text, _, rest = line.partition(" | ")
        kind, _, names = rest.rpartition(" | ")
        signs = {" if ": CONDITIONAL, " or ": OR, " and ": AND, " ": ADDED}
        levels = (signs[each] for each in signs if split_outside_brackets(text, (each,))[1:])
        found |= dict.fromkeys(names.split(), PythonExpression(text, kind, next(levels, ATOM)))
    return found


_IN_REQUEST: Final = _parse_rows(_BOTH) | _parse_rows(_REQUEST)
_IN_REPLY: Final = _parse_rows(_BOTH) | _parse_rows(_REPLY)


def visible_message(scope: TranslationScope) -> str:
    """Return code for the message that a script reads, which lacks the script's own changes."""
    if scope.function.context == REPLY:
        return "reply.received"
    return "applied(request)" if scope.is_variable_assigned(APPLIES_CHANGES) else "request.received"


def read_variable(scope: TranslationScope, text: str) -> PythonExpression:
    """Translate a read of a variable, including its transformations."""
    named = parse_variable(text)
    code = _read_untransformed(scope, text, named)
    # Uri.user normalises escapes, which would defeat a script that looks for them itself.
    if (found := _USER.fullmatch(code.text)) and _has_escapes(scope.script_text):
        code = code._replace(text=f'uri_part(str({found[1]}), "user") or None')
    for change in named.transformations:
        code = translate_transformation(scope, text, code, change)
    return code


@cache
def _has_escapes(script: str) -> bool:
    """Return True if a script contains a percent-escape that `Uri.user` would respell."""
    escapes = re.findall(r"%[2-7][0-9a-fA-F]", script)
    return any(escape_user(bytes.fromhex(each[1:])) != each.encode() for each in escapes)


def _read_untransformed(
    scope: TranslationScope, text: str, named: ParsedVariable
) -> PythonExpression:
    if named.base in SCRIPT_VARIABLE_CLASSES:
        return read_script_variable(scope, text, named)
    if named.base == "hdr":
        return _header(scope, named)
    if named.base.startswith("@"):  # the other spelling of a select
        named = ParsedVariable("sel", text[1:], "", ())
    if named.subscript:
        return scope.report_unsupported(text, "an index is not supported here")
    key = f"{named.base}({named.argument})" if named.argument else named.base
    code = (_IN_REPLY if scope.function.context == REPLY else _IN_REQUEST).get(key)
    if code is not None:
        code = without_none(code) if key == "rb" and is_kamailio(scope) else code
        if "original_uri" in code.text and scope.is_variable_assigned(APPLIES_CHANGES):
            scope.add_report_note(f"{text} does not change with msg_apply_changes()", CALLS)
        return code._replace(text=code.text.replace("MESSAGE", visible_message(scope)))
    reader = scope.readers.get(named.base) or _READERS.get(named.base)
    code = reader(scope, named) if reader else None
    why = "it is not available for a response" if key in _IN_REQUEST else "unknown variable"
    return code or scope.report_unsupported(text, why)


def _header(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    """Translate `$hdr(name)`, `$(hdr(name)[index])` and `$hdrc(name)`."""
    name, headers = translate_text(scope, named.argument), f"{visible_message(scope)}.headers"
    if not re.fullmatch(r"[\w.!%+~-]+", constant_value(name) or "variable") or not named.argument:
        return scope.report_unsupported(f"$hdr({named.argument})", "this is not a header name")
    lines = f"{headers}.get_all({name.text})"
    if named.base != "hdr":
        return PythonExpression(f"len({lines})", INT)
    if named.subscript in ("", "0"):
        return PythonExpression(f"{headers}.get({name.text})", OPTIONAL)
    if named.subscript == "*":
        separator = ', ","' if is_kamailio(scope) else ""
        return PythonExpression(f"joined({lines}{separator})", OPTIONAL)
    return PythonExpression(f"item({lines}, {translate_index(scope, named.subscript)})", OPTIONAL)


def _formatted_time(scope: TranslationScope, named: ParsedVariable) -> PythonExpression | None:
    """Translate Kamailio's `$timef(%H)` and OpenSIPS' `$time(%H)`."""
    code = PythonExpression(f"time.strftime({quote_python_string(named.argument)})", STR)
    return code if "%" in named.argument else None


def _environment(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    name = as_str(translate_format_string(scope, named.argument))
    return PythonExpression(f"os.environ.get({name.text})", OPTIONAL)


def _custom_parameter(scope: TranslationScope, named: ParsedVariable) -> PythonExpression | None:
    """Translate `$sel(cfg_get.pstn.gw_ip)`, a custom parameter, into a policy constant."""
    found = re.fullmatch(r"cfg_get\.(\w+)\.(\w+)", named.argument)
    name = f"{found[1]}_{found[2]}".upper() if found else ""
    if name not in scope.constants:
        return None
    is_number = scope.constants[name].lstrip("-").isdigit()
    return PythonExpression(f"str({name})" if is_number else name, STR)  # a select is a string


def _definition(scope: TranslationScope, named: ParsedVariable) -> PythonExpression | None:
    if named.argument not in scope.defined:
        return NOTHING
    if named.base == "defn":
        return scope.translate_as_value(Literal(WORD, named.argument))
    text = scope.defined[named.argument].strip()  # only $defv() removes the quotes of a string
    return str_literal(re.sub(r"""^(["'])(.*)\1$""", r"\2", text) if named.base == "defv" else text)


def _dialog_variable(scope: TranslationScope, named: ParsedVariable) -> PythonExpression:
    name = as_str(translate_format_string(scope, named.argument.strip('"')))
    return PythonExpression(f"dialog_variable(request, {name.text})", OPTIONAL)


def _sql_result(scope: TranslationScope, named: ParsedVariable) -> PythonExpression | None:
    """Translate `$dbr(name=>rows)` and `$dbr(name=>[row,column])`."""
    name, _, what = named.argument.replace(" ", "").partition("=>")
    result = f"request.values.get({sql_result_key(name)})"
    if what == "rows":
        return PythonExpression(f"len(column({result}, 0))", INT)
    if not (found := re.fullmatch(r"\[([^,]+),([^,]+)\]", what)):
        return None
    row, column = (translate_index(scope, each) for each in found.groups())
    return PythonExpression(f"cell({result}, {row}, {column})", ANY)


def _count(scope: TranslationScope, named: ParsedVariable) -> PythonExpression | None:
    """Translate `$cnt($avp(name))`."""
    counted = parse_variable(named.argument)
    is_stack = counted.base == "avp" and re.fullmatch(r"[\w:-]+", counted.argument)
    return PythonExpression(f"len({avp_stack(scope, counted)})", INT) if is_stack else None


# A reader returns None for an argument that it does not know.
_READERS: Final[
    dict[str, Callable[[TranslationScope, ParsedVariable], PythonExpression | None]]
] = {
    "dbr": _sql_result,
    "env": _environment,
    "cnt": _count,
    "sel": _custom_parameter,
    "_s": lambda scope, named: translate_text(scope, named.argument),
    **dict.fromkeys(("time", "timef"), _formatted_time),
    **dict.fromkeys(("def", "defn", "defv"), _definition),
    **dict.fromkeys(("sht", "shtinc", "shtdec", "shv"), read_table_entry),
    **dict.fromkeys(("hdrc", "hdrcnt"), _header),
    **dict.fromkeys(("dlg_var", "dlg_val"), _dialog_variable),
    **dict.fromkeys(("null", "NULL"), lambda scope, named: NOTHING),
}

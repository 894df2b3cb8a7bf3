"""Translation of transformations such as `{s.len}` and `{uri.user}`."""

from __future__ import annotations

import re
from itertools import combinations
from typing import Final, NamedTuple

from sipherd.converter.language.scope import TranslationScope
from sipherd.converter.language.variables import (
    NULL_AS_EMPTY_TRANSFORMATION,
    translate_format_string_part,
    translate_variable,
)
from sipherd.converter.output.code import (
    ANY_TYPE,
    ATOM_PRECEDENCE,
    INT_TYPE,
    NULLABLE_TYPES,
    OPTIONAL_INT_TYPE,
    OPTIONAL_STR_TYPE,
    OR_PRECEDENCE,
    STR_TYPE,
    PythonExpression,
    as_int,
    as_str,
    is_not_converted_placeholder,
    parse_python_expression,
    quote_python_string,
    regex_literal,
    strip_or_none_suffix,
)
from sipherd.converter.runtime.values import python_regex
from sipherd.converter.script.variable_syntax import split_format_string

# How a transformation treats null.
_NULL_INPUT_STAYS_NULL = "passes"  # the code needs a str, and null stays null
_EMPTY_INPUT_STAYS_EMPTY = "keeps"  # the same, and the result is "" or 0 exactly for ""
_EMPTY_INPUT_BECOMES_NULL = "rejects"  # the code yields null for "", so null can be passed as ""
_NULL_INPUT_ACCEPTED = "takes"  # the code accepts any value


class _Transformation(NamedTuple):
    """Python code for a transformation, with {0} for the value and {1}, {2} for its arguments."""

    code_template: str
    result_type: str = STR_TYPE
    null_handling: str = _NULL_INPUT_STAYS_NULL
    # one letter for each: i for an integer, s for a string, c for a character
    argument_types: str = ""


def _substring_transformation(template: str, arguments: str = "", kind: str = OPTIONAL_STR_TYPE) -> _Transformation:
    return _Transformation(template, kind, _EMPTY_INPUT_BECOMES_NULL, arguments)


def _hash_transformation(name: str) -> _Transformation:
    return _Transformation(f"hashlib.{name}(encode({{0}})).hexdigest()")


_BASE64_ENCODE_TRANSFORMATION: Final = _Transformation(
    "base64.b64encode(encode({0})).decode()", STR_TYPE, _EMPTY_INPUT_STAYS_EMPTY
)
_PERCENT_DECODE_TRANSFORMATION: Final = _Transformation("decode(urllib.parse.unquote_to_bytes(encode({0})))")
_URI_PARTS: Final = {
    **{f"uri.{name}": name for name in ("user", "host", "passwd", "params", "headers")},
    "uri.domain": "host",
    "uri.port.text": "port",
    "uri.scheme": "scheme",
    "uri.schema": "scheme",
}
_COMMON_TRANSFORMATIONS: Final = {
    "s.len": _Transformation("len({0})", INT_TYPE, _EMPTY_INPUT_STAYS_EMPTY),
    "s.tolower": _Transformation("{0}.lower()", STR_TYPE, _EMPTY_INPUT_STAYS_EMPTY),
    "s.toupper": _Transformation("{0}.upper()", STR_TYPE, _EMPTY_INPUT_STAYS_EMPTY),
    "s.trim": _Transformation("{0}.strip()"),
    **{f"s.{name}": _hash_transformation(name) for name in ("md5", "sha1", "sha256", "sha384", "sha512")},
    "s.encode.hexa": _Transformation("encode({0}).hex()", STR_TYPE, _EMPTY_INPUT_STAYS_EMPTY),
    "s.decode.hexa": _Transformation("decode_hex_string({0})", OPTIONAL_STR_TYPE),
    "s.escape.common": _Transformation(r"""re.sub(r"['\"\\]", r"\\\g<0>", {0})""", STR_TYPE, _EMPTY_INPUT_STAYS_EMPTY),
    "s.unescape.common": _Transformation(r"""re.sub(r"\\(['\"\\])", r"\1", {0})""", STR_TYPE, _EMPTY_INPUT_STAYS_EMPTY),
    "s.escape.user": _Transformation("""escape({0}, "!*'()&=+$,;?")""", STR_TYPE, _EMPTY_INPUT_STAYS_EMPTY),
    "s.escape.param": _Transformation("""escape({0}, "!*'()[]/:&+$")""", STR_TYPE, _EMPTY_INPUT_STAYS_EMPTY),
    "s.unescape.user": _PERCENT_DECODE_TRANSFORMATION,
    "s.unescape.param": _PERCENT_DECODE_TRANSFORMATION,
    "param.count": _substring_transformation("len(parse_param_list({0})) or None", kind=OPTIONAL_INT_TYPE),
}
_KAMAILIO_TRANSFORMATIONS: Final = _COMMON_TRANSFORMATIONS | {
    "s.int": _substring_transformation("to_int({0})", kind=OPTIONAL_INT_TYPE),
    "s.int.text": _substring_transformation('"".join(re.findall(r"^[+-]?[0-9]+$", {0}))', kind=STR_TYPE),
    "s.substr": _substring_transformation("substring({0}, {1}, {2})", "ii"),
    "s.select": _Transformation(
        'split_and_get_field({0}, {1}, {2}, "")', OPTIONAL_STR_TYPE, _NULL_INPUT_ACCEPTED, "ic"
    ),
    "s.strip": _Transformation("{0}[{1}:]", argument_types="i"),
    "s.striptail": _Transformation("{0}[: -{1} or None]", argument_types="i"),
    "s.stripto": _Transformation('"".join({0}.partition({1})[1:])', argument_types="c"),
    "s.before": _Transformation("{0}.partition({1})[0]", argument_types="c"),
    "s.after": _Transformation("{0}.partition({1})[2]", argument_types="c"),
    "s.count": _Transformation("{0}.count({1})", INT_TYPE, argument_types="c"),
    "s.replace": _Transformation("{0}.replace({1}, {2})", argument_types="ss"),
    "s.rm": _Transformation('{0}.replace({1}, "")', argument_types="s"),
    "s.rmws": _Transformation('"".join({0}.split())'),
    "s.ltrim": _Transformation("{0}.lstrip()"),
    "s.rtrim": _Transformation("{0}.rstrip()"),
    "s.numeric": _Transformation('re.sub("[^0-9]", "", {0})'),
    "s.unquote": _Transformation(r"""re.sub(r"(?s)\A(['\"])(.*)\1\Z", r"\2", {0})"""),
    "s.unbracket": _Transformation(r're.sub(r"(?s)\A(?:<(.*)>|\((.*)\)|\[(.*)]|\{{(.*)}})\Z", r"\1\2\3\4", {0})'),
    "s.encode.base64": _BASE64_ENCODE_TRANSFORMATION,
    "s.decode.base64": _Transformation("from_base64({0})", OPTIONAL_STR_TYPE),
    "s.urlencode.param": _Transformation('escape({0}, "")', STR_TYPE, _EMPTY_INPUT_STAYS_EMPTY),
    **{key: _substring_transformation(f'uri_part({{0}}, "{name}")') for key, name in _URI_PARTS.items()},
    "uri.port": _substring_transformation(
        'apply_unless_null(uri_part({0}, "port"), to_int_or_zero)', kind=OPTIONAL_INT_TYPE
    ),
    "uri.param": _substring_transformation('uri_param({0}, {1}, "")', "s"),
    "uri.transport": _substring_transformation('uri_param({0}, "transport", "")'),
    "param.value": _substring_transformation('param_value({0}, {1}, default="")', "s"),
    "param.value,": _substring_transformation('param_value({0}, {1}, {2}, "")', "sc"),
    "nameaddr.uri": _substring_transformation('name_addr({0}, "uri", bare=True)'),
    "nameaddr.name": _substring_transformation('name_addr({0}, "name", bare=True)'),
    "tobody.uri": _substring_transformation('parse_to_header_part({0}, "uri")'),
    "tobody.display": _substring_transformation('parse_to_header_part({0}, "name")'),
    "tobody.user": _substring_transformation('uri_part(parse_to_header_part({0}, "uri") or "", "user")'),
    "tobody.host": _substring_transformation('uri_part(parse_to_header_part({0}, "uri") or "", "host")'),
}
_OPENSIPS_TRANSFORMATIONS: Final = _COMMON_TRANSFORMATIONS | {
    "s.int": _Transformation(r'to_int_or_zero(re.sub(r"(?<=.)\D.*", "", {0}))', INT_TYPE),
    "s.substr": _substring_transformation("substring({0}, {1}, {2})", "ii"),
    "s.select": _Transformation("split_and_get_field({0}, {1}, {2})", OPTIONAL_STR_TYPE, _NULL_INPUT_ACCEPTED, "ic"),
    "s.int.text": _Transformation("{0}", STR_TYPE, _EMPTY_INPUT_STAYS_EMPTY),
    "s.index": _Transformation("position_or_none({0}.find({1}))", OPTIONAL_INT_TYPE, argument_types="s"),
    "s.rindex": _Transformation("position_or_none({0}.rfind({1}))", OPTIONAL_INT_TYPE, argument_types="s"),
    "s.triml": _Transformation("{0}.lstrip()"),
    "s.trimr": _Transformation("{0}.rstrip()"),
    "s.reverse": _Transformation("{0}[::-1]", STR_TYPE, _EMPTY_INPUT_STAYS_EMPTY),
    "s.b64encode": _BASE64_ENCODE_TRANSFORMATION,
    "s.b64decode": _Transformation("from_base64({0}, needs_padding=False)", OPTIONAL_STR_TYPE),
    "rest.escape": _Transformation('urllib.parse.quote(encode({0}), "")', STR_TYPE, _EMPTY_INPUT_STAYS_EMPTY),
    "rest.unescape": _PERCENT_DECODE_TRANSFORMATION,
    **{key: _substring_transformation(f'uri_part({{0}}, "{name}") or None') for key, name in _URI_PARTS.items()},
    "uri.port": _substring_transformation('to_int(uri_part({0}, "port"))', kind=OPTIONAL_INT_TYPE),
    "uri.param": _substring_transformation("uri_param({0}, {1})", "s"),
    "uri.transport": _substring_transformation('uri_param({0}, "transport") or None'),
    "param.value": _substring_transformation("param_value({0}, {1})", "s"),
    **{
        f"nameaddr.{name}": _substring_transformation(f'name_addr({{0}}, "{name}") or None')
        for name in ("uri", "name", "params")
    },
    "nameaddr.param": _substring_transformation('param_value(name_addr({0}, "params") or "", {1}) or None', "s"),
}
_REGEX_ALTERNATION_PATTERN: Final = re.compile(r"[^()]*\|[^()]*")
_END_ANCHOR_OR_WILDCARD_PATTERN: Final = re.compile(r"(?:\$|\.[*+]\)*)$")
_BACKSLASH_ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t"}


def translate_transformation(
    scope: TranslationScope, source_text: str, operand_code: PythonExpression, transformation: str
) -> PythonExpression:
    """Return code that applies one transformation, such as `s.substr,0,2`, to the expression
    `operand_code`. `source_text` is the variable as written in the script, for reporting an
    unsupported transformation.
    """
    if is_not_converted_placeholder(operand_code) or transformation == NULL_AS_EMPTY_TRANSFORMATION:
        return operand_code
    name, _, rest = transformation.partition(",")
    name = name.strip().lower()
    if name == "re.subst":
        rule = scope.last_assigned_literal(rest) if rest.startswith("$") else rest.strip()
        is_cut = "," in rest and not scope.is_kamailio  # OpenSIPS ends the argument at a comma
        substitution = None if is_cut else translate_sed_substitution(scope, operand_code, rule or "")
        return substitution or scope.report_unsupported(
            source_text, f"the rule of {{{transformation}}} is not understood"
        )
    table = _KAMAILIO_TRANSFORMATIONS if scope.is_kamailio else _OPENSIPS_TRANSFORMATIONS
    row = table.get(f"{name}," if "," in rest else name) or table.get(name)
    arguments = _translate_arguments(scope, name, rest, row.argument_types) if row else None
    if row is None or arguments is None:
        return scope.report_unsupported(source_text, f"unsupported transformation {{{transformation}}}")
    return _apply_transformation(row, operand_code, arguments)


def _translate_arguments(scope: TranslationScope, name: str, text: str, argument_types: str) -> list[str] | None:
    """Return the Python code for each of a transformation's comma-separated arguments in `text`.
    Return None if their number or types do not match `argument_types`.
    """
    raw_arguments = text.split(",", len(argument_types) - 1) if text else []
    if len(raw_arguments) != len(argument_types):
        return None
    arguments = []
    for letter, item in zip(argument_types, raw_arguments, strict=True):
        plain = item.lstrip() or item
        if name in ("s.select", "s.rm"):
            plain = re.sub(r"\\(.)", lambda match: _BACKSLASH_ESCAPES.get(match[1], match[1]), plain)
        if re.match(r"\$[\w(]", plain):
            if len([*split_format_string(plain.strip())]) > 1:  # a further argument follows
                return None
            value = translate_variable(scope, plain.strip())
            text = (as_int if letter == "i" else as_str)(value).as_parenthesized_operand(ATOM_PRECEDENCE)
            arguments.append(f"{text}[:1]" if letter == "c" else text)
        elif letter != "i" and (plain[1:] == "" or "," not in plain):
            arguments.append(quote_python_string(plain[:1] if letter == "c" else plain))
        elif re.fullmatch(r"\d+ *" if "strip" in name else r"[+-]?\d+ *", plain):
            arguments.append(str(int(plain)))
        else:
            return None
    # a negative length counts from the end in OpenSIPS, but Kamailio rejects it
    return None if name == "s.substr" and arguments[1][0] == "-" and scope.is_kamailio else arguments


def _apply_transformation(
    transformation: _Transformation, code: PythonExpression, arguments: list[str]
) -> PythonExpression:
    """Fill a transformation's template, so that a null value gives a null result."""

    def filled(value: PythonExpression) -> PythonExpression:
        is_argument = re.search(r"[( ]\{0\}[,)]", transformation.code_template)
        text = transformation.code_template.format(
            value.text if is_argument else value.as_parenthesized_operand(ATOM_PRECEDENCE), *arguments
        )
        return parse_python_expression(text, transformation.result_type)

    if transformation.null_handling == _NULL_INPUT_ACCEPTED:
        return filled(code)
    if transformation.null_handling == _EMPTY_INPUT_BECOMES_NULL or code.kind not in NULLABLE_TYPES:
        return filled(as_str(code))
    kind = {STR_TYPE: OPTIONAL_STR_TYPE, INT_TYPE: OPTIONAL_INT_TYPE}.get(
        transformation.result_type, transformation.result_type or ANY_TYPE
    )
    if (
        transformation.null_handling == _EMPTY_INPUT_STAYS_EMPTY
        and (plain := strip_or_none_suffix(code)).kind == STR_TYPE
    ):
        return PythonExpression(f"{filled(plain).text} or None", kind, OR_PRECEDENCE)
    function = f"lambda text: {filled(PythonExpression('text', STR_TYPE)).text}"
    return PythonExpression(f"apply_unless_null({code.text}, {function})", kind)


def translate_sed_substitution(
    scope: TranslationScope, subject_code: PythonExpression, sed_rule: str, helper_name: str = "substitute"
) -> PythonExpression | None:
    """Translate a sed-style `/pattern/replacement/flags` rule; None if it is not understood."""
    if not scope.is_kamailio:
        sed_rule = re.sub(r"\\([{}])", r"\1", sed_rule)
    match = re.fullmatch(r"(?s)(.)((?:\\.|(?!\1).)*)\1((?:\\[^u]|(?!\1)[^\\])*)\1([gis]*)", sed_rule)
    if not match:
        return None
    pattern = python_regex(match[2], by_line="s" not in match[4])
    for group in (
        _REGEX_ALTERNATION_PATTERN.findall(pattern) if not _END_ANCHOR_OR_WILDCARD_PATTERN.search(pattern) else ()
    ):
        if any(b.startswith(a) for a, b in combinations(group.split("|"), 2)):
            reason = "POSIX takes the longest match, Python the first alternative: reorder them"
            scope.add_report_note(f"{group}: {reason}")
    flags = "i" * ("i" in match[4]) + ("s" if "s" in match[4] else "m")
    parts, template = [], ""
    for part in split_format_string(re.sub(r"\\(.)", _convert_escaped_dollar_sign, match[3])):
        if isinstance(part, str):
            template += (text := re.sub(r"\\(.)", _convert_replacement_escape, part))
            parts.append(regex_literal(text))
        else:
            value = as_str(translate_format_string_part(scope, part)).as_parenthesized_operand(ATOM_PRECEDENCE)
            parts.append(rf'{value}.replace("\\", r"\\")')
    try:
        re.compile(pattern).sub(template, "")
    except re.error:
        return None
    count = ", count=0" if "g" in match[4] else ""
    arguments = f"{regex_literal(f'(?{flags}){pattern}')}, {' + '.join(parts) or chr(34) * 2}{count}"
    return PythonExpression(f"{helper_name}({as_str(subject_code).text}, {arguments})", OPTIONAL_STR_TYPE)


def _convert_escaped_dollar_sign(escape: re.Match[str]) -> str:
    return "$$" if escape[1] == "$" else escape[0]


def _convert_replacement_escape(escape: re.Match[str]) -> str:
    """Convert a backslash escape in a sed-style replacement to Python's syntax. Group references
    have only one digit.
    """
    if escape[1].isdigit():
        return rf"\g<{escape[1]}>"
    return escape[0] if escape[1] in "\\nrt" else escape[1]

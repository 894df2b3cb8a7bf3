"""Translation of conditions and values, folding whatever is known at conversion time."""

from __future__ import annotations

import ipaddress
import re
from typing import Final

from workers.convert.called_routes import call_route
from workers.convert.calls import translate_call
from workers.convert.code import (
    ADDED,
    ANY,
    ATOM,
    BOOL,
    BYTES,
    COMPARED,
    FALSE,
    INT,
    NONE,
    NOTHING,
    RETURN_CODE_PATTERN,
    SQL_RETURN_CODE_PREFIX,
    TEXT,
    TRUE,
    Code,
    as_bool,
    as_bytes,
    as_int,
    bytes_literal,
    concatenate,
    constant_value,
    logical_and,
    logical_or,
    negate,
    quoted,
)
from workers.convert.flow_state import tested_methods
from workers.convert.grammar import (
    Binary,
    Call,
    Expression,
    Literal,
    Unary,
    Variable,
    format_expression,
)
from workers.convert.mappings import SAFETY
from workers.convert.matching import build_method_test, translate_regex_match
from workers.convert.scope import KAMAILIO, REPLY, StatementNeededError, TranslationScope
from workers.convert.tokens import ADDRESS, NUMBER, parse_script_number, unquoted
from workers.convert.tokens import TEXT as QUOTED
from workers.convert.unset import (
    adjust_for_unset,
    header_presence_test,
    is_optional_integer,
    kamailio_not_empty_test,
    note_unset_as_zero,
    note_unset_operand,
)
from workers.convert.variables import (
    PRESENCE_ONLY_VARIABLES,
    SCRIPT_VARIABLE_CLASSES,
    interpolate_unset_as_empty,
    local_uri_test,
    parse_variable,
    translate_variable,
    variable_name,
)

_COMPARES: Final = frozenset(["==", "!=", "=~", "!~", "<", ">", "<=", ">=", "ieq", "ine"])
ON_ITS_OWN: Final = "move it into a separate condition"


# -- conditions -----------------------------------------------------------------------------------


def translate_condition(scope: TranslationScope, value: Expression) -> Code:
    """Translate a script condition into Python, folding the parts whose result is known."""
    if isinstance(value, Unary):
        if value.sign == "!":
            return negate(translate_condition(scope, value.value))
        if value.sign == "defined":
            code = _presence_value(scope, value.value)
            return header_presence_test(code) or _fold_truth(code)
    if isinstance(value, Binary):
        if value.sign in ("&&", "||"):
            return _translate_logical(scope, value)
        if value.sign in _COMPARES:
            return translate_comparison(scope, value)
    if isinstance(value, Call):
        return _fold_truth(
            call_route(scope, value, BOOL)
            if value.name == "route"
            else translate_call(scope, value)
        )
    code = _presence_value(scope, value)
    is_text = isinstance(value, Variable) and code.kind in (BYTES, INT, ANY)
    if is_text and KAMAILIO in scope.constants and "missing(" not in code.text:
        # in Kamailio, a non-numeric string is false
        return _build_comparison(">", code, Code("0", INT))
    return _fold_truth(code)


def _presence_value(scope: TranslationScope, value: Expression) -> Code:
    """Translate a value that is only tested for presence, omitting notes about its content."""
    marks, code = len(scope.report.marks), scope.value(value)
    if isinstance(value, Variable) and parse_variable(value.text).base in PRESENCE_ONLY_VARIABLES:
        del scope.report.marks[marks:]
    return code


def _translate_logical(scope: TranslationScope, value: Binary) -> Code:
    """Translate `a && b` or `a || b`, with `b` under the facts that `a` implies."""
    is_and = value.sign == "&&"
    left = translate_condition(scope, value.left)
    if left == (TRUE if is_and else FALSE):  # such as `!record_route() || ...`
        return translate_condition(scope, value.right)
    start = after = scope.path
    scope.path = scope.assume(start, value.left, is_and)
    asked, nodes, assigned = scope.path.copy(), scope.nodes[:], set(scope.function.assigned)
    scope.conditional += 1
    try:
        right = (
            translate_condition(scope, value.right) if scope.path else (TRUE if is_and else FALSE)
        )
        if scope.path != asked:  # lookup() or a route was called for some request kinds
            after = start.merged_with(scope.path)
    except StatementNeededError:
        scope.nodes[:] = nodes  # undo any change that `b` made to earlier lines
        right = scope.unsupported(format_expression(value.right), ON_ITS_OWN)
    finally:
        scope.conditional -= 1
        scope.path, scope.function.assigned = after, assigned
    return logical_and(left, right) if is_and else logical_or(left, right)


def _fold_truth(code: Code) -> Code:
    """Fold a constant expression into `TRUE` or `FALSE`; return any other unchanged."""
    if code.kind == NONE:
        return FALSE
    found = constant_value(code)
    if found is not None:
        return TRUE if found else FALSE
    if code.kind == INT and code.text.lstrip("-").isdigit():
        return TRUE if int(code.text) > 0 else FALSE
    return code


def translate_comparison(scope: TranslationScope, value: Binary) -> Code:
    """Translate a comparison such as `a == b`, `a =~ "pattern"` or `a < 5`."""
    is_negated = value.sign in ("!=", "!~", "ine")
    sign = {"!=": "==", "!~": "=~", "ine": "ieq"}.get(value.sign, value.sign)
    plain = Binary(sign, value.left, value.right)
    code = adjust_for_unset(scope, plain, _translate_comparison(scope, plain))
    if is_negated:
        return kamailio_not_empty_test(scope, plain) or negate(code)
    return code


def _translate_comparison(scope: TranslationScope, value: Binary) -> Code:
    asked = tested_methods(value, scope.defined)
    if asked is not None:
        return build_method_test(scope, asked)
    left_word = value.left.text if isinstance(value.left, Literal) else ""
    right_word = value.right.text if isinstance(value.right, Literal) else ""
    is_sender = left_word in ("af", "src_ip") or (format_expression(value.left), right_word) == (
        "$si",
        "myself",
    )
    if is_sender and scope.function.context == REPLY:
        return scope.unsupported(
            format_expression(value), "use reply.target for the response's source", SAFETY
        )
    if right_word == "myself":
        return _translate_myself_test(scope, format_expression(value.left))
    if left_word == "af":
        among = "in" if right_word.upper() == "INET6" else "not in"
        return Code(f'b":" {among} request.source.host', BOOL, COMPARED)
    if left_word == "dst_ip" or (left_word == "src_ip" and value.sign != "=~"):
        return _translate_src_ip_test(scope, value)
    return _compare_operands(scope, value)


def _compare_operands(scope: TranslationScope, value: Binary) -> Code:
    """Translate a comparison of two ordinary expressions, according to their types."""
    is_route = isinstance(value.left, Call) and value.left.name == "route"
    is_null = format_expression(value.right).lower() in ("$null", "null", '""')
    left = (translate_condition if is_route else _presence_value if is_null else translate_value)(
        scope, value.left
    )
    right = scope.value(value.right)
    is_number = re.fullmatch(r"-?\d+", right.text) is not None
    if isinstance(value.left, Call) and left.kind in (BOOL, "list") and is_number:
        return _compare_call_result(scope, value, left, right)
    if isinstance(value.left, Variable) and (value.sign == "=~" or right.kind == BYTES):
        interpolate_unset_as_empty(scope, value.left.text)
    if value.sign == "=~":
        return translate_regex_match(scope, left, value.right)
    if value.sign == "ieq":
        return Code(
            f"{as_bytes(left).as_operand(9)}.lower() == {as_bytes(right).as_operand(9)}.lower()",
            BOOL,
            COMPARED,
        )
    if right.kind == NONE and isinstance(value.left, Variable):
        return _is_null(scope, value.left, left)
    if right.kind == NONE or (constant_value(right) == "" and value.sign == "=="):
        return negate(_fold_truth(left))
    if left.kind == NONE:
        return negate(_fold_truth(right))
    if (
        left.text in _IDENTITY_EXPRESSIONS
        and right.text in _IDENTITY_EXPRESSIONS
        and "user.name" in (left.text, right.text)
    ):
        return TRUE  # authorize() already rejects a mismatched identity
    named = parse_variable(value.left.text) if isinstance(value.left, Variable) else None
    is_kept = named is not None and (
        named.base in SCRIPT_VARIABLE_CLASSES or bool(named.transformations)
    )
    if value.sign == "==" and (is_kept or INT not in (left.kind, right.kind)):
        if right.text.isdigit() and is_optional_integer(scope, value.left):
            return Code(f"{left.text} == {right.text}", BOOL, COMPARED)
        return _translate_equality(scope, left, right)
    for side in (left, right):
        found = constant_value(side)
        if found is not None and not re.fullmatch(r"\s*-?\d+\s*", found):
            return scope.unsupported(format_expression(value), f"{found!r} is not a number", SAFETY)
    return (
        _translate_equality(scope, left, right)
        if value.sign == "=="
        else _build_comparison(value.sign, left, right)
    )


def _translate_equality(scope: TranslationScope, left: Code, right: Code) -> Code:
    """Translate `a == b`: OpenSIPS ignores case, and Kamailio uses the left operand's type."""
    is_kamailio, said = KAMAILIO in scope.constants, constant_value(right)
    if INT in (left.kind, right.kind) and BYTES in (left.kind, right.kind):
        if said is not None and not re.fullmatch(r"\s*-?\d+\s*", said):
            return FALSE
        if said is None and constant_value(left) is None and not right.text.lstrip("-").isdigit():
            left = left if is_kamailio and left.kind == INT else as_bytes(left)
            right = right if left.kind == INT else as_bytes(right)
    elif {left.kind, right.kind} == {ANY, BYTES} and (said is None or said.isdigit()):
        left, right = as_bytes(left), as_bytes(right)
    if said is None and not is_kamailio and left.kind == right.kind == BYTES:
        sides = (
            each if each.text.endswith(".host") else _lowercased(each) for each in (left, right)
        )
        return _build_comparison("==", *sides)
    if said is None or said.lower() == said.upper() or constant_value(left) is not None:
        return _build_comparison("==", left, right)
    # already lower case; keep placeholders such as NODE_IP unchanged
    if left.text.endswith(".host"):
        return _build_comparison("==", left, bytes_literal(said if "_" in said else said.lower()))
    if left.kind == TEXT and "transport" in left.text and not is_kamailio:
        return _build_comparison("==", left, bytes_literal(said.lower()))
    if is_kamailio or left.kind not in (BYTES, ANY) or "missing(" in left.text:
        return _build_comparison("==", left, right)
    return _build_comparison("==", _lowercased(left), bytes_literal(said.lower()))


def _lowercased(value: Code) -> Code:
    """Return code that converts a value to lower-case bytes."""
    return Code(f"{as_bytes(value).as_operand(ATOM)}.lower()", BYTES)


_IDENTITY_EXPRESSIONS: Final = frozenset(
    {
        "user.name",
        "parse_uri(request.message.from_uri).user",
        "parse_uri(request.message.to_uri).user",
    }
)


def _compare_call_result(scope: TranslationScope, value: Binary, asked: Code, number: Code) -> Code:
    """Translate `f() == 1`: in a condition, a function counts as 1 or 0, whatever it returns."""
    yes, no = (_build_comparison(value.sign, Code(each, INT), number) for each in ("1", "0"))
    if yes == no:
        told = "always" if yes == TRUE else "never"
        scope.add_note(
            f"{format_expression(value)} was {told} true: a condition yields only 1 or 0", SAFETY
        )
        scope.emit_side_effects(asked)  # keep the call's side effects
        return yes
    return asked if yes == TRUE else negate(asked)


def _is_null(scope: TranslationScope, variable: Variable, code: Code) -> Code:
    """Translate the null test `$x == $null`."""
    named = parse_variable(variable.text)
    if named.base == "var" and KAMAILIO in scope.constants:
        return FALSE  # in Kamailio a $var() is never null; it defaults to 0
    if code.text.startswith("request.table("):
        return Code(f"{code.text} is None", BOOL, COMPARED)
    if (
        named.base in SCRIPT_VARIABLE_CLASSES
        and code.kind in (INT, ANY)
        and not named.transformations
    ):
        name = variable_name(scope, named)
        if name not in scope.results and "missing(" not in code.text:
            scope.usage_of(name).may_be_none = True  # so that it starts as None
            return Code(f'{code.text} in (None, b"")', BOOL, COMPARED)
    return negate(header_presence_test(code) or _fold_truth(code))


def _build_comparison(sign: str, left: Code, right: Code) -> Code:
    """Build a comparison, converting both operands to one type and folding constants."""
    ways = RETURN_CODE_PATTERN.fullmatch(left.text)
    if ways and right.text.lstrip("-").isdigit():
        yes, no = (_build_comparison(sign, Code(each, INT), right) for each in (ways[1], ways[3]))
        asked = Code(ways[2])
        if yes == no:
            return yes
        return logical_or(asked, no) if yes == TRUE else logical_and(negate(asked), no)
    # it may not be numeric at all
    is_text = left.kind in (BYTES, ANY) and constant_value(left) is None
    if sign == "==" and is_text and re.fullmatch(r"\d+", right.text):
        left = as_bytes(left)
        among = 'in (b"", b"0")' if right.text == "0" else f'== b"{right.text}"'
        return Code(f"{left.as_operand(ADDED)} {among}", BOOL, COMPARED)
    if left.kind == BOOL and right.text in ("1", "0", 'b"1"', 'b"0"'):
        number = as_int(right)
        yes, no = (_build_comparison(sign, Code(each, INT), number) for each in ("1", "0"))
        return yes if yes == no else left if yes == TRUE else negate(left)
    if sign in ("<", ">", "<=", ">=") or INT in (left.kind, right.kind):
        left, right = as_int(left), as_int(right)
        if left.text.lstrip("-").isdigit() and right.text.lstrip("-").isdigit():
            one, other = int(left.text), int(right.text)
            holds = {"==": one == other, "<": one < other, ">": one > other, "<=": one <= other}
            return TRUE if holds.get(sign, one >= other) else FALSE
    elif left.kind == TEXT:
        found = constant_value(right)
        if found is not None:
            right = Code(quoted(found), TEXT)
        elif right.kind != TEXT:
            right = Code(f"{right.as_operand(9)}.decode()", TEXT)
    elif ANY not in (left.kind, right.kind):
        left, right = as_bytes(left), as_bytes(right)
        if constant_value(left) is not None and constant_value(right) is not None:
            return TRUE if constant_value(left) == constant_value(right) else FALSE
    return Code(f"{left.as_operand(ADDED)} {sign} {right.as_operand(ADDED)}", BOOL, COMPARED)


def _translate_myself_test(scope: TranslationScope, word: str) -> Code:
    if word in ("from_uri", "$fu", "$fd"):
        return Code("request.is_from_us", BOOL)
    if word == "dst_ip":
        return TRUE
    if word in ("src_ip", "$si"):  # another server on this host, at a different port
        return Code("request.source.host in [each[0] for each in LISTENERS]", BOOL, COMPARED)
    if word in ("uri", "$ru", "$rd"):
        return local_uri_test(scope)
    if word in ("to_uri", "$tu", "$td"):
        return Code("request.worker.identity.is_ours(parse_uri(request.message.to_uri))", BOOL)
    return scope.unsupported(
        f"{word} == myself", "arbitrary names cannot be tested against the local domains", SAFETY
    )


def _translate_src_ip_test(scope: TranslationScope, value: Binary) -> Code:
    """Translate a source address test such as `src_ip == 10.0.0.0/8`."""
    if value.left.text != "src_ip":  # type: ignore[union-attr]
        return scope.unsupported(
            format_expression(value), "use request.listener for the local address", SAFETY
        )
    right = value.right
    text = (
        scope.defined.get(right.text, right.text).strip("\"'") if isinstance(right, Literal) else ""
    )
    text = text.replace("[", "").replace("]", "")
    try:
        network = ipaddress.ip_network(text, strict=False)
    except ValueError:
        if isinstance(right, Literal):
            return scope.unsupported(
                format_expression(value), f"{text} is not an IP address or network", SAFETY
            )
        return Code(f"request.source.host == {as_bytes(scope.value(right)).text}", BOOL, COMPARED)
    if "/" not in text:
        return Code(f'request.source.host == b"{network.network_address}"', BOOL, COMPARED)
    address = "ipaddress.ip_address(request.source.host.decode())"
    return Code(f'{address} in ipaddress.ip_network("{text}", strict=False)', BOOL, COMPARED)


# -- values ---------------------------------------------------------------------------------------


def translate_value(scope: TranslationScope, value: Expression) -> Code:
    """Translate a script expression into the Python code for its value."""
    if isinstance(value, Variable):
        return translate_variable(scope, value.text)
    if isinstance(value, Literal):
        return _literal(scope, value)
    if isinstance(value, Call):
        code = (
            call_route(scope, value, INT) if value.name == "route" else translate_call(scope, value)
        )
        return scope.rc if scope.rc and scope.rc.text.startswith(SQL_RETURN_CODE_PREFIX) else code
    if isinstance(value, Unary):
        if value.sign in ("!", "defined"):
            return as_bool(translate_condition(scope, value))
        number = as_int(scope.value(value.value))
        sign = {"-": "-", "~": "~"}.get(value.sign, "")
        text = f"({number.text})" if number.text.startswith("-") else number.as_operand(ATOM)
        return Code(f"{sign}{text}", INT) if sign else number
    if value.sign in ("&&", "||") or value.sign in _COMPARES:
        return as_bool(translate_condition(scope, value))
    if value.sign == "+":
        summands = _summands(value)
        parts = [scope.value(each) for each in summands]
        kinds = {part.kind for part in parts}
        is_number = [isinstance(each, Literal) and each.kind == NUMBER for each in summands]
        if not (is_number[0] or (kinds & {INT, BOOL} and kinds <= {INT, BOOL, ANY})):
            if KAMAILIO in scope.constants:
                note_unset_as_zero(scope, value, summands[0])
            elif any(is_number):
                note_unset_operand(scope, value)
            for each in summands:
                if isinstance(each, Variable):
                    interpolate_unset_as_empty(scope, each.text)
            return concatenate(parts)
        note_unset_operand(scope, value)
        parts = [as_int(part) for part in parts]
        return Code(" + ".join(part.as_operand(ADDED) for part in parts), INT, ADDED)
    note_unset_operand(scope, value)
    left, right = as_int(scope.value(value.left)), as_int(scope.value(value.right))
    if value.sign in _DIVIDES and not (_is_non_negative(left) and re.match("[1-9]", right.text)):
        return Code(f"{_DIVIDES[value.sign]}({left.text}, {right.text})", INT)
    sign = "//" if value.sign == "/" else value.sign
    # these bind less tightly than +
    level = COMPARED if sign in ("&", "|", "^", "<<", ">>") else ADDED
    return Code(f"{left.as_operand(ADDED + 1)} {sign} {right.as_operand(ADDED + 1)}", INT, level)


# Both servers round towards 0 and survive division by zero; Python rounds down and raises.
_DIVIDES: Final = {"/": "quotient", "%": "remainder"}
_NON_NEGATIVE: Final = re.compile(
    r"\(*(?:\d+\b|len\(|int\(time\.|request\.(?:uri|source|message)\.)"
)


def _is_non_negative(code: Code) -> bool:
    """Return True if a numeric expression is known never to be negative."""
    terms = re.split(r" (?://|[%*+]) ", code.text)
    return " - " not in code.text and all(_NON_NEGATIVE.match(each) for each in terms)


def _summands(value: Expression) -> list[Expression]:
    if isinstance(value, Binary) and value.sign == "+":
        return [*_summands(value.left), value.right]  # the right operand may be a parenthesized sum
    return [value]


_KEYWORD_VALUES: Final = {
    "null": NOTHING,
    "yes": Code("1", INT),
    "no": Code("0", INT),
    "true": Code("1", INT),
    "false": Code("0", INT),
    "on": Code("1", INT),
    "off": Code("0", INT),
    "udp": Code('"udp"', TEXT),
    "tcp": Code('"tcp"', TEXT),
    "tls": Code('"tls"', TEXT),
    "ws": Code('"ws"', TEXT),
    "wss": Code('"wss"', TEXT),
    "max_len": Code("65535", INT),
}
_VARIABLES: Final = {  # keywords and their equivalent pseudo-variables
    "uri": "$ru",
    "from_uri": "$fu",
    "to_uri": "$tu",
    "method": "$rm",
    "proto": "$proto",
    "src_port": "$sp",
    "dst_port": "$Rp",
    "src_ip": "$si",
    "status": "$rs",
    "retcode": "$rc",
}


def _literal(scope: TranslationScope, value: Literal) -> Code:
    """Translate a string, number, defined name or keyword into Python code."""
    text = value.text
    if value.kind == NUMBER:
        return Code(str(parse_script_number(text)), INT)
    if value.kind in (QUOTED, ADDRESS):
        return bytes_literal(unquoted(text))
    if text in scope.defined:
        plain = scope.defined[text].strip()
        if re.fullmatch(r"[0-9]+|0x[0-9a-fA-F]+", plain):
            return Code(str(parse_script_number(plain)), INT)
        if plain.startswith("$"):
            return translate_variable(scope, plain)
        return bytes_literal(unquoted(plain))
    if text.lower() in _KEYWORD_VALUES:
        return _KEYWORD_VALUES[text.lower()]
    if text in _VARIABLES:
        return translate_variable(scope, _VARIABLES[text])
    return scope.unsupported(text, "unknown keyword", SAFETY)

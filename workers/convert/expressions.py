"""Translation of conditions and values, folding whatever is known at conversion time."""

from __future__ import annotations

import ipaddress
import re
from typing import Final

from workers.convert.called_routes import translate_route_call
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
    PythonExpression,
    as_bool,
    as_bytes,
    as_int,
    bytes_literal,
    concatenate_as_bytes,
    constant_value,
    logical_and,
    logical_or,
    negate_expression,
    quote_python_string,
)
from workers.convert.flow_state import methods_tested_by_condition
from workers.convert.grammar import (
    BinaryOperation,
    Call,
    Expression,
    Literal,
    UnaryOperation,
    Variable,
    format_expression,
)
from workers.convert.mappings import SAFETY
from workers.convert.matching import build_method_test, translate_regex_match
from workers.convert.scope import KAMAILIO, REPLY, StatementNeededError, TranslationScope
from workers.convert.tokens import ADDRESS, NUMBER, parse_script_number, unquote_string_literal
from workers.convert.tokens import TEXT as QUOTED
from workers.convert.unset import (
    adjust_comparison_for_unset,
    build_header_presence_test,
    is_optional_integer,
    translate_kamailio_not_empty,
    warn_if_operand_unset,
    warn_if_unset_reads_as_zero,
)
from workers.convert.variables import (
    PRESENCE_ONLY_VARIABLES,
    SCRIPT_VARIABLE_CLASSES,
    build_local_uri_test,
    interpolate_unset_as_empty,
    parse_variable,
    resolved_variable_name,
    translate_variable,
)

_COMPARES: Final = frozenset(["==", "!=", "=~", "!~", "<", ">", "<=", ">=", "ieq", "ine"])
ON_ITS_OWN: Final = "move it into a separate condition"


# -- conditions -----------------------------------------------------------------------------------


def translate_condition(scope: TranslationScope, value: Expression) -> PythonExpression:
    """Translate a script condition into Python, folding the parts whose result is known."""
    if isinstance(value, UnaryOperation):
        if value.operator == "!":
            return negate_expression(translate_condition(scope, value.operand))
        if value.operator == "defined":
            code = _presence_value(scope, value.operand)
            return build_header_presence_test(code) or _fold_truth(code)
    if isinstance(value, BinaryOperation):
        if value.operator in ("&&", "||"):
            return _translate_logical(scope, value)
        if value.operator in _COMPARES:
            return translate_comparison(scope, value)
    if isinstance(value, Call):
        return _fold_truth(
            translate_route_call(scope, value, BOOL)
            if value.name == "route"
            else translate_call(scope, value)
        )
    code = _presence_value(scope, value)
    is_text = isinstance(value, Variable) and code.kind in (BYTES, INT, ANY)
    if is_text and KAMAILIO in scope.constants and "missing(" not in code.text:
        # in Kamailio, a non-numeric string is false
        return _build_comparison(">", code, PythonExpression("0", INT))
    return _fold_truth(code)


def _presence_value(scope: TranslationScope, value: Expression) -> PythonExpression:
    """Translate a script value of which the script only tests whether it is set.

    Report notes about differences in the value's content are discarded, because they do not affect
    such a test.
    """
    marks, code = len(scope.report.marks), scope.translate_as_value(value)
    if isinstance(value, Variable) and parse_variable(value.text).base in PRESENCE_ONLY_VARIABLES:
        del scope.report.marks[marks:]
    return code


def _translate_logical(scope: TranslationScope, value: BinaryOperation) -> PythonExpression:
    """Translate the script condition `a && b` or `a || b` into Python.

    `b` is only evaluated for one outcome of `a`, so it is translated and simplified assuming that
    outcome.
    """
    is_and = value.operator == "&&"
    left = translate_condition(scope, value.left)
    if left == (TRUE if is_and else FALSE):  # such as `!record_route() || ...`
        return translate_condition(scope, value.right)
    start = after = scope.path
    scope.path = scope.narrow_flow_state(start, value.left, is_and)
    asked, nodes, assigned = (
        scope.path.copy(),
        scope.nodes[:],
        set(scope.function.assigned_variables),
    )
    scope.conditional += 1
    try:
        right = (
            translate_condition(scope, value.right) if scope.path else (TRUE if is_and else FALSE)
        )
        if scope.path != asked:  # lookup() or a route was called for some request kinds
            after = start.merged_with(scope.path)
    except StatementNeededError:
        scope.nodes[:] = nodes  # undo any change that `b` made to earlier lines
        right = scope.report_unsupported(format_expression(value.right), ON_ITS_OWN)
    finally:
        scope.conditional -= 1
        scope.path, scope.function.assigned_variables = after, assigned
    return logical_and(left, right) if is_and else logical_or(left, right)


def _fold_truth(code: PythonExpression) -> PythonExpression:
    """Fold a constant expression into `TRUE` or `FALSE`; return any other unchanged."""
    if code.kind == NONE:
        return FALSE
    found = constant_value(code)
    if found is not None:
        return TRUE if found else FALSE
    if code.kind == INT and code.text.lstrip("-").isdigit():
        return TRUE if int(code.text) > 0 else FALSE
    return code


def translate_comparison(scope: TranslationScope, value: BinaryOperation) -> PythonExpression:
    """Translate a comparison such as `a == b`, `a =~ "pattern"` or `a < 5`."""
    is_negated = value.operator in ("!=", "!~", "ine")
    sign = {"!=": "==", "!~": "=~", "ine": "ieq"}.get(value.operator, value.operator)
    plain = BinaryOperation(sign, value.left, value.right)
    code = adjust_comparison_for_unset(scope, plain, _translate_comparison(scope, plain))
    if is_negated:
        return translate_kamailio_not_empty(scope, plain) or negate_expression(code)
    return code


def _translate_comparison(scope: TranslationScope, value: BinaryOperation) -> PythonExpression:
    asked = methods_tested_by_condition(value, scope.defined)
    if asked is not None:
        return build_method_test(scope, asked)
    left_word = value.left.text if isinstance(value.left, Literal) else ""
    right_word = value.right.text if isinstance(value.right, Literal) else ""
    is_sender = left_word in ("af", "src_ip") or (format_expression(value.left), right_word) == (
        "$si",
        "myself",
    )
    if is_sender and scope.function.context == REPLY:
        return scope.report_unsupported(
            format_expression(value), "use reply.target for the response's source", SAFETY
        )
    if right_word == "myself":
        return _translate_myself_test(scope, format_expression(value.left))
    if left_word == "af":
        among = "in" if right_word.upper() == "INET6" else "not in"
        return PythonExpression(f'b":" {among} request.source.host', BOOL, COMPARED)
    if left_word == "dst_ip" or (left_word == "src_ip" and value.operator != "=~"):
        return _translate_src_ip_test(scope, value)
    return _compare_operands(scope, value)


def _compare_operands(scope: TranslationScope, value: BinaryOperation) -> PythonExpression:
    """Translate a comparison of two ordinary expressions, according to their types."""
    is_route = isinstance(value.left, Call) and value.left.name == "route"
    is_null = format_expression(value.right).lower() in ("$null", "null", '""')
    left = (translate_condition if is_route else _presence_value if is_null else translate_value)(
        scope, value.left
    )
    right = scope.translate_as_value(value.right)
    is_number = re.fullmatch(r"-?\d+", right.text) is not None
    if isinstance(value.left, Call) and left.kind in (BOOL, "list") and is_number:
        return _compare_call_result(scope, value, left, right)
    if isinstance(value.left, Variable) and (value.operator == "=~" or right.kind == BYTES):
        interpolate_unset_as_empty(scope, value.left.text)
    if value.operator == "=~":
        return translate_regex_match(scope, left, value.right)
    if value.operator == "ieq":
        return PythonExpression(
            f"{as_bytes(left).as_operand(9)}.lower() == {as_bytes(right).as_operand(9)}.lower()",
            BOOL,
            COMPARED,
        )
    if right.kind == NONE and isinstance(value.left, Variable):
        return _is_null(scope, value.left, left)
    if right.kind == NONE or (constant_value(right) == "" and value.operator == "=="):
        return negate_expression(_fold_truth(left))
    if left.kind == NONE:
        return negate_expression(_fold_truth(right))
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
    if value.operator == "==" and (is_kept or INT not in (left.kind, right.kind)):
        if right.text.isdigit() and is_optional_integer(scope, value.left):
            return PythonExpression(f"{left.text} == {right.text}", BOOL, COMPARED)
        return _translate_equality(scope, left, right)
    for side in (left, right):
        found = constant_value(side)
        if found is not None and not re.fullmatch(r"\s*-?\d+\s*", found):
            return scope.report_unsupported(
                format_expression(value), f"{found!r} is not a number", SAFETY
            )
    return (
        _translate_equality(scope, left, right)
        if value.operator == "=="
        else _build_comparison(value.operator, left, right)
    )


def _translate_equality(
    scope: TranslationScope, left: PythonExpression, right: PythonExpression
) -> PythonExpression:
    """Translate the script comparison `a == b`, keeping the original server's semantics.

    OpenSIPS compares strings case-insensitively. Kamailio converts the right operand to the type of
    the left one.
    """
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


def _lowercased(value: PythonExpression) -> PythonExpression:
    """Return code that converts a value to lower-case bytes."""
    return PythonExpression(f"{as_bytes(value).as_operand(ATOM)}.lower()", BYTES)


_IDENTITY_EXPRESSIONS: Final = frozenset(
    {
        "user.name",
        "parse_uri(request.message.from_uri).user",
        "parse_uri(request.message.to_uri).user",
    }
)


def _compare_call_result(
    scope: TranslationScope,
    value: BinaryOperation,
    asked: PythonExpression,
    number: PythonExpression,
) -> PythonExpression:
    """Translate a comparison of a script function's result with a number, such as `f() == 1`.

    Inside a condition, the original server treats the result as 1 (success) or 0 (failure),
    whatever the actual return code is.
    """
    yes, no = (
        _build_comparison(value.operator, PythonExpression(each, INT), number)
        for each in ("1", "0")
    )
    if yes == no:
        told = "always" if yes == TRUE else "never"
        scope.add_report_note(
            f"{format_expression(value)} was {told} true: a condition yields only 1 or 0", SAFETY
        )
        scope.emit_side_effects(asked)  # keep the call's side effects
        return yes
    return asked if yes == TRUE else negate_expression(asked)


def _is_null(
    scope: TranslationScope, variable: Variable, code: PythonExpression
) -> PythonExpression:
    """Translate the null test `$x == $null`."""
    named = parse_variable(variable.text)
    if named.base == "var" and KAMAILIO in scope.constants:
        return FALSE  # in Kamailio a $var() is never null; it defaults to 0
    if code.text.startswith("request.table("):
        return PythonExpression(f"{code.text} is None", BOOL, COMPARED)
    if (
        named.base in SCRIPT_VARIABLE_CLASSES
        and code.kind in (INT, ANY)
        and not named.transformations
    ):
        name = resolved_variable_name(scope, named)
        if name not in scope.results and "missing(" not in code.text:
            scope.get_variable_usage(name).may_be_none = True  # so that it starts as None
            return PythonExpression(f'{code.text} in (None, b"")', BOOL, COMPARED)
    return negate_expression(build_header_presence_test(code) or _fold_truth(code))


def _build_comparison(
    sign: str, left: PythonExpression, right: PythonExpression
) -> PythonExpression:
    """Build a comparison, converting both operands to one type and folding constants."""
    ways = RETURN_CODE_PATTERN.fullmatch(left.text)
    if ways and right.text.lstrip("-").isdigit():
        yes, no = (
            _build_comparison(sign, PythonExpression(each, INT), right)
            for each in (ways[1], ways[3])
        )
        asked = PythonExpression(ways[2])
        if yes == no:
            return yes
        return logical_or(asked, no) if yes == TRUE else logical_and(negate_expression(asked), no)
    # it may not be numeric at all
    is_text = left.kind in (BYTES, ANY) and constant_value(left) is None
    if sign == "==" and is_text and re.fullmatch(r"\d+", right.text):
        left = as_bytes(left)
        among = 'in (b"", b"0")' if right.text == "0" else f'== b"{right.text}"'
        return PythonExpression(f"{left.as_operand(ADDED)} {among}", BOOL, COMPARED)
    if left.kind == BOOL and right.text in ("1", "0", 'b"1"', 'b"0"'):
        number = as_int(right)
        yes, no = (
            _build_comparison(sign, PythonExpression(each, INT), number) for each in ("1", "0")
        )
        return yes if yes == no else left if yes == TRUE else negate_expression(left)
    if sign in ("<", ">", "<=", ">=") or INT in (left.kind, right.kind):
        left, right = as_int(left), as_int(right)
        if left.text.lstrip("-").isdigit() and right.text.lstrip("-").isdigit():
            one, other = int(left.text), int(right.text)
            holds = {"==": one == other, "<": one < other, ">": one > other, "<=": one <= other}
            return TRUE if holds.get(sign, one >= other) else FALSE
    elif left.kind == TEXT:
        found = constant_value(right)
        if found is not None:
            right = PythonExpression(quote_python_string(found), TEXT)
        elif right.kind != TEXT:
            right = PythonExpression(f"{right.as_operand(9)}.decode()", TEXT)
    elif ANY not in (left.kind, right.kind):
        left, right = as_bytes(left), as_bytes(right)
        if constant_value(left) is not None and constant_value(right) is not None:
            return TRUE if constant_value(left) == constant_value(right) else FALSE
    return PythonExpression(
        f"{left.as_operand(ADDED)} {sign} {right.as_operand(ADDED)}", BOOL, COMPARED
    )


def _translate_myself_test(scope: TranslationScope, word: str) -> PythonExpression:
    if word in ("from_uri", "$fu", "$fd"):
        return PythonExpression("request.is_from_us", BOOL)
    if word == "dst_ip":
        return TRUE
    if word in ("src_ip", "$si"):  # another server on this host, at a different port
        return PythonExpression(
            "request.source.host in [each[0] for each in LISTENERS]", BOOL, COMPARED
        )
    if word in ("uri", "$ru", "$rd"):
        return build_local_uri_test(scope)
    if word in ("to_uri", "$tu", "$td"):
        return PythonExpression(
            "request.worker.identity.is_ours(parse_uri(request.message.to_uri))", BOOL
        )
    return scope.report_unsupported(
        f"{word} == myself", "arbitrary names cannot be tested against the local domains", SAFETY
    )


def _translate_src_ip_test(scope: TranslationScope, value: BinaryOperation) -> PythonExpression:
    """Translate a source address test such as `src_ip == 10.0.0.0/8`."""
    if value.left.text != "src_ip":  # type: ignore[union-attr]
        return scope.report_unsupported(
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
            return scope.report_unsupported(
                format_expression(value), f"{text} is not an IP address or network", SAFETY
            )
        return PythonExpression(
            f"request.source.host == {as_bytes(scope.translate_as_value(right)).text}",
            BOOL,
            COMPARED,
        )
    if "/" not in text:
        return PythonExpression(
            f'request.source.host == b"{network.network_address}"', BOOL, COMPARED
        )
    address = "ipaddress.ip_address(request.source.host.decode())"
    return PythonExpression(
        f'{address} in ipaddress.ip_network("{text}", strict=False)', BOOL, COMPARED
    )


# -- values ---------------------------------------------------------------------------------------


def translate_value(scope: TranslationScope, value: Expression) -> PythonExpression:
    """Translate a script expression into the Python code for its value."""
    if isinstance(value, Variable):
        return translate_variable(scope, value.text)
    if isinstance(value, Literal):
        return _literal(scope, value)
    if isinstance(value, Call):
        code = (
            translate_route_call(scope, value, INT)
            if value.name == "route"
            else translate_call(scope, value)
        )
        return scope.rc if scope.rc and scope.rc.text.startswith(SQL_RETURN_CODE_PREFIX) else code
    if isinstance(value, UnaryOperation):
        if value.operator in ("!", "defined"):
            return as_bool(translate_condition(scope, value))
        number = as_int(scope.translate_as_value(value.operand))
        sign = {"-": "-", "~": "~"}.get(value.operator, "")
        text = f"({number.text})" if number.text.startswith("-") else number.as_operand(ATOM)
        return PythonExpression(f"{sign}{text}", INT) if sign else number
    if value.operator in ("&&", "||") or value.operator in _COMPARES:
        return as_bool(translate_condition(scope, value))
    if value.operator == "+":
        summands = _summands(value)
        parts = [scope.translate_as_value(each) for each in summands]
        kinds = {part.kind for part in parts}
        is_number = [isinstance(each, Literal) and each.kind == NUMBER for each in summands]
        if not (is_number[0] or (kinds & {INT, BOOL} and kinds <= {INT, BOOL, ANY})):
            if KAMAILIO in scope.constants:
                warn_if_unset_reads_as_zero(scope, value, summands[0])
            elif any(is_number):
                warn_if_operand_unset(scope, value)
            for each in summands:
                if isinstance(each, Variable):
                    interpolate_unset_as_empty(scope, each.text)
            return concatenate_as_bytes(parts)
        warn_if_operand_unset(scope, value)
        parts = [as_int(part) for part in parts]
        return PythonExpression(" + ".join(part.as_operand(ADDED) for part in parts), INT, ADDED)
    warn_if_operand_unset(scope, value)
    left, right = (
        as_int(scope.translate_as_value(value.left)),
        as_int(scope.translate_as_value(value.right)),
    )
    if value.operator in _DIVIDES and not (
        _is_non_negative(left) and re.match("[1-9]", right.text)
    ):
        return PythonExpression(f"{_DIVIDES[value.operator]}({left.text}, {right.text})", INT)
    sign = "//" if value.operator == "/" else value.operator
    # these bind less tightly than +
    level = COMPARED if sign in ("&", "|", "^", "<<", ">>") else ADDED
    return PythonExpression(
        f"{left.as_operand(ADDED + 1)} {sign} {right.as_operand(ADDED + 1)}", INT, level
    )


# Both servers round towards 0 and survive division by zero; Python rounds down and raises.
_DIVIDES: Final = {"/": "quotient", "%": "remainder"}
_NON_NEGATIVE: Final = re.compile(
    r"\(*(?:\d+\b|len\(|int\(time\.|request\.(?:uri|source|message)\.)"
)


def _is_non_negative(code: PythonExpression) -> bool:
    """Return True if a numeric expression is known never to be negative."""
    terms = re.split(r" (?://|[%*+]) ", code.text)
    return " - " not in code.text and all(_NON_NEGATIVE.match(each) for each in terms)


def _summands(value: Expression) -> list[Expression]:
    if isinstance(value, BinaryOperation) and value.operator == "+":
        return [*_summands(value.left), value.right]  # the right operand may be a parenthesized sum
    return [value]


_KEYWORD_VALUES: Final = {
    "null": NOTHING,
    "yes": PythonExpression("1", INT),
    "no": PythonExpression("0", INT),
    "true": PythonExpression("1", INT),
    "false": PythonExpression("0", INT),
    "on": PythonExpression("1", INT),
    "off": PythonExpression("0", INT),
    "udp": PythonExpression('"udp"', TEXT),
    "tcp": PythonExpression('"tcp"', TEXT),
    "tls": PythonExpression('"tls"', TEXT),
    "ws": PythonExpression('"ws"', TEXT),
    "wss": PythonExpression('"wss"', TEXT),
    "max_len": PythonExpression("65535", INT),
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


def _literal(scope: TranslationScope, value: Literal) -> PythonExpression:
    """Translate a string, number, defined name or keyword into Python code."""
    text = value.text
    if value.kind == NUMBER:
        return PythonExpression(str(parse_script_number(text)), INT)
    if value.kind in (QUOTED, ADDRESS):
        return bytes_literal(unquote_string_literal(text))
    if text in scope.defined:
        plain = scope.defined[text].strip()
        if re.fullmatch(r"[0-9]+|0x[0-9a-fA-F]+", plain):
            return PythonExpression(str(parse_script_number(plain)), INT)
        if plain.startswith("$"):
            return translate_variable(scope, plain)
        return bytes_literal(unquote_string_literal(plain))
    if text.lower() in _KEYWORD_VALUES:
        return _KEYWORD_VALUES[text.lower()]
    if text in _VARIABLES:
        return translate_variable(scope, _VARIABLES[text])
    return scope.report_unsupported(text, "unknown keyword", SAFETY)

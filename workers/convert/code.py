"""Generated Python expressions, combined and simplified so that they read naturally."""

from __future__ import annotations

import ast
import re
from functools import cache
from typing import Final, NamedTuple

ANY, BYTES, INT, BOOL, TEXT, NONE = "any", "bytes", "int", "bool", "text", "none"
# Operator precedence levels, from tightest to loosest.
ATOM, ADDED, COMPARED, NEGATED, AND, OR, CONDITIONAL = 9, 6, 5, 4, 3, 2, 1


class PythonExpression(NamedTuple):
    """A generated Python expression with its value type and operator precedence."""

    text: str
    kind: str = ANY
    level: int = ATOM

    def as_operand(self, level: int) -> str:
        """Return the text, in parentheses if its precedence is lower than `level`."""
        return self.text if self.level >= level else f"({self.text})"


TRUE: Final = PythonExpression("True", BOOL)
FALSE: Final = PythonExpression("False", BOOL)
NOTHING: Final = PythonExpression("None", NONE)
# return code of a failed lookup()
LOOKUP_FAILURE_CODE: Final = PythonExpression("(-2 if request.is_unsupported else -1)", INT)
# prefix of the return code expression of an SQL query
SQL_RETURN_CODE_PREFIX: Final = "(1 if answer.rows else "
RETURN_CODE_PATTERN: Final = re.compile(r"\((-?\d+) if ([\w.]+) else (-?\d+|\(.+\))\)")
_OPPOSITES: Final = {
    "==": "!=",
    "!=": "==",
    " in ": " not in ",
    " not in ": " in ",
    " is None": " is not None",
    " is not None": " is None",
    " > ": " <= ",
    " < ": " >= ",
    " >= ": " < ",
    " <= ": " > ",
}
_VALUE: Final = r'(?:b?"[\w.-]*"|-?\d+|None)'
_EQUALS: Final = re.compile(rf"(.+)(?<! not) (?:==|in) ({_VALUE}|\({_VALUE}(?:, {_VALUE})+\))")
_ONE_METHOD: Final = re.compile(r"request\.method (?:==|in) ")
_SIDE_EFFECTS: Final = re.compile(
    r"await |:=|missing\("
    r"|(?<![.\w])(?!(?:claimed_user|contact|header|noted|uri_of)\()\w+\(request\b(?!\.)"
    r"|\.(?:pipe|join_profile|leave_profile|create_dialog|remove_header|increment|setdefault|ban)\("
)
_COMPARES: Final = re.compile(r" not in | in | is not None$| is None$|==|!=| [<>]=? ")


def logical_and(left: PythonExpression, right: PythonExpression) -> PythonExpression:
    """Build `left and right`, simplifying constants and repeated terms."""
    if FALSE in (left, right):
        return (
            FALSE
            if is_side_effect_free(left)
            else PythonExpression(f"{left.as_operand(AND)} and False", BOOL, AND)
        )
    if left == TRUE:
        return right
    if right == TRUE or (left.text == right.text and is_side_effect_free(left)):
        return left
    first, *rest = split_outside_brackets(right.as_operand(AND), (" and ",))
    but = re.fullmatch(r'request\.method != ("\w+")', left.text)
    if but and _ONE_METHOD.match(first) and but[1] not in first:
        return right  # `right` implies `left`
    if rest and is_side_effect_free(left) and first in _terms(left.as_operand(AND), " and "):
        right = PythonExpression("".join(rest).removeprefix(" and "), BOOL, AND)
    if none := _merge_into_membership(negate_expression(left), negate_expression(right)):
        return negate_expression(none)
    return PythonExpression(f"{left.as_operand(AND)} and {right.as_operand(AND)}", BOOL, AND)


def logical_or(left: PythonExpression, right: PythonExpression) -> PythonExpression:
    """Build `left or right`, simplifying constants and repeated terms."""
    if left == TRUE or (right == TRUE and is_side_effect_free(left)):
        return TRUE
    if left == FALSE:
        return right
    if right == FALSE or (
        is_side_effect_free(left) and right.text in _terms(left.as_operand(OR), " or ")
    ):
        return left
    return _merge_into_membership(left, right) or PythonExpression(
        f"{left.as_operand(OR)} or {right.as_operand(OR)}", BOOL, OR
    )


def _terms(text: str, sign: str) -> list[str]:
    """Split an expression into the operands of its top-level `and` or `or`."""
    return [each.removeprefix(sign) for each in split_outside_brackets(text, (sign,))]


def split_outside_brackets(text: str, signs: tuple[str, ...]) -> list[str]:
    """Split text before each of `signs` that is outside brackets and quotes."""
    parts, start, depth, quote, at = [], 0, 0, "", 0
    while at < len(text):
        char = text[at]
        if quote:
            if char == "\\":
                at += 1
            elif char == quote:
                quote = ""
        elif char in "\"'":
            quote = char
        elif char in "([{":
            depth += 1
        elif char in ")]}":
            depth -= 1
        elif not depth and at > start and text.startswith(signs, at):
            parts.append(text[start:at])
            start = at
        at += 1
    return [*parts, text[start:]]


def _merge_into_membership(
    left: PythonExpression, right: PythonExpression
) -> PythonExpression | None:
    """Merge the alternatives `x == 1` and `x == 2` into `x in (1, 2)`.

    Return None unless both compare the same side-effect-free expression with constants.
    """
    one, other = _EQUALS.fullmatch(left.text), _EQUALS.fullmatch(right.text)
    if not one or not other or one[1] != other[1] or not is_side_effect_free(left):
        return None
    if not left.level == right.level == COMPARED:
        return None
    values = f"{one[2].strip('()')}, {other[2].strip('()')}".split(", ")
    return PythonExpression(f"{one[1]} in ({', '.join(dict.fromkeys(values))})", BOOL, COMPARED)


def negate_expression(value: PythonExpression) -> PythonExpression:
    """Negate an expression, inverting its comparison operator where possible."""
    if value in (TRUE, FALSE):
        return FALSE if value == TRUE else TRUE
    if value.text.startswith("not ") and value.level == NEGATED:
        return PythonExpression(value.text[4:], ANY)
    if value.level == COMPARED:
        signs = _COMPARES.findall(value.text)
        is_last = len(signs) == 1 and signs[0].endswith("None")
        if is_last or (len(signs) == 1 and value.text.partition(signs[0])[0].count('"') % 2 == 0):
            turned = value.text.replace(signs[0], _OPPOSITES[signs[0]])
            return PythonExpression(turned, BOOL, COMPARED)
    return PythonExpression(f"not {value.as_operand(COMPARED)}", BOOL, NEGATED)


def simplify_return_code(returned: PythonExpression, known: PythonExpression) -> PythonExpression:
    """Simplify the expression for a script return code inside a branch where `known` is true.

    For example, `(1 if found else -1)` becomes `1` if `found` is known to be true.
    """
    ways = RETURN_CODE_PATTERN.fullmatch(returned.text)
    if not ways or ways[2] not in (known.text, negate_expression(known).text):
        return returned
    return PythonExpression(ways[1] if ways[2] == known.text else ways[3], INT)


def is_side_effect_free(value: PythonExpression) -> bool:
    """Return True if evaluating the expression has no side effects."""
    return not _SIDE_EFFECTS.search(value.text)


def quote_python_string(text: str | bytes) -> str:
    """Return a Python str or bytes literal, in double quotes where possible."""
    plain = repr(text)
    mark = plain[-1]
    head = plain[: plain.index(mark)]
    inner = plain[len(head) + 1 : -1]
    if mark == "'" and '"' not in inner:
        return f'{head}"{inner}"' if "\\'" not in inner else f"{plain}"
    return plain


def bytes_literal(text: str) -> PythonExpression:
    """Return a script string as a Python bytes literal."""
    return PythonExpression(quote_python_string(text.encode("utf-8", "surrogateescape")), BYTES)


def regex_literal(pattern: str) -> str:
    """Return a regular expression as a bytes literal, raw where that avoids doubled backslashes."""
    if '"' in pattern or "\n" in pattern or not pattern.isascii() or pattern.endswith("\\"):
        return quote_python_string(pattern.encode())
    return f'rb"{pattern}"' if "\\" in pattern else f'b"{pattern}"'


@cache
def _constant(text: str) -> str | None:
    if not re.fullmatch(r'r?b?"(?:[^"\\]|\\.)*"|b?\'(?:[^\'\\]|\\.)*\'', text):
        return None
    found = ast.literal_eval(text)
    return found.decode("utf-8", "surrogateescape") if isinstance(found, bytes) else str(found)


def constant_value(value: PythonExpression) -> str | None:
    """Return the value of a str or bytes literal, or None for any other expression."""
    return _constant(value.text)


def format_text_argument(value: PythonExpression) -> str:
    """Return the Python source for an argument of a policy function that accepts str or bytes.

    A printable bytes literal is written as a str literal, which reads better: `b"abc"` becomes
    `"abc"`.
    """
    found = constant_value(value)
    is_plain = found is not None and found.isprintable() and value.text.startswith("b")
    return quote_python_string(found) if found is not None and is_plain else value.text


def argument_as_bytes(argument: str) -> str:
    """Convert the Python source of a str literal to a bytes literal: `"abc"` becomes `b"abc"`.

    Any other Python source is returned unchanged.
    """
    found = _constant(argument)
    return argument if found is None else bytes_literal(found).text


def as_bytes(value: PythonExpression) -> PythonExpression:
    """Convert an expression to one that yields bytes."""
    if value.kind == INT:
        if value.text.isdigit():
            return PythonExpression(f'b"{value.text}"', BYTES)
        return PythonExpression(f'b"%d" % {value.as_operand(ADDED + 1)}', BYTES, ADDED)
    if value.kind == TEXT:
        found, plain = constant_value(value), value.text.removesuffix(".decode()")
        if found is not None:
            return bytes_literal(found)
        return PythonExpression(
            plain if plain != value.text else f"{value.as_operand(ATOM)}.encode()", BYTES
        )
    if value.kind == BOOL:
        return PythonExpression(f'b"%d" % {value.as_operand(ADDED + 1)}', BYTES, ADDED)
    if value.kind == NONE:
        return PythonExpression('b""', BYTES)
    if value.kind == ANY and re.match(r"request\.(?:values|table\()|\w+$", value.text):
        return PythonExpression(f"text_of({value.text})", BYTES)
    return value


def as_bool(test: PythonExpression) -> PythonExpression:
    """Convert a condition to a real bool, wrapping it in `bool()` if necessary."""
    is_plain = test in (TRUE, FALSE) or test.level in (COMPARED, NEGATED)
    if test.text.startswith("missing(") or (is_plain and test.kind == BOOL):
        return test
    return PythonExpression(f"bool({test.text})", BOOL)


def as_int(value: PythonExpression) -> PythonExpression:
    """Convert an expression to one that yields an int."""
    if value.kind in (INT, BOOL):
        return value
    if value.kind == "list":  # `lookup() == 1`
        return PythonExpression(f"bool({value.text})", INT)
    found = constant_value(value)
    if found is not None and re.fullmatch(r"-?\d+", found.strip()):
        return PythonExpression(str(int(found)), INT)
    if value.kind == NONE:
        return PythonExpression("0", INT)
    return PythonExpression(f"number_of({value.text})", INT)


def concatenate_as_bytes(parts: list[PythonExpression]) -> PythonExpression:
    """Concatenate expressions into one bytes expression, like `b"sip:%b@%b" % (user, host)`."""
    form, values = "", []
    for part in parts:
        found = constant_value(part) if part.kind in (BYTES, TEXT) else None
        if found is not None:
            form += found.replace("%", "%%")
        elif part.kind == INT and part.text.isdigit():
            form += part.text
        else:
            form += "%d" if part.kind in (INT, BOOL) else "%b"
            values.append(part if part.kind in (INT, BOOL) else as_bytes(part))
    if not values:
        return bytes_literal(form.replace("%%", "%"))
    if form == "%b":
        return values[0]
    if len(values) == 1:
        named = values[0].as_operand(ADDED + 1)
    else:
        named = f"({', '.join(value.text for value in values)})"
    return PythonExpression(f"{bytes_literal(form).text} % {named}", BYTES, ADDED)

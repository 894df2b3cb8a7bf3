"""Semantics of unset variables in comparisons and arithmetic.

In OpenSIPS an unset value equals only NULL, and is neither greater nor less than any number.
Kamailio treats it as an empty string or 0, depending on the other operand, and an unset `$var()` is
0.
"""

from __future__ import annotations

import re
from typing import Final

from workers.convert.code import (
    ADDED,
    BOOL,
    BYTES,
    COMPARED,
    FALSE,
    INT,
    TRUE,
    Code,
    both,
)
from workers.convert.grammar import Binary, Expression, Literal, Unary, Variable, text_of
from workers.convert.mappings import CALLS, COMFORT, READ
from workers.convert.scope import KAMAILIO, Scope
from workers.convert.tokens import NUMBER, number_in, unquoted
from workers.convert.tokens import TEXT as QUOTED
from workers.convert.variables import OWN, may_miss, name_in, parts, posix, untransformed

_HEADER: Final = re.compile(r'header\((request|reply), ("[^"]*")\)')
_ONE_HEADER: Final = re.compile(r'\((\w+\.message\.named\("[^"]*"\)\[[\d:-]+\]) or \[b""\]\)\[0\]')


def header_there(code: Code) -> Code | None:
    """Return a test for the presence of the header that `code` reads; None if it reads none."""
    if found := _HEADER.fullmatch(code.text):
        return Code(f"{found[1]}.message.named({found[2]})")
    found = _ONE_HEADER.fullmatch(code.text)
    return Code(found[1]) if found else None


def may_be_unset(scope: Scope, value: Expression) -> bool:
    """Return True if an expression is a variable that may be unset at this point."""
    if not isinstance(value, Variable):
        return False
    named = parts(value.text)
    if named.base in OWN:
        name = name_in(scope, named)
        return name not in scope.results and not scope.has_value(name)
    marks = len(scope.account.marks)
    code = untransformed(scope, value.text)
    del scope.account.marks[marks:]
    return may_miss(code)


def is_there(scope: Scope, variable: Variable) -> Code:
    """Return code that tests whether a variable is set."""
    named = parts(variable.text)
    if named.base in OWN:
        name = name_in(scope, named)
        scope.keep(name).may_be_none = True  # so that it starts as None
        return Code(f"{scope.read(name).text} is not None", BOOL, COMPARED)
    code = untransformed(scope, variable.text)
    return header_there(code) or code


def is_number_or_nothing(scope: Scope, value: Expression) -> bool:
    """Return True for an OpenSIPS variable that holds an integer, or None while unset."""
    if not isinstance(value, Variable) or KAMAILIO in scope.constants:
        return False
    named = parts(value.text)
    name = name_in(scope, named) if named.base in OWN and not named.changes else ""
    return bool(name) and scope.knows_null(name) and scope.is_number(name)


def as_compared(scope: Scope, value: Binary, code: Code) -> Code:
    """Adjust a translated comparison for a left operand that may be unset."""
    left, said = value.left, constant_in(scope, value.right)
    if "missing(" in code.text or not isinstance(left, Variable):
        return code
    if KAMAILIO in scope.constants:
        return _compared_with_zero(scope, value, said, code)
    if said is None:
        return code
    if isinstance(said, int) and _is_text(scope, left):
        told = "is a string in the original, so comparing it with a number was never true"
        scope.remark(f"{left.text} {told}", CALLS)
    if code in (TRUE, FALSE) or not may_be_unset(scope, left):
        return code
    if not _holds_for_nothing(value.sign, said):
        return code
    if value.sign == "==" and said == 0 and is_number_or_nothing(scope, left):
        return code
    there = is_there(scope, left)
    if value.sign != "==" or said != "" or parts(left.text).changes:
        return both(there, code)
    if there.text.endswith(" is not None"):
        return Code(f'{there.text.removesuffix(" is not None")} == b""', BOOL, COMPARED)
    if ".named(" in there.text:
        one = there.text if there.text.endswith("]") else f"{there.text}[:1]"
        return Code(f'{one} == [b""]', BOOL, COMPARED)
    scope.remark(f"{text_of(value)} was never true: a missing value is NULL there", CALLS)
    return FALSE


def is_no_zero(scope: Scope, value: Binary) -> Code | None:
    """Translate Kamailio's `$var(x) != ""`, where 0 equals an empty string; else return None."""
    if KAMAILIO not in scope.constants or constant_in(scope, value.right) != "":
        return None
    if not isinstance(value.left, Variable) or parts(value.left.text).base != "var":
        return None
    code = scope.value(value.left)
    if not may_be_unset(scope, value.left):
        return None
    if code.kind == INT:
        return Code(f"{code.text} != 0", BOOL, COMPARED)
    return Code(f'{code.within(ADDED)} not in (b"", b"0")', BOOL, COMPARED)


def remark_on_sum(scope: Scope, value: Binary) -> None:
    """Add a report note if an OpenSIPS calculation starts with a variable that may be unset."""
    first: Expression = value
    while isinstance(first, Binary):
        first = first.left
    if KAMAILIO in scope.constants or not may_be_unset(scope, first):
        return
    assert isinstance(first, Variable)
    named = parts(first.text)
    if named.base not in OWN or not scope.is_shared(name_in(scope, named)):
        text = f"if {first.text} is unset, the original skips this line; here it counts as 0"
        scope.remark(text, COMFORT)


def remark_on_zero(scope: Scope, value: Binary, first: Expression) -> None:
    """Add a report note if a Kamailio `$var()` used as a string may be unset and so be 0."""
    named = parts(first.text) if isinstance(first, Variable) else None
    if not named or named.base != "var" or named.changes or not may_be_unset(scope, first):
        return
    if not scope.is_shared(name_in(scope, named)):
        told = f"if unset, {text_of(first)} is 0 in the original and the comparison is numeric"
        scope.remark(f"{text_of(value)}: {told}", CALLS)


def constant_in(scope: Scope, value: Expression) -> str | int | None:
    """Return the value of a string or number constant, or None for any other expression."""
    if isinstance(value, Unary) and value.sign == "-":
        number = constant_in(scope, value.value)
        return -number if isinstance(number, int) else None
    if not isinstance(value, Literal):
        return None
    if value.kind == NUMBER:
        return number_in(value.text)
    text = scope.defined.get(value.text, value.text).strip()
    if value.kind != QUOTED and text.isdigit():
        return int(text)
    return unquoted(text) if text[:1] in ("'", '"') else None


def _holds_for_nothing(sign: str, said: str | int) -> bool:
    """Return True if a comparison with the constant `said` is true for an empty string or 0."""
    if isinstance(said, str):
        return (sign == "=~" and bool(re.search(posix(said), ""))) or (sign, said) == ("==", "")
    passes = {"==": said == 0, "<": said > 0, "<=": said >= 0, ">": said < 0, ">=": said <= 0}
    return passes.get(sign, False)


def _is_text(scope: Scope, variable: Variable) -> bool:
    """Return True if a variable is a string taken directly from the SIP message."""
    named = parts(variable.text)
    return (
        named.base not in OWN
        and not named.changes
        and (named.base == "hdr" or (named.base in READ and READ[named.base].how == BYTES))
    )


def _is_number(scope: Scope, value: Expression) -> bool:
    """Return True if an expression is a script variable that only holds integers."""
    if not isinstance(value, Variable):
        return False
    named = parts(value.text)
    return named.base in OWN and not named.changes and scope.kind_of(name_in(scope, named)) == INT


def _compared_with_zero(scope: Scope, value: Binary, said: str | int | None, code: Code) -> Code:
    """Adjust a Kamailio `==` for an unset `$var()`, which is 0 and forces a numeric comparison."""
    assert isinstance(value.left, Variable)
    named = parts(value.left.text)
    if value.sign != "==" or re.fullmatch(r"\s*[+-]?\d+\s*", str(said)):
        return code
    if named.base != "var" or named.changes or not may_be_unset(scope, value.left):
        return code
    if said == "":
        return FALSE if _is_number(scope, value.left) else code
    if said is None and (_is_number(scope, value.left) or _is_number(scope, value.right)):
        return code
    remark_on_zero(scope, value, value.left)
    return code

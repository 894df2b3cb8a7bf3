"""What a value that is not there counts as in a comparison.

For OpenSIPS it is equal to NULL alone, and neither more nor less than any number. Kamailio takes it
for an empty text or for 0, as the other side is; and a `$var()` without a value is 0.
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
    """Whether a message has a header, which may be empty; None for what is no header."""
    if found := _HEADER.fullmatch(code.text):
        return Code(f"{found[1]}.message.named({found[2]})")
    found = _ONE_HEADER.fullmatch(code.text)
    return Code(found[1]) if found else None


def may_be_unset(scope: Scope, value: Expression) -> bool:
    """Whether a variable may have no value where the script asks for it."""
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
    """Whether a variable has a value."""
    named = parts(variable.text)
    if named.base in OWN:
        name = name_in(scope, named)
        scope.keep(name).may_be_none = True  # so that it has no value until it gets one
        return Code(f"{scope.read(name).text} is not None", BOOL, COMPARED)
    code = untransformed(scope, variable.text)
    return header_there(code) or code


def is_number_or_nothing(scope: Scope, value: Expression) -> bool:
    """Whether this is a variable of OpenSIPS that holds a number, or None if nothing has set it."""
    if not isinstance(value, Variable) or KAMAILIO in scope.constants:
        return False
    named = parts(value.text)
    name = name_in(scope, named) if named.base in OWN and not named.changes else ""
    return bool(name) and scope.knows_null(name) and scope.is_number(name)


def as_compared(scope: Scope, value: Binary, code: Code) -> Code:
    """A comparison whose left side may have no value."""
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
    """`$var(x) != ""` in Kamailio, where 0 does not differ from an empty text."""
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
    """A calculation of OpenSIPS whose first number may be missing."""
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
    """A text of Kamailio's that is a number where nothing has set it."""
    named = parts(first.text) if isinstance(first, Variable) else None
    if not named or named.base != "var" or named.changes or not may_be_unset(scope, first):
        return
    if not scope.is_shared(name_in(scope, named)):
        told = f"if unset, {text_of(first)} is 0 in the original and the comparison is numeric"
        scope.remark(f"{text_of(value)}: {told}", CALLS)


def constant_in(scope: Scope, value: Expression) -> str | int | None:
    """What a text or number of the script says; None for anything else."""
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
    """Whether an empty text, or 0, would pass."""
    if isinstance(said, str):
        return (sign == "=~" and bool(re.search(posix(said), ""))) or (sign, said) == ("==", "")
    passes = {"==": said == 0, "<": said > 0, "<=": said >= 0, ">": said < 0, ">=": said <= 0}
    return passes.get(sign, False)


def _is_text(scope: Scope, variable: Variable) -> bool:
    """Whether a variable is a text of the message itself, whatever it says."""
    named = parts(variable.text)
    return (
        named.base not in OWN
        and not named.changes
        and (named.base == "hdr" or (named.base in READ and READ[named.base].how == BYTES))
    )


def _is_number(scope: Scope, value: Expression) -> bool:
    """Whether this is a variable of the script that holds numbers alone."""
    if not isinstance(value, Variable):
        return False
    named = parts(value.text)
    return named.base in OWN and not named.changes and scope.kind_of(name_in(scope, named)) == INT


def _compared_with_zero(scope: Scope, value: Binary, said: str | int | None, code: Code) -> Code:
    """Kamailio compares numbers where the left side is one, and takes a text for 0."""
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

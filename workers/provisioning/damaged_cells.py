"""Recognises CSV cells that an export or a spreadsheet has put in place of the real value."""

from __future__ import annotations

import re
from typing import Final

from proxy.errors import SipherdError

_NULL_PATTERN: Final = re.compile(r"\\+N|(?i:[(<\[]?null[)>\]]?)")
# These can be names, such as Nan, but are never meant as passwords.
_NO_VALUE_PATTERN: Final = re.compile(r"(?i)none|nil|nan|n/?a|<na>|undefined|-+|[*•]{3,}")
_FORMULA_ERROR_PATTERN: Final = re.compile(
    r"#[¿¡]?(?:NAME|NOM|NOMBRE|NOME|NAAM|VALUE|VALEUR|VALOR|VALORE|WERT|WAARDE|REF|BEZUG|DIV/0|NUM|ZAHL|NULL|SPILL|CALC"
    r"|FIELD|ERROR)[?!]|#N/[AD]|#NV|#{3,}|Err: ?[0-9]{3}"
)
_ROUNDED_NUMBER_PATTERN: Final = re.compile(r"(?i)[+-]?[0-9](?:[.,][0-9]+E\+?|E\+)[0-9]+")
_REFORMATTED_NUMBER_PATTERN: Final = re.compile(
    r"[+-]?(?:[0-9]+[.,]00?|[0-9]{1,3}(?:[,'\u2019\s][0-9]{3})+(?:[.,]00?)?)"
)
_NUMBER_WITH_SEPARATORS_PATTERN: Final = re.compile(r"\+?[0-9]*[-.,'()/\u2010-\u2015][-.,'()/\u2010-\u2015+0-9]*[0-9]")
_REMEDY: Final = "format the column as text and enter it again"


def is_formula_error(cell: str) -> bool:
    """Return True for a spreadsheet's error value, such as #NAME?."""
    return _FORMULA_ERROR_PATTERN.fullmatch(cell) is not None


def is_rounded_number(cell: str) -> bool:
    """Return True for a number in exponent notation, such as 4.93E+11."""
    return _ROUNDED_NUMBER_PATTERN.fullmatch(cell) is not None


def is_reformatted_number(cell: str) -> bool:
    """Return True for a whole number with thousands separators or decimal zeros."""
    return _REFORMATTED_NUMBER_PATTERN.fullmatch(cell) is not None


def without_null(cell: str) -> str:
    """Return a cell without surrounding space, or "" if it is an export's spelling of SQL's NULL."""
    return "" if _NULL_PATTERN.fullmatch(cell.strip()) else cell.strip()


def is_password_placeholder(cell: str) -> bool:
    """Return True if a password cell stands for a missing, masked or miscalculated value."""
    return any(item.fullmatch(cell.strip()) for item in (_NULL_PATTERN, _NO_VALUE_PATTERN, _FORMULA_ERROR_PATTERN))


def check_password(cell: str) -> str:
    """Raise SipherdError if a spreadsheet has damaged a password. Return a warning if it may have, else ""."""
    if _ROUNDED_NUMBER_PATTERN.fullmatch(cell.strip()):
        raise SipherdError(f"the password is a number that a spreadsheet has rounded; {_REMEDY}")
    is_suspect = _REFORMATTED_NUMBER_PATTERN.fullmatch(cell.strip())
    return "the password looks like a number that a spreadsheet has reformatted" if is_suspect else ""


def check_setting(cell: str, column: str) -> None:
    """Raise SipherdError if a spreadsheet has damaged the value of a setting, such as a phone number."""
    if is_formula_error(cell) or _ROUNDED_NUMBER_PATTERN.fullmatch(cell):
        raise SipherdError(f"{column} is a spreadsheet's error value or a number that it has rounded; {_REMEDY}")


def check_name(name: str, column: str) -> str:
    """Raise SipherdError if a spreadsheet has damaged a user name or DID. Return a warning if it may have, else ""."""
    if is_formula_error(name):
        raise SipherdError(f"the {column} is a spreadsheet's error value; {_REMEDY}")
    for pattern, verb in ((_ROUNDED_NUMBER_PATTERN, "rounded"), (_REFORMATTED_NUMBER_PATTERN, "reformatted")):
        if pattern.fullmatch(name):
            raise SipherdError(f"the {column} is a number that a spreadsheet has {verb}; {_REMEDY}")
    if _NUMBER_WITH_SEPARATORS_PATTERN.fullmatch(name):
        return f"the {column} is a number with separators, which are kept, so the plain number does not match it"
    if _NO_VALUE_PATTERN.fullmatch(name):
        return f"the {column} looks like a placeholder for a missing value"
    return f"the {column} contains <, which looks like markup" if "<" in name else ""

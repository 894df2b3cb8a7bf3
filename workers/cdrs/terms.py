"""The terms under which the index lists a CDR. They only narrow a search, and `selection.py` decides.

After a change to them, raise `INDEX_VERSION` in `index_files.py`.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote

from proxy.dialog.billing.duplicate_cdrs import CdrFields
from workers.cdrs import fields

# A term begins with its kind.
USER: Final = "u"
TENANT: Final = "t"
NUMBER: Final = "n"
CARRIER: Final = "c"
_SUFFIX_DIGITS: Final = 7
_NON_DIGITS: Final = re.compile(r"[^0-9]")


def find_number_suffix(text: str) -> str:
    """Return the last digits of a number. All its notations share them, so the index needs no numbering plan."""
    digits = text.removeprefix("+")
    if not digits.isdigit():
        digits = _NON_DIGITS.sub("", unquote(text.partition(";")[0]))
    return digits[-_SUFFIX_DIGITS:]


def list_numbers(cdr: CdrFields) -> set[str]:
    """Return the calling number and the called ones. After a forward, only To has the number that was called first."""
    return {fields.read_calling_number(cdr), fields.read_called_number(cdr), fields.read_uri_user(cdr, "callee")}


def list_terms(cdr: CdrFields) -> set[str]:
    """Return the terms of a CDR's payer, users, tenants, numbers and carrier."""
    terms = {NUMBER + find_number_suffix(number) for number in list_numbers(cdr)}
    for party in (fields.read_payer(cdr), *fields.list_calling_users(cdr), *fields.list_called_users(cdr)):
        terms.add(USER + party)
        terms.add(TENANT + fields.find_tenant(party))
    terms.add(CARRIER + fields.read_carrier(cdr))
    return terms.difference((USER, TENANT, NUMBER, CARRIER))

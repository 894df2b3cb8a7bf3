"""Finds the status codes that a script's regular expression matches."""

from __future__ import annotations

import re
from functools import cache

from workers.convert.value_helpers import python_regex


@cache
def statuses_matching_regex(pattern: str) -> tuple[int, ...] | None:
    """Return the SIP status codes from 100 to 699 that a script's regular expression matches.

    Return None if the pattern is invalid or contains a script variable.
    """
    if re.search(r"\$\(?[A-Za-z]", pattern):
        return None
    try:
        found = re.compile(python_regex(pattern))
    except re.error:
        return None
    return tuple(each for each in range(100, 700) if found.search(str(each)))

"""Operations on the regular expressions with which `phonenumbers` describes ranges of numbers."""

from __future__ import annotations

import re
from typing import Any, Final

NO_MATCH: Final = "(?!)"
_REPEAT_OR_DIGIT: Final = re.compile(r"\{[\d,]*\}|(\\d|\[[^]]*\]|\d)")


def pattern_of(description: Any) -> str:
    """Return the pattern of one of the library's `PhoneNumberDesc`, which is None for an empty range."""
    return (description and description.national_number_pattern) or NO_MATCH


def allow_beginnings(pattern: str) -> str:
    """Return a pattern that also matches the first digits of each number that `pattern` matches."""
    return _REPEAT_OR_DIGIT.sub(lambda match: f"(?:{match[1]}|$)" if match[1] else match[0], pattern)


def list_matches(pattern: str) -> list[str]:
    """Return all numbers that a pattern matches, the shortest first."""
    whole, beginning = re.compile(pattern), re.compile(allow_beginnings(pattern))
    candidates = [""]
    for digits in candidates:
        candidates += filter(beginning.fullmatch, [digits + digit for digit in "0123456789"])
    return [*filter(whole.fullmatch, candidates)]

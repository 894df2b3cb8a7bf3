"""Matches a request's path against templates such as `/users/{user}/state`, for the console and the REST API."""

from __future__ import annotations

import re
from functools import cache
from urllib.parse import unquote


def match_path(template: str, path: str) -> dict[str, str] | None:
    """Return the decoded values of a template's placeholders in a percent-encoded path; None if it does not match."""
    match = _compile(template).fullmatch(path)
    return None if match is None else {name: unquote(value) for name, value in match.groupdict().items()}


@cache
def _compile(template: str) -> re.Pattern[str]:
    return re.compile(re.sub(r"\{(\w+)\}", r"(?P<\1>[^/]+)", template))

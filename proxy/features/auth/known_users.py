"""Looks users up for a step that cannot wait, such as `relay()`. Only the shared directory responds that fast."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, Final, TypeVar

from proxy.core.call_jobs import run_without_waiting
from proxy.core.context import WorkerContext
from proxy.features.auth.directory import DirectoryUnavailable, UserDirectory
from proxy.features.auth.directory_records import Profile
from proxy.numbers.home import Home
from proxy.sip.uri import unescape_user

_Result = TypeVar("_Result")
_UNKNOWN_PROFILE: Final = Profile("", "")


def get_number_owner(worker: WorkerContext, user_part: bytes, domain: bytes) -> bytes:
    """Return the AoR of the user who has the name or number in a URI, as seen from `domain`; b"" if none is known."""
    directory, name = worker.features.get(UserDirectory), unescape_user(user_part.partition(b";")[0])
    entry = None if directory is None else _run_lookup(directory.find_owner(_decode(name), _decode(domain)))
    return b"" if entry is None else entry.name.encode() + b"@" + (entry.domain.encode() or domain)


def get_profile(worker: WorkerContext, aor: bytes) -> Profile:
    """Return a user's public number and display name, which are empty if they are not known."""
    if (directory := worker.features.get(UserDirectory)) is None:
        return _UNKNOWN_PROFILE
    name, _, domain = _decode(aor).rpartition("@")
    if directory.has_records:
        return directory.get_profile(name, domain) or _UNKNOWN_PROFILE
    return _run_lookup(directory.find_profile(name, domain)) or _UNKNOWN_PROFILE


def get_home(worker: WorkerContext, aor: bytes) -> Home:
    """Return the country and the area of a user's public number; a home without a country if none is known."""
    return Home().of(_decode(aor.rpartition(b"@")[0]) if aor.startswith(b"+") else get_profile(worker, aor).number)


def _run_lookup(lookup: Coroutine[Any, Any, _Result]) -> _Result | None:
    """Return the result of a lookup, or None if it needs the database."""
    try:
        return run_without_waiting(lookup)
    except DirectoryUnavailable:
        return None


def _decode(text: bytes) -> str:
    return text.decode("utf-8", "replace")

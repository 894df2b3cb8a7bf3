"""Looks users up for a step that cannot wait, such as `relay()`. Only the shared directory responds that fast."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

from proxy.core.call_jobs import run_without_waiting
from proxy.core.context import WorkerContext
from proxy.features.auth.directory import DirectoryUnavailable, UserDirectory
from proxy.sip.uri import unescape_user

_Result = TypeVar("_Result")


def get_number_owner(worker: WorkerContext, user_part: bytes, domain: bytes) -> bytes:
    """Return the AoR of the user who has the name or number in a URI, as seen from `domain`; b"" if none is known."""
    directory, name = worker.features.get(UserDirectory), unescape_user(user_part.partition(b";")[0])
    entry = None if directory is None else _run_lookup(directory.find_owner(_decode(name), _decode(domain)))
    return b"" if entry is None else entry.name.encode() + b"@" + (entry.domain.encode() or domain)


def get_public_number(worker: WorkerContext, aor: bytes) -> bytes:
    """Return the number by which a user is called from outside the tenant; b"" if none is known."""
    directory = worker.features.get(UserDirectory)
    name, _, domain = _decode(aor).rpartition("@")
    number = None if directory is None else _run_lookup(directory.find_public_number(name, domain))
    return (number or "").encode()


def _run_lookup(lookup: Coroutine[Any, Any, _Result]) -> _Result | None:
    """Return the result of a lookup, or None if it needs the database."""
    try:
        return run_without_waiting(lookup)
    except DirectoryUnavailable:
        return None


def _decode(text: bytes) -> str:
    return text.decode("utf-8", "replace")

"""Key-value (non-SQL) database backends, identified by URL scheme."""

from __future__ import annotations

from typing import Final, NamedTuple


class KeyValueBackend(NamedTuple):
    """A key-value backend: the module that implements it and the package it requires."""

    backend_module_name: str
    required_package_name: str  # import name
    pip_extra: str  # the sipherd extra that installs the package


_REDIS_BACKEND: Final = KeyValueBackend("workers.storage.redis_store", "redis", "redis")

KEY_VALUE_BACKENDS: Final = {"redis": _REDIS_BACKEND, "rediss": _REDIS_BACKEND}


def backend_for_url(url: str) -> KeyValueBackend | None:
    """Return the key-value backend for a database URL, or None for an SQL database."""
    return KEY_VALUE_BACKENDS.get(url.partition(":")[0].lower())

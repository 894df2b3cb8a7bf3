"""Key-value (non-SQL) database backends, identified by URL scheme."""

from __future__ import annotations

from typing import Final, NamedTuple


class Product(NamedTuple):
    """A key-value backend: the module that implements it and the package it requires."""

    module: str
    package: str  # import name
    extra: str  # the sipherd extra that installs the package


_REDIS: Final = Product("workers.storage.redis_store", "redis", "redis")

KEY_VALUE: Final = {"redis": _REDIS, "rediss": _REDIS}


def product_of(url: str) -> Product | None:
    """Return the key-value backend for a database URL, or None for an SQL database."""
    return KEY_VALUE.get(url.partition(":")[0].lower())

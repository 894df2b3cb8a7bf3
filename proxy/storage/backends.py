"""Which databases are no SQL databases, by the scheme of their URLs."""

from __future__ import annotations

from typing import Final, NamedTuple


class Product(NamedTuple):
    """A key-value store: the module that speaks to it, and the package that this needs."""

    module: str
    package: str  # as it is imported
    extra: str  # of sipherd, which installs it


_REDIS: Final = Product("workers.storage.redis_store", "redis", "redis")

KEY_VALUE: Final = {"redis": _REDIS, "rediss": _REDIS}


def product_of(url: str) -> Product | None:
    """What a URL leads to; None for SQL."""
    return KEY_VALUE.get(url.partition(":")[0].lower())

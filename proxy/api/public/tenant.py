"""The `Tenant` class of the policy API."""

from __future__ import annotations

from typing import NamedTuple


class Tenant(NamedTuple):
    """The customer to whom the users of a domain belong. For a domain without such a record, only `domain` is set.

    Example:
        if user := await request.authorize():
            request.headers["Organization"] = user.tenant.name
    """

    name: str
    """The customer's name, or ""."""

    domain: str
    """The SIP domain."""

    number: str
    """The main number, which users without a public number present, or ""."""

    suspended: bool
    """True if all users of the tenant are suspended."""

"""The table `sipherd_gateways`, which adds a set, credentials and limits to rows of `dr_gateways`.

Further columns of `dr_gateways` would be lost on a peer of release 1.4, which would then consider the row up to date.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, delete, insert, inspect, select

from proxy.gateways.gateway import GatewayEntry
from proxy.storage import schema
from workers.runtime.gateways import gateway_entry_from_settings
from workers.settings.gateways import GatewaySettings

_table: Final = schema.gateway_accounts_table
_ENTRY_FIELDS: Final = (
    "weight",
    "priority",
    "calls",
    "username",
    "password",
    "register",
    "registrar",
    "aor",
    "sources",
)


class GatewayAccount(NamedTuple):
    """One row. The defaults are those of a gateway without a row."""

    set: str = ""  # the `[gateways.NAME]` section of which it is a member
    username: str = ""
    password: str = ""
    register_seconds: int = 0
    calls: int = 0
    priority: int = 1
    weight: int = 1
    sources: tuple[str, ...] = ()

    def describe(self) -> dict[str, Any]:
        """Return the fields of the API's record, which lacks the password."""
        return {name: value for name, value in self._asdict().items() if name != "password"} | {
            "sources": [*self.sources]
        }

    def list_entry_fields(self, gateway: GatewayEntry) -> dict[str, Any]:
        """Return the fields of a `GatewayEntry` that follow from the account, as they do for a member in the file."""
        # Validation would read a password such as "file:NAME" from this node's files.
        settings = GatewaySettings.model_construct(None, uri=gateway.uri, **self._asdict())
        entry = gateway_entry_from_settings(gateway.name, settings)
        return {name: getattr(entry, name) for name in _ENTRY_FIELDS}


NO_ACCOUNT: Final = GatewayAccount()
PUBLIC_ACCOUNT_FIELDS: Final = NO_ACCOUNT.describe().keys()


def has_account_table(connection: Connection) -> bool:
    """Return False for a database of release 1.4 that has not been upgraded."""
    return inspect(connection).has_table(_table.name)


def read_accounts(connection: Connection) -> dict[str, GatewayAccount]:
    """Return all accounts by gateway name."""
    rows = connection.execute(select(_table)).mappings() if has_account_table(connection) else ()
    return {row["gwid"]: _parse_row(row) for row in rows}


def _parse_row(row: Mapping[Any, Any]) -> GatewayAccount:
    fields = {name: row[name] for name in GatewayAccount._fields if name not in ("set", "sources")}
    return GatewayAccount(row["gateway_set"], sources=tuple(row["sources"].split()), **fields)


def write_account(connection: Connection, name: str, account: GatewayAccount) -> None:
    """Replace a gateway's account. `NO_ACCOUNT` removes it."""
    connection.execute(delete(_table).where(_table.c.gwid == name))
    if account != NO_ACCOUNT:
        row = account._asdict() | {"gwid": name, "sources": " ".join(account.sources)}
        row["gateway_set"] = row.pop("set")
        connection.execute(insert(_table), row)

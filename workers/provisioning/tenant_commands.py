"""The `sipherd tenant` commands."""

from __future__ import annotations

from typing import Any, Final, Self

from pydantic import TypeAdapter, ValidationError
from sqlalchemy import Connection

from proxy.errors import SipherdError
from workers.provisioning.account_commands import AccountCommands, run_query
from workers.provisioning.models import DomainId, Tenant
from workers.provisioning.store import ChangedRecords, RecordJson
from workers.provisioning.tenant_store import TenantStore, read_tenant
from workers.settings.sections import Config

_ALL_TENANTS: Final = 2**31 - 2


def list_tenants(config: Config) -> list[RecordJson]:
    """Return all tenants, sorted by domain."""

    def read(connection: Connection) -> list[RecordJson]:
        return TenantStore(connection, config, ChangedRecords()).list_records("", _ALL_TENANTS).items

    return run_query(config, read)


class TenantAccount(AccountCommands):
    """A tenant, named by its domain."""

    store_class = TenantStore
    body_model = Tenant

    def load(self) -> Self:
        """Read the tenant, or raise SipherdError if there is none."""
        self._record = self._read(self._find)
        return self

    def _find(self, connection: Connection) -> RecordJson:
        if (record := TenantStore(connection, self._config, ChangedRecords()).get(self.id)) is None:
            raise SipherdError(f"tenant {self.id} does not exist: add it with `sipherd tenant add`")
        return record

    def _read_settings(self, connection: Connection) -> tuple[str, str]:
        self._find(connection)
        return read_tenant(connection, self.id).settings, ""

    def describe(self) -> dict[str, Any]:
        """Return the tenant's record without the settings."""
        return {"tenant": self.id} | {name: self._record[name] for name in ("name", "number", "suspended")}

    def add(self, **fields: str) -> None:
        """Create the tenant, or give an existing one these fields."""
        try:
            TypeAdapter(DomainId).validate_python(self.id)
        except ValidationError:
            raise SipherdError(f"{self.id!r} is not a host name such as acme.example") from None
        self._report.say(f"{self.id} is stored." if self._put(**fields) else f"{self.id} exists already.")

    def remove(self) -> None:
        """Remove the tenant, unless it has users."""
        self._delete()

    def set_name(self, name: str) -> None:
        """Change the customer's name."""
        self._put(name=name)
        self._report.say(f"{self.id} has the name {name}." if name else f"{self.id} has no name.")

    def set_number(self, number: str) -> None:
        """Change the main number."""
        self._put(number=number)
        stored = self.load()._record["number"]
        self._report.say(f"{self.id} has the main number {stored}." if stored else f"{self.id} has no main number.")

    def suspend(self, ends_calls: bool) -> None:
        """Block all users, and optionally end their calls."""
        self._put(suspended=True, end_calls=ends_calls)
        self._report.say(
            f"{self.id} is suspended" + (", and the calls are ended." if ends_calls else "; current calls continue.")
        )

    def resume(self) -> None:
        """End a suspension."""
        self._put(suspended=False)
        self._report.say(f"The users of {self.id} can register and call again, unless they are suspended themselves.")

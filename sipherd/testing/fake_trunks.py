"""The trunk records of the test kit: source addresses, fixed contacts and number blocks without a database."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from proxy.core.context import WorkerContext
from proxy.features.auth.directory import UserDirectory
from proxy.features.auth.trunk_accounts import TrunkAccounts
from proxy.features.auth.trunk_records import (
    SUMMARY_KEY,
    TrunkRecords,
    build_block_key,
    build_network_entry,
    build_network_key,
    build_user_record,
    summarize_block,
    summarize_user,
)
from proxy.features.auth.trunk_values import is_number_block, parse_fixed_contact, parse_source_address
from sipherd.testing.fake_users import FakeUsers


class FakeTrunks(TrunkRecords):
    """The records that the storage process would write, in a dictionary."""

    def __init__(self, worker: WorkerContext, users: FakeUsers, use_domain: bool) -> None:
        self.use_domain = use_domain
        self._users = users
        self._records: dict[bytes, Any] = {}
        self._feature = TrunkAccounts(worker, self, worker.features[UserDirectory])

    def read(self, key: bytes) -> Any:
        """Return a record, or None."""
        return self._records.get(key)

    def get_contacts(self, aor: bytes) -> list[str]:
        """Return a user's fixed contacts, unless the user is suspended."""
        name, _, domain = aor.decode().rpartition("@")
        return [] if self._users.is_suspended(name, domain) else super().get_contacts(aor)

    def add(self, aor: str, addresses: Iterable[str], contacts: Iterable[str], numbers: Iterable[str]) -> None:
        """Make a user a PBX account with these values; raise ValueError if one is invalid."""
        name, _, domain = aor.rpartition("@")
        if not name:
            raise ValueError(f"write the user as name@domain, not {aor!r}")
        sources, uris = [*map(parse_source_address, addresses)], [*map(parse_fixed_contact, contacts)]
        if name not in self._users.passwords:
            self._users.passwords.setdefault(aor, "")
        self._users.pbx_accounts.add(aor)
        self._records[self.build_user_key(aor.encode())] = build_user_record(aor, sources, uris)
        for source in sources:
            self._records.setdefault(build_network_key(source), []).append(build_network_entry(source, aor))
        summary = self.read_summary().merge(summarize_user(sources, uris))
        for number in numbers:
            if is_number_block(number):
                self._records.setdefault(build_block_key(number), {})[domain] = aor
                summary = summary.merge(summarize_block(number))
            else:
                self._users.aliases[f"sip:{number}@{domain}"] = f"sip:{aor}"
        self._records[SUMMARY_KEY] = summary
        self._feature.refresh()

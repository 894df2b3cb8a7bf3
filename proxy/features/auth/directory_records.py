"""The records of the user directory: the node's one copy of the tenants, the users with their credentials, and aliases.

It is complete, so unlike a cache it can tell that a number is unassigned. trunk_records.py describes its indexes of
networks and number blocks. Only the storage process writes it (workers/storage/directory_loader.py).

A key is the kind of record and a name. A short name is followed by its domain, because every tenant may have it. The
payload is a JSON object with a text for each domain.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final, NamedTuple

import orjson

from proxy.shm.directory_table import DirectoryTable

USER_RECORD: Final = b"s"  # the settings as they are stored
CREDENTIALS_RECORD: Final = b"c"  # see directory_results.py
ALIAS_RECORD: Final = b"a"  # the owner's AoR
PROFILE_RECORD: Final = b"p"  # a `Profile`; none if the user's name says it all
TENANT_RECORD: Final = b"t"  # a `TenantRecord`
TENANT_NAME: Final = ""  # with a domain, the address of a tenant; no user or alias has this name
STATE_KEY: Final = b"@state"
_MIN_DIGITS_WITHOUT_PLUS: Final = 7
_MAX_EXTENSION_DIGITS: Final = 8  # in a tenant that has a main number

ValuesByDomain = dict[str, str]


def is_public_number(name: str) -> bool:
    """Return True if a name is a number that only one tenant can have, unlike an extension or a word."""
    digit_count = 0
    for character in name:
        if "0" <= character <= "9":
            digit_count += 1
    if digit_count == len(name):
        return digit_count >= _MIN_DIGITS_WITHOUT_PLUS
    return 0 < digit_count == len(name) - 1 and name[0] == "+"


class Profile:
    """A user's caller ID: the public number and the display name."""

    def __init__(self, number: str, display_name: str) -> None:
        self.number = number
        self.display_name = display_name

    def encode(self) -> str:
        """Return the text of the record."""
        return f"{self.number} {self.display_name}"


class TenantRecord(NamedTuple):
    """The values that the users of a domain inherit. `settings` is the stored text."""

    name: str = ""
    number: str = ""
    is_suspended: bool = False
    settings: str = ""

    def encode(self) -> str:
        """Return the text of the record."""
        return orjson.dumps(tuple(self)).decode()


NO_TENANT: Final = TenantRecord()


def decode_tenant(text: str | None) -> TenantRecord:
    """Return the tenant in a record's text, or for None the values of a domain that has no record."""
    return NO_TENANT if text is None else _decode_tenant_text(text)


@lru_cache(1_024)  # a call reads the tenants of its users several times
def _decode_tenant_text(text: str) -> TenantRecord:
    return TenantRecord(*orjson.loads(text)[:4])


def decode_profile(text: str, name: str, tenant: TenantRecord) -> Profile:
    """Return a user's profile. Without a number in the record, that is a public name, or else the main number."""
    number = display_name = ""
    if text:
        number, _, display_name = text.partition(" ")
    if not number:
        is_long_extension = len(name) <= _MAX_EXTENSION_DIGITS and len(tenant.number) > 0 and name.isdigit()
        number = name if is_public_number(name) and not is_long_extension else tenant.number
    return Profile(number, display_name)


class DirectoryState(NamedTuple):
    """The result of the last full read of the database."""

    read_at: float  # the Unix time of its start
    is_complete: bool  # False if a record did not fit, so that a missing one proves nothing
    use_domain: bool  # the setting under which the keys were built
    has_all_tenants: bool = True  # they are read first, so they usually fit even if the users do not


class DirectoryRecords:
    """One process's view of the directory. `use_domain` is the setting in `[auth]`."""

    def __init__(self, table: DirectoryTable, use_domain: bool, max_age_s: int) -> None:
        self.table = table
        self.use_domain = use_domain
        self._max_age_s = max_age_s
        self._state: DirectoryState | None = None
        self._expires_at = 0.0
        self._state_payload: bytes | None = None  # from which `_state` was decoded

    def build_key(self, kind: bytes, name: str, domain: str) -> bytes:
        """Return the key of the record that holds a user or an alias."""
        is_per_domain = self.use_domain and not is_public_number(name)
        return kind + (f"{name}\0{domain}" if is_per_domain else name).encode("utf-8", "replace")

    def read(self, key: bytes) -> ValuesByDomain:
        """Return a record, which is empty if there is none."""
        payload = self.table.read(key)
        return {} if payload is None else orjson.loads(payload)

    def read_state(self) -> DirectoryState | None:
        """Return the state, or None if the database has not been read under the current settings."""
        payload = self.table.read(STATE_KEY)
        if payload != self._state_payload:
            state = None if payload is None else DirectoryState(*orjson.loads(payload)[:4])
            self._state = state if state is not None and state.use_domain == self.use_domain else None
            self._state_payload = payload
            self._expires_at = 0 if self._state is None else self._state.read_at + self._max_age_s
        return self._state

    def is_complete(self, now: int) -> bool:
        """Return True if `get` knows every name."""
        state = self.read_state()
        return state is not None and now < self._expires_at and state.is_complete

    def get(self, kind: bytes, name: str, domain: str, now: int) -> ValuesByDomain | None:
        """Return the record for a name, which is empty if it is unassigned. Return None if only the database knows."""
        # A writer marks the directory as incomplete before it drops a record, so the state is read last.
        values, state = self.read(self.build_key(kind, name, domain)), self.read_state()
        if state is None or now >= self._expires_at:
            return None
        return values if values or state.is_complete or (kind == TENANT_RECORD and state.has_all_tenants) else None

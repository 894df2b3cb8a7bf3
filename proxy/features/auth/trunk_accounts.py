"""A worker's access to the users' source addresses, fixed contacts and number blocks."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

from proxy.core.context import WorkerContext
from proxy.core.hooks import Feature
from proxy.dialog.billing.rejection_sources import REJECTED_NO_REGISTERED_PHONE
from proxy.features.auth.trunk_records import TENANT_KEY_PREFIX, TrunkRecords, TrunkSummary
from proxy.registrar.lookup import Target, is_sips, link_spare_contact, target_for_fixed_contact
from proxy.sip.message import Message
from proxy.sip.uri import escape_user, parse_uri, uri_with

if TYPE_CHECKING:
    from proxy.features.auth.directory import UserDirectory


class AddressOwner(NamedTuple):
    """A user who has a source address, and the tech prefix that goes with it."""

    aor: bytes
    prefix: bytes


class TrunkAccounts(Feature):
    """The feature is installed only while some user has such data, so that no other server pays for the lookups.

    `directory` finds exact numbers, which beat blocks, also if the policy itself does not use it.
    """

    def __init__(self, worker: WorkerContext, records: TrunkRecords, directory: UserDirectory) -> None:
        self.directory = directory
        self.summary = TrunkSummary()
        self.last_checked_request: Message | None = None  # by `find_address_owner`, with its result
        self.last_address_owner: AddressOwner | None = None
        self._worker = worker
        self._records = records

    def refresh(self) -> None:
        """Read the table's summary, and install or remove the feature accordingly."""
        self.summary, features = self._records.read_summary(), self._worker.features
        self.last_checked_request = None
        if self.summary.is_empty == (TrunkAccounts in features):
            features[TrunkAccounts] = None if self.summary.is_empty else self

    def list_address_owners(self, host: bytes) -> list[AddressOwner]:
        """Return the users who have an IP address among their source addresses."""
        owners = self._records.list_address_owners(host, self.summary)
        return [AddressOwner(self._qualify(aor.encode()), prefix.encode()) for prefix, aor in owners]

    def list_tech_prefixes(self, aor: bytes) -> list[bytes]:
        """Return the tech prefixes of a user's source addresses."""
        return [each.rpartition("@")[0].encode() for each in self._records.get_addresses(aor) if "@" in each]

    def has_address(self, aor: bytes, host: bytes) -> bool:
        """Return True if an IP address is one of a user's source addresses, with any tech prefix."""
        return any(owner.aor == aor for owner in self.list_address_owners(host))

    def is_tenant_suspended(self, domain: bytes) -> bool:
        """Return True if the tenant with this domain is suspended."""
        return self.summary.has_suspended_tenants and self._records.read(TENANT_KEY_PREFIX + domain) is not None

    def list_blocks(self, number: str) -> list[dict[str, str]]:
        """Return the owners by domain of each block that contains a number, the smallest block first."""
        return self._records.list_blocks(number, self.summary)

    def list_fixed_contacts(self, aor: bytes) -> list[Target]:
        """Return a target for each of a user's fixed contacts. One without a user part gets the user's name."""
        if not self.summary.has_contacts or self.is_tenant_suspended(aor.rpartition(b"@")[2]):
            return []
        timeout_s = self._worker.dns_failover_timeout_s
        contacts = self._records.get_contacts(aor)
        return [target_for_fixed_contact(_with_user(each.encode(), aor), aor, timeout_s) for each in contacts]

    def select_contacts(self, request: Any, called_uri: bytes, contacts: list[Target]) -> list[Target]:
        """Add the called user's main fixed contact, to which the spare ones are linked."""
        if not self.summary.has_contacts or request.is_from_peer_node:  # the peer calls them itself
            return contacts
        fixed = self.list_fixed_contacts(self._worker.registrar.rules.domains.aor_key_for_uri(parse_uri(called_uri)))
        if is_sips(called_uri):
            fixed = [each for each in fixed if is_sips(each.uri) or b";transport=tls" in each.uri.lower()]
        if not fixed:
            return contacts
        for target, spare in pairwise(fixed):
            link_spare_contact(target, spare)
        if request.rejected_by == REJECTED_NO_REGISTERED_PHONE:
            request.rejected_by = b""
        return [fixed[0], *contacts]

    def _qualify(self, aor: bytes) -> bytes:
        """Return a stored user's AoR in the domain under which the server knows it."""
        if self._records.use_domain:
            return aor
        name, _, domain = aor.rpartition(b"@")
        local_domain = self._worker.registrar.rules.domains.local_domain_for_host(domain)
        return name + b"@" + (local_domain or self._worker.server_identity.default_host)


def select_address_owner(owners: Sequence[AddressOwner], dialled: bytes) -> AddressOwner | None:
    """Return the owner whose tech prefix is the longest that starts a dialled number.

    The result is None if there is none, or if several users have the same address and prefix.
    """
    matches = {owner for owner in owners if dialled.startswith(owner.prefix)}
    longest = max((len(owner.prefix) for owner in matches), default=0)
    best = [owner for owner in matches if len(owner.prefix) == longest]
    return best[0] if len(best) == 1 else None


def _with_user(contact: bytes, aor: bytes) -> bytes:
    uri = parse_uri(contact)
    return contact if uri.user else uri_with(uri, escape_user(aor.rpartition(b"@")[0]), None, None)

"""The registered phones of a user, or of any address of record."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from proxy.errors import BadMessage
from proxy.registrar.binding import Binding
from proxy.registrar.layout import FLAG_BEHIND_NAT, REGISTERED_SINCE_FIELD
from proxy.sip.uri import parse_uri
from workers.control.commands.command import bytes_to_json_safe_str
from workers.control.commands.history import find_binding_state
from workers.control.commands.location import decode_bindings_without_tombstones
from workers.control.operations import access
from workers.control.operations.context import OperationContext
from workers.control.operations.parameters import DEFAULT_PAGE_SIZE, PageSize, SearchText
from workers.control.operations.results import Result
from workers.runtime.phone_states import PHONE_STATE_LABELS, PHONE_STATE_ORDER
from workers.runtime.revoked_bindings import aors_of
from workers.settings.registrar_rules import build_registrar_rules
from workers.storage.subscribers import local_domains
from workers.system.clocks import wall_ms


class Phone(Result):
    """A registered contact, or a phone that has lost its registration."""

    aor: str
    state: str
    """`online`, `reachable by push` or `offline`; in the list of all phones also `wrong password` or `rejected`."""
    user_agent: str
    address: str
    since: int
    """The Unix time since which it has been in that state."""
    is_behind_nat: bool = False


class PhoneList(Result):
    """Phones, those with a problem first."""

    items: list[Phone]
    counts: dict[str, int]
    """The number of phones by state."""


class PhoneReader:
    """Reads the location table."""

    def __init__(self, context: OperationContext) -> None:
        self._process = context.process
        self._domains = build_registrar_rules(context.process).domains
        self._now = wall_ms() // 1_000

    def read(self, addresses: Iterable[tuple[str, str]]) -> list[Phone]:
        """Return the phones that are registered under these names and domains."""
        keys = set()
        for aor in aors_of(addresses, self._process.config):
            with suppress(BadMessage):  # a name that is no valid AoR cannot have registered
                keys.add(self._domains.aor_key_for_uri(parse_uri(aor.encode())))
        return [self._describe(key, binding) for key in sorted(keys) for binding in self._read_bindings(key)]

    def _read_bindings(self, key: bytes) -> list[Binding]:
        record = self._process.tables.location.read(key)
        bindings = None if record is None else decode_bindings_without_tombstones(record)
        return [each for each in bindings or () if not 0 < each.expires_at <= self._now]

    def _describe(self, key: bytes, binding: Binding) -> Phone:
        address = binding.received or binding.contact.partition(b":")[2].rpartition(b"@")[2]
        return Phone(
            aor=bytes_to_json_safe_str(key),
            state=PHONE_STATE_LABELS[find_binding_state(self._process, binding)],
            user_agent=bytes_to_json_safe_str(binding.user_agent),
            address=bytes_to_json_safe_str(address.partition(b";")[0]),
            since=int(binding.optional_fields.get(REGISTERED_SINCE_FIELD, b"0")) or binding.modified_at,
            is_behind_nat=bool(binding.flags & FLAG_BEHIND_NAT),
        )


def find_phones(context: OperationContext, aor: str) -> list[Phone]:
    """Return the phones of an address of record that no user in the database has. Its domain may be left out."""
    access.require_all_tenants(context.operator)
    name, _, domain = aor.partition("@")
    return PhoneReader(context).read([(name, domain or local_domains(context.config)[0])])


def list_phones(context: OperationContext, q: SearchText = "", limit: PageSize = DEFAULT_PAGE_SIZE) -> PhoneList:
    """List the phones of all tenants whose address of record contains a text, those with a problem first."""
    access.require_all_tenants(context.operator)
    result = context.show("phone_list", q, limit)
    items = [
        Phone(
            aor=row["phone"],
            state=PHONE_STATE_LABELS.get(row["state"], row["state"]),
            user_agent=row["agent"],
            address=row["from"],
            since=row["since_time"],
        )
        for row in result["Phones"]
    ]
    return PhoneList(items=items, counts={PHONE_STATE_LABELS.get(x, x): result[x] for x in reversed(PHONE_STATE_ORDER)})

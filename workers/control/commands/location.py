"""Location table commands: the OpenSIPS `ul_*` commands."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from typing import Any, Final

from proxy.errors import BadMessage, CorruptRecord
from proxy.limits import bounds
from proxy.registrar.binding import Binding, decode_bindings
from proxy.registrar.contact_id import contact_id
from proxy.registrar.edit import LocationEditor
from proxy.registrar.layout import FIRST_USER_DEFINED_FLAG_BIT, FLAG_BEHIND_NAT, REGISTERED_SINCE_FIELD, TOMBSTONE_FLAG
from proxy.shm.history import EventKind, HistoryEvent
from proxy.sip.headers import parse_contacts
from proxy.sip.socket_names import to_opensips_socket
from proxy.sip.uri import parse_uri
from proxy.versions.hlc import HybridClock
from workers.control.commands.command import (
    INVALID_PARAMS,
    NOT_FOUND,
    CommandError,
    CommandGroup,
    bytes_to_json_safe_str,
)
from workers.control.commands.declaration import Scope, command
from workers.runtime.child import ChildProcessContext
from workers.settings.registrar_rules import build_registrar_rules
from workers.system.clocks import wall_ms
from workers.system.version import VERSION

_LOCATION_TABLE_NAME: Final = "location"
_MANUAL_BINDING_CALL_ID: Final = b"added-by-sipherd-ctl"
_NAT_CFLAG_NAME: Final = "NAT"  # the cflag's name in OpenSIPS' default script
_MAX_USER_FLAGS: Final = (TOMBSTONE_FLAG >> FIRST_USER_DEFINED_FLAG_BIT) - 1

_URI_SCHEME_PATTERN: Final = re.compile(r"(?:sips?|tel|urn):", re.IGNORECASE)

_CONTACT_FIELDS: Final = {
    "AOR": "The address of record.",
    "Contact": "The registered URI.",
    "ContactID": "The contact_id of its row in the location table.",
    "Expires": 'The seconds until it expires, "permanent" or "expired".',
    "Q": "Its preference from 0 to 1; empty if the REGISTER had none.",
    "Callid": "The Call-ID of the REGISTER.",
    "Cseq": "The CSeq number of the REGISTER.",
    "User-agent": "The User-Agent header of the REGISTER.",
    "Received": "The source address to which requests are sent, for a contact behind NAT or on a connection.",
    "Path": "The Path header of the REGISTER.",
    "State": "Always CS_NEW.",
    "Flags": "The flags that ul_add has set.",
    "Cflags": "NAT if the contact is behind NAT.",
    "Socket": "The listener that received the REGISTER.",
    "Methods": "The methods in its Allow header, as OpenSIPS' bit mask. A terminal shows their names.",
    "Since": "Since when the contact has been registered without a gap.",
    "SIP_instance": "Its +sip.instance parameter.",
}


class LocationCommands(CommandGroup):
    """Management commands for the location table (registered contacts)."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        super().__init__(process_context)
        self._table = process_context.tables.location
        self._location_editor = LocationEditor(self._table, build_registrar_rules(process_context), HybridClock())

    @command(
        changes=False,
        parameters={"brief": "List only the AoRs, without their contacts."},
        fields={
            "count": "The total number of AoRs, if index or counter is given.",
            "name": 'Always "location".',
            "hash_size": "The capacity of the location table.",
            **_CONTACT_FIELDS,
        },
    )
    def ul_dump(self, brief: bool = False, index: int = 0, counter: int = 0) -> dict[str, Any]:
        """List the registered AoRs: all, or `counter` of them starting at `index`."""
        now, phones = int(time.time()), []
        for position, (key, bindings) in enumerate(self._iter_registrations()):
            if counter and position >= index + counter:
                break
            if position >= index:
                entry: dict[str, Any] = {"AOR": bytes_to_json_safe_str(key)}
                if not brief:
                    entry["Contacts"] = [_format_contact(key, binding, now) for binding in bindings]
                phones.append(entry)
        domain = {"name": _LOCATION_TABLE_NAME, "hash_size": self._table.capacity, "AORs": phones}
        paging = {"count": self._table.count_aors_and_bindings()[0]} if index or counter else {}
        return {**paging, "Domains": [domain]}

    @command(changes=False, is_fast=True, fields=_CONTACT_FIELDS)
    def ul_show_contact(self, table_name: str, aor: str) -> dict[str, Any]:
        """Show the contacts registered for an AoR."""
        key = self._aor_key(table_name, aor)
        payload, _ = self._table.read_with_cas_token(key)
        bindings = None if payload is None else decode_bindings_without_tombstones(payload)
        if bindings is None:
            raise CommandError(NOT_FOUND, "AOR not found")
        now = int(time.time())
        return {
            "AOR": bytes_to_json_safe_str(key),
            "Contacts": [_format_contact(key, binding, now) for binding in bindings],
        }

    @command(
        changes=True,
        scope=Scope.REPLICATED,
        is_fast=True,
        parameters={
            "expires": "The lifetime in seconds; 0 never expires.",
            "q": "The preference from 0 to 1.",
            "flags": "A number to store with the contact.",
            "cflags": "NAT to mark the contact as behind NAT.",
            "methods": "The allowed methods, as OpenSIPS' bit mask. By default all.",
        },
    )
    def ul_add(
        self,
        table_name: str,
        aor: str,
        contact: str,
        expires: int,
        q: str = "",
        flags: int = 0,
        cflags: str = "",
        methods: int = 0xFFFF_FFFF,
    ) -> str:
        """Add a contact to an AoR for `expires` seconds; 0 makes it permanent."""
        key, now = self._aor_key(table_name, aor), int(time.time())
        if not 0 <= expires <= bounds.MAX_EXPIRES_SECONDS - now or not 0 <= methods <= 0xFFFF_FFFF:
            raise CommandError(INVALID_PARAMS, "Invalid params: expires or methods out of range")
        binding = Binding(_contact_uri(contact), _MANUAL_BINDING_CALL_ID, 1)
        binding.expires_at = now + expires if expires else 0
        binding.modified_at, binding.allowed_methods_mask, binding.q = (now, methods, _parse_q_value(q))
        binding.user_agent = f"sipherd ctl {VERSION}".encode()
        binding.origin_node = self._process_context.config.node.id
        binding.flags = _binding_flags(flags, cflags)
        self._location_editor.add_binding(key, binding, now, wall_ms())
        return "OK"

    @command(changes=True, scope=Scope.REPLICATED, is_for_support=True, is_fast=True)
    def ul_rm(self, table_name: str, aor: str) -> str:
        """Remove an AoR with all its contacts."""
        key = self._aor_key(table_name, aor)
        if not self._location_editor.remove_aor(key, wall_ms(), may_be_incomplete=True):
            raise CommandError(NOT_FOUND, "AOR not found")
        self._process_context.log.add_to_event_history(_operator_removal_event(key))
        return "OK"

    @command(changes=True, scope=Scope.REPLICATED, is_for_support=True, is_fast=True)
    def ul_rm_contact(self, table_name: str, aor: str, contact: str) -> str:
        """Remove one contact from an AoR."""
        key = self._aor_key(table_name, aor)
        uri = _contact_uri(contact)
        if not self._location_editor.remove_contact(key, uri, int(time.time()), wall_ms()):
            raise CommandError(NOT_FOUND, "Contact not found")
        self._process_context.log.add_to_event_history(_operator_removal_event(key))
        return "OK"

    def _iter_registrations(self) -> Iterator[tuple[bytes, list[Binding]]]:
        """Iterate over all registered AoRs with their bindings."""
        for key, payload in self._scan_records(self._table):
            bindings = decode_bindings_without_tombstones(payload)
            if bindings is not None:
                yield key, bindings

    def _aor_key(self, table_name: str, aor: str) -> bytes:
        """Convert an AoR entered by an operator to its key in the location table.

        The AoR may be user@host, a URI, or a bare username, which gets the first local domain.
        Raise CommandError if the AoR is invalid or `table_name` is not "location".
        """
        if table_name != _LOCATION_TABLE_NAME:
            raise CommandError(NOT_FOUND, "Table not found", "The only table is location.")
        uri = aor if _URI_SCHEME_PATTERN.match(aor) else f"sip:{aor}"
        if "@" not in uri and uri[:4].lower() in {"sip:", "sips"}:
            uri = f"{uri}@{self._default_sip_domain()}"
        domains = self._location_editor.registrar_rules.domains
        try:
            parsed = parse_uri(uri.encode())
            keys = [domains.aor_key_for_uri(parsed), *domains.alternative_aor_keys(parsed)]
        except BadMessage as error:
            raise CommandError(INVALID_PARAMS, f"Invalid params: aor: {error.reason}") from None
        return next((key for key in keys if self._table.read(key) is not None), keys[0])

    def _default_sip_domain(self) -> str:
        config = self._process_context.config
        first_host = config.listen.udp[0].host
        return next(iter(config.node.domains), f"[{first_host}]" if ":" in first_host else first_host)


def decode_bindings_without_tombstones(record_data: bytes) -> list[Binding] | None:
    """Return the bindings of an AoR's location record, without those marked as removed.

    Return None if all bindings are removed, and an empty list if the record is corrupt.
    """
    try:
        return [binding for binding in decode_bindings(record_data) if not binding.flags & TOMBSTONE_FLAG] or None
    except CorruptRecord:
        return []


def _operator_removal_event(aor: bytes) -> HistoryEvent:
    """Create the history event for an operator's removal of an AoR or a contact."""
    return HistoryEvent(EventKind.UNREGISTERED, wall_ms(), aor)


def _format_contact(key: bytes, binding: Binding, now: int) -> dict[str, Any]:
    """Format a contact as `ul_show_contact` does in OpenSIPS."""
    remaining_s = binding.expires_at - now
    fields: dict[str, Any] = {
        "Contact": bytes_to_json_safe_str(binding.contact),
        "ContactID": str(contact_id(key, binding.contact)),
        "Expires": "permanent" if binding.expires_at == 0 else remaining_s if remaining_s > 0 else "expired",
        "Q": "" if binding.q < 0 else f"{binding.q / 1_000:g}",
        "Callid": bytes_to_json_safe_str(binding.call_id),
        "Cseq": binding.cseq,
        "User-agent": bytes_to_json_safe_str(binding.user_agent),
    }
    if binding.received:
        fields["Received"] = f"sip:{bytes_to_json_safe_str(binding.received)}"
    if binding.path:
        fields["Path"] = bytes_to_json_safe_str(binding.path)
    fields["State"] = "CS_NEW"
    fields["Flags"] = binding.flags >> FIRST_USER_DEFINED_FLAG_BIT
    fields["Cflags"] = _NAT_CFLAG_NAME if binding.flags & FLAG_BEHIND_NAT else ""
    fields["Socket"] = bytes_to_json_safe_str(to_opensips_socket(binding.socket)) if binding.socket else ""
    fields["Methods"] = binding.allowed_methods_mask
    if REGISTERED_SINCE_FIELD in binding.optional_fields:
        fields["Since"] = time.ctime(int(binding.optional_fields[REGISTERED_SINCE_FIELD]))
    if binding.instance:
        fields["SIP_instance"] = bytes_to_json_safe_str(binding.instance)
    return fields


def _contact_uri(contact: str) -> bytes:
    """Extract the URI from a bare contact URI or a Contact header value."""
    try:
        if "<" in contact:
            return bytes(parse_contacts([contact.encode()])[0].uri)
        return bytes(parse_uri(contact.encode()).raw)
    except (BadMessage, IndexError) as error:
        raise CommandError(INVALID_PARAMS, f"Invalid params: contact: {error}") from None


def _binding_flags(flags: int, cflags: str) -> int:
    """Combine the `flags` and `cflags` parameters of `ul_add` into the flags field of a binding.

    `flags` holds user-defined bits, which are shifted above the bits that sipherd uses itself.
    `cflags` is OpenSIPS' list of contact flag names, of which only the NAT flag is supported.
    """
    if not 0 <= flags <= _MAX_USER_FLAGS:
        raise CommandError(INVALID_PARAMS, f"Invalid params: flags must be 0 to {_MAX_USER_FLAGS}")
    if cflags.strip() not in {"", "0", _NAT_CFLAG_NAME}:
        raise CommandError(INVALID_PARAMS, f"Invalid params: the only cflag is {_NAT_CFLAG_NAME}")
    return flags << FIRST_USER_DEFINED_FLAG_BIT | (FLAG_BEHIND_NAT if cflags.strip() == _NAT_CFLAG_NAME else 0)


def _parse_q_value(q: str) -> int:
    if q in {"", "-1"}:
        return -1
    try:
        value = round(float(q) * 1_000)
    except (ValueError, OverflowError):
        value = -1
    if not 0 <= value <= 1_000:
        raise CommandError(INVALID_PARAMS, "Invalid params: q must be 0 to 1")
    return value

"""Atomic processing of REGISTER requests against the location table (RFC 3261 §10.3)."""

from __future__ import annotations

from collections.abc import Callable

import cython

from proxy.errors import BadMessage, LockTimeout, RequestRejected, ShmError
from proxy.registrar.binding import LocationErrorCounts, decode_bindings, encode_bindings
from proxy.registrar.binding_update import compute_binding_update
from proxy.registrar.commit import commit_location_record
from proxy.registrar.devices import record_moves
from proxy.registrar.edit import LocationEditor
from proxy.registrar.layout import (
    CALL_ID_STRING_INDEX,
    CSEQ_OFFSET,
    PATH_STRING_INDEX,
    RECEIVED_ADDRESS_STRING_INDEX,
    REG_ID_OFFSET,
    SHARING_TAG_STRING_INDEX,
    SIP_INSTANCE_STRING_INDEX,
    SOCKET_STRING_INDEX,
    USER_AGENT_STRING_INDEX,
)
from proxy.registrar.lookup import Target, lookup, read_source_hosts_of_binding
from proxy.registrar.outbound import build_require_outbound_header
from proxy.registrar.record import (
    binding_count,
    binding_text_field_equals,
    build_contact_header_lines,
    copy_with_refreshed_binding,
    count_bindings_without_tombstones,
    find_contact_offset,
    highest_replication_version,
    is_binding_live,
    next_binding_cleanup_time,
)
from proxy.registrar.registration import ParsedRegister, contact_reg_id, parse_register_request
from proxy.registrar.rules import RegistrarRules
from proxy.registrar.tombstone_collection import has_excess_tombstones
from proxy.registrar.tombstones import combine_bindings_and_tombstones, make_binding_tombstones
from proxy.shm.table import SharedHashTable
from proxy.sip.address import Address
from proxy.sip.header_ids import REQUIRE, SUPPORTED
from proxy.sip.message import Message
from proxy.sip.uri import Uri
from proxy.versions.hlc import HybridClock

if not cython.compiled:
    from proxy.shm.little_endian import get_u32
    from proxy.sip.grammar import contains_text

MAX_COMMIT_ATTEMPTS = 8  # commit conflicts in a row before replying 503
_REG_ID_PARAM = b";reg-id="  # in a Contact line of the response, if that binding is a flow


@cython.freelist(16)
@cython.cclass
class RegisterResult:
    """The response to send for a REGISTER, with the AoR and whether its record changed."""

    status: int
    reason: bytes
    headers: bytes  # complete header lines
    aor: bytes
    is_record_changed: bool  # a new record was committed

    def __repr__(self) -> str:
        return f"<RegisterResult {self.status} {self.reason!r} {self.headers!r}>"


def _make_result(status: int, reason: bytes, headers: bytes, aor: bytes) -> RegisterResult:
    """Create a `RegisterResult` for a REGISTER that has not changed the location record."""
    result = RegisterResult.__new__(RegisterResult)
    result.status = status
    result.reason = reason
    result.headers = headers
    result.aor = aor
    result.is_record_changed = False
    return result


@cython.cclass
class Registrar:
    """Processes REGISTER requests and stores their bindings in a location table. Its settings are
    in `rules`, which a configuration reload replaces.
    """

    def __init__(
        self,
        location_table: SharedHashTable,
        rules: RegistrarRules,
        record_version_clock: HybridClock,
        error_counts: LocationErrorCounts,
        on_binding_event: Callable[[int, ParsedRegister], None] | None = None,
    ) -> None:
        self.location_table = location_table
        self.rules = rules
        self.record_version_clock = record_version_clock
        self.error_counts = error_counts
        # Called before the commit when a contact is added (1), moved (2) or removed (3).
        self.on_binding_event = on_binding_event

    def save(self, request: Message, source: Address, listener: bytes, now_ms: int) -> RegisterResult:
        """Add, refresh, remove or list bindings for a REGISTER and return the response.

        An invalid request yields an error response, not an exception. Status 0 means that the
        record is locked and no response should be sent; the phone retransmits after half a second.
        """
        table = self.location_table
        rules = self.rules
        errors = self.error_counts
        now = now_ms // 1_000
        aor = b""
        try:
            registration = parse_register_request(request, source, listener, now, now_ms, rules)
            aor = registration.aor
            if registration.aor_at_alias and table.read(registration.aor_at_alias) is not None:
                LocationEditor(table, rules, self.record_version_clock).move_bindings(
                    registration.aor_at_alias, aor, now, now_ms
                )
            for _ in range(MAX_COMMIT_ATTEMPTS):
                result = self.try_register(registration)
                if result is not None:
                    return result
                errors.commit_conflicts += 1
        except RequestRejected as error:
            return _make_result(error.status, error.reason.encode(), error.headers, aor)
        except BadMessage as error:
            return _make_result(error.status, error.reason.encode(), b"", aor)
        except LockTimeout:
            errors.lock_timeouts += 1
            return _make_result(0, b"", b"", aor)
        except ShmError:
            errors.table_full_errors += 1
        return _make_result(503, b"Service Unavailable", rules.retry_after, aor)

    def lookup_targets(self, uri: Uri, method: str, now: int) -> list[Target]:
        """Return the live contacts of the user in `uri` that allow `method`, highest q first.

        If the URI's AoR has none, the same user is looked up under this server's other domains and
        addresses (`Domains.alternative_aor_keys`). An empty `method` matches every contact.
        """
        domains = self.rules.domains
        targets = lookup(self.location_table, domains.aor_key_for_uri(uri), method, now, self.error_counts)
        if not targets:
            for key in domains.alternative_aor_keys(uri):
                targets = lookup(self.location_table, key, method, now, self.error_counts)
                if targets:
                    break
        return targets

    def try_register(self, registration: ParsedRegister) -> RegisterResult | None:
        """Make one attempt to apply a REGISTER to the location table, and return the response.

        Return None if another process changed the AoR's record meanwhile, so that the attempt must
        be repeated.
        """
        payload, cas_token = self.location_table.read_with_cas_token(registration.aor)
        count = 0
        if payload is not None:
            count = binding_count(payload)
            if count < 0:
                self.error_counts.corrupt_records += 1
                count = 0
        is_single_refresh = (
            len(registration.contacts) == 1 and not registration.has_wildcard_contact and not registration.push_tokens
        )
        if payload is not None and count and is_single_refresh:
            offset = _find_refreshed_binding(payload, count, registration)
            if offset:
                return self._refresh_binding(registration, payload, count, cas_token, offset)
        if not registration.contacts:
            return _make_200_ok_result(registration, payload, count)
        return self._update_bindings(registration, payload, count, cas_token)

    def _refresh_binding(
        self, registration: ParsedRegister, payload: bytes, count: int, cas_token: int, offset: int
    ) -> RegisterResult | None:
        """Renew the expiry of one binding, write its location record and return the 200 result.

        `payload` is the stored record, `count` is its number of bindings, and `offset` is the
        binding's offset in it. Return None if another process has changed the record since it was
        read.
        """
        contact = registration.contacts[0]
        record = copy_with_refreshed_binding(
            payload,
            offset,
            self.record_version_clock.next_version(registration.now_ms, highest_replication_version(payload, count)),
            registration.expiry_time(contact),
            registration.cseq,
            registration.now_s,
            registration.allowed_methods_mask,
            contact.q,
            registration.registrar_rules.node,
        )
        next_expiry_at = next_binding_cleanup_time(record, count)
        gauge_value = count_bindings_without_tombstones(record, count)
        if not self.location_table.commit(registration.aor, cas_token, record, next_expiry_at, gauge_value):
            return None
        result = _make_200_ok_result(registration, record, count)
        result.is_record_changed = True
        return result

    def _update_bindings(
        self, registration: ParsedRegister, payload: bytes | None, count: int, cas_token: int
    ) -> RegisterResult | None:
        """Apply all contacts of a REGISTER, write the location record and return the 200 result.

        `payload` is the AoR's stored record, or None, and `count` is its number of bindings. Return
        None if another process has changed the record since it was read.
        """
        stored = decode_bindings(payload) if count and payload is not None else []
        live = [binding for binding in stored if binding.is_live(registration.now_s)]
        rules = registration.registrar_rules
        # Create the tombstones first, because `compute_binding_update` modifies the bindings in
        # place.
        needs_tombstones = rules.replicated and not registration.has_wildcard_contact
        tombstones = make_binding_tombstones(live, registration.now_s, rules.node) if needs_tombstones else []
        update = compute_binding_update(live, registration)
        if not update.needs_write:
            return _make_200_ok_result(registration, payload, count)
        if payload is None and not update.has_changes and has_excess_tombstones(self.location_table):
            # no space for the tombstone of a binding that only other nodes may have
            return _make_200_ok_result(registration, None, 0)
        if stored and payload is not None and (update.added_count or update.address_changed_count):
            record_moves(decode_bindings(payload), update.changed_bindings, registration.now_ms)
        version = 0 if payload is None else highest_replication_version(payload, count)
        version = self.record_version_clock.next_version(registration.now_ms, version)
        for binding in update.changed_bindings:
            binding.replication_version = version
        bindings = update.bindings
        if rules.replicated and (stored or update.removals_of_unknown_contacts):
            tombstones += make_binding_tombstones(update.removals_of_unknown_contacts, registration.now_s, rules.node)
            bindings = combine_bindings_and_tombstones(bindings, stored, tombstones, version)
        record = encode_bindings(bindings) if bindings else None
        on_event = self.on_binding_event if update.event_type_for_history else None
        has_capacity = payload is not None or self.location_table.is_below_capacity
        if on_event is not None and has_capacity:
            # before the commit, so that a crash here causes a retransmission
            on_event(update.event_type_for_history, registration)
        if not commit_location_record(self.location_table, registration.aor, cas_token, record):
            return None
        if on_event is not None and not has_capacity:
            # a full table can accept one more record after a writer died
            on_event(update.event_type_for_history, registration)
        result = _make_200_ok_result(registration, record, len(bindings))
        result.is_record_changed = True
        return result


def _find_refreshed_binding(payload: bytes, count: int, registration: ParsedRegister) -> int:
    """Return the offset in a location record of the binding that a REGISTER merely refreshes; 0 if
    the REGISTER changes more than that.
    """
    contact = registration.contacts[0]
    offset = find_contact_offset(payload, count, contact.uri)
    if (
        offset > 0
        and registration.requested_expires(contact) > 0
        and is_binding_live(payload, offset, registration.now_s)
        and registration.cseq > get_u32(payload, offset + CSEQ_OFFSET)
        and binding_text_field_equals(payload, offset, CALL_ID_STRING_INDEX, registration.call_id)
        and binding_text_field_equals(payload, offset, RECEIVED_ADDRESS_STRING_INDEX, registration.received_address)
        and binding_text_field_equals(payload, offset, SOCKET_STRING_INDEX, registration.socket)
        and binding_text_field_equals(payload, offset, PATH_STRING_INDEX, registration.path)
        and binding_text_field_equals(payload, offset, SIP_INSTANCE_STRING_INDEX, contact.instance)
        and get_u32(payload, offset + REG_ID_OFFSET) == contact_reg_id(contact)
        and binding_text_field_equals(payload, offset, USER_AGENT_STRING_INDEX, registration.user_agent)
        and binding_text_field_equals(payload, offset, SHARING_TAG_STRING_INDEX, registration.registrar_rules.tag)
        and read_source_hosts_of_binding(payload, offset) == registration.source_hosts_for_fraud_check(contact)
    ):
        return offset
    return 0


def _may_use_outbound(request: Message, contact_headers: bytes) -> bool:
    """Return False if a REGISTER certainly does not use SIP Outbound (RFC 5626), and True if it
    might. This is a quick check, because it runs for every REGISTER.
    """
    if not request.has(SUPPORTED) and not request.has(REQUIRE):
        return False
    return contains_text(contact_headers, _REG_ID_PARAM)


def _make_200_ok_result(registration: ParsedRegister, record: bytes | None, count: int) -> RegisterResult:
    """Return the 200 with all live bindings, and the Path if the phone supports it."""
    headers = b""
    if record is not None and count:
        headers = build_contact_header_lines(record, count, registration.now_s)
        if _may_use_outbound(registration.request, headers):
            headers += build_require_outbound_header(registration.request, registration.registrar_rules.accepts_path)
    if registration.path and registration.supports_path and registration.registrar_rules.echoes_path:
        headers += b"Path: " + registration.path + b"\r\nSupported: path\r\n"
    if registration.feature_caps:
        headers += registration.feature_caps
    return _make_result(200, b"OK", headers, registration.aor)

"""Atomic computation of an AoR's bindings after a REGISTER (RFC 3261 §10.3, steps 6 and 7)."""

from __future__ import annotations

from proxy.errors import BadMessage, RequestRejected
from proxy.registrar.binding import Binding
from proxy.registrar.devices import contact_hostport
from proxy.registrar.layout import (
    FLAG_BEHIND_NAT,
    OTHER_PORT_FIELD,
    PUSH_TOKEN_FIELD,
    REGISTERED_FROM_HOSTS_FIELD,
    REGISTERED_SINCE_FIELD,
)
from proxy.registrar.push import find_push_binding, set_push_token
from proxy.registrar.registration import ParsedRegister, contact_reg_id, validate_contact
from proxy.registrar.second_flow import keep_as_second_flow
from proxy.registrar.source_hosts import leads_to_other_port
from proxy.registrar.tombstones import make_bindings_for_wildcard_contact
from proxy.sip.headers import ContactValue
from proxy.sip.uri import Uri, parse_uri, uri_equal


class BindingUpdate:
    """Result of applying a REGISTER to an AoR: the new `bindings` and what has changed."""

    def __init__(self, bindings: list[Binding]) -> None:
        self.bindings = bindings
        self.changed_bindings: list[Binding] = []
        # contacts that this same request has already bound (retransmission)
        self.retransmitted_contact_count = 0
        self.removed_count = 0
        self.added_count = 0
        self.address_changed_count = 0  # bindings whose address has changed
        # contacts to remove that only other nodes may know
        self.removals_of_unknown_contacts: list[Binding] = []

    @property
    def needs_write(self) -> bool:
        """True if the AoR's location record must be written.

        That is so if a binding has changed, or if the REGISTER removes a contact that this node
        does not know. Such a removal is stored as a tombstone for the other nodes, unless the
        REGISTER is a retransmission and has stored it already.
        """
        return self.has_changes or (len(self.removals_of_unknown_contacts) > 0 and not self.retransmitted_contact_count)

    @property
    def has_changes(self) -> bool:
        """True if any binding is added, changed or removed."""
        return bool(self.changed_bindings) or self.removed_count > 0

    @property
    def event_type_for_history(self) -> int:
        """The type of event that this REGISTER adds to the registration history.

        It is 1 if a contact was added, 2 if a contact changed its address, 3 if a contact was
        removed, and 0 for no event.
        """
        if self.address_changed_count or (self.added_count and self.removed_count):
            return 2
        return 1 if self.added_count else 3 if self.removed_count else 0

    def is_binding_updated(self, binding: Binding) -> bool:
        """Return True if this request has already added or updated `binding`."""
        for other in self.changed_bindings:  # noqa: SIM110 - a closure cannot be compiled here
            if other is binding:
                return True
        return False


def compute_binding_update(live_bindings: list[Binding], registration: ParsedRegister) -> BindingUpdate:
    """Apply a REGISTER to the live bindings; raise `BadMessage` if it must be rejected."""
    update = BindingUpdate(live_bindings)
    if registration.has_wildcard_contact:
        for binding in live_bindings:
            if binding.call_id == registration.call_id and registration.cseq <= binding.cseq:
                raise _cseq_out_of_order_error()
        update.removed_count = len(live_bindings)
        update.bindings = []
        if registration.registrar_rules.replicated:
            update.removals_of_unknown_contacts = make_bindings_for_wildcard_contact()
        return update
    for contact in registration.contacts:
        _apply_register_contact(update, contact, registration)
    if update.retransmitted_contact_count and update.has_changes:
        # Only some contacts are known with this CSeq, so it is out of order, not a retransmission.
        raise _cseq_out_of_order_error()
    if update.added_count:
        _remove_moved_instance_bindings(update, registration)
        if len(update.bindings) > registration.registrar_rules.max_contacts:
            _evict_bindings(update, registration)
    return update


def _apply_register_contact(update: BindingUpdate, contact: ContactValue, registration: ParsedRegister) -> None:
    uri = validate_contact(contact)
    seconds = registration.requested_expires(contact)
    binding = _find_binding(update.bindings, contact, uri, registration)
    if binding is not None and seconds == 0 and _is_removal_of_former_flow_contact(binding, uri, registration):
        return
    if (
        binding is not None
        and not update.is_binding_updated(binding)
        and _is_retransmission(binding, contact, seconds, registration)
    ):
        update.retransmitted_contact_count += 1
        return
    if seconds == 0:
        # Removing a contact that is not bound succeeds.
        if binding is not None:
            _remove_binding(update, binding)
        elif registration.registrar_rules.replicated:
            update.removals_of_unknown_contacts.append(_binding_from_contact_to_remove(contact))
        return
    if binding is None:
        binding = Binding(contact.uri)
        binding.optional_fields[REGISTERED_SINCE_FIELD] = b"%d" % registration.now_s
        update.bindings.append(binding)
        update.added_count += 1
    elif binding.received != registration.received_address or binding.contact != contact.uri:
        update.address_changed_count += 1
    if not update.is_binding_updated(binding):
        update.changed_bindings.append(binding)
    _update_binding(binding, contact, registration)


def _binding_from_contact_to_remove(contact: ContactValue) -> Binding:
    """Return a minimal `Binding` that identifies `contact` by its URI, +sip.instance and reg-id. It
    serves to record the contact's removal.
    """
    binding = Binding(contact.uri)
    binding.instance = contact.instance
    binding.reg_id = contact_reg_id(contact)
    return binding


def _remove_binding(update: BindingUpdate, binding: Binding) -> None:
    update.bindings = [other for other in update.bindings if other is not binding]
    update.changed_bindings = [other for other in update.changed_bindings if other is not binding]
    update.removed_count += 1


def _is_removal_of_former_flow_contact(binding: Binding, uri: Uri, registration: ParsedRegister) -> bool:
    """Return True if a REGISTER removes only the former Contact of an outbound flow.

    A phone whose address changes registers its new contact and removes the old one, in one request
    or two. Both contacts have the same instance and reg-id, so the removal of the old contact `uri`
    matches the new `binding`. In that case the binding must be kept.
    """
    if _is_same_contact_uri(binding.contact, uri):
        return False
    if binding.call_id == registration.call_id and binding.cseq == registration.cseq:
        return True
    origin = binding.path or binding.received or contact_hostport(binding.contact)
    return origin == (registration.path or registration.source.hostport_with_uri_params)


def _remove_moved_instance_bindings(update: BindingUpdate, registration: ParsedRegister) -> None:
    """Remove the old bindings of a phone that has registered from a new address.

    The phone is recognised by its +sip.instance. Bindings with a reg-id are left alone, because a
    phone may have several outbound flows (RFC 5626) at once.
    """
    for new in list(update.changed_bindings):
        if not new.instance or new.reg_id:
            continue
        for old in list(update.bindings):
            if (
                old.reg_id == 0
                and old.instance.lower() == new.instance.lower()
                and not update.is_binding_updated(old)
                and contact_hostport(old.contact) != contact_hostport(new.contact)
            ):
                if old.call_id == registration.call_id and old.cseq >= registration.cseq:
                    # a delayed request from the phone's previous address
                    raise _cseq_out_of_order_error()
                _remove_binding(update, old)


def _is_retransmission(
    binding: Binding, contact: ContactValue, requested_expires: int, registration: ParsedRegister
) -> bool:
    """Return True if a REGISTER is a retransmission of the one that last updated `binding`.

    Raise `BadMessage` if its CSeq is out of order.
    """
    if binding.call_id != registration.call_id or registration.cseq > binding.cseq:
        return False
    if (
        registration.cseq < binding.cseq
        or requested_expires == 0
        or binding.contact != contact.uri
        or registration.now_s - binding.modified_at > registration.registrar_rules.cseq_delay
    ):
        raise _cseq_out_of_order_error()
    return True


def _cseq_out_of_order_error() -> BadMessage:
    return BadMessage("CSeq Out of Order", 500)


def _find_binding(
    bindings: list[Binding], contact: ContactValue, uri: Uri, registration: ParsedRegister
) -> Binding | None:
    """Return the binding that `contact` refers to, or None.

    The first of these comparisons that finds a binding decides:

    1. The push token, if the contact has one and has no reg-id (RFC 8599 §5.3).
    2. The instance and reg-id, for an outbound flow (RFC 5626 §6).
    3. The contact URI (RFC 3261 §10.3, step 7).
    """
    reg_id = contact_reg_id(contact)
    if registration.push_tokens and contact.uri in registration.push_tokens and not reg_id:
        push_binding = find_push_binding(bindings, contact, registration.push_tokens[contact.uri])
        if push_binding is not None:
            return push_binding
    if reg_id:
        instance = contact.instance.lower()
        for binding in bindings:
            if binding.reg_id == reg_id and binding.instance.lower() == instance:
                return binding
    for binding in bindings:
        if reg_id and binding.reg_id:
            continue  # two flows may share one URI
        if registration.registrar_rules.match_call_id and binding.call_id != registration.call_id:
            continue
        if binding.contact == contact.uri or _is_same_contact_uri(binding.contact, uri):
            return binding
    return None


def _is_same_contact_uri(stored_uri: bytes, uri: Uri) -> bool:
    try:
        return uri_equal(parse_uri(stored_uri), uri)
    except BadMessage:
        return False  # added manually, without validation


def _update_binding(binding: Binding, contact: ContactValue, registration: ParsedRegister) -> None:
    rules = registration.registrar_rules
    if binding.origin_node != rules.node and binding.received and binding.socket != registration.socket:
        keep_as_second_flow(binding)
    binding.contact = contact.uri
    binding.call_id = registration.call_id
    binding.cseq = registration.cseq
    binding.received = registration.received_address
    binding.socket = registration.socket
    binding.path = registration.path
    binding.instance = contact.instance
    binding.reg_id = contact_reg_id(contact)
    binding.user_agent = registration.user_agent
    binding.allowed_methods_mask = registration.allowed_methods_mask
    binding.q = contact.q
    binding.modified_at = registration.now_s
    binding.expires_at = registration.expiry_time(contact)
    binding.origin_node = rules.node
    binding.is_unresponsive = False
    binding.sharing_tag = rules.tag
    if hosts := registration.source_hosts_for_fraud_check(contact):
        binding.optional_fields[REGISTERED_FROM_HOSTS_FIELD] = hosts
    else:
        binding.optional_fields.pop(REGISTERED_FROM_HOSTS_FIELD, None)
    if not binding.received and leads_to_other_port(binding.contact, binding.path, registration.source):
        binding.optional_fields[OTHER_PORT_FIELD] = b"1"
    else:
        binding.optional_fields.pop(OTHER_PORT_FIELD, None)
    if registration.push_tokens or PUSH_TOKEN_FIELD in binding.optional_fields:
        set_push_token(binding, registration.push_tokens.get(contact.uri, b""))
    if registration.received_address:
        binding.flags |= FLAG_BEHIND_NAT
    else:
        binding.flags &= ~FLAG_BEHIND_NAT


def _evict_bindings(update: BindingUpdate, registration: ParsedRegister) -> None:
    """Remove the oldest bindings of an AoR that has too many, or reject the REGISTER with 503.

    Bindings that this REGISTER has added or refreshed are never removed. Bindings with the same
    Call-ID as the REGISTER belong to the same phone (RFC 3261 §10.2) and are removed first. Other
    phones' bindings are removed only if the rule `replaces_binding_at_max_contacts` allows it.
    """
    rules = registration.registrar_rules
    excess = len(update.bindings) - rules.max_contacts
    bindings: list[Binding] = []
    other_bindings: list[Binding] = []
    for binding in update.bindings:
        if not update.is_binding_updated(binding):
            (bindings if binding.call_id == registration.call_id else other_bindings).append(binding)
    bindings.sort(key=_age_sort_key)
    other_bindings.sort(key=_age_sort_key)
    evictable = bindings + other_bindings if rules.replaces_binding_at_max_contacts else bindings
    if excess > len(evictable):
        raise RequestRejected("Too Many Contacts", 503, rules.retry_after)
    for binding in evictable[:excess]:
        _remove_binding(update, binding)


def _age_sort_key(binding: Binding) -> tuple[int, int]:
    return binding.modified_at, binding.replication_version

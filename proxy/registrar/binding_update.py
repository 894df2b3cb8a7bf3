"""Atomic computation of an AoR's bindings after a REGISTER (RFC 3261 §10.3, steps 6 and 7)."""

from __future__ import annotations

from proxy.constants import SIP_PORT
from proxy.errors import BadMessage, RequestRejected
from proxy.registrar.binding import Binding
from proxy.registrar.layout import BEHIND_NAT, PUSH_TOKEN, REGISTERED_FROM, REGISTERED_SINCE
from proxy.registrar.push import find_push_binding, set_push_token
from proxy.registrar.registration import Registration, contact_reg_id, validate_contact
from proxy.registrar.tombstones import wildcard_bindings
from proxy.sip.headers import ContactValue
from proxy.sip.uri import Uri, parse_uri, uri_equal


class BindingUpdate:
    """Result of applying a REGISTER to an AoR: the new `bindings` and what has changed."""

    def __init__(self, bindings: list[Binding]) -> None:
        self.bindings = bindings
        self.changed: list[Binding] = []
        self.retransmitted = 0  # contacts that this same request has already bound (retransmission)
        self.removed = 0
        self.added = 0
        self.moved = 0  # bindings whose address has changed
        # contacts to remove that only other nodes may know
        self.unknown_removals: list[Binding] = []

    @property
    def needs_write(self) -> bool:
        """True if the AoR's location record must be written.

        A retransmitted REGISTER needs no write for its removals, because their tombstones already
        exist.
        """
        return self.has_changes or (len(self.unknown_removals) > 0 and not self.retransmitted)

    @property
    def has_changes(self) -> bool:
        """True if any binding is added, changed or removed."""
        return bool(self.changed) or self.removed > 0

    @property
    def history_event_kind(self) -> int:
        """The code of the history event for this update.

        It is 1 if a contact was added, 2 if one changed its address, 3 if one was removed, and 0
        for no event.
        """
        if self.moved or (self.added and self.removed):
            return 2
        return 1 if self.added else 3 if self.removed else 0

    def is_binding_updated(self, binding: Binding) -> bool:
        """Return True if this request has already added or updated `binding`."""
        for other in self.changed:  # noqa: SIM110 - a closure cannot be compiled here
            if other is binding:
                return True
        return False


def compute_binding_update(live: list[Binding], registration: Registration) -> BindingUpdate:
    """Apply a REGISTER to the live bindings; raise `BadMessage` if it must be rejected."""
    plan = BindingUpdate(live)
    if registration.has_wildcard_contact:
        for binding in live:
            if binding.call_id == registration.call_id and registration.cseq <= binding.cseq:
                raise _out_of_order()
        plan.removed = len(live)
        plan.bindings = []
        if registration.rules.replicated:
            plan.unknown_removals = wildcard_bindings()
        return plan
    for contact in registration.contacts:
        _apply_contact(plan, contact, registration)
    if plan.retransmitted and plan.has_changes:
        # Only some contacts are known with this CSeq, so it is out of order, not a retransmission.
        raise _out_of_order()
    if plan.added:
        _remove_old_addresses(plan, registration)
        if len(plan.bindings) > registration.rules.max_contacts:
            _evict_bindings(plan, registration)
    return plan


def _apply_contact(plan: BindingUpdate, contact: ContactValue, wanted: Registration) -> None:
    uri = validate_contact(contact)
    seconds = wanted.requested_expires(contact)
    binding = _find_binding(plan.bindings, contact, uri, wanted)
    if binding is not None and seconds == 0 and _has_moved(binding, uri, wanted):
        return
    if (
        binding is not None
        and not plan.is_binding_updated(binding)
        and _is_retransmission(binding, contact, seconds, wanted)
    ):
        plan.retransmitted += 1
        return
    if seconds == 0:
        # Removing a contact that is not bound succeeds.
        if binding is not None:
            _remove(plan, binding)
        elif wanted.rules.replicated:
            plan.unknown_removals.append(_identity_binding(contact))
        return
    if binding is None:
        binding = Binding(contact.uri)
        binding.extensions[REGISTERED_SINCE] = b"%d" % wanted.now
        plan.bindings.append(binding)
        plan.added += 1
    elif binding.received != wanted.received or binding.contact != contact.uri:
        plan.moved += 1
    if not plan.is_binding_updated(binding):
        plan.changed.append(binding)
    _update_binding(binding, contact, wanted)


def _identity_binding(contact: ContactValue) -> Binding:
    """Return a binding with only the fields that identify a contact, for its tombstone."""
    binding = Binding(contact.uri)
    binding.instance = contact.instance
    binding.reg_id = contact_reg_id(contact)
    return binding


def _remove(plan: BindingUpdate, binding: Binding) -> None:
    plan.bindings = [other for other in plan.bindings if other is not binding]
    plan.changed = [other for other in plan.changed if other is not binding]
    plan.removed += 1


def _has_moved(binding: Binding, uri: Uri, wanted: Registration) -> bool:
    """Return True if a REGISTER removes an old Contact of a flow that already has a new one.

    The binding must then be kept. A phone whose address changes binds the new contact and removes
    the old one, in one request or two. Both contacts identify the same flow.
    """
    if _is_equal(binding.contact, uri):
        return False
    if binding.call_id == wanted.call_id and binding.cseq == wanted.cseq:
        return True
    where = binding.path or binding.received or _contact_hostport(binding.contact)
    return where == (wanted.path or wanted.source.uri_target)


def _contact_hostport(contact: bytes) -> bytes:
    """Return the host and port of a contact URI."""
    try:
        uri = parse_uri(contact)
    except BadMessage:
        return contact  # added manually, without validation
    return uri.hostport if uri.port else uri.hostport + b":%d" % SIP_PORT


def _remove_old_addresses(plan: BindingUpdate, wanted: Registration) -> None:
    """Remove a phone's bindings at other addresses, matched by +sip.instance.

    Bindings with a reg-id are flows, which may coexist and are matched separately.
    """
    for new in list(plan.changed):
        if not new.instance or new.reg_id:
            continue
        for old in list(plan.bindings):
            if (
                old.reg_id == 0
                and old.instance.lower() == new.instance.lower()
                and not plan.is_binding_updated(old)
                and _contact_hostport(old.contact) != _contact_hostport(new.contact)
            ):
                if old.call_id == wanted.call_id and old.cseq >= wanted.cseq:
                    raise _out_of_order()  # a delayed request from the phone's previous address
                _remove(plan, old)


def _is_retransmission(
    binding: Binding, contact: ContactValue, seconds: int, wanted: Registration
) -> bool:
    """Return True if a REGISTER is a retransmission of the one that last updated `binding`.

    Raise `BadMessage` if its CSeq is out of order.
    """
    if binding.call_id != wanted.call_id or wanted.cseq > binding.cseq:
        return False
    if (
        wanted.cseq < binding.cseq
        or seconds == 0
        or binding.contact != contact.uri
        or wanted.now - binding.modified > wanted.rules.cseq_delay
    ):
        raise _out_of_order()
    return True


def _out_of_order() -> BadMessage:
    return BadMessage("CSeq Out of Order", 500)


def _find_binding(
    bindings: list[Binding], contact: ContactValue, uri: Uri, wanted: Registration
) -> Binding | None:
    """Return the binding that `contact` refers to, or None.

    A push client is matched by its token (RFC 8599 §5.3), then a flow by instance and reg-id (RFC
    5626 §6), then any contact by URI (RFC 3261 §10.3, step 7).
    """
    reg_id = contact_reg_id(contact)
    if wanted.push_tokens and contact.uri in wanted.push_tokens and not reg_id:
        woken = find_push_binding(bindings, contact, wanted.push_tokens[contact.uri])
        if woken is not None:
            return woken
    if reg_id:
        instance = contact.instance.lower()
        for binding in bindings:
            if binding.reg_id == reg_id and binding.instance.lower() == instance:
                return binding
    for binding in bindings:
        if reg_id and binding.reg_id:
            continue  # two flows may share one URI
        if wanted.rules.match_call_id and binding.call_id != wanted.call_id:
            continue
        if binding.contact == contact.uri or _is_equal(binding.contact, uri):
            return binding
    return None


def _is_equal(stored: bytes, uri: Uri) -> bool:
    try:
        return uri_equal(parse_uri(stored), uri)
    except BadMessage:
        return False  # added manually, without validation


def _update_binding(binding: Binding, contact: ContactValue, wanted: Registration) -> None:
    rules = wanted.rules
    binding.contact = contact.uri
    binding.call_id = wanted.call_id
    binding.cseq = wanted.cseq
    binding.received = wanted.received
    binding.socket = wanted.socket
    binding.path = wanted.path
    binding.instance = contact.instance
    binding.reg_id = contact_reg_id(contact)
    binding.user_agent = wanted.user_agent
    binding.methods = wanted.methods
    binding.q = contact.q
    binding.modified = wanted.now
    binding.expires = wanted.expiry_time(contact)
    binding.origin = rules.node
    binding.is_unresponsive = False
    binding.tag = rules.tag
    if hosts := wanted.source_hosts_to_store(contact):
        binding.extensions[REGISTERED_FROM] = hosts
    else:
        binding.extensions.pop(REGISTERED_FROM, None)
    if wanted.push_tokens or PUSH_TOKEN in binding.extensions:
        set_push_token(binding, wanted.push_tokens.get(contact.uri, b""))
    if wanted.received:
        binding.flags |= BEHIND_NAT
    else:
        binding.flags &= ~BEHIND_NAT


def _evict_bindings(plan: BindingUpdate, wanted: Registration) -> None:
    """Evict the oldest bindings that this REGISTER does not mention, or reject it with 503.

    Bindings with the same Call-ID belong to the same phone (RFC 3261 §10.2). They are evicted
    first, even if evicting other phones' bindings is not allowed.
    """
    rules = wanted.rules
    surplus = len(plan.bindings) - rules.max_contacts
    own: list[Binding] = []
    others: list[Binding] = []
    for binding in plan.bindings:
        if not plan.is_binding_updated(binding):
            (own if binding.call_id == wanted.call_id else others).append(binding)
    own.sort(key=_age_sort_key)
    others.sort(key=_age_sort_key)
    old = own + others if rules.replace_when_full else own
    if surplus > len(old):
        raise RequestRejected("Too Many Contacts", 503, rules.retry_after)
    for binding in old[:surplus]:
        _remove(plan, binding)


def _age_sort_key(binding: Binding) -> tuple[int, int]:
    return binding.modified, binding.version

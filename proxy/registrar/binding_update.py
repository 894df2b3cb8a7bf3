"""Atomic computation of an AoR's bindings after a REGISTER (RFC 3261 §10.3, steps 6 and 7)."""

from __future__ import annotations

from proxy.constants import SIP_PORT
from proxy.errors import BadMessage, Refused
from proxy.registrar.binding import Binding
from proxy.registrar.layout import BEHIND_NAT, PUSH, REGISTERED_FROM, SINCE
from proxy.registrar.push import find_phone, keep_token
from proxy.registrar.registration import Registration, check_contact, reg_id_of
from proxy.registrar.tombstones import all_of_them
from proxy.sip.headers import ContactValue
from proxy.sip.uri import Uri, parse_uri, uri_equal


class Plan:
    """Result of applying a REGISTER to an AoR: the new `bindings` and what has changed."""

    def __init__(self, bindings: list[Binding]) -> None:
        self.bindings = bindings
        self.changed: list[Binding] = []
        self.repeats = 0  # contacts that this same request has already bound (retransmission)
        self.removed = 0
        self.added = 0
        self.moved = 0  # bindings whose address has changed
        self.missed: list[Binding] = []  # contacts to remove that only other nodes may know

    @property
    def written(self) -> bool:
        """True if the record must be written. A retransmission's tombstones already exist."""
        return self.changes or (len(self.missed) > 0 and not self.repeats)

    @property
    def changes(self) -> bool:
        """True if any binding is added, changed or removed."""
        return bool(self.changed) or self.removed > 0

    @property
    def news(self) -> int:
        """The kind of history event: 0 none, 1 added, 2 moved, 3 removed."""
        if self.moved or (self.added and self.removed):
            return 2
        return 1 if self.added else 3 if self.removed else 0

    def touched(self, binding: Binding) -> bool:
        """Return True if this request has already added or updated `binding`."""
        for other in self.changed:  # noqa: SIM110 - a closure cannot be compiled here
            if other is binding:
                return True
        return False


def make_plan(live: list[Binding], wanted: Registration) -> Plan:
    """Apply a REGISTER to the live bindings; raise `BadMessage` if it must be rejected."""
    plan = Plan(live)
    if wanted.star:
        for binding in live:
            if binding.call_id == wanted.call_id and wanted.cseq <= binding.cseq:
                raise _out_of_order()
        plan.removed = len(live)
        plan.bindings = []
        if wanted.rules.replicated:
            plan.missed = all_of_them()
        return plan
    for contact in wanted.contacts:
        _apply(plan, contact, wanted)
    if plan.repeats and plan.changes:
        # Only some contacts are known with this CSeq, so it is out of order, not a retransmission.
        raise _out_of_order()
    if plan.added:
        _leave_old_places(plan, wanted)
        if len(plan.bindings) > wanted.rules.max_contacts:
            _make_room(plan, wanted)
    return plan


def _apply(plan: Plan, contact: ContactValue, wanted: Registration) -> None:
    uri = check_contact(contact)
    seconds = wanted.wish(contact)
    binding = _matching(plan.bindings, contact, uri, wanted)
    if binding is not None and seconds == 0 and _has_moved(binding, uri, wanted):
        return
    if (
        binding is not None
        and not plan.touched(binding)
        and _is_repeat(binding, contact, seconds, wanted)
    ):
        plan.repeats += 1
        return
    if seconds == 0:
        # Removing a contact that is not bound succeeds.
        if binding is not None:
            _remove(plan, binding)
        elif wanted.rules.replicated:
            plan.missed.append(_named(contact))
        return
    if binding is None:
        binding = Binding(contact.uri)
        binding.later[SINCE] = b"%d" % wanted.now
        plan.bindings.append(binding)
        plan.added += 1
    elif binding.received != wanted.received or binding.contact != contact.uri:
        plan.moved += 1
    if not plan.touched(binding):
        plan.changed.append(binding)
    _fill(binding, contact, wanted)


def _named(contact: ContactValue) -> Binding:
    """Return a binding with only the fields that identify a contact, for its tombstone."""
    binding = Binding(contact.uri)
    binding.instance = contact.instance
    binding.reg_id = reg_id_of(contact)
    return binding


def _remove(plan: Plan, binding: Binding) -> None:
    plan.bindings = [other for other in plan.bindings if other is not binding]
    plan.changed = [other for other in plan.changed if other is not binding]
    plan.removed += 1


def _has_moved(binding: Binding, uri: Uri, wanted: Registration) -> bool:
    """Return True if a flow that is being removed by its old contact has a new contact now.

    A phone whose address changes binds the new contact and removes the old one, in one request or
    two. Both contacts identify the same flow.
    """
    if _is_equal(binding.contact, uri):
        return False
    if binding.call_id == wanted.call_id and binding.cseq == wanted.cseq:
        return True
    where = binding.path or binding.received or _place_of(binding.contact)
    return where == (wanted.path or wanted.source.reach)


def _place_of(contact: bytes) -> bytes:
    """Return the host and port of a contact URI."""
    try:
        uri = parse_uri(contact)
    except BadMessage:
        return contact  # added manually, without validation
    return uri.hostport if uri.port else uri.hostport + b":%d" % SIP_PORT


def _leave_old_places(plan: Plan, wanted: Registration) -> None:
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
                and not plan.touched(old)
                and _place_of(old.contact) != _place_of(new.contact)
            ):
                if old.call_id == wanted.call_id and old.cseq >= wanted.cseq:
                    raise _out_of_order()  # a delayed request from the phone's previous address
                _remove(plan, old)


def _is_repeat(binding: Binding, contact: ContactValue, seconds: int, wanted: Registration) -> bool:
    """Return True if this REGISTER already created the binding, as a retransmission has.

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


def _matching(
    bindings: list[Binding], contact: ContactValue, uri: Uri, wanted: Registration
) -> Binding | None:
    """Return the binding that `contact` refers to, or None.

    A push client is matched by its token (RFC 8599 §5.3), then a flow by instance and reg-id (RFC
    5626 §6), then any contact by URI (RFC 3261 §10.3, step 7).
    """
    reg_id = reg_id_of(contact)
    if wanted.pushes and contact.uri in wanted.pushes and not reg_id:
        woken = find_phone(bindings, contact, wanted.pushes[contact.uri])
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


def _fill(binding: Binding, contact: ContactValue, wanted: Registration) -> None:
    rules = wanted.rules
    binding.contact = contact.uri
    binding.call_id = wanted.call_id
    binding.cseq = wanted.cseq
    binding.received = wanted.received
    binding.socket = wanted.socket
    binding.path = wanted.path
    binding.instance = contact.instance
    binding.reg_id = reg_id_of(contact)
    binding.user_agent = wanted.user_agent
    binding.methods = wanted.methods
    binding.q = contact.q
    binding.modified = wanted.now
    binding.expires = wanted.until(contact)
    binding.origin = rules.node
    binding.silent = False
    binding.tag = rules.tag
    if hosts := wanted.registered_from(contact):
        binding.later[REGISTERED_FROM] = hosts
    else:
        binding.later.pop(REGISTERED_FROM, None)
    if wanted.pushes or PUSH in binding.later:
        keep_token(binding, wanted.pushes.get(contact.uri, b""))
    if wanted.received:
        binding.flags |= BEHIND_NAT
    else:
        binding.flags &= ~BEHIND_NAT


def _make_room(plan: Plan, wanted: Registration) -> None:
    """Evict the oldest bindings that this REGISTER does not mention, or reject it with 503.

    Bindings with the same Call-ID belong to the same phone (RFC 3261 §10.2). They are evicted
    first, even if evicting other phones' bindings is not allowed.
    """
    rules = wanted.rules
    surplus = len(plan.bindings) - rules.max_contacts
    own: list[Binding] = []
    others: list[Binding] = []
    for binding in plan.bindings:
        if not plan.touched(binding):
            (own if binding.call_id == wanted.call_id else others).append(binding)
    own.sort(key=_age)
    others.sort(key=_age)
    old = own + others if rules.replace_when_full else own
    if surplus > len(old):
        raise Refused("Too Many Contacts", 503, rules.retry_after)
    for binding in old[:surplus]:
        _remove(plan, binding)


def _age(binding: Binding) -> tuple[int, int]:
    return binding.modified, binding.version

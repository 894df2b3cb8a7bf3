"""The bindings a REGISTER leads to, all of them or none (RFC 3261 §10.3-6 and -7)."""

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
    """The outcome for one AoR: `bindings` to store, unless nothing is to be `written`."""

    def __init__(self, bindings: list[Binding]) -> None:
        self.bindings = bindings
        self.changed: list[Binding] = []
        self.repeats = 0  # contacts this very request has bound before
        self.removed = 0
        self.added = 0
        self.moved = 0  # bindings that are reached elsewhere now
        self.missed: list[Binding] = []  # to be removed, and perhaps only known elsewhere

    @property
    def written(self) -> bool:
        """Whether the record changes. A repeated request has written its tombstones already."""
        return self.changes or (len(self.missed) > 0 and not self.repeats)

    @property
    def changes(self) -> bool:
        """Whether a binding does."""
        return bool(self.changed) or self.removed > 0

    @property
    def news(self) -> int:
        """What somebody wants to know who asks for a phone's past (Registrar.witness)."""
        if self.moved or (self.added and self.removed):
            return 2
        return 1 if self.added else 3 if self.removed else 0

    def touched(self, binding: Binding) -> bool:
        """Whether this request has already set `binding`."""
        for other in self.changed:  # noqa: SIM110 - a closure cannot be compiled here
            if other is binding:
                return True
        return False


def make_plan(live: list[Binding], wanted: Registration) -> Plan:
    """Apply `wanted` to the live bindings; BadMessage when none of it may happen."""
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
        # Part of it is known under this CSeq and part is not: no retransmission, so out of order.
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
        # To remove what is not there is to have removed it.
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
    """A binding that says which one is meant."""
    binding = Binding(contact.uri)
    binding.instance = contact.instance
    binding.reg_id = reg_id_of(contact)
    return binding


def _remove(plan: Plan, binding: Binding) -> None:
    plan.bindings = [other for other in plan.bindings if other is not binding]
    plan.changed = [other for other in plan.changed if other is not binding]
    plan.removed += 1


def _has_moved(binding: Binding, uri: Uri, wanted: Registration) -> bool:
    """Whether a flow that is to be removed by its old contact has a new one by now.

    A phone whose address changes binds the new contact and removes the old one, in one request or
    in two. Both contacts name the one flow.
    """
    if _is_equal(binding.contact, uri):
        return False
    if binding.call_id == wanted.call_id and binding.cseq == wanted.cseq:
        return True
    where = binding.path or binding.received or _place_of(binding.contact)
    return where == (wanted.path or wanted.source.reach)


def _place_of(contact: bytes) -> bytes:
    """The host and port that a contact names."""
    try:
        uri = parse_uri(contact)
    except BadMessage:
        return contact  # put in by hand, past our checks
    return uri.hostport if uri.port else uri.hostport + b":%d" % SIP_PORT


def _leave_old_places(plan: Plan, wanted: Registration) -> None:
    """Drop the contacts that a phone had elsewhere: +sip.instance tells that it is the same one.

    With a reg-id it may be at several places at once; those are flows, and matched as such.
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
                    raise _out_of_order()  # sent from where the phone was before
                _remove(plan, old)


def _is_repeat(binding: Binding, contact: ContactValue, seconds: int, wanted: Registration) -> bool:
    """Whether `wanted` made this binding already; BadMessage when it comes out of order."""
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
    """The binding `contact` speaks of: its flow (RFC 5626 §6), else an equal URI (§10.3-7).

    A phone that is woken is known by its token, wherever it is (RFC 8599 §5.3).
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
        return False  # put in by hand, past our checks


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
    """Drop the oldest bindings this request does not speak of, or refuse it.

    Those of the same phone go first, also where others may not: by its Call-ID (§10.2) it is known
    that gives no instance.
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

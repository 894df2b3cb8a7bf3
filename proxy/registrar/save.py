"""REGISTER: RFC 3261 §10.3 against the location table, all of it or nothing of it."""

from __future__ import annotations

from collections.abc import Callable

import cython

from proxy.errors import BadMessage, LockTimeout, Refused, ShmError
from proxy.registrar.binding import Binding, Faults, decode, encode
from proxy.registrar.binding_update import make_plan
from proxy.registrar.commit import commit_record
from proxy.registrar.edit import Editor
from proxy.registrar.layout import (
    AT_CSEQ,
    AT_REG_ID,
    CALL_ID,
    INSTANCE,
    PATH,
    RECEIVED,
    SOCKET,
    TAG,
    USER_AGENT,
)
from proxy.registrar.lookup import Target, lookup, registered_from
from proxy.registrar.record import (
    binding_count,
    contact_lines,
    due_at,
    find_contact,
    highest_version,
    is_live,
    patched,
    same_string,
    units_of,
)
from proxy.registrar.registration import Registration, read_registration, reg_id_of
from proxy.registrar.rules import RegistrarRules
from proxy.registrar.tombstone_collection import is_crowded
from proxy.registrar.tombstones import buried, tombstones_of
from proxy.shm.table import Table
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.uri import Uri
from proxy.versions.hlc import HybridClock

if not cython.compiled:
    from proxy.registrar.fast_refresh_pure import UsualRefresh
    from proxy.shm.words import get_u32

ATTEMPTS = 8  # commits lost in a row to other processes before the phone is told to come back


@cython.freelist(16)
@cython.cclass
class RegisterResult:
    """The answer to a REGISTER: what the caller puts on the wire, and what it did."""

    status: int
    reason: bytes
    headers: bytes  # whole lines
    aor: bytes
    changed: bool  # a new record was committed

    def __repr__(self) -> str:
        return f"<RegisterResult {self.status} {self.reason!r} {self.headers!r}>"


def make_result(status: int, reason: bytes, headers: bytes, aor: bytes) -> RegisterResult:
    """An answer that tells of no change."""
    result = RegisterResult.__new__(RegisterResult)
    result.status = status
    result.reason = reason
    result.headers = headers
    result.aor = aor
    result.changed = False
    return result


@cython.cclass
class Registrar:
    """Registers phones in a table, by rules that a reload replaces."""

    def __init__(
        self,
        table: Table,
        rules: RegistrarRules,
        clock: HybridClock,
        faults: Faults,
        witness: Callable[[int, Registration], None] | None = None,
    ) -> None:
        self.table = table
        self.rules = rules
        self.clock = clock
        self.faults = faults
        self.usual = UsualRefresh()
        # hears of a phone that is new (1), has moved (2) or has left (3), before that is so
        self.witness = witness

    def save(
        self, request: Message, source: Address, listener: bytes, now_ms: int
    ) -> RegisterResult:
        """Register, refresh, remove or list bindings as asked; never raises for its sake.

        The status is 0 while somebody holds the record's lock: whoever asks again, as
        phones do after half a second, finds it free.
        """
        table, rules, faults, usual = self.table, self.rules, self.faults, self.usual
        now = now_ms // 1_000
        aor = b""
        try:
            headers = usual.refreshed(
                table, request, source, listener, now, now_ms, rules, self.clock
            )
            if headers is not None:
                refreshed = make_result(200, b"OK", headers, usual.aor)
                refreshed.changed = True
                return refreshed
            if usual.conflicts:
                faults.conflicts += usual.conflicts
                usual.conflicts = 0
            wanted = read_registration(request, source, listener, now, now_ms, rules)
            aor = wanted.aor
            if wanted.former and table.read(wanted.former) is not None:
                Editor(table, rules, self.clock).move(wanted.former, aor, now, now_ms)
            for _ in range(ATTEMPTS):
                result = self.attempt(wanted)
                if result is not None:
                    return result
                faults.conflicts += 1
        except Refused as error:
            return make_result(error.status, error.reason.encode(), error.headers, aor)
        except BadMessage as error:
            return make_result(error.status, error.reason.encode(), b"", aor)
        except LockTimeout:
            faults.lock_timeouts += 1
            return make_result(0, b"", b"", aor)
        except ShmError:
            faults.full += 1
        return make_result(503, b"Service Unavailable", rules.retry_after, aor)

    def phones_of(self, uri: Uri, method: str, now: int) -> list[Target]:
        """The live contacts of whoever is called by `uri`, by whatever name of ours he registered.

        Those that take `method` ("" = any), the most wanted first.
        """
        domains = self.rules.domains
        targets = lookup(self.table, domains.aor(uri), method, now, self.faults)
        if not targets:
            for key in domains.elsewhere(uri):
                targets = lookup(self.table, key, method, now, self.faults)
                if targets:
                    break
        return targets

    def attempt(self, wanted: Registration) -> RegisterResult | None:
        """One snapshot, one plan, one commit; None when another process committed in between."""
        payload, stamp = self.table.snapshot(wanted.aor)
        count = 0
        if payload is not None:
            count = binding_count(payload)
            if count < 0:
                self.faults.corrupt += 1
                count = 0
        single = len(wanted.contacts) == 1 and not wanted.star and not wanted.pushes
        if payload is not None and count and single:
            at = _plain_refresh(payload, count, wanted)
            if at:
                return self.refresh(wanted, payload, count, stamp, at)
        if not wanted.contacts:
            return _answer(wanted, payload, count)
        return self.replace(wanted, payload, count, stamp)

    def refresh(
        self, wanted: Registration, payload: bytes, count: int, stamp: int, at: int
    ) -> RegisterResult | None:
        """Prolong the binding at `at`."""
        contact = wanted.contacts[0]
        record = patched(
            payload,
            at,
            self.clock.tick(wanted.now_ms, highest_version(payload, count)),
            wanted.until(contact),
            wanted.cseq,
            wanted.now,
            wanted.methods,
            contact.q,
            wanted.rules.node,
        )
        due, units = due_at(record, count), units_of(record, count)
        if not self.table.commit(wanted.aor, stamp, record, due, units):
            return None
        result = _answer(wanted, record, count)
        result.changed = True
        return result

    def replace(
        self, wanted: Registration, payload: bytes | None, count: int, stamp: int
    ) -> RegisterResult | None:
        """The general case: decode, apply all of the request, encode."""
        stored = decode(payload) if count and payload is not None else []
        live = [binding for binding in stored if binding.is_live(wanted.now)]
        rules = wanted.rules
        # The plan changes the bindings themselves, so the names they had are taken before.
        each_leaves_one = rules.replicated and not wanted.star
        gone = tombstones_of(live, wanted.now, rules.node) if each_leaves_one else []
        plan = make_plan(live, wanted)
        if not plan.written:
            return _answer(wanted, payload, count)
        if payload is None and not plan.changes and is_crowded(self.table):
            return _answer(
                wanted, None, 0
            )  # what only other nodes may have is not worth a slot now
        version = self.clock.tick(wanted.now_ms, _floor(stored))
        for binding in plan.changed:
            binding.version = version
        kept = plan.bindings
        if rules.replicated:
            gone += tombstones_of(plan.missed, wanted.now, rules.node)
            kept = buried(kept, stored, gone, version)
        record = encode(kept) if kept else None
        witness = self.witness if plan.news else None
        has_room = payload is not None or self.table.count < self.table.capacity
        if witness is not None and has_room:
            witness(plan.news, wanted)  # first: a phone whose worker is killed here asks again
        if not commit_record(self.table, wanted.aor, stamp, record):
            return None
        if witness is not None and not has_room:
            witness(plan.news, wanted)  # a full table takes one more after a writer's death
        result = _answer(wanted, record, len(kept))
        result.changed = True
        return result


def _plain_refresh(payload: bytes, count: int, wanted: Registration) -> int:
    """Where the binding is that the request merely prolongs; 0 when it does anything else."""
    contact = wanted.contacts[0]
    at = find_contact(payload, count, contact.uri)
    if (
        at > 0
        and wanted.wish(contact) > 0
        and is_live(payload, at, wanted.now)
        and wanted.cseq > get_u32(payload, at + AT_CSEQ)
        and same_string(payload, at, CALL_ID, wanted.call_id)
        and same_string(payload, at, RECEIVED, wanted.received)
        and same_string(payload, at, SOCKET, wanted.socket)
        and same_string(payload, at, PATH, wanted.path)
        and same_string(payload, at, INSTANCE, contact.instance)
        and get_u32(payload, at + AT_REG_ID) == reg_id_of(contact)
        and same_string(payload, at, USER_AGENT, wanted.user_agent)
        and same_string(payload, at, TAG, wanted.rules.tag)
        and registered_from(payload, at) == wanted.registered_from(contact)
    ):
        return at
    return 0


def _floor(stored: list[Binding]) -> int:
    return max([binding.version for binding in stored], default=0)


def _answer(wanted: Registration, record: bytes | None, count: int) -> RegisterResult:
    """The 200: every live binding, and the Path when the phone understands one."""
    headers = b""
    if record is not None and count:
        headers = contact_lines(record, count, wanted.now)
    if wanted.path and wanted.supports_path and wanted.rules.echoes_path:
        headers += b"Path: " + wanted.path + b"\r\nSupported: path\r\n"
    if wanted.features:
        headers += wanted.features
    return make_result(200, b"OK", headers, wanted.aor)

"""Location table changes that are not caused by a REGISTER, such as `ul_add` and `ul_rm`."""

from __future__ import annotations

from collections.abc import Callable

from proxy.errors import CorruptRecord, LockTimeout
from proxy.registrar.binding import Binding, decode_bindings
from proxy.registrar.commit import commit_bindings
from proxy.registrar.layout import PUSH_TOKEN_FIELD, TOMBSTONE_FLAG
from proxy.registrar.push import set_push_token
from proxy.registrar.rules import RegistrarRules
from proxy.registrar.tombstones import (
    binding_key,
    combine_bindings_and_tombstones,
    make_binding_tombstones,
    make_bindings_for_wildcard_contact,
)
from proxy.shm.table import SharedHashTable
from proxy.versions.hlc import HybridClock

MAX_COMMIT_ATTEMPTS = 64  # high, so that an operator's command wins against a busy phone
_MAX_FILL_FOR_PRECAUTIONS = 0.85  # of the capacity; the warning about a full table starts at 0.9


class LocationEditor:
    """Adds, changes and removes bindings in this node's location table outside REGISTER."""

    def __init__(self, table: SharedHashTable, registrar_rules: RegistrarRules, clock: HybridClock) -> None:
        self.table = table
        self.registrar_rules = registrar_rules
        self.clock = clock

    def add_binding(self, aor: bytes, binding: Binding, now: int, now_ms: int) -> None:
        """Add a binding to an AoR, replacing any binding with the same contact."""
        for _ in range(MAX_COMMIT_ATTEMPTS):
            stored, cas_token = self._read_bindings(aor)
            live = [old for old in stored if old.is_live(now)]
            bindings = [old for old in live if old.contact != binding.contact]
            binding.replication_version = self._next_version(stored, now_ms)
            binding.modified_at = now
            replaced = [old for old in live if old.contact == binding.contact]
            if self._commit(aor, cas_token, stored, [*bindings, binding], replaced, binding.replication_version):
                return
        raise LockTimeout(f"the record of {aor!r} is changing too fast to add a binding")

    def remove_contact(
        self, aor: bytes, contact: bytes, now: int, now_ms: int, source_address: bytes | None = None
    ) -> bool:
        """Remove an AoR's bindings with this contact; return False if there is none.

        If `source_address` is given, remove only the binding with that source address.
        """
        return self._remove(aor, lambda binding: _matches_contact(binding, contact, source_address), now, now_ms)

    def remove_bindings(self, aor: bytes, is_selected: Callable[[Binding], bool], now_ms: int) -> bool:
        """Remove the selected bindings of an AoR; return False if there is none."""
        return self._remove(aor, is_selected, now_ms // 1_000, now_ms)

    def _remove(self, aor: bytes, is_selected: Callable[[Binding], bool], now: int, now_ms: int) -> bool:
        for _ in range(MAX_COMMIT_ATTEMPTS):
            stored, cas_token = self._read_bindings(aor)
            live = [binding for binding in stored if binding.is_live(now)]
            bindings = [binding for binding in live if is_selected(binding)]
            if not bindings:
                return False
            remaining = [binding for binding in live if not is_selected(binding)]
            if self._commit(aor, cas_token, stored, remaining, bindings, self._next_version(stored, now_ms)):
                return True
        raise LockTimeout(f"the record of {aor!r} is changing too fast to remove a binding")

    def set_contact_unresponsive(
        self, aor: bytes, contact: bytes, is_unresponsive: bool, now_ms: int, received_address: bytes | None = None
    ) -> bool:
        """Mark a registered contact as responding or not responding to NAT keepalive pings.

        If `received_address` is given, only the binding with that source address is marked. Return
        False if the AoR has no such binding.
        """
        for _ in range(MAX_COMMIT_ATTEMPTS):
            stored, cas_token = self._read_bindings(aor)
            version = self._next_version(stored, now_ms)
            is_found = False
            for binding in stored:
                if _matches_contact(binding, contact, received_address) and not binding.flags & TOMBSTONE_FLAG:
                    binding.is_unresponsive, binding.replication_version, is_found = (is_unresponsive, version, True)
            if not is_found:
                return False
            if commit_bindings(self.table, aor, cas_token, stored):
                return True
        raise LockTimeout(f"the record of {aor!r} is changing too fast to mark a binding")

    def remove_push_token(self, aor: bytes, token: bytes, now_ms: int) -> None:
        """Remove a push notification token from an AoR's bindings.

        Bindings with a token may be granted a longer expiry than others. The affected bindings are
        therefore shortened to expire at most `max_expires` seconds from now.
        """
        latest_expiry = now_ms // 1_000 + self.registrar_rules.max_expires
        for _ in range(MAX_COMMIT_ATTEMPTS):
            stored, cas_token = self._read_bindings(aor)
            bindings = [item for item in stored if item.optional_fields.get(PUSH_TOKEN_FIELD) == token]
            version = self._next_version(stored, now_ms)
            for item in bindings:
                set_push_token(item, b"")
                item.expires_at, item.replication_version = (min(item.expires_at, latest_expiry), version)
            if not bindings or commit_bindings(self.table, aor, cas_token, stored):
                return
        raise LockTimeout(f"the record of {aor!r} is changing too fast to forget a token")

    def remove_aor(self, aor: bytes, now_ms: int, may_be_incomplete: bool = False) -> bool:
        """Remove all bindings of an AoR; return False if it has none on this node.

        With `may_be_incomplete`, a tombstone is written even then, for bindings that are yet to be loaded. It must not
        take the room of a registration, as those of a deleted PBX's thousands of numbers would.
        """
        for _ in range(MAX_COMMIT_ATTEMPTS):
            stored, cas_token = self._read_bindings(aor)
            bindings = [binding for binding in stored if not binding.flags & TOMBSTONE_FLAG]
            is_found = cas_token != 0 and bool(bindings or not stored)  # a corrupt record has no bindings
            has_room = cas_token != 0 or self.table.count < self.table.capacity * _MAX_FILL_FOR_PRECAUTIONS
            if not is_found and not (may_be_incomplete and self.registrar_rules.replicated and has_room):
                return False
            version = self._next_version(stored, now_ms)
            if self._commit(aor, cas_token, stored, [], make_bindings_for_wildcard_contact(), version):
                return is_found
        raise LockTimeout(f"the record of {aor!r} is changing too fast to be removed")

    def enforce_binding_limit_after_merge(
        self, aor: bytes, max_bindings: int, merged_records: tuple[bytes, bytes], now_ms: int
    ) -> int:
        """Remove an AoR's excess bindings after a merge with a peer's record; return their number.

        Permanent and recently registered bindings are kept in preference to others. Every node
        ranks the bindings alike, so all nodes remove the same ones.

        The limit is normally `max_bindings`. If one of the two `merged_records` had more live
        bindings even before the merge, that number is the limit, because the `ul_add` command and
        an edge proxy may exceed `max_bindings`.
        """
        now = now_ms // 1_000
        for source in merged_records:
            max_bindings = max(max_bindings, sum(item.is_live(now) for item in decode_bindings(source)))
        for _ in range(MAX_COMMIT_ATTEMPTS):
            stored, cas_token = self._read_bindings(aor)
            live = [binding for binding in stored if binding.is_live(now)]
            bindings = sorted(live, key=_retention_rank, reverse=True)[max_bindings:]
            remaining = [binding for binding in live if binding not in bindings]
            if not bindings or self._commit(
                aor, cas_token, stored, remaining, bindings, self._next_version(stored, now_ms)
            ):
                return len(bindings)
        raise LockTimeout(f"the record of {aor!r} is changing too fast to remove a binding")

    def move_bindings(self, old_aor: bytes, aor: bytes, now: int, now_ms: int) -> None:
        """Move the live bindings from `old_aor` to `aor`.

        If `aor` already has a binding with the same contact, that binding is kept and the old one
        is discarded.
        """
        for binding in self._read_bindings(old_aor)[0]:
            contacts = [old.contact for old in self._read_bindings(aor)[0]]
            if binding.is_live(now) and binding.contact not in contacts:
                self.add_binding(aor, binding, now, now_ms)
        self.remove_aor(old_aor, now_ms)

    def _read_bindings(self, aor: bytes) -> tuple[list[Binding], int]:
        payload, cas_token = self.table.read_with_cas_token(aor)
        try:
            return ([] if payload is None else decode_bindings(payload)), cas_token
        except CorruptRecord:
            return [], cas_token  # a corrupt record is overwritten

    def _next_version(self, stored_bindings: list[Binding], now_ms: int) -> int:
        return self.clock.next_version(now_ms, max([old.replication_version for old in stored_bindings], default=0))

    def _commit(
        self,
        aor: bytes,
        cas_token: int,
        stored: list[Binding],
        remaining: list[Binding],
        removed: list[Binding],
        version: int,
    ) -> bool:
        if self.registrar_rules.replicated:
            now = (version >> 16) // 1_000
            remaining = combine_bindings_and_tombstones(
                remaining, stored, make_binding_tombstones(removed, now, self.registrar_rules.node), version
            )
        return commit_bindings(self.table, aor, cas_token, remaining)


def _retention_rank(binding: Binding) -> tuple[bool, int, int, int, bytes]:
    is_permanent = binding.expires_at == 0
    return (is_permanent, binding.modified_at, binding.replication_version, binding.origin_node, binding_key(binding))


def _matches_contact(binding: Binding, contact: bytes, received: bytes | None) -> bool:
    """Return True if a binding has this contact and, if given, the source address `received`.

    The contact alone may match several bindings. They can belong to different outbound flows (RFC
    5626 §6), or have different Call-IDs if `match_call_id` is enabled.
    """
    return binding.contact == contact and received in (None, binding.received)

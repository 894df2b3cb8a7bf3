"""The events of a routing policy: their names, their encoding, and a shared bit mask of those that it handles."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

import orjson

from proxy.shm.named_integers import NamedSharedIntegers, hash_name

CALL_EVENT_NAMES: Final = ("call_started", "call_ended", "call_failed")
# The events of the webhook and of `on_event`. Append only: each has a bit in the shared word.
EVENT_NAMES: Final = (
    *("registered", "moved", "unregistered", "expired", "registration_refused"),
    *CALL_EVENT_NAMES,
    *("gateway_down", "gateway_up", "banned", "node_lost", "node_back"),
    "emergency_call",
    "spending_alert",
)
POLICY_EVENT_MESSAGE_TYPE: Final = 47  # the `InternalMessage` that takes an event to a worker
# A word in the table of periodic jobs; no job can have this name. The bits of the events lie above
# the 16 bits in which a job's word names the process that runs it. The top bit keeps the word from
# being reused, because the table reuses the smallest word when it is full.
_POLICY_EVENT_MASK_KEY: Final = b"@events"
_NAME_OFFSET: Final = len(b'{"type":"')
_EVENT_MASK_SHIFT: Final = 16
_PROFILE_MASK_SHIFT: Final = 40  # leaves room for 24 events
_PROFILE_MASK_BITS: Final = 22
_EVICTION_GUARD_BIT: Final = 1 << 62


def encode_event_json(name: str, time_s: float, node: int, data_json: bytes) -> bytes:
    """Return an event as the webhook and the workers get it."""
    header = orjson.dumps({"type": name, "time": time_s, "node": node})
    return b"".join((header[:-1], b',"data":', data_json, b"}"))


def read_event_name(event_json: bytes) -> str:
    """Return the name of an encoded event, without decoding the rest."""
    return event_json[_NAME_OFFSET : event_json.index(b'"', _NAME_OFFSET)].decode()


class EventSubscriptions(NamedTuple):
    """The events for which a policy has handlers."""

    names: frozenset[str] = frozenset()
    profile_bits: int = 0  # those of the dialog profiles to which the handlers of call events are limited; 0 for none

    def may_want_profile(self, profile: str) -> bool:
        """Return False if no handler is limited to a dialog profile. Profiles may share a bit."""
        return self.profile_bits & _find_profile_bit(profile) != 0


def build_profile_marker(profile: str) -> bytes:
    """Return a text that the CDR of every call in a dialog profile contains."""
    return b"[%b," % orjson.dumps(profile)


def publish_event_subscriptions(
    shared_integers: NamedSharedIntegers, profiles_by_event: Mapping[str, Collection[str]]
) -> None:
    """Store in shared memory which events the policy handles, because the timekeeper does not load the policy.

    Each event has the dialog profile of each of its handlers, or "" for a handler that takes all calls.
    """
    bits = sum(1 << _EVENT_MASK_SHIFT + EVENT_NAMES.index(name) for name in profiles_by_event)
    profiles = {profile for name in CALL_EVENT_NAMES for profile in profiles_by_event.get(name, ())}
    if "" not in profiles:
        bits |= sum({*map(_find_profile_bit, profiles)}) << _PROFILE_MASK_SHIFT
    offset = (
        shared_integers.find_or_allocate_integer(_POLICY_EVENT_MASK_KEY)
        if bits
        else shared_integers.find_integer_offset(_POLICY_EVENT_MASK_KEY)
    )
    if offset:
        shared_integers.arena.compare_swap_u64(offset, shared_integers.arena.u64(offset), bits | _EVICTION_GUARD_BIT)


def read_event_subscriptions(shared_integers: NamedSharedIntegers) -> EventSubscriptions:
    """Return the events for which the policy has handlers."""
    offset = shared_integers.find_integer_offset(_POLICY_EVENT_MASK_KEY)
    bits = shared_integers.arena.u64(offset) & ~_EVICTION_GUARD_BIT if offset else 0
    names = frozenset(name for bit, name in enumerate(EVENT_NAMES, _EVENT_MASK_SHIFT) if bits >> bit & 1)
    return EventSubscriptions(names, bits >> _PROFILE_MASK_SHIFT)


def _find_profile_bit(profile: str) -> int:
    return 1 << hash_name(profile.encode()) % _PROFILE_MASK_BITS

"""The events of a routing policy: their names, their encoding, and a shared bit mask of those that it handles."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import orjson

from proxy.shm.named_integers import NamedSharedIntegers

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
_EVICTION_GUARD_BIT: Final = 1 << 62


def encode_event_json(name: str, time_s: float, node: int, data_json: bytes) -> bytes:
    """Return an event as the webhook and the workers get it."""
    header = orjson.dumps({"type": name, "time": time_s, "node": node})
    return b"".join((header[:-1], b',"data":', data_json, b"}"))


def read_event_name(event_json: bytes) -> str:
    """Return the name of an encoded event, without decoding the rest."""
    return event_json[_NAME_OFFSET : event_json.index(b'"', _NAME_OFFSET)].decode()


def publish_subscribed_event_names(shared_integers: NamedSharedIntegers, names: Iterable[str]) -> None:
    """Store in shared memory the names of the events for which the policy has handlers.

    The timekeeper process needs this list because it does not load the policy itself.
    """
    bits = sum(1 << _EVENT_MASK_SHIFT + EVENT_NAMES.index(name) for name in names)
    offset = (
        shared_integers.find_or_allocate_integer(_POLICY_EVENT_MASK_KEY)
        if bits
        else shared_integers.find_integer_offset(_POLICY_EVENT_MASK_KEY)
    )
    if offset:
        shared_integers.arena.compare_swap_u64(offset, shared_integers.arena.u64(offset), bits | _EVICTION_GUARD_BIT)


def read_subscribed_event_names(shared_integers: NamedSharedIntegers) -> frozenset[str]:
    """Return the names of the events for which the policy has handlers."""
    offset = shared_integers.find_integer_offset(_POLICY_EVENT_MASK_KEY)
    bits = shared_integers.arena.u64(offset) >> _EVENT_MASK_SHIFT if offset else 0
    return frozenset(name for bit, name in enumerate(EVENT_NAMES) if bits >> bit & 1)

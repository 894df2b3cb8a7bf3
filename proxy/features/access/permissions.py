"""Who may do what to whom. `PERMISSIONS` is the first table of SECURITY.md, and a test compares the two."""

from __future__ import annotations

from enum import Enum
from typing import Final, NamedTuple

from proxy.features.access.tenants import are_in_same_tenant
from proxy.registrar.domains import Domains


class Actor(NamedTuple):
    """The user for whom a request acts, or a gateway or trusted address, or nobody."""

    aor: bytes = b""  # empty unless it is a user
    is_trusted: bool = False
    is_carrier: bool = False  # or a voicemail server: it is believed, but controls no phone


NOBODY: Final = Actor()
TRUSTED: Final = Actor(is_trusted=True)
CARRIER: Final = Actor(is_trusted=True, is_carrier=True)


class Role(Enum):
    """An actor's relation to the owner of a phone, a call or a parking slot."""

    UNAUTHENTICATED = "Unauthenticated"
    OTHER_TENANT = "Another tenant"
    SAME_TENANT = "The same tenant"
    OWNER = "The owner"
    CARRIER = "Carrier or voicemail server"
    TRUSTED = "PBX or trusted address"


class Action(Enum):
    """An effect of a request beyond ringing a phone or sending it a MESSAGE."""

    AUTO_ANSWER = "Make a phone answer by itself (intercom)"
    NOTIFY = "Reboot or control a phone (NOTIFY)"
    REFER = "Make a phone place a call (REFER)"
    SUBSCRIBE = "Subscribe to the state that a phone reports itself"
    MONITOR = "Monitor a user (BLF, presence)"
    PICK_UP = "Pick up a ringing call, or retrieve a parked one"
    PARK = "Park a call in a tenant's slot"
    REPLACE = "Replace or join a call (INVITE with Replaces or Join)"
    HAND_OVER = "Hand a call over in an attended transfer"


_TENANT: Final = frozenset({Role.SAME_TENANT, Role.OWNER})
_TENANT_OR_TRUSTED: Final = _TENANT | {Role.TRUSTED}

PERMISSIONS: Final = {
    Action.AUTO_ANSWER: _TENANT_OR_TRUSTED,
    Action.NOTIFY: _TENANT_OR_TRUSTED,
    Action.REFER: _TENANT_OR_TRUSTED,
    Action.SUBSCRIBE: _TENANT_OR_TRUSTED,
    Action.MONITOR: _TENANT,
    Action.PICK_UP: _TENANT,
    Action.PARK: _TENANT_OR_TRUSTED | {Role.CARRIER, Role.UNAUTHENTICATED},  # outside callers may wait in a slot
    Action.REPLACE: _TENANT_OR_TRUSTED | {Role.CARRIER},
    Action.HAND_OVER: frozenset({Role.OWNER}),
}


def is_permitted(domains: Domains, actor: Actor, action: Action, owner: bytes) -> bool:
    """Return True if an actor may do an action to what the AoR `owner` owns.

    An empty `owner` is unknown. It may be any tenant's user, and so counts as one of another tenant if there is one.
    """
    return _find_role(domains, actor, owner) in PERMISSIONS[action]


def _find_role(domains: Domains, actor: Actor, owner: bytes) -> Role:
    if actor.is_carrier:
        return Role.CARRIER
    if not actor.aor:
        return Role.TRUSTED if actor.is_trusted else Role.UNAUTHENTICATED
    if not are_in_same_tenant(domains, actor.aor, owner):
        return Role.OTHER_TENANT
    is_owner = actor.aor.rpartition(b"@")[0] == owner.rpartition(b"@")[0]
    return Role.OWNER if is_owner else Role.SAME_TENANT

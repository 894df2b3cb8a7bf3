"""The role of each gateway set, which decides what its members may do (docs/gateways.md#roles)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, Protocol

from proxy.gateways.gateway import Gateway, GatewaySet

CARRIER: Final = "carrier"
PBX: Final = "pbx"
VOICEMAIL: Final = "voicemail"
RECORDER: Final = "recorder"
_PRECEDENCE: Final = (PBX, CARRIER, VOICEMAIL, RECORDER)  # for a gateway in several sets


class RoleSettings(Protocol):
    """The settings of a gateway set from which its role follows."""

    @property
    def role(self) -> str:
        """The role that the operator has chosen; empty if none."""

    @property
    def keep_uri(self) -> bool:
        """True if the members are registrars."""


def derive_role(set_name: str, settings: RoleSettings, recorder_sets: frozenset[str]) -> str:
    """Return a set's role, or "" if nothing shows it. `recorder_sets` are those that the policy records to."""
    if settings.role:
        return settings.role
    if set_name in recorder_sets:
        return RECORDER
    named = [role for role in (CARRIER, PBX, VOICEMAIL, RECORDER) if role in set_name.lower()]
    return named[0] if named else PBX if settings.keep_uri else ""


class GatewayRoles:
    """The roles of one worker's gateways. A set whose role nothing shows is a carrier."""

    def __init__(self, sets: Mapping[str, GatewaySet], settings: Mapping[str, RoleSettings]) -> None:
        self._settings = settings
        self._role_by_set: dict[str, str] = {}
        self._sets_by_gateway: dict[str, set[str]] = {}
        for name, gateway_set in sets.items():
            for gateway in gateway_set.members:
                self._sets_by_gateway.setdefault(gateway.name, set()).add(name.partition(":")[0])
        self.has_recorders = False
        self.voicemail_sets: frozenset[str] = frozenset()

    def assign(self, recorder_sets: frozenset[str] | None) -> None:
        """Derive the roles for a policy. None stands for one without the default checks, which trusts all gateways."""
        self._role_by_set = {
            name: PBX if recorder_sets is None else derive_role(name, settings, recorder_sets) or CARRIER
            for name, settings in self._settings.items()
        }
        self.has_recorders = RECORDER in self._role_by_set.values()
        self.voicemail_sets = frozenset(name for name, role in self._role_by_set.items() if role == VOICEMAIL)

    def get_set_role(self, name: str) -> str:
        """Return the role of a set, or of a group of a table such as `servers:1`."""
        return self._role_by_set.get(name.partition(":")[0], CARRIER)

    def find_role(self, gateways: Iterable[Gateway]) -> str:
        """Return the role with the most rights that one of `gateways` has; "" if there is no gateway."""
        roles = {self.get_set_role(name) for each in gateways for name in self._sets_by_gateway.get(each.name, ())}
        return next((role for role in _PRECEDENCE if role in roles), "")

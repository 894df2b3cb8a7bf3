"""The base of the service's parts, with the provider's settings and the names of its profiles and its table."""

from __future__ import annotations

from datetime import UTC
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

import sipherd

if TYPE_CHECKING:
    from sipherd.service.user_settings import UserSettings

PROFILE: Final = "caller"  # counts the calls to carriers by payer
EMERGENCY_PROFILE: Final = "emergency_caller"
TABLE: Final = "spent"  # the server's spending totals, and who has called an emergency number
_TELEVOTING: Final = "+49137"  # shared-cost for the library, but each call is charged like a premium one
_UK_SERVICE_NUMBERS: Final = "+4484"  # premium for the library, but ordinary businesses have them
_ORDINARY_CLASSES: Final = frozenset(("national", "mobile", "international", "toll_free", "shared_cost"))


class ServiceBase:
    """The base of the classes from which `Service` gets its steps."""

    def __init__(self, settings: sipherd.ServiceSettings) -> None:
        self.settings = settings
        self.home = settings.home
        self.zone = settings.zone or UTC
        self._exists_by_gateway_set: dict[str, bool] = {}

    def read_number(self, dialled: str, home: sipherd.Home, from_carrier: bool) -> sipherd.Number | None:
        """Return the public number or the short code that was dialled; None if it is neither."""
        return read_number(self.settings, dialled, home, from_carrier)

    def has_gateways(self, request: sipherd.Request, name: str) -> bool:
        """Return True if the configuration has the section `[gateways.NAME]`."""
        if name not in self._exists_by_gateway_set:
            try:
                request.has_free_gateway(name)
                self._exists_by_gateway_set[name] = True
            except ValueError:
                self._exists_by_gateway_set[name] = False
        return self._exists_by_gateway_set[name]


def read_number(
    provider: sipherd.ServiceSettings, dialled: str, home: sipherd.Home, from_carrier: bool
) -> sipherd.Number | None:
    """Return what `sipherd.parse_number` does, with the provider's and our corrections to the premium numbers."""
    number = sipherd.parse_number(dialled, home, from_carrier=from_carrier)
    if number is None:
        return None
    if number.digits.startswith(_TELEVOTING) or number.digits.startswith(provider.premium):
        return number._replace(classes=number.classes | {"premium"}, is_free=False)
    if number.digits.startswith(_UK_SERVICE_NUMBERS):
        return number._replace(classes=number.classes - {"premium"} | {"shared_cost"})
    return number


def is_barred(settings: UserSettings, number: sipherd.Number) -> bool:
    """Return True if one of a number's classes is barred, or is expensive and not allowed by name."""
    if not number.classes.isdisjoint(settings.barred):
        return True
    return number.is_expensive and not (number.classes - _ORDINARY_CLASSES).issubset(settings.allowed)


def build_uri(aor: str) -> str:
    """Return the SIP URI of a user's address of record."""
    name, _, domain = aor.rpartition("@")
    return f"sip:{quote(name, safe='+')}@{domain}"


async def find_colleague(request: sipherd.Request, user: sipherd.User, name: str) -> sipherd.User | None:
    """Return the user of the same tenant who has a name, an extension or a number."""
    found = await request.find_user(name, user.domain)
    return found if found is not None and found.domain == user.domain else None


def read_target(user: sipherd.User | sipherd.CalleeState, setting: str) -> str:
    """Return the number or the colleague in a setting, or "". A tenant's setting may name the user who inherits it."""
    name, _, domain = str(getattr(user.settings, setting)).partition("@")
    return name if name != user.name and domain.lower() in ("", user.domain) else ""

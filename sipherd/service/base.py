"""What all parts of the service share: the provider's settings, and the names of what `[service]` declares."""

from __future__ import annotations

from datetime import UTC
from typing import Final
from urllib.parse import quote

import sipherd

PROFILE: Final = "caller"  # counts the calls to carriers by payer
EMERGENCY_PROFILE: Final = "emergency_caller"
TABLE: Final = "spent"  # the server's spending totals, and who has called an emergency number
_TELEVOTING: Final = "+49137"  # shared-cost for the library, but each call is charged like a premium one
_UK_SERVICE_NUMBERS: Final = "+4484"  # premium for the library, but ordinary businesses have them


class ServiceBase:
    """The base of the classes from which `Service` gets its steps."""

    def __init__(self, settings: sipherd.ServiceSettings) -> None:
        self.settings = settings
        self.home = settings.home
        self.zone = settings.zone or UTC
        self._premium_prefixes = (_TELEVOTING, *settings.premium)
        self._exists_by_gateway_set: dict[str, bool] = {}

    def read_number(self, dialled: str, home: sipherd.Home, from_carrier: bool) -> sipherd.Number | None:
        """Return the public number or the short code that was dialled; None if it is neither."""
        number = sipherd.parse_number(dialled, home, from_carrier=from_carrier)
        if number is not None and number.digits.startswith(self._premium_prefixes):
            return number._replace(classes=number.classes | {"premium"}, is_free=False)
        if number is not None and number.digits.startswith(_UK_SERVICE_NUMBERS):
            return number._replace(classes=number.classes - {"premium"} | {"shared_cost"})
        return number

    def has_gateways(self, request: sipherd.Request, name: str) -> bool:
        """Return True if the configuration has the section `[gateways.NAME]`."""
        if name not in self._exists_by_gateway_set:
            try:
                request.has_free_gateway(name)
                self._exists_by_gateway_set[name] = True
            except ValueError:
                self._exists_by_gateway_set[name] = False
        return self._exists_by_gateway_set[name]


def build_uri(aor: str) -> str:
    """Return the SIP URI of a user's address of record."""
    name, _, domain = aor.rpartition("@")
    return f"sip:{quote(name, safe='+')}@{domain}"


async def find_colleague(request: sipherd.Request, user: sipherd.User, name: str) -> sipherd.User | None:
    """Return the user of the same tenant who has a name, an extension or a number."""
    found = await request.find_user(name, user.domain)
    return found if found is not None and found.domain == user.domain else None


def read_target(user: sipherd.User, setting: str) -> str:
    """Return the number or the colleague in a setting, or "". A tenant's setting may name the user who inherits it."""
    name, _, domain = str(getattr(user.settings, setting)).partition("@")
    return name if name != user.name and domain.lower() in ("", user.domain) else ""

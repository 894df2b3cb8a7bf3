"""Rules that depend on the caller's number: blocked callers, and the mobile that rings with the phones."""

from __future__ import annotations

from contextlib import suppress

import sipherd
from sipherd.service.base import ServiceBase, read_target


class Callers(ServiceBase):
    """The steps that compare the caller's number with a user's settings."""

    async def is_blocked(self, request: sipherd.Request, callee: sipherd.User) -> bool:
        """Return True if the asserted or the presented number of the caller is in the callee's `blocked_callers`."""
        return any(
            number.startswith(blocked[:-1]) if blocked.endswith("*") else number == blocked
            for number in await self._list_caller_numbers(request, callee)
            for blocked in callee.settings.blocked_callers
        )

    async def find_mobiles(self, request: sipherd.Request, users: list[sipherd.User]) -> dict[str, sipherd.Target]:
        """Return the mobiles that ring with the phones of some users of one tenant, by AoR, except the caller's."""
        owners = {number: user for user in reversed(users) if (number := read_target(user, "mobile"))}
        if not owners or request.is_parallel_forward:
            return {}
        callers = await self._list_caller_numbers(request, users[0])
        return {user.aor: request.forward_target(x, by=user) for x, user in owners.items() if x not in callers}

    async def _list_caller_numbers(self, request: sipherd.Request, callee: sipherd.User) -> list[str]:
        """Return the numbers in From and P-Asserted-Identity, as the callee would dial them."""
        uris = [request.from_uri]
        for value in request.headers.get_all("P-Asserted-Identity", split=True):
            with suppress(ValueError):
                uris.append(sipherd.NameAddr(value).uri)
        numbers = []
        for uri in uris:  # an extension is still there, because only a relay replaces it
            user = None if request.gateway or uri.user[:1] == "+" else await request.find_user(uri.user, uri.host)
            if user is not None:
                numbers.append(user.name if user.domain == callee.domain else user.number)
                continue
            for home in (self.home, self.home.of(callee.number)):  # a carrier may use either national format
                if number := sipherd.parse_number(uri.user, home, from_carrier=True):
                    numbers.append(number.e164)
        return numbers

"""Calls to carriers, within the barring and the limits of the user who pays."""

from __future__ import annotations

import sipherd
from sipherd.service.base import PROFILE, is_barred
from sipherd.service.spending import Spending


class OutgoingCalls(Spending):
    """The steps of a call that leaves through a carrier."""

    def __init__(self, settings: sipherd.ServiceSettings) -> None:
        super().__init__(settings)
        self._emergency_routes = tuple(settings.emergency_prefixes.values())

    async def call_carrier(self, request: sipherd.Request, payer: sipherd.User, number: sipherd.Number) -> None:
        """Send a call to a carrier. `payer` is the caller, or the user who forwards or transfers the call."""
        limit, is_essential = payer.settings.call_limit, number.is_essential
        if number.is_emergency or number.digits.startswith(self._emergency_routes):  # no forward may reach a centre
            request.reply(404, cause="invalid_number")
        elif not is_essential and self.is_barred(payer, number):
            request.reply(403, "Number barred", cause="barred_number")
        elif not request.join_profile(PROFILE, payer.aor, limit=limit + 1 if is_essential else limit):
            request.reply(486, "Too many calls")
        else:
            request.change_uri(user=number.digits)
            if request.to_uri.user != number.digits and not request.transferred_by:  # a forward keeps the first callee
                request.change_to(user=number.digits)
            carriers = self.select_carriers(request, payer, number)
            await request.relay_to(carriers, budget=self.find_budget(payer, number))

    def is_barred(self, payer: sipherd.User, number: sipherd.Number) -> bool:
        """Return True if one of a number's classes is barred, or is expensive and not allowed by name."""
        return is_barred(payer.settings, number)

    def select_carriers(
        self, request: sipherd.Request, payer: sipherd.User, number: sipherd.Number
    ) -> str | sipherd.Routes:
        """Return the gateways for a call, as `relay_to` takes them."""
        return "mobile" if "mobile" in number.classes and self.has_gateways(request, "mobile") else "carriers"

"""Decides who is calling and what the dialled number means."""

from __future__ import annotations

from typing import Final
from urllib.parse import quote, unquote

import sipherd
from sipherd.service.base import find_colleague
from sipherd.service.incoming import IncomingCalls
from sipherd.service.star_codes import StarCodes
from sipherd.service.trunks import is_over_call_rate, restore_plus
from sipherd.service.user_settings import UserSettings
from sipherd.service.voicemail import is_voicemail_code

PORTED_OUT: Final = "ported-out"  # the user who has those of our numbers that another provider now serves


class Service(IncomingCalls, StarCodes):
    """The telephone service. Each public method is a step that a subclass may replace."""

    user_settings: type[UserSettings] = UserSettings

    async def register(self, request: sipherd.Request) -> None:
        """Store the contact of an authenticated phone."""
        if await request.authorize():
            request.save()

    async def accept(self, request: sipherd.Request) -> None:
        """Accept a call or a message from one of our gateways or users."""
        if not request.is_for_us:
            request.reply(403)
            return
        caller = None
        if not request.gateway:
            caller = await request.authorize()  # also the user who forwards or transfers a call
            if caller is None:
                return
        self.prepare(request)
        dialled = _read_dialled(request)
        if caller and request.method == "INVITE" and request.is_emergency:
            await self.call_emergency_centre(request, caller)
        elif caller and caller.settings.calls_per_second and is_over_call_rate(request, caller, dialled, self.home):
            request.reply(503, "Too many calls per second")  # Retry-After would hold back the PBX's emergency calls
        else:
            await self.route(request, caller, dialled)

    def prepare(self, request: sipherd.Request) -> None:
        """Set up what every call needs, wherever it goes."""
        if request.method == "INVITE":
            request.create_dialog("Pp")  # ping both parties, and end the call if one is gone
            request.anchor_media()
        request.screen_caller_id()  # users present their own number, or withhold it

    async def route(self, request: sipherd.Request, caller: sipherd.User | None, dialled: str) -> None:
        """Route by what was dialled. `caller` is None if a gateway has sent the request."""
        is_call = request.method == "INVITE"
        home = self.home if caller is None else self.home.of(caller.number)
        if caller and not dialled.startswith(("+", "0")) and (callee := await find_colleague(request, caller, dialled)):
            await self._deliver(request, caller, callee, dialled, is_extension=True)
        elif is_call and dialled in self.settings.parking:
            await self.park_or_retrieve(request, caller, dialled)
        elif caller is None:
            await self._route_number(request, None, dialled, home)
        elif is_call and is_voicemail_code(dialled, home):
            await self.call_own_mailbox(request, caller)
        else:
            await self._route_from_user(request, caller, dialled, home)

    async def _route_from_user(
        self, request: sipherd.Request, caller: sipherd.User, dialled: str, home: sipherd.Home
    ) -> None:
        """Route a star code, or a number that may follow a prefix such as *67."""
        withholds, number = home.split_caller_id_prefix(dialled)
        if withholds is None and request.method == "INVITE" and dialled.startswith(("*", "#")):
            await self.run_star_code(request, caller, dialled, home)
            return
        if (caller.settings.withhold_number if withholds is None else withholds) and not request.transferred_by:
            request.headers["Privacy"] = "id"
            request.screen_caller_id()
        if caller.settings.number_format == "digits":
            number = restore_plus(number, home)
        await self._route_number(request, caller, number, home)

    async def _route_number(
        self, request: sipherd.Request, caller: sipherd.User | None, dialled: str, home: sipherd.Home
    ) -> None:
        """Route a public number, a short code, or a name that a gateway or a prefix has kept from being found."""
        number = self.read_number(dialled, home, caller is None)
        e164 = "" if number is None else number.e164
        named = None if number and number.is_valid and e164 else await request.find_user(dialled)
        if named and named.name != PORTED_OUT:
            await self._deliver(request, caller, named, dialled, is_extension=not dialled.startswith("+"))
            return
        callee = await request.find_user(e164) if e164 else None
        if number and callee and callee.name != PORTED_OUT:
            await self._deliver(request, caller, callee, number.digits, is_extension=False)
        elif number is None or request.method != "INVITE":
            request.reply(404, cause="invalid_number")
        elif caller and (callee or not number.digits.startswith(self.settings.numbers)):
            await self.call_carrier(request, caller, number)
        elif callers := self.find_emergency_callers(request, None, number.digits):  # a main number that no user has
            await self.ring_for_callback(request, None, callers)
        else:
            request.reply(404, cause="invalid_number")  # only calls of our users go to a carrier

    async def _deliver(
        self, request: sipherd.Request, caller: sipherd.User | None, callee: sipherd.User, name: str, is_extension: bool
    ) -> None:
        """Address a request to the user who has a name or a number."""
        request.set_callee(callee)
        request.change_uri(user=quote(name, safe="+"), host=callee.domain)
        if not (caller and request.is_same_domain):
            request.remove_auto_answer()  # only the callee's own tenant may switch on a speakerphone
            if caller and request.is_anonymous:  # To has the caller's domain
                request.change_to(host=callee.domain)
        is_internal = is_extension and caller is not None and caller.domain == callee.domain
        await self.call_user(request, callee, caller if is_internal else None)

    async def park_or_retrieve(self, request: sipherd.Request, caller: sipherd.User | None, slot: str) -> None:
        """Park a transferred call, or connect the caller to the call that is parked in a slot."""
        if request.is_parallel_forward:
            request.reply(404)
            return
        if caller:
            request.change_uri(host=caller.domain)  # the slots of the user's own tenant
        if request.transferred_by or not await request.unpark(slot):
            request.park(slot)


def _read_dialled(request: sipherd.Request) -> str:
    dialled = request.uri.user.partition(";")[0]
    return (unquote(dialled) if "%" in dialled else dialled).removesuffix("#")  # some adapters send the last key

"""Emergency calls, and the period in which the emergency centre's callback must ring."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import unquote

import sipherd
from sipherd.service.base import EMERGENCY_PROFILE, TABLE, ServiceBase

_CALLBACK_SECONDS: Final = 1_800
_LONGEST_CALL_SECONDS: Final = 43_200
_MAX_CALLERS_PER_NUMBER: Final = 5  # several extensions may report one fire


class EmergencyCalls(ServiceBase):
    """The steps of an emergency call. Nothing bars or limits it."""

    async def call_emergency_centre(self, request: sipherd.Request, caller: sipherd.User) -> None:
        """Send an emergency call to the centre of the caller's location."""
        home, is_urn = self.home.of(caller.number), request.uri.scheme == "urn"
        _, dialled = home.split_caller_id_prefix(unquote(request.uri.user.partition(";")[0]))
        number = (*home.emergency_numbers, "112")[0] if is_urn else "".join(filter(str.isdigit, dialled))
        prefix = self.settings.emergency_prefixes.get(caller.settings.location, "")
        request.uri = f"sip:{prefix}{home.remove_outside_line(number)}@{caller.domain}"
        request.join_profile(EMERGENCY_PROFILE, caller.aor)  # so that its end is reported
        _start_callback_period(request, caller)
        if not (self.has_gateways(request, "emergency") and (await request.relay_to("emergency")).ok):
            await request.relay_to("carriers")

    def renew_callback_period(self, server: sipherd.Server, cdr: Mapping[str, Any]) -> None:
        """Start the period again at the end of an emergency call, which may have lasted longer than that."""
        if names := server.table(TABLE).get(f"emergency call {cdr['call_id']}"):
            _note_caller(server.table(TABLE), str(names).split(" "))

    def find_emergency_callers(self, request: sipherd.Request, callee: sipherd.User | None, dialled: str) -> list[str]:
        """Return the AoRs of the users whose recent emergency call may be returned to a user or a dialled number."""
        table = request.table(TABLE)
        callers = [] if callee is None else _read_callers(table, callee.aor)
        if callee is None or dialled != callee.name:  # an extension may have presented the tenant's main number
            callers += [aor for aor in _read_callers(table, dialled) if aor not in callers]
        return callers

    def is_marked_as_callback(self, request: sipherd.Request) -> bool:
        """Return True if a carrier marks a call as an emergency (RFC 7090). Most centres mark no callbacks."""
        is_callback = request.gateway is not None and request.headers.get("Priority", "").lower() == "psap-callback"
        return is_callback or request.is_emergency


def _start_callback_period(request: sipherd.Request, caller: sipherd.User) -> None:
    names = [caller.aor] if caller.number in ("", caller.name) else [caller.aor, caller.number]
    table = request.table(TABLE)
    try:
        _note_caller(table, names)
        table.set(f"emergency call {request.call_id}", " ".join(names), seconds=_LONGEST_CALL_SECONDS)
    except (sipherd.TableError, ValueError) as error:  # the emergency call goes ahead anyway
        request.log("an emergency caller cannot be noted for the callback", "error", user=names[0], reason=str(error))


def _read_callers(table: sipherd.Table, name: str) -> list[str]:
    callers = table.get(f"emergency {name}")
    return callers.split(" ") if isinstance(callers, str) else []


def _note_caller(table: sipherd.Table, names: list[str]) -> None:
    """Store the caller's AoR, which is the first name, under each name that the centre may call back."""
    for name in names:
        callers = [*dict.fromkeys([names[0], *_read_callers(table, name)])][:_MAX_CALLERS_PER_NUMBER]
        table.set(f"emergency {name}", " ".join(callers), seconds=_CALLBACK_SECONDS)

"""Calls to a user: screening, ringing, forwarding and voicemail."""

from __future__ import annotations

from typing import Final

import sipherd
from sipherd.service.base import build_uri, read_target
from sipherd.service.callers import Callers
from sipherd.service.emergency import EmergencyCalls
from sipherd.service.groups import MAX_TARGETS, find_reason, list_members, list_phones, prefer_first, ring_members
from sipherd.service.opening_hours import is_within_hours
from sipherd.service.user_settings import UserSettings
from sipherd.service.voicemail import Voicemail

_FORWARD_BY_REASON: Final = {
    "unconditional": "forward_always",
    "time-of-day": "forward_closed",
    "user-busy": "forward_busy",
    "no-answer": "forward_no_answer",
    "unavailable": "forward_unreachable",
}
_CALLBACK_LEAD_S: Final = 15  # for which an emergency caller's phones ring before those of the number's owner


class IncomingCalls(Callers, Voicemail, EmergencyCalls):
    """The steps of a call or a message to a user."""

    async def call_user(
        self, request: sipherd.Request, callee: sipherd.User, colleague: sipherd.User | None = None
    ) -> None:
        """Ring a user, or divert the call as the user's settings say.

        `colleague` is the user who has dialled or forwarded to the callee's extension, at any hour.
        """
        settings: UserSettings = callee.settings
        is_call = request.method == "INVITE"
        callers = self.find_emergency_callers(request, callee, request.uri.user) if is_call else []
        if callers or (is_call and self.is_marked_as_callback(request)):
            await self.ring_for_callback(request, callee, callers)
        elif settings.blocked_callers and await self.is_blocked(request, callee):
            request.reply(603, cause="blocked_caller")
        elif not is_call:
            await request.relay(await request.lookup_number(number_format=settings.number_format))
        elif settings.reject_anonymous and request.is_anonymous:
            request.reply(433, cause="blocked_caller")
        elif settings.forward_always and read_target(callee, "forward_always"):
            await self.divert(request, callee, "unconditional")
        elif settings.do_not_disturb:
            await self.divert(request, callee, "do-not-disturb")
        elif colleague is None and not self.is_open(request, callee):
            await self.divert(request, callee, "time-of-day")
        elif settings.members:
            if reason := await self.ring_group(request, callee, colleague):
                await self.divert(request, callee, reason)
        elif reason := await self.ring(request, callee):
            await self.divert(request, callee, reason)

    async def ring(self, request: sipherd.Request, callee: sipherd.User) -> str:
        """Ring a user's phones and mobile. Return why none has answered (RFC 5806), or "" if nothing is left to do."""
        settings: UserSettings = callee.settings
        is_pbx = await callee.is_pbx()  # it has its own ring times and mailboxes
        has_fallback = not is_pbx and (settings.forward_unreachable or self.has_mailbox(request, callee))
        has_next_step = settings.forward_no_answer or has_fallback
        timeout = settings.ring_seconds if has_next_step or "ring_seconds" in settings.model_fields_set else None
        targets = await request.lookup_number(number_format=settings.number_format)
        if settings.mobile:
            targets = [*prefer_first(targets), *(await self.find_mobiles(request, [callee])).values()]
        result = await request.relay(targets, timeout=timeout)
        if result.ok or request.cancelled:
            return ""
        is_wrong_extension = result.response and result.status in (403, 404, 484) and request.uri.user != callee.name
        reason = find_reason(result)
        is_rejected_by_pbx = is_pbx and result.response and result.status // 100 in (4, 6)
        if is_wrong_extension or (is_rejected_by_pbx and not read_target(callee, _FORWARD_BY_REASON[reason])):
            return ""
        return "" if (await request.follow_redirect(result)).ok else reason

    async def ring_group(self, request: sipherd.Request, group: sipherd.User, colleague: sipherd.User | None) -> str:
        """Ring the members of a group who are available, except the caller. The result is as for `ring`."""
        if await group.is_suspended():
            return "unavailable"
        members = [
            member
            for member in await list_members(request, group)
            if not member.settings.do_not_disturb and (colleague is None or member.aor != colleague.aor)
        ]
        return await ring_members(request, group, members, await self.find_mobiles(request, members))

    async def ring_for_callback(
        self, request: sipherd.Request, callee: sipherd.User | None, callers: list[str]
    ) -> None:
        """Ring every phone that an emergency centre may want, whatever the settings say, and divert nothing."""
        users = [] if callee is None else await list_members(request, callee)
        if callee is not None and callers and callee.aor not in callers:  # a colleague must not answer at once
            own_phones = [phone for aor in callers for phone in request.lookup(build_uri(aor))][:MAX_TARGETS]
            if own_phones and (await request.relay(own_phones, timeout=_CALLBACK_LEAD_S, continue_on_6xx=True)).ok:
                return
            request.discard_failures()
        phones = [] if callee is None else await request.lookup_number(number_format=callee.settings.number_format)
        for aor in callers:
            phones += [] if any(aor == user.aor for user in users) else request.lookup(build_uri(aor))
        phones += await list_phones(request, users[1:])
        result = await request.relay(phones[:MAX_TARGETS], continue_on_6xx=True)
        if 300 <= result.status < 400:
            request.reply(480)

    async def divert(self, request: sipherd.Request, callee: sipherd.User, reason: str) -> None:
        """Forward a call to the number that the user has set for a reason. Voicemail takes what is left."""
        if request.is_parallel_forward:  # this user is another's `mobile`, and must not take the call from that user
            request.reply(480)
            return
        setting = _FORWARD_BY_REASON.get(reason)
        target = read_target(callee, setting) if setting else ""
        if not (target and (await request.forward(target, by=callee, reason=reason)).ok):
            await self.call_voicemail(request, callee, reason)

    def is_open(self, request: sipherd.Request, callee: sipherd.User) -> bool:
        """Return True during a user's opening hours."""
        settings: UserSettings = callee.settings
        if not settings.has_opening_hours:
            return True
        return is_within_hours(request.now(settings.time_zone or self.zone), settings.open_days, settings.open_hours)

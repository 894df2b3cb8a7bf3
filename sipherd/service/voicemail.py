"""Calls to the voicemail server, and message waiting indication (MWI, RFC 3842)."""

from __future__ import annotations

from typing import Final
from urllib.parse import quote, unquote

import sipherd
from sipherd.service.base import ServiceBase, build_uri

VOICEMAIL_CODE: Final = "*97"  # as the voicemail server gets it
_NATIONAL_VOICEMAIL_CODES: Final = {"GB": "1571", "US": "*98", "CA": "*98"}


def is_voicemail_code(dialled: str, home: sipherd.Home) -> bool:
    """Return True for a number by which users reach their own mailbox."""
    return dialled in (VOICEMAIL_CODE, _NATIONAL_VOICEMAIL_CODES.get(home.country))


class Voicemail(ServiceBase):
    """The steps that involve the gateway set `voicemail`, which is optional."""

    def has_mailbox(self, request: sipherd.Request, user: sipherd.User) -> bool:
        """Return True if callers can leave a message for a user."""
        return bool(user.settings.voicemail) and self.has_gateways(request, "voicemail")

    async def call_voicemail(self, request: sipherd.Request, callee: sipherd.User, reason: str) -> None:
        """Relay a call to voicemail, or else reject it. `reason` is that of Diversion (RFC 5806)."""
        if not self.has_mailbox(request, callee):
            request.reply(486 if reason in ("user-busy", "do-not-disturb") else 480)
            return
        request.change_uri(user=quote(callee.name, safe="+"))
        request.headers.add("Diversion", f"<{build_uri(callee.aor)}>;reason={reason};counter=1")
        await request.relay_to("voicemail")

    async def call_own_mailbox(self, request: sipherd.Request, user: sipherd.User) -> None:
        """Connect a user to the voicemail server, which plays the messages of the user in P-Asserted-Identity."""
        if request.transferred_by or not self.has_gateways(request, "voicemail"):  # a forwarded caller is not the user
            request.reply(404)
        else:
            request.screen_caller_id(user.name)  # not an alias, nor a caller whom the user's PBX forwards
            request.change_uri(user=VOICEMAIL_CODE)
            await request.relay_to("voicemail")

    async def subscribe(self, request: sipherd.Request) -> None:
        """Serve BLF, and pass a user's subscription to that user's own mailbox on to the voicemail server."""
        if not (_is_message_summary(request) and self.has_gateways(request, "voicemail")):
            if not await request.accept_subscription():
                request.reply(489)
        elif user := await request.authorize():
            if request.is_for_us and self._names_own_mailbox(request, user):
                request.screen_caller_id(user.name)
                request.change_from(user=quote(user.name, safe="+"), host=user.domain)
                request.change_uri(user=quote(user.name, safe="+"))
                request.change_to(user=quote(user.name, safe="+"), host=user.domain)
                await request.relay_to("voicemail")
            else:
                request.reply(403, "Not your mailbox")

    def _names_own_mailbox(self, request: sipherd.Request, user: sipherd.User) -> bool:
        """Return True if a SUBSCRIBE names its sender, or the voicemail number as some phones do."""
        names = unquote(request.uri.user), unquote(request.to_uri.user)
        home = self.home.of(user.number)
        return all(name == user.name or is_voicemail_code(name, home) for name in names)

    async def notify(self, request: sipherd.Request) -> None:
        """Pass the voicemail server's unsolicited MWI on to the owner of the mailbox."""
        is_expected = request.gateway and _is_message_summary(request) and self.has_gateways(request, "voicemail")
        if not (is_expected and request.find_gateway(request.source.host, gateways="voicemail")):
            request.reply(403)
        elif owner := await request.find_user(request.uri.user):
            await request.relay(request.lookup(build_uri(owner.aor)))
        else:
            request.reply(404)


def _is_message_summary(request: sipherd.Request) -> bool:
    return request.headers.get("Event", "").partition(";")[0].strip() == "message-summary"

"""Ring groups and hunt groups. A group is a user whose setting `members` names users of its tenant."""

from __future__ import annotations

from typing import Final

import sipherd
from sipherd.service.base import build_uri, find_colleague

MAX_TARGETS: Final = 60  # of one call


async def list_members(request: sipherd.Request, group: sipherd.User) -> list[sipherd.User]:
    """Return a group and its members in their order, with the members of any groups among them."""
    users: dict[str, sipherd.User] = {}
    pending = [group]
    while pending and len(users) < MAX_TARGETS:
        user = pending.pop(0)
        if user.aor in users:
            continue
        users[user.aor] = user
        members = []
        for name in user.settings.members:
            if member := await find_colleague(request, group, name):
                members.append(member)
            else:
                request.log("a group's member is no user of its tenant", "warning", group=user.aor, member=name)
        pending[:0] = members
    return [*users.values()]


async def list_phones(request: sipherd.Request, users: list[sipherd.User]) -> list[sipherd.Target]:
    """Return the registered contacts of some users."""
    phones = []
    for user in users:
        phones += prefer_first(
            await request.lookup_number(build_uri(user.aor), number_format=user.settings.number_format)
        )
    return phones[:MAX_TARGETS]


def prefer_first(phones: list[sipherd.Target]) -> list[sipherd.Target]:
    """Give a user's preferred phones the highest q value, so that they do not wait for other targets."""
    best_q = max((phone.q for phone in phones), default=1.0)
    for phone in phones:
        if phone.q == best_q:
            phone.q = 1.0
    return phones


async def ring_members(
    request: sipherd.Request, group: sipherd.User, members: list[sipherd.User], mobiles: dict[str, sipherd.Target]
) -> str:
    """Ring a group's members, all at once or in turn. Return why none has answered (RFC 5806), or "" if one has.

    A member who declines or redirects the call does so only for that member's own phones.
    """
    turns = [[member] for member in members] if group.settings.hunt else [members]
    reasons = set()
    for users in turns:
        if targets := await list_phones(request, users) + [mobiles[user.aor] for user in users if user.aor in mobiles]:
            result = await request.relay(targets, timeout=group.settings.ring_seconds, continue_on_6xx=True)
            if result.ok or request.cancelled:
                return ""
            reasons.add("no-answer" if result.rang_out else find_reason(result).replace("deflection", "user-busy"))
            request.discard_failures()
    return next((each for each in ("no-answer", "user-busy") if each in reasons), "unavailable")


def find_reason(result: sipherd.RelayResult) -> str:
    """Return why the phones of a relay have not answered (RFC 5806)."""
    if 300 <= result.status < 400:  # the phone forwards the call itself
        return "deflection"
    if result.status in (486, 600, 603):
        return "user-busy"
    return "no-answer" if result.had_ringing else "unavailable"

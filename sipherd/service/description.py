"""Says in a sentence what `IncomingCalls.call_user` would do with a call from outside, for the console."""

from __future__ import annotations

from datetime import UTC
from typing import Final
from zoneinfo import ZoneInfo

import sipherd
from sipherd.service.base import is_barred, read_number, read_target
from sipherd.service.groups import MAX_TARGETS
from sipherd.service.opening_hours import is_within_hours

_MAX_NAMED_MEMBERS: Final = 6


def describe_incoming_call(callee: sipherd.CalleeState) -> str:
    """Return what happens to a call to a user now, and why."""
    settings = callee.settings
    if callee.is_suspended:
        return f"Calls {_describe_voicemail(callee)}, because the customer is suspended."
    if read_target(callee, "forward_always"):
        cause = f"{_name_owner(callee, 'forward_always')} forwards all calls"
        return f"Calls {_describe_diversion(callee, 'forward_always')}, because {cause}."
    if settings.do_not_disturb:
        cause = f"{_name_owner(callee, 'do_not_disturb')} has switched on do not disturb"
        return f"Calls {_describe_voicemail(callee, 'get the busy tone')}, because {cause}."
    now = callee.now.astimezone(ZoneInfo(settings.time_zone) if settings.time_zone else settings.provider.zone or UTC)
    if not is_within_hours(now, settings.open_days, settings.open_hours):
        cause = f"{now:%A %H:%M} in {now.tzinfo} is outside the opening hours"
        return f"Calls from outside {_describe_diversion(callee, 'forward_closed')}, because {cause}."
    return _describe_group(callee) if settings.members else _describe_ringing(callee)


def _describe_ringing(callee: sipherd.CalleeState) -> str:
    settings, count = callee.settings, callee.phone_count
    targets = ["the PBX" if callee.is_pbx else "the phone" if count == 1 else f"{count} phones"] if count else []
    if _has_mobile(callee):
        targets.append(f"the mobile {read_target(callee, 'mobile')}")
    if not targets:
        return f"Calls {_describe_diversion(callee, 'forward_unreachable')}, because no phone is registered."
    has_fallback = not callee.is_pbx and (settings.forward_unreachable or _has_mailbox(callee))
    if not (settings.forward_no_answer or has_fallback or "ring_seconds" in settings.model_fields_set):
        return f"Calls ring {' and '.join(targets)}."
    ending = _describe_diversion(callee, "forward_no_answer")
    return f"Calls ring {' and '.join(targets)} for {settings.ring_seconds} seconds, and then {ending}."


def _describe_group(group: sipherd.CalleeState) -> str:
    names = [
        _name_member(member)
        for member in _list_members(group)
        if not member.settings.do_not_disturb and (member.phone_count or _has_mobile(member))
    ]
    if not names:
        cause = "every member of the group is offline or on do not disturb"
        return f"Calls {_describe_diversion(group, 'forward_unreachable')}, because {cause}."
    if len(names) > _MAX_NAMED_MEMBERS:
        names[_MAX_NAMED_MEMBERS - 1 :] = [f"{len(names) - _MAX_NAMED_MEMBERS + 1} more members"]
    members, duration = names[0], f"for {group.settings.ring_seconds} seconds"
    if names[1:]:
        members = f"{', '.join(names[:-1])} and {names[-1]}"
        duration = f"in turn, {duration} each" if group.settings.hunt else f"at once {duration}"
    return f"Calls ring {members} {duration}, and then {_describe_diversion(group, 'forward_no_answer')}."


def _name_member(member: sipherd.CalleeState) -> str:
    names = [member.name] if member.phone_count else []
    if _has_mobile(member):
        names.append(f"the mobile {read_target(member, 'mobile')}")
    return " with ".join(names)


def _list_members(group: sipherd.CalleeState) -> list[sipherd.CalleeState]:
    """Return a group and its members, in the order of `groups.list_members`."""
    users: dict[str, sipherd.CalleeState] = {}
    pending = [group]
    while pending and len(users) < MAX_TARGETS:
        user = pending.pop(0)
        if users.setdefault(user.name, user) is user:
            members = filter(None, map(group.find_user, user.settings.members))
            pending[:0] = [member for member in members if member.domain == group.domain]
    return [*users.values()]


def _describe_diversion(callee: sipherd.CalleeState, setting: str) -> str:
    if not (target := read_target(callee, setting)):
        return _describe_voicemail(callee)
    if obstacle := _find_obstacle(callee, target):
        return f"{_describe_voicemail(callee)} (the forward to {target} fails: {obstacle})"
    return f"are forwarded to {target}"


def _find_obstacle(callee: sipherd.CalleeState, target: str) -> str:
    """Return why a user cannot forward calls to a number or an extension, or ""."""
    if callee.find_user(target) is not None:
        return ""
    provider: sipherd.ServiceSettings = callee.settings.provider
    number = read_number(provider, target, provider.home.of(callee.number), from_carrier=False)
    if number is None or number.digits.startswith(provider.numbers):
        return "no customer has it"
    return "it is barred" if not number.is_essential and is_barred(callee.settings, number) else ""


def _has_mobile(callee: sipherd.CalleeState) -> bool:
    target = read_target(callee, "mobile")
    return bool(target) and not callee.is_suspended and not _find_obstacle(callee, target)


def _has_mailbox(callee: sipherd.CalleeState) -> bool:
    return bool(callee.settings.voicemail) and "voicemail" in callee.gateway_sets


def _describe_voicemail(callee: sipherd.CalleeState, rejection: str = "are rejected") -> str:
    return "go to voicemail" if _has_mailbox(callee) else rejection


def _name_owner(callee: sipherd.CalleeState, setting: str) -> str:
    return "the tenant" if setting in callee.inherited else "the customer"

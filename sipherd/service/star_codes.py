"""Star codes, with which users change their settings from the phone."""

from __future__ import annotations

import re
from typing import Final

import sipherd
from sipherd.service.base import find_colleague
from sipherd.service.outgoing import OutgoingCalls
from sipherd.service.user_settings import LONGEST_BARE_EXTENSION

# By setting: the code that switches it on, and the one that switches it off.
_NORTH_AMERICAN_CODES: Final = {
    "forward_always": ("*72", "*73"),
    "forward_busy": ("*90", "*91"),
    "forward_no_answer": ("*92", "*93"),
    "forward_unreachable": ("*94", "*95"),
    "do_not_disturb": ("*78", "*79"),
    "reject_anonymous": ("*77", "*87"),
}
# Elsewhere, *21 switches on and #21 off (3GPP TS 22.030). So does *21*0, for phones whose # is the send key.
_SERVICE_CODES: Final = {
    "forward_always": "21",
    "forward_busy": "67",
    "forward_no_answer": "61",
    "forward_unreachable": "62",
    "do_not_disturb": "26",
    "reject_anonymous": "77",
}
_NORTH_AMERICA: Final = "1"


def read_star_code(dialled: str, home: sipherd.Home) -> tuple[str, str | bool] | None:
    """Return the setting that a code without its final # changes, with True, False or the dialled target."""
    if home.country_code == _NORTH_AMERICA:
        patterns = {name: (rf"\{on}", r"\*?", rf"\{off}") for name, (on, off) in _NORTH_AMERICAN_CODES.items()}
    else:
        patterns = {name: (rf"\*{code}", r"\*", rf"##?{code}|\*{code}\*0") for name, code in _SERVICE_CODES.items()}
    for name, (on, separator, off) in patterns.items():
        is_forward = name.startswith("forward")
        if re.fullmatch(off, dialled):
            return name, "" if is_forward else False
        if match := re.fullmatch(f"{on}{separator}(.*)" if is_forward else on, dialled):
            return name, (match[1] or "*") if is_forward else True
    return None


class StarCodes(OutgoingCalls):
    """The step for a number that begins with * or #."""

    async def run_star_code(
        self, request: sipherd.Request, user: sipherd.User, dialled: str, home: sipherd.Home
    ) -> None:
        """Change the setting that a code stands for, and let the voicemail server confirm that."""
        change = None if request.transferred_by else read_star_code(dialled, home)  # a forwarded caller is not the user
        if change is None:
            request.reply(404, cause="invalid_number")
            return
        name, value = change
        try:
            if isinstance(value, str) and value:
                value = await self._resolve_target(request, user, value, home)
                if await self._is_barred_target(request, user, value, home):
                    request.reply(403, "Number barred")
                    return
            await user.change(**{name: value})
        except ValueError:
            request.reply(484, cause="invalid_number")
            return
        request.change_uri(user="saved")
        if not (self.has_gateways(request, "voicemail") and (await request.relay_to("voicemail")).ok):
            request.reply(603, "Setting Stored")

    async def _resolve_target(self, request: sipherd.Request, user: sipherd.User, text: str, home: sipherd.Home) -> str:
        """Return a dialled target as it is stored. Raise ValueError if no call could be forwarded to it."""
        if await find_colleague(request, user, text):
            return text if text.startswith("+") or len(text) <= LONGEST_BARE_EXTENSION else f"{text}@{user.domain}"
        number = sipherd.parse_number(text, home)
        if number is None or number.is_emergency:
            raise ValueError(text)
        return number.digits

    async def _is_barred_target(
        self, request: sipherd.Request, user: sipherd.User, target: str, home: sipherd.Home
    ) -> bool:
        """Return True if a forward to a stored target would go to a carrier, and be barred."""
        number = self.read_number(target, home, from_carrier=False)
        if number is None or number.is_essential or not self.is_barred(user, number):
            return False
        return await request.find_user(target, user.domain) is None

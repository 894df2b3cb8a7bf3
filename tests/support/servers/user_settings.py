"""A policy that reports users and their settings in its reason phrases, and a phone that asks it."""

from __future__ import annotations

from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone

POLICY = """
import pydantic
import sipherd

@sipherd.user_settings
class Service(pydantic.BaseModel):
    do_not_disturb: bool = False
    channels: pydantic.PositiveInt = 2
    pin: str = pydantic.Field("", pattern="^[0-9]*$")
    barred: list[str] = ["premium"]
    hours: tuple[int, int] = (0, 24)
    forward: dict[str, str] = {}

@sipherd.on_request("MESSAGE", "INVITE")
async def report(request):
    if request.uri.user.startswith("*"):
        if not (user := await request.authorize()):
            return
        if channels := request.uri.user[1:]:
            await user.change(channels=int(channels))
    elif not (user := await request.find_user(request.uri.user)):
        return request.reply(404)
    await request.lookup_number()
    request.reply(480, f"{user} {user.settings.model_dump_json(exclude_defaults=True)}")
"""
PASSWORD = "secret"


def ask(server, number: str, caller: str = "alice") -> str:
    """Return the status and, for a user, the AoR and settings. A number such as *5 is a star code."""
    with Phone(caller, (getattr(server, "host", "127.0.0.1"), server.port)) as phone:
        response = phone.send_request_with_digest_auth("MESSAGE", number, Credentials(caller, PASSWORD))
    return response.start_line.split(" ", 2)[2] if response.status == 480 else str(response.status)

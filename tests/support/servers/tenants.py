"""A policy that tells what it knows about a user, for tests of tenants with real nodes."""

from __future__ import annotations

from typing import Any

from tests.support.servers.user_settings import ask

POLICY = """
import pydantic
import sipherd

@sipherd.user_settings
class Service(pydantic.BaseModel):
    channels: pydantic.PositiveInt = 2

@sipherd.on_request("REGISTER")
async def register(request):
    if await request.authorize():
        request.save()

@sipherd.on_request("MESSAGE")
async def describe(request):
    if not (user := await request.find_user(request.uri.user)):
        request.reply(404)
        return
    values = user.display_name, user.number, user.tenant.name, user.tenant.suspended
    request.reply(480, "|".join(map(str, (*values, user.settings.channels, user.origin_of("channels")))))
"""


def describe(node: Any, name: str) -> str:
    """Return a user's display name, number, tenant, its suspension, and a setting with its origin; or "404"."""
    return ask(node, name)

"""Builds a `PolicyKit` for a policy that is written inline."""

from __future__ import annotations

import textwrap
from pathlib import Path
from typing import Any

from sipherd.testing import PolicyKit, Sent

BOB = "sip:bob@example.com"
BOBS_PHONE = "192.0.2.2:5060"
CARRIERS = {
    "carriers": {"order": "listed", "members": {"north": {"uri": "sip:192.0.2.50"}, "south": {"uri": "sip:192.0.2.51"}}}
}
# A typical policy.
REFERENCE_POLICY = """
BLOCKED = {"+499001234"}


@sipherd.on_request("REGISTER")
async def register(request: sipherd.Request) -> None:
    if await request.authorize():
        request.save()


@sipherd.on_request("INVITE")
async def call(request: sipherd.Request) -> None:
    user = await request.authorize()
    if user is None:
        return
    if request.uri.user in BLOCKED or "scanner" in request.headers.get("User-Agent", ""):
        request.reply(403)
    elif contacts := request.lookup():
        await request.relay(contacts, timeout=25)
    else:
        request.headers["X-Account"] = request.from_uri.user
        await request.relay_to("carriers")
"""


def write_policy(directory: Path, source: str) -> Path:
    """Write a policy; `import sipherd` is added as its first line."""
    path = directory / "routing.py"
    path.write_text("import sipherd\n" + textwrap.dedent(source).lstrip("\n"))
    return path


def invite_handler(body: str) -> str:
    """Return a policy whose INVITE handler has this body, starting at line 4."""
    indented = textwrap.indent(textwrap.dedent(body).strip("\n"), "    ")
    return f'@sipherd.on_request("INVITE")\nasync def call(request):\n{indented}\n'


def kit_for(directory: Path, *sources: str, **options: Any) -> PolicyKit:
    """Return a kit for the concatenated sources, with Bob's phone registered."""
    kit = PolicyKit(write_policy(directory, "".join(map(textwrap.dedent, sources))), **options)
    kit.register(BOB, f"sip:bob@{BOBS_PHONE}")
    return kit


def lines(sent: list[Sent]) -> list[str]:
    return [datagram.line for datagram in sent]


def logged(kit: PolicyKit, event: str = "seen") -> list[dict[str, object]]:
    """Return the policy's own fields of each log line with this event."""
    context = ("call_id", "method", "work")
    return [
        {name: value for name, value in fields.items() if name not in context}
        for _, logged_event, fields in kit.world.log.events
        if logged_event == event
    ]

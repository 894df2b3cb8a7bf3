"""A server that serves any caller and has gateways, while every other setting has its default."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import PolicyKit

NORTH, SOUTH, WEST = (f"203.0.113.{host}:5060" for host in (50, 51, 52))
POLICY: Final = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    if request.gateway:
        request.relay(request.lookup())
    else:
        await request.relay_to("carriers")
"""


def default_trunk(
    directory: Path, settings: str = "", policy: str = POLICY, gateways: tuple[str, ...] = (NORTH, SOUTH)
) -> PolicyKit:
    """Return a server whose set `carriers` tries the gateways in order. `settings` continues that set's section."""
    members = ", ".join(f'g{index} = {{ uri = "sip:{each}" }}' for index, each in enumerate(gateways))
    (directory / "policy.py").write_text(policy)
    (directory / "sipherd.toml").write_text(
        '[node]\ndomains = ["example.com"]\nprotected_mode = false\n'
        '[listen]\nudp = ["192.0.2.100"]\n[routing]\nscript = "policy.py"\n'
        f'[gateways.carriers]\norder = "listed"\nmembers = {{ {members} }}\n{settings}'
    )
    return PolicyKit(settings=directory / "sipherd.toml")


def summarize(sent: list[Sent]) -> list[tuple[str, str]]:
    """Return the method or status and the destination of each message but an ACK or a 100."""
    pairs = [(each.line.split()[0], each.to.hostport.decode()) for each in sent]
    return [pair for pair in pairs if pair[0] not in ("ACK", "100")]

"""A simulated provider with one tenant, whose policy is one handler that calls no check unless a test adds it."""

from __future__ import annotations

import textwrap
from pathlib import Path

from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import PolicyKit, credentials, is_digest_challenge

ALICE, BOB, ABROAD, PASSWORD = "+4930555100", "+4930555101", "+88213700001", "secret"
ALICES_PHONE, BOBS_PHONE, STRANGER = "192.0.2.1:5060", "192.0.2.2:5060", "203.0.113.9:5060"
CARRIER, VOICEMAIL, TRUSTED, UNLISTED = "192.0.2.50:5060", "192.0.2.20:5060", "192.0.2.60:5060", "192.0.2.70:5060"
OUTSIDER = "sip:+4940111222@elsewhere.example"


def aor(user: str) -> str:
    return f"sip:{user}@example.com"


def make_kit(directory: Path, body: str, decorator: str = "on_request()") -> PolicyKit:
    """Return a kit in which Bob is registered, and `body` handles every request."""
    script = directory / "policy.py"
    script.write_text(f"import sipherd\n@sipherd.{decorator}\nasync def route(request):\n{textwrap.indent(body, '  ')}")
    servers = {"carriers": CARRIER, "voicemail": VOICEMAIL}
    kit = PolicyKit(
        script,
        users={f"{user}@example.com": PASSWORD for user in (ALICE, BOB)},
        gateways={name: {"members": {name: {"uri": f"sip:{at}"}}} for name, at in servers.items()},
        routes={"": ["carriers"]},
        profiles=["calls"],
    )
    kit.add_address(1, TRUSTED.partition(":")[0])
    kit.register(aor(BOB), f"sip:{BOB}@{BOBS_PHONE}")
    return kit


def send_as_alice(
    kit: PolicyKit,
    uri: str,
    headers: dict[str, str] | None = None,
    *,
    method: str = "INVITE",
    password: str = PASSWORD,
    source: str = ALICES_PHONE,
    user: str = ALICE,
    to: str = "",
    body: str = "",
) -> list[Sent]:
    """Send a request, repeat it with credentials if it is challenged, and return what the last one has caused."""
    options = {"caller": aor(user), "source": source, "to": to or (aor(user) if method == "REGISTER" else uri)}
    sent = kit.request(method, uri, headers=headers, body=body, **options)
    if not is_digest_challenge(sent[-1].message):
        return sent
    name, _, value = credentials(sent[-1].message, method, uri, user, password).partition(": ")
    return kit.request(method, uri, headers={**(headers or {}), name: value}, body=body, **options)


def list_requests(sent: list[Sent]) -> list[Sent]:
    """Return the requests that the server has forwarded, without its ACKs."""
    return [each for each in sent if each.message.is_request and each.message.method != "ACK"]

"""The tutorial's provider in the policy test kit, with its users, phones and gateways."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import quote

from loadtests.nodes.tutorial import tutorial_config, tutorial_policy
from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.encoding.decoded import decode_dialog_record
from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import PolicyKit
from tests.support.streams.pki import certificate

ALICE, BOB, CAROL, OFFLINE, EVE = (f"+4930555{number}" for number in (100, 101, 102, 103, 200))
DOMAINS = {ALICE: "example.com", BOB: "example.com", CAROL: "example.com", OFFLINE: "example.com", EVE: "example.net"}
PHONES = {ALICE: "198.51.100.1", BOB: "198.51.100.2", CAROL: "198.51.100.3", EVE: "198.51.100.4"}
NORTH, SOUTH, BOX = "203.0.113.1", "203.0.113.2", "192.0.2.20"
NAMES = {NORTH: "north", SOUTH: "south", BOX: "box"} | {host: user for user, host in PHONES.items()}
STRANGER, LANDLINE, MOBILE, PREMIUM = "+498912345", "+4940123456", "+4915112345678", "+499001234567"
EMERGENCY_PREFIXES = 'emergency_prefixes = { berlin = "+4930198", hamburg = "+4940198" }'
MWI = {"Event": "message-summary", "Contact": "<sip:phone@198.51.100.1>"}


def aor(user: str) -> str:
    return f"{user}@{DOMAINS.get(user, 'example.com')}"


class Provider(PolicyKit):
    def __init__(self, directory: Path, policy: str = "", suspended=()) -> None:
        policy = policy or tutorial_policy()
        config = tutorial_config(has_service="sipherd.service" in policy)
        (directory / "sipherd.toml").write_text(config.replace("[service]\n", f"[service]\n{EMERGENCY_PREFIXES}\n"))
        (directory / "routing.py").write_text(policy)
        certificate(directory, "sip.example.com", stem="tls")
        users = {aor(user): "secret" for user in DOMAINS}
        super().__init__(settings=directory / "sipherd.toml", users=users)
        self.users.suspended.update(map(aor, suspended))
        for user, host in PHONES.items():
            self.register(f"sip:{aor(user)}", f"sip:{user}@{host}")

    def set(self, user: str, **settings: object) -> None:
        self.users.settings.setdefault(aor(user), {}).update(settings)

    def dial(self, number: str, user: str = ALICE, method: str = "INVITE", **headers: str) -> Sent:
        """Send a user's request, and return the last message that results."""
        uri = number if ":" in number else f"sip:{quote(number, safe='+*();')}@{aor(user).partition('@')[2]}"
        caller, source = f"sip:{aor(user)}", f"{PHONES[user]}:5060"
        return self.request(method, uri, caller=caller, source=source, password="secret", headers=headers)[-1]

    def call_in(self, number: str = BOB, method: str = "INVITE", source: str = NORTH, **headers: str) -> Sent:
        """Send a gateway's request, and return the last message that results."""
        caller = f"sip:{STRANGER}@carrier.example"
        headers = {"P-Asserted-Identity": f"<{caller}>", **headers}
        return self.request(
            method, f"sip:{number}@192.0.2.10", caller=caller, source=f"{source}:5060", headers=headers
        )[-1]

    def cdr(self, sent: Sent) -> dict:
        rows = self.world.worker.dialog_tracker.store.table.scan(0, 10_000)[0]
        cdrs = [build_cdr(decode_dialog_record(*row), [b"price"]) for row in rows]
        return next(cdr for cdr in cdrs if cdr["call_id"] == sent.header("Call-ID"))


def where(sent: Sent) -> str | int:
    """Return the recipient and the number of a request, or the status of a response."""
    if not sent.message.is_request:
        return sent.message.status
    name, number = NAMES[sent.to.host.decode()], re.match(r"\w+ (?:sip:)?([^@ ]*)", sent.line)[1]
    return name if name == number else f"{name} {number}"


def diversions(invite: Sent) -> list[str]:
    lines = b",".join(invite.message.named(b"Diversion")).decode()
    return [" ".join(each) for each in re.findall(r"<sip:([^@]*)@[^>]*>;reason=([\w-]+)", lines)]

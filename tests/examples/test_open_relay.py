"""No policy in the manual or in conf/ is an open relay or gives free access to a carrier."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

from loadtests.nodes.tutorial import service_for
from sipherd.testing import PolicyKit
from tests.support.policy_text import EVERY_REQUEST
from tests.support.published_policies import read_published_policies
from workers.policy.lint.analysis import ScriptAnalysis
from workers.policy.lint.open_relay import find_open_relays
from workers.policy.policy_script import load_policy

ROOT = Path(__file__).resolve().parents[2]
SENDER = "198.51.100.77:5060"
THIRD_PARTY = "203.0.113.66"
CARRIER = "192.0.2.50"
GATEWAY_SETS = {"carriers": CARRIER, "mobile": CARRIER, "pbx": "192.0.2.30"} | dict.fromkeys(
    ("voicemail", "media"), "192.0.2.20"
)
OUTSIDER = "sip:mallory@other.example"
CALLERS = (OUTSIDER, "sip:alice@example.com", "sip:anonymous@anonymous.invalid")
METHODS = ("INVITE", "BYE", "MESSAGE", "OPTIONS", "REFER", "NOTIFY", "SUBSCRIBE", "REGISTER")
THEIR_ROUTE = f"<sip:{THIRD_PARTY};lr>"
# OURS stands for the server's own address.
ROUTES = {
    "no route": "",
    "route to a third party": THEIR_ROUTE,
    "our route without signature": "<sip:OURS;lr>",
    "our route with a forged signature": "<sip:OURS;lr;did=1.2;k=0123456789abcdef>",
    "our route, then a third party": f"<sip:OURS;lr>, {THEIR_ROUTE}",
}
REQUEST_URIS = (
    f"sip:00123456789@{THIRD_PARTY}",
    f"sip:+49900123456@{CARRIER}",
    "sip:+4930123456@example.com",
    "sip:bob@example.com",
    f"sip:bob@example.com;maddr={THIRD_PARTY}",
)


POLICIES = read_published_policies()


def forwarded_abuse(script: Path) -> list[str]:
    """Send every abusive request; describe those that reached a third party or the carrier."""
    kit = PolicyKit(
        script,
        domains=["example.com"],
        users={"alice": "secret"},
        profiles=["caller", "trunk", "international"],
        gateways={name: {"members": {name: {"uri": f"sip:{host}"}}} for name, host in GATEWAY_SETS.items()},
        service=service_for(script.read_text()),
    )
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    server_address = kit.world.worker.server_identity.listeners[0].hostport.decode()
    forwarded = []
    for method, uri, caller, tag, route in itertools.product(
        METHODS, REQUEST_URIS, CALLERS, ("", ";tag=forged"), ROUTES
    ):
        if caller != OUTSIDER and method != "INVITE":
            continue
        headers = {"To": f"<{uri}>{tag}"}
        if ROUTES[route]:
            headers["Route"] = ROUTES[route].replace("OURS", server_address)
        for sent in kit.request(method, uri, caller=caller, source=SENDER, headers=headers):
            if sent.to.host.decode() in (THIRD_PARTY, CARRIER):
                forwarded.append(f"{method} {uri} from {caller}, To{tag}, {route}: {sent}")
    assert kit.count("sipherd:policy_errors") == 0, kit.log
    return forwarded


def write_policy(directory: Path, source: str) -> Path:
    (script := directory / "routing.py").write_text(source)
    return script


def warned_lines(script: Path) -> list[int]:
    return [call.lineno for call in find_open_relays(ScriptAnalysis(load_policy(script), script))]


def test_policies_of_the_manual_and_of_conf_are_found():
    assert {"routing.py", "residential.py", "policy.md-1", "service"} <= POLICIES.keys()


@pytest.mark.parametrize("name", POLICIES)
def test_abusive_requests_are_not_forwarded(name, tmp_path):
    assert forwarded_abuse(write_policy(tmp_path, POLICIES[name])) == []


def test_abusive_requests_expose_an_open_relay(tmp_path):
    source = f"{EVERY_REQUEST}    request.relay() if request.in_dialog else request.reply(404)\n"
    script = write_policy(tmp_path, source)
    assert any(f"{THIRD_PARTY}:5060 INVITE" in line for line in forwarded_abuse(script))
    assert warned_lines(script) == [4]

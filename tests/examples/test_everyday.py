"""The documented and shipped policies handle common situations without a 500."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial

import pytest

from loadtests.nodes.tutorial import read_code_blocks, service_for, tutorial_policy
from sipherd.testing import PolicyKit
from sipherd.testing.fake_worker import Sent
from tests.support.calls.transcript import EXAMPLES
from tests.support.streams.pki import certificate

DOCS = EXAMPLES.parents[1] / "docs"
BLOCK = re.compile(r"^```(?:python|toml)\n(.*?)^```", re.MULTILINE | re.DOTALL)
MANUAL = [each for each in BLOCK.findall((DOCS / "policy.md").read_text()) if "on_request" in each]
MANUAL += read_code_blocks("python", "recipes.md")[-2:]  # test_recipes.py runs the others
SCRIPTS = [EXAMPLES.parent / "routing.py", *sorted(EXAMPLES.glob("*.py"))]
POLICIES = [tutorial_policy(), *MANUAL, *(path.read_text() for path in SCRIPTS)]
NAMES = ["provider", *(f"manual-{n}" for n in range(len(MANUAL))), *(p.stem for p in SCRIPTS)]
CARRIERS = {"members": {"north": {"uri": "sip:192.0.2.50"}, "south": {"uri": "sip:192.0.2.51"}}}
GATEWAY_SET_NAME = re.compile(r'relay_to\([^)]*?"(\w+)"(?: if .* else "(\w+)")?')
ALICE, BOB = "sip:+4930555100@example.com", "sip:+4930555200@example.com"
PHONE = "sip:+4930555200@192.0.2.2:5060"
EXTERNAL_URI = "sip:+4940123456@example.com"
FORWARDED = {"Contact": "<sip:+49171123456@example.com>"}
BLF_HEADERS = {"Event": "dialog", "Accept": "application/dialog-info+xml", "Contact": "<sip:a@192.0.2.1>"}
METHODS = ("SUBSCRIBE", "MESSAGE", "OPTIONS", "NOTIFY", "PUBLISH", "REFER", "INFO")


@pytest.fixture
def provider_kit(tmp_path):
    """The configuration of docs/provider.md."""
    (tmp_path / "sipherd.toml").write_text(read_code_blocks("toml")[0])
    certificate(tmp_path, "sip.example.com", stem="tls")
    return PolicyKit(settings=tmp_path / "sipherd.toml", users={f"+4930555{n}": "secret" for n in (100, 200, 900)})


def send_as_alice(kit: PolicyKit, method: str, uri: str, **more: object) -> list[Sent]:
    """Send a request from a local user, authenticating if challenged."""
    return kit.request(method, uri, caller=ALICE, password="secret", **more)


def call(kit: PolicyKit, status: int = 0, **headers: str) -> list[Sent]:
    """Call Bob, whose phone responds with `status`, or rings until timeout if it is 0."""
    kit.register(BOB, PHONE)
    sent = send_as_alice(kit, "INVITE", BOB)
    ringing = [datagram for datagram in sent if str(datagram).startswith("192.0.2.2:5060 INVITE")]
    if not ringing:  # this example does not route to Bob's phone
        return sent
    if not status:
        kit.answer(ringing[0], 180)
        return kit.advance(200)  # past timer C, for policies that wait for it
    return kit.answer(ringing[0], status, headers=headers)


def rejected_by_carrier(kit: PolicyKit, status: int = 403) -> list[Sent]:
    sent = send_as_alice(kit, "INVITE", EXTERNAL_URI)
    return kit.answer(sent[-1], status) if sent[-1].message.is_request else sent


def subscribe_blf(kit: PolicyKit) -> list[Sent]:
    kit.register(BOB, PHONE)
    return send_as_alice(kit, "SUBSCRIBE", BOB, headers=BLF_HEADERS)


SITUATIONS: dict[str, Callable[[PolicyKit], list[Sent]]] = {
    "off": lambda kit: send_as_alice(kit, "INVITE", BOB),
    "busy": lambda kit: call(kit, 486),
    "no answer": call,
    "forwarded": lambda kit: call(kit, 302, **FORWARDED),
    "carrier rejects": rejected_by_carrier,
    "BLF subscription": subscribe_blf,
    "parking slot": lambda kit: send_as_alice(kit, "INVITE", "sip:701@example.com"),
    **{method: lambda kit, m=method: send_as_alice(kit, m, EXTERNAL_URI) for method in METHODS},
}


@pytest.mark.parametrize("policy", POLICIES, ids=NAMES)
@pytest.mark.parametrize("situation", SITUATIONS)
def test_common_situation_causes_no_500(tmp_path, policy, situation):
    script = tmp_path / "routing.py"
    script.write_text(policy)
    users = {"+4930555100": "secret", "+4930555200": "secret"}
    routes = {"": ["north", "south"]}
    sets = {name: CARRIERS for names in GATEWAY_SET_NAME.findall(policy) for name in names if name}
    sets.setdefault("carriers", CARRIERS)  # used by the routes
    sets |= dict.fromkeys(("mobile", "voicemail"), CARRIERS) if (service := service_for(policy)) else {}
    kit = PolicyKit(script, users=users, profiles=["caller", "trunk"], gateways=sets, routes=routes, service=service)
    kit.database.script("""
        CREATE TABLE routes (prefix TEXT, gateway TEXT, cost INTEGER);
        CREATE TABLE sipusers (name TEXT, secret TEXT);
    """)
    sent = SITUATIONS[situation](kit)
    assert sent
    assert not [str(datagram) for datagram in sent if datagram.message.status == 500]
    assert kit.count("sipherd:policy_errors") == 0


VOICEMAIL_INVITE = f"192.0.2.20:5060 INVITE {BOB.partition('@')[0]}@192.0.2.20"


@pytest.mark.parametrize(
    ("situation", "expected"),
    [
        ("off", VOICEMAIL_INVITE),
        ("busy", VOICEMAIL_INVITE),
        ("no answer", VOICEMAIL_INVITE),
        ("forwarded", "203.0.113.1:5060 INVITE sip:+49171123456@203.0.113.1"),
        ("a carrier is down", "203.0.113.2:5060 INVITE sip:+4940123456@203.0.113.2"),
        ("BLF subscription", "192.0.2.1:5060 200 OK"),
        ("parking slot", "192.0.2.1:5060 200 OK"),
        ("MESSAGE", "192.0.2.1:5060 404 Not Found"),
        ("OPTIONS", "192.0.2.1:5060 405 Method Not Allowed"),
    ],
)
def test_provider_guide_example_routes_calls(provider_kit, situation, expected):
    down = partial(rejected_by_carrier, status=503)
    assert expected in [str(datagram) for datagram in SITUATIONS.get(situation, down)(provider_kit)]


@pytest.mark.parametrize(("caller", "limit"), [(ALICE, 2), ("sip:+4930555900@example.com", 30)])
def test_provider_guide_gives_a_pbx_its_own_call_limit(provider_kit, caller, limit):
    provider_kit.users.settings["+4930555900"] = {"call_limit": 30}
    sent = [provider_kit.request("INVITE", EXTERNAL_URI, caller=caller, password="secret") for _ in range(limit + 1)]
    assert all(each[-1].message.is_request for each in sent[:-1])
    assert str(sent[-1][-1]).endswith("486 Too many calls")

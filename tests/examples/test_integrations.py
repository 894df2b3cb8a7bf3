"""The policies in conf/examples/integrations, each with its own configuration."""

from __future__ import annotations

import base64
import hmac
import json
import time
from pathlib import Path

import pytest

from proxy.dialog.billing.call_detail import build_cdr
from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import PolicyKit, credentials

INTEGRATIONS = Path(__file__).resolve().parents[2] / "conf" / "examples" / "integrations"
LRN = "http://127.0.0.1:8080/lrn/+12125551213"


def kit_for(example: str) -> PolicyKit:
    return PolicyKit(settings=INTEGRATIONS / f"{example}.toml", users={"alice": "secret"})


def dial(kit: PolicyKit, number: str = "+12125551213") -> Sent:
    return kit.request("INVITE", f"sip:{number}@example.com", password="secret")[-1]


class Billing(dict):
    """The responses of a billing server as prepaid.py describes it."""

    def __init__(self, kit: PolicyKit, credit: int, **faults: tuple[int, bytes]) -> None:
        self.asked, self.credit, self.faults, self.reserved = kit.web.asked, credit, faults, {}
        kit.web.answers = self

    def get(self, url: str) -> tuple[int, bytes]:
        if url.endswith("/events"):
            (event,) = json.loads(self.asked[-1][1])["events"]
            self.reserved.setdefault(event["data"]["did"], event["data"]["duration"])
            return self.faults.get("reservation", (204, b""))
        assert "/credit?account=alice%40example.com&number=%2B12125551213&did=" in url
        state = {"seconds": self.credit - sum(self.reserved.values()), "reserved": bool(self.reserved)}
        return self.faults.get("query", (200, json.dumps(state).encode()))

    def settle(self, did: str, duration: int) -> None:
        del self.reserved[did]
        self.credit -= duration


def test_prepaid_credit_is_spent_only_once():
    kit = kit_for("prepaid")
    billing = Billing(kit, 300)
    invite = dial(kit)
    answer = kit.answer(invite, 200)[-1]
    kit.follow_up(answer, "ACK")
    worker = kit.world.worker
    record = worker.dialog_tracker.get_dialog(invite.message.call_id + b"\0" + invite.message.from_tag).record()
    assert record.timeout_at - worker.wall == 300
    assert dial(kit).line == "403 One call at a time"
    assert kit.follow_up(answer, "REFER")[-1].message.status == 403
    kit.answer(kit.follow_up(answer, "BYE")[-1], 200)
    for is_settled, outcome in ((False, "402 Payment Required"), (True, "INVITE sip:+12125551213@192.0.2.50")):
        kit.request("INVITE", "sip:+12125551213@example.com", password="secret")
        if is_settled:
            billing.settle(build_cdr(record)["did"], 100)
        assert [sent.line for sent in kit.advance(1.1 if is_settled else 10.4) if sent.message.status != 100] == [
            outcome
        ]
    assert [*billing.reserved.values()] == [200]


@pytest.mark.parametrize(
    ("credit", "faults", "status"),
    [
        (-1, {}, 402),
        (9, {"query": (200, b"[]")}, 503),
        (9, {"query": (500, b'{"seconds": 9}')}, 503),
        (99_999, {"reservation": (500, b"")}, 503),
    ],
)
def test_without_reserved_credit_only_emergency_calls_go_out(credit, faults, status):
    kit = kit_for("prepaid")
    Billing(kit, credit, **faults)
    assert [dial(kit).message.status for _ in range(2)] == [status, status]
    assert dial(kit, "112").line == "INVITE sip:112@192.0.2.50"


@pytest.mark.parametrize(
    ("response", "parameters"),
    [
        ((200, b'{"rn": "+12125550000"}'), ";npdi;rn=+12125550000"),
        ((404, b""), ";npdi"),
        ((200, b'{"rn": "1@evil"}'), ""),
        ((503, b""), ""),
    ],
)
def test_routing_number_comes_only_from_the_lookup(response, parameters):
    kit = kit_for("number_portability")
    kit.web.answers[LRN] = response
    invite = dial(kit, "+12125551213;npdi;rn=+19005550000")
    assert invite.line == f"INVITE sip:+12125551213{parameters}@192.0.2.50"
    assert dial(kit, "../admin").message.status == 404


def test_ephemeral_credentials_work_for_their_user_until_they_expire(monkeypatch):
    monkeypatch.setenv("WEBRTC_SECRET", "shared")
    kit = kit_for("webrtc_credentials")
    expiry = int(time.time()) + 600

    def register(user: str, secret: bytes = b"shared") -> int:
        username, aor = f"{expiry}:alice", f"sip:{user}@example.com"
        password = base64.b64encode(hmac.digest(secret, username.encode(), "sha1")).decode()
        headers = {"Contact": "<sip:browser@192.0.2.1>"}
        sender = {"caller": aor, "to": aor, "headers": headers}
        challenge = kit.request("REGISTER", "sip:example.com", **sender)[-1].message
        line = credentials(challenge, "REGISTER", "sip:example.com", username, password)
        headers["Authorization"] = line.partition(": ")[2]
        return kit.request("REGISTER", "sip:example.com", **sender)[-1].message.status

    assert (register("alice"), register("bob")) == (200, 403)
    assert register("alice", b"guessed") in (401, 403)
    monkeypatch.setattr(time, "time", lambda: expiry + 1)
    assert register("alice") == 403

"""The caps of conf/examples/spending_caps.py hold for every way of reaching the carrier."""

from __future__ import annotations

import itertools
import time

import pytest

from proxy.sip.header_ids import CONTACT, RECORD_ROUTE
from proxy.sip.headers import parse_contacts
from sipherd.testing import PolicyKit
from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import build_via_line, credentials
from tests.support.calls.transcript import EXAMPLES

CARRIER = "192.0.2.50:5060"
BOBS_PHONE = "192.0.2.2:5060"
NATIONAL, INTERNATIONAL, PREMIUM = "+4930123456", "+12125550100", "+49900123456"
CALLS_PER_DAY = 200
PASSWORD = "secret"
serial = itertools.count(10_000)


@pytest.fixture
def kit(monkeypatch):
    noon = time.gmtime(43_200)
    monkeypatch.setattr(time, "gmtime", lambda *_: noon)  # the test may run at midnight
    kit = PolicyKit(settings=EXAMPLES / "spending_caps.toml", users=dict.fromkeys(("alice", "bob"), PASSWORD))
    kit.register("sip:bob@example.com", f"sip:bob@{BOBS_PHONE}")
    yield kit
    assert kit.count("sipherd:policy_errors") == 0, kit.log


def carrier_invites(sent: list[Sent]) -> list[Sent]:
    return [datagram for datagram in sent if str(datagram).startswith(f"{CARRIER} INVITE sip:+")]


def dial(kit: PolicyKit, number: str, user: str = "alice") -> list[Sent]:
    """Place an authenticated call to a number or a whole URI."""
    uri = number if ":" in number else f"sip:{number}@example.com"
    return kit.request("INVITE", uri, caller=f"sip:{user}@example.com", password=PASSWORD)


def connect(kit: PolicyKit, number: str, user: str) -> Sent:
    """Establish a call through the carrier; return the 200 that the caller received."""
    (invite,) = carrier_invites(dial(kit, number, user))
    (answer,) = kit.answer(invite, 200, headers={"Contact": f"<sip:leg@{CARRIER}>"})
    kit.follow_up(answer, "ACK")
    return answer


def refer(kit: PolicyKit, answer: Sent, target: str) -> list[Sent]:
    """Send bob's REFER in the dialog of `answer`, with credentials if it is challenged."""
    uri = parse_contacts(answer.message.headers(CONTACT))[0].uri.decode()
    authorization: list[str] = []
    while True:
        cseq = next(serial)
        lines = [
            f"REFER {uri} SIP/2.0",
            build_via_line(answer.to, cseq),
            *(f"Route: {route.decode()}" for route in answer.message.values(RECORD_ROUTE)[::-1]),
            *(f"{name}: {answer.header(name)}" for name in ("From", "To", "Call-ID")),
            f"CSeq: {cseq} REFER",
            f"Refer-To: <sip:{target}@example.com>",
            *authorization,
        ]
        sent = kit.receive("\n".join([*lines, "Max-Forwards: 70", "Content-Length: 0"]))
        if authorization or not sent[-1].line.startswith("407"):
            assert not [datagram for datagram in sent if datagram.line.startswith("REFER")]
            return sent + kit.advance(0.1)  # the new INVITE is sent from a timer
        authorization = [credentials(sent[-1].message, "REFER", uri, "bob", PASSWORD)]


def by_dialling(kit: PolicyKit):
    return lambda number: dial(kit, number, "bob")


def by_forwarding(kit: PolicyKit):
    """A call from the carrier rings bob's phone, which redirects it."""

    def call(number: str) -> list[Sent]:
        caller = "sip:+4989123456@carrier.example"
        *_, invite = kit.request("INVITE", "sip:bob@example.com", caller=caller, source=CARRIER)
        return kit.answer(invite, 302, headers={"Contact": f"<sip:{number}@example.com>"})

    return call


def by_transfer(kit: PolicyKit):
    """Bob transfers one of the national calls that he has established beforehand."""
    calls = [connect(kit, NATIONAL, "bob") for _ in range(4)]
    return lambda number: refer(kit, calls.pop(), number)


@pytest.fixture(params=[by_dialling, by_forwarding, by_transfer])
def call_as_bob(request, kit):
    return request.param(kit)


def test_blocked_prefix(call_as_bob):
    assert carrier_invites(call_as_bob(PREMIUM)) == []
    assert carrier_invites(call_as_bob("0900-123456")) == []
    assert len(carrier_invites(call_as_bob(NATIONAL))) == 1


def test_concurrent_international_calls(kit, call_as_bob):
    assert [len(carrier_invites(call_as_bob(INTERNATIONAL))) for _ in range(3)] == [1, 1, 0]
    assert carrier_invites(call_as_bob(NATIONAL))
    assert carrier_invites(dial(kit, INTERNATIONAL, "alice"))


def test_calls_per_day(kit, call_as_bob):
    for _ in range(CALLS_PER_DAY):
        for invite in carrier_invites(dial(kit, NATIONAL, "bob")):
            kit.answer(invite, 486)
    assert carrier_invites(call_as_bob(NATIONAL)) == []
    assert carrier_invites(dial(kit, NATIONAL, "alice"))
    assert str(dial(kit, "112", "bob")[-1]) == f"{CARRIER} INVITE sip:112@192.0.2.50"


def test_daily_limit_is_exact_and_ends_at_midnight(kit, monkeypatch):
    allowed = [len(carrier_invites(dial(kit, NATIONAL))) for _ in range(CALLS_PER_DAY + 1)]
    assert allowed == [1] * CALLS_PER_DAY + [0]
    monkeypatch.setattr(time, "gmtime", lambda *_: time.struct_time((1970, 1, 2, 0, 0, 0, 4, 2, 0)))
    assert carrier_invites(dial(kit, NATIONAL))


def test_bye_frees_an_international_call(kit):
    first, _ = (connect(kit, INTERNATIONAL, "bob") for _ in range(2))
    assert dial(kit, INTERNATIONAL, "bob")[-1].line == "403 Too many international calls"
    kit.answer(kit.follow_up(first, "BYE")[-1], 200)
    assert carrier_invites(dial(kit, INTERNATIONAL, "bob"))


def test_both_legs_of_a_transferred_call_keep_counting_after_the_transferor_left(kit):
    answer = connect(kit, INTERNATIONAL, "bob")
    (invite,) = carrier_invites(refer(kit, answer, INTERNATIONAL))
    pending = kit.answer(invite, 200)
    while pending:
        sent = pending.pop()
        if sent.message.is_request and sent.message.method != "ACK":
            pending += kit.answer(sent, 200)
    assert kit.count("sipherd:transfers") == 1
    assert dial(kit, INTERNATIONAL, "bob")[-1].line == "403 Too many international calls"


@pytest.mark.parametrize(
    "spelling",
    [
        *("0900123456", "0049900123456", "900123456", "49900123456", "+490900123456"),
        *("+49-900-123456", "+49(0)900123456", "(0900)123.456", "%2B49900123456", "0%3900123456"),
        *("%252B49900123456", "+49%20900123456", "++49900123456", "000049900123456"),
        *("010330900123456", "*31*0900123456", "+4930123456;rn=+49900123456", "+4930123456%0A"),
        *("tel:+49-900-123456", "tel:0900123456;phone-context=+49", "+49900123456;npdi"),
        *("sip:+49900123456@example.com;user=phone", "sip:+49900123456@192.0.2.50"),
        *("112;rn=+49900123456", "1120900123456"),
    ],
)
def test_no_spelling_reaches_a_blocked_number(kit, spelling):
    (response,) = [datagram for datagram in dial(kit, spelling) if not datagram.line.startswith("100")]
    assert response.line[:3] in ("403", "404"), response


@pytest.mark.parametrize(
    "spelling",
    [
        *("0012125550100", "+1-212-555-0100", "%2B12125550100"),
        "sip:+12125550100@example.com;user=phone;rn=+49900123456",
    ],
)
def test_carrier_receives_the_number_that_was_checked(kit, spelling):
    (invite,) = carrier_invites(dial(kit, spelling))
    assert invite.line == "INVITE sip:+12125550100@192.0.2.50"
    connect(kit, INTERNATIONAL, "alice")
    assert dial(kit, spelling)[-1].line == "403 Too many international calls"


@pytest.mark.parametrize("marking", [{"To": "<sip:112@example.com>"}, {"To": "<urn:service:sos>"}])
@pytest.mark.parametrize(
    ("number", "reason"), [(PREMIUM, "Destination blocked"), (INTERNATIONAL, "Too many international calls")]
)
def test_emergency_marking_does_not_bypass_caps(kit, number, reason, marking):
    for _ in range(2):
        connect(kit, INTERNATIONAL, "alice")
    sent = kit.request("INVITE", f"sip:{number}@example.com", headers=marking, password=PASSWORD)
    assert sent[-1].line == f"403 {reason}"


def test_carrier_receives_the_checked_number_in_to(kit):
    uri, to = f"sip:{NATIONAL}@example.com", f"tel:{PREMIUM}"
    (invite,) = carrier_invites(kit.request("INVITE", uri, to=to, password=PASSWORD))
    assert invite.header("To") == f"<{uri}>"


def test_carrier_cannot_call_out(kit):
    sent = kit.request("INVITE", f"sip:{NATIONAL}@example.com", source=CARRIER)
    assert sent[-1].line == "404 Not Found"

"""Tests for the policy API on requests and responses, checked on the wire."""

from __future__ import annotations

import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest

from proxy.constants import TLS, UDP
from proxy.errors import ConfigError
from proxy.features.auth.address_groups import AddressGroups
from proxy.limits import bounds
from proxy.sip.address import address_with_transport
from sipherd.testing.fake_worker import Sent, address
from sipherd.testing.policy_kit import PolicyKit, as_datagram
from tests.support.calls.bench import fill_pending_slots, with_policy
from tests.support.features.gateway_calls import callee_sends
from tests.support.policy_text import EVERY_REQUEST

INVITE = """
    INVITE sip:bob:secret@Example.com;user=phone SIP/2.0
    Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK1
    f: "Alice \\"A\\" B" <sip:alice@example.com>;tag=a1;x=y
    To: <sip:bob@example.com>;p=q
    Call-ID: one
    CSeq: 1 INVITE
    X-Odd:  spaced \t
    x-odd: again
    m: <sip:alice@192.0.2.1>
    Content-Length: 0
    """
KitFactory = Callable[[str], PolicyKit]


@pytest.fixture
def kit(tmp_path: Path) -> KitFactory:
    def make_kit(body: str, extra: str = "") -> PolicyKit:
        return with_policy(tmp_path, body, extra)

    return make_kit


def only_message(sent: list[Sent], prefix: str) -> Sent:
    (datagram,) = [sent_message for sent_message in sent if sent_message.line.startswith(prefix)]
    return datagram


def relayed(kit: PolicyKit) -> bytes:
    return only_message(kit.receive(INVITE), "INVITE").data


TO_BOB = "request.relay('sip:bob@192.0.2.2')\n"


def test_unmodified_headers_are_forwarded_verbatim(kit: KitFactory) -> None:
    sent = relayed(kit(TO_BOB))
    forwarded = sent.split(b"\r\n")[2:]
    original = as_datagram(INVITE).split(b"\r\n")[1:]
    left = [line for line in forwarded if not line.startswith((b"Max-Forwards", b"Max-Breadth"))]
    assert left == original


def test_headers_are_added_removed_and_replaced(kit: KitFactory) -> None:
    sent = relayed(
        kit(
            "request.headers.add('X-New', 'one')\n"
            "request.headers.add('X-Gone', 'two')\n"
            "assert request.headers.pop('x-ODD') == 'spaced'\n"
            "assert request.headers.pop('x-odd') is None\n"
            "assert request.headers.pop('X-gone') == 'two'\n"
            "for host in ('192.0.2.6', '192.0.2.7'):\n"
            "    request.headers['Contact'] = f'<sip:bob@{host}>'\n"
            "    request.headers['P-Asserted-Identity'] = f'<sip:alice@{host}>'\n" + TO_BOB
        )
    )
    assert b"X-New: one\r\n" in sent
    assert b"odd" not in sent.lower()
    assert b"X-Gone" not in sent
    assert b"\r\nm: <sip:bob@192.0.2.7>\r\n" in sent
    assert b"\r\nP-Asserted-Identity: <sip:alice@192.0.2.7>\r\n" in sent
    assert b"192.0.2.6" not in sent


HOSTILE = ["a\r\nVia: x", "a\nb", "a\rb", "a\0b", "\x7f"]


@pytest.mark.parametrize("value", HOSTILE)
@pytest.mark.parametrize(
    "call",
    [
        "request.headers.add('X', {})",
        "request.headers['X-Odd'] = {}",
        "request.headers.add({}, 'x')",
        "del request.headers[{}]",
        "request.change_uri(user={})",
        "request.change_uri(host={})",
        "request.change_from(name={})",
        "request.change_from(uri='sip:' + {})",
        "request.change_to(uri='sip:' + {})",
        "request.reply(200, {})",
        "request.reply(200, headers=[('X', {})])",
    ],
)
def test_control_characters_in_values_are_rejected(kit: KitFactory, call: str, value: str) -> None:
    harness = kit(f"try:\n    {call.format(repr(value))}\nexcept ValueError:\n    request.reply(299)\n")
    assert only_message(harness.receive(INVITE), "299")


@pytest.mark.parametrize(
    "name",
    [
        *("Via", "v", "From", "to", "Call-ID", "i", "CSeq", "Max-Forwards", "Max-Breadth"),
        *("Route", "Record-Route", "l"),
    ],
)
def test_core_headers_cannot_be_added_or_removed(kit: KitFactory, name: str) -> None:
    for verb in (f"headers.add('{name}', 'x')", f"headers.pop('{name}')"):
        assert only_message(kit(f"request.{verb}").receive(INVITE), "500")


def send_with_added_headers(kit: KitFactory, sizes: list[int]) -> list[Sent]:
    return kit(f"for size in {sizes}:\n    request.headers.add('X', 'x' * size)\n{TO_BOB}").receive(INVITE)


@pytest.mark.parametrize(("more", "sent"), [(0, "INVITE"), (1, "513")])
def test_added_headers_are_limited_only_by_the_size_of_the_message(kit: KitFactory, more: int, sent: str) -> None:
    plain = only_message(send_with_added_headers(kit, []), "INVITE").data
    free_lines = bounds.MAX_HEADER_LINES - plain.partition(b"\r\n\r\n")[0].count(b"\r\n")
    lines, rest = divmod(bounds.MAX_DATAGRAM_BYTES - len(plain) - len("X: \r\n"), 4_000 + len("X: \r\n"))
    for sizes in ([1] * (free_lines + more), [4_000] * lines + [rest + more]):
        assert only_message(send_with_added_headers(kit, sizes), sent)


def test_policy_that_adds_headers_without_end_fails(kit: KitFactory) -> None:
    assert only_message(kit("while True:\n    request.headers.add('X', 'x')").receive(INVITE), "500")


@pytest.mark.parametrize(
    ("change", "uri"),
    [
        ("user='Carol'", "sip:Carol@Example.com;user=phone"),
        ("user=''", "sip:Example.com;user=phone"),
        ("host='192.0.2.9'", "sip:bob:secret@192.0.2.9;user=phone"),
        ("host='[2001:db8::1]', port=5070", "sip:bob:secret@[2001:db8::1]:5070;user=phone"),
        ("port=5070", "sip:bob:secret@example.com:5070;user=phone"),
    ],
)
def test_change_uri_replaces_parts_of_request_uri(kit: KitFactory, change: str, uri: str) -> None:
    harness = kit(f"request.change_uri({change})\nrequest.reply(299, str(request.uri))\n")
    assert only_message(harness.receive(INVITE), "299").line == f"299 {uri}"


@pytest.mark.parametrize("user", ["a@evil.example", "a;b?c@d", "a b", "%zz", "a:b"])
def test_user_with_uri_delimiters_is_rejected(kit: KitFactory, user: str) -> None:
    harness = kit(f"request.change_uri(user={user!r})\nrequest.reply(299)\n")
    assert only_message(harness.receive(INVITE), "500")


def test_changed_request_uri_is_looked_up_and_relayed(kit: KitFactory) -> None:
    harness = kit("request.change_uri(user='carol')\nrequest.relay(request.lookup() or None)\n")
    harness.register("sip:carol@example.com", "sip:carol@192.0.2.3:5060")
    sent = only_message(harness.receive(INVITE), "INVITE")
    assert str(sent) == "192.0.2.3:5060 INVITE sip:carol@192.0.2.3:5060"


CHANGE_FROM_AND_TO = (
    "request.change_from(name='Sales \"north\"', uri='sip:+4930@example.com')\n"
    "request.change_to(uri='sip:bob@intern.example.com')\n" + TO_BOB
)


def test_changed_from_and_to_are_restored_in_responses(kit: KitFactory) -> None:
    harness = kit(CHANGE_FROM_AND_TO)
    invite = only_message(harness.receive(INVITE), "INVITE")
    assert b'\r\nf: "Sales \\"north\\"" <sip:+4930@example.com>;tag=a1;x=y\r\n' in invite.data
    assert b"\r\nTo: <sip:bob@intern.example.com>;p=q\r\n" in invite.data
    for status, times in ((180, 1), (200, 2)):
        for _ in range(times):  # also in a retransmitted 2xx
            up = only_message(harness.answer(invite, status), str(status))
            assert up.header("From") == '"Alice \\"A\\" B" <sip:alice@example.com>;tag=a1;x=y'
            assert up.header("To") == "<sip:bob@example.com>;p=q;tag=callee-5060"


def test_from_and_to_are_restored_in_failure_response(kit: KitFactory) -> None:
    harness = kit(CHANGE_FROM_AND_TO)
    invite = only_message(harness.receive(INVITE), "INVITE")
    up = harness.answer(invite, 486)
    assert only_message(up, "ACK").header("From") == '"Sales \\"north\\"" <sip:+4930@example.com>;tag=a1;x=y'
    assert only_message(up, "486").header("To") == "<sip:bob@example.com>;p=q;tag=callee-5060"


def test_in_dialog_requests_use_from_and_to_known_to_each_party(kit: KitFactory) -> None:
    renamed = textwrap.indent(f"request.record_route()\n{RECORDED}{CHANGE_FROM_AND_TO}", "    ")
    harness = kit(f"if request.in_dialog:\n    request.relay()\nelse:\n{renamed}")
    invite = only_message(harness.answer(only_message(harness.receive(INVITE), "INVITE"), 404), "INVITE")
    ack = only_message(harness.follow_up(only_message(harness.answer(invite, 200), "200"), "ACK"), "ACK").message
    bye = only_message(callee_sends(harness, invite, "BYE", 1), "BYE")
    names = [(message.from_addr.uri, message.to_addr.uri) for message in (ack, bye.message)]
    assert names == [
        (b"sip:+4930@example.com", b"sip:bob@intern.example.com"),
        (b"sip:bob@example.com", b"sip:alice@example.com"),
    ]
    over = only_message(harness.answer(bye, 200), "200")
    assert over.header("To") == invite.header("From"), "as the callee sent it"


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        (("name=''",), "<sip:alice@example.com>"),
        (("uri='sip:a@example.org'",), '"Alice \\"A\\" B" <sip:a@example.org>'),
        (("user='5'",), '"Alice \\"A\\" B" <sip:5@example.com>'),
        (("uri='sip:a@example.org', name=''", "user='5'"), "<sip:5@example.org>"),
        (("uri='sip:a@example.org', user='5', name=''",), "<sip:5@example.org>"),
        (("user='5'", "name='x'", "host='example.net'"), '"x" <sip:5@example.net>'),
        (("name='x', user='5'", "uri='sip:b@example.net'"), '"x" <sip:b@example.net>'),
    ],
)
def test_successive_from_and_to_changes_accumulate(kit, changes, name):
    lines = "request.change_to(name='Alice \"A\" B', uri='sip:alice@example.com')\n"
    for change in changes:
        lines += f"request.change_from({change})\nrequest.change_to({change})\n"
    sent = relayed(kit(lines + TO_BOB))
    assert f"\r\nf: {name};tag=a1;x=y\r\n".encode() in sent
    assert f"\r\nTo: {name};p=q\r\n".encode() in sent


@pytest.mark.parametrize("work", ["change_from(name='x')", "create_dialog()"])
def test_change_from_and_create_dialog_fail_in_dialog(tmp_path: Path, work: str) -> None:
    harness = with_policy(tmp_path, f"request.{work}\nrequest.reply(299)", profiles=[])
    text = INVITE.replace(";p=q", ";tag=there")
    assert only_message(harness.receive(text), "500")


# -- Timeouts -------------------------------------------------------------------------------------

PATIENT = (
    "outcome = await request.relay('sip:bob@192.0.2.2', timeout=20)\n"
    "if outcome.status == 408:\n"
    "    await request.relay('sip:voicemail@192.0.2.20')\n"
)


def lines(sent: list[Sent]) -> list[str]:
    return [str(datagram) for datagram in sent]


@pytest.mark.parametrize("name", ["P-Asserted-Identity", "P-Preferred-Identity", "Remote-Party-ID"])
def test_remove_identity_strips_asserted_identity_headers(kit: KitFactory, name: str) -> None:
    policy_kit = kit(f"if request.has_identity:\n    request.remove_identity()\n{TO_BOB}")
    invite = INVITE.replace("X-Odd:", f"{name}: <sip:boss@example.com>\n    X-Odd:")
    assert b"boss" in only_message(kit(TO_BOB).receive(invite), "INVITE").data
    assert b"boss" not in only_message(policy_kit.receive(invite), "INVITE").data


@pytest.mark.parametrize(
    ("line", "left"),
    [
        ("Answer-Mode: Auto", None),
        ("Priv-Answer-Mode: Auto", None),
        ("P-Auto-Answer: normal", None),
        ("X-Auto-Answer: true", None),
        ("Alert-Info: <sip:x> ; Delay = 0", None),
        ("Alert-Info: <http://x/>;info=alert-autoanswer", None),
        ("Call-Info: <sip:x>;answer-after=0", None),
        ("Call-Info: <http://x/a.png>;purpose=icon, <sip:x>;Intercom=true", "purpose=icon"),
    ],
)
def test_remove_auto_answer_strips_intercom_headers(kit: KitFactory, line: str, left: str | None) -> None:
    harness = kit("assert request.remove_auto_answer() == 2\n" + TO_BOB)
    lines = f"{line}\n    {line}\n    Alert-Info: <tone>,<bell>\n    X-Odd:"
    sent = only_message(harness.receive(INVITE.replace("X-Odd:", lines, 1)), "INVITE").message
    remaining = [value for value in sent.named(line.partition(":")[0].encode()) if b"<tone>" not in value]
    assert [value.decode().partition(";")[2] for value in remaining] == ([left] * 2 if left else [])
    assert sent.named(b"Alert-Info") == [b"<tone>,<bell>"]


@pytest.mark.parametrize(
    ("change", "removed", "left"),
    [
        ("headers.pop('Alert-Info')", 2, []),
        ("headers['Alert-Info'] = '<bell>'", 2, [b"<bell>"]),
        ("headers.pop('Subject')", 3, [b"<a>, <b>"]),
    ],
)
def test_remove_auto_answer_keeps_alert_info_set_by_policy(
    kit: KitFactory, change: str, removed: int, left: list
) -> None:
    harness = kit(f"request.{change}\nassert request.remove_auto_answer() == {removed}\n{TO_BOB}")
    headers = ("Alert-Info: <a>, <intercom>, <b>", "Answer-Mode: Auto", "P-Auto-Answer: 1", "X-Odd:")
    invite = INVITE.replace("X-Odd:", "\n    ".join(headers), 1)
    assert only_message(harness.receive(invite), "INVITE").message.named(b"Alert-Info") == left


def test_ringing_branch_is_cancelled_on_timeout(kit: KitFactory) -> None:
    harness = kit(PATIENT)
    invite = only_message(harness.receive(INVITE), "INVITE")
    harness.answer(invite, 180)
    assert harness.advance(19.9) == []
    assert lines(harness.advance(0.2)) == [
        "192.0.2.2:5060 CANCEL sip:bob@192.0.2.2",
        "192.0.2.20:5060 INVITE sip:voicemail@192.0.2.20",
    ]
    assert lines(harness.answer(invite, 487)) == ["192.0.2.2:5060 ACK sip:bob@192.0.2.2"]
    harness.advance(400)
    assert harness.world.transaction_and_timer_counts() == (0, 0, 0)


def test_unresponsive_phone_does_not_delay_next_relay(kit: KitFactory) -> None:
    harness = kit(PATIENT)
    only_message(harness.receive(INVITE), "INVITE")
    (voicemail,) = [datagram for datagram in harness.advance(20.1) if "voicemail" in datagram.line]
    assert only_message(harness.answer(voicemail, 480), "480")
    harness.advance(400)
    assert harness.world.transaction_and_timer_counts() == (0, 0, 0)


def test_2xx_from_cancelled_branch_wins_the_call(kit: KitFactory) -> None:
    harness = kit(PATIENT)
    invite = only_message(harness.receive(INVITE), "INVITE")
    harness.answer(invite, 180)
    voicemail = only_message(harness.advance(20.1), "INVITE")
    harness.answer(voicemail, 180)
    assert lines(harness.answer(invite, 200)) == [
        "192.0.2.1:5060 200 Answer",
        "192.0.2.20:5060 CANCEL sip:voicemail@192.0.2.20",
    ]


def test_relay_timeout_yields_408(kit: KitFactory) -> None:
    harness = kit("await request.relay('sip:bob@192.0.2.2', timeout=5)\n")
    harness.world.worker.invite_timeout_s = 60  # the default when a relay has no timeout
    only_message(harness.receive(INVITE), "INVITE")
    assert only_message(harness.advance(5.1), "408")


def test_timeout_covers_all_branches_together(kit: KitFactory) -> None:
    harness = kit("await request.relay(request.lookup(), response_timeout=2, timeout=5)\n")
    for number, q in ((2, "1.0"), (3, "1.0"), (4, "0.5")):
        harness.register("sip:bob@example.com", f"sip:bob@192.0.2.{number}:5060", q=q)
    harness.answer(harness.receive(INVITE)[1], 180)
    sent = harness.advance(5.1)
    assert only_message(sent, "408")
    assert "192.0.2.4" not in str(lines(sent))


def test_outcome_includes_the_response(kit: KitFactory) -> None:
    harness = kit(
        "outcome = await request.relay('sip:bob@192.0.2.2')\n"
        "contact = outcome.response.headers['contact']\n"
        "await request.relay(contact.strip('<>'))\n"
    )
    invite = only_message(harness.receive(INVITE), "INVITE")
    moved = only_message(harness.answer(invite, 302, headers={"Contact": "<sip:bob@192.0.2.30>"}), "INVITE")
    assert str(moved) == "192.0.2.30:5060 INVITE sip:bob@192.0.2.30"
    assert only_message(harness.answer(moved, 486), "486"), "the redirect is not forwarded to the caller"


def test_first_2xx_wins_and_cancels_other_branches(kit: KitFactory) -> None:
    harness = kit("await request.relay(['sip:1@192.0.2.%d' % n for n in (50, 51, 52)])\n")
    first, second, third = harness.receive(INVITE)[1:]
    for datagram in (first, second):
        harness.answer(datagram, 180)
    harness.answer(third, 503)
    assert lines(harness.answer(second, 200)) == [
        "192.0.2.1:5060 200 Answer",
        "192.0.2.50:5060 CANCEL sip:1@192.0.2.50",
    ]


def test_timeout_cancel_does_not_inherit_earlier_reason(kit: KitFactory) -> None:
    harness = kit(
        "await request.relay(['sip:1@192.0.2.%d' % n for n in (50, 51)])\n"
        "await request.relay('sip:1@192.0.2.52', timeout=5)\n"
        "request.reply(480)\n"
    )
    first, second = harness.receive(INVITE)[1:]
    harness.answer(second, 180)
    declined = only_message(harness.answer(first, 603), "CANCEL")
    assert declined.header("Reason") == 'SIP;cause=603;text="Decline"'
    harness.answer(only_message(harness.answer(second, 487), "INVITE"), 180)
    assert only_message(harness.advance(5.2), "CANCEL sip:1@192.0.2.52").header("Reason") is None


def test_sleep_delays_the_policy(kit: KitFactory) -> None:
    harness = kit("await request.sleep(100)\nrequest.reply(480)\n")
    assert lines(harness.receive(INVITE)) == ["192.0.2.1:5060 100 Trying"]
    assert harness.advance(99.9) == []
    assert lines(harness.advance(0.2)) == ["192.0.2.1:5060 480 Temporarily Unavailable"]


@pytest.mark.parametrize("has_relayed", [False, True])
def test_cancel_during_sleep_gets_487_immediately(kit: KitFactory, has_relayed: bool) -> None:
    harness = kit(RECORDED * has_relayed + "await request.sleep(3)\nrequest.relay()\n")
    sent = harness.receive(INVITE)
    if has_relayed:
        harness.answer(only_message(sent, "INVITE"), 486)
    assert [datagram.message.status for datagram in harness.hang_up()] == [200, 487]
    assert not [datagram for datagram in harness.advance(4) if datagram.message.is_request]


@pytest.mark.parametrize(("end", "statuses"), [("reply(486)", [486]), ("drop()", [])])
def test_policy_may_continue_after_reply_or_drop(kit: KitFactory, end: str, statuses: list[int]) -> None:
    harness = kit(f"request.{end}\nawait request.sleep(1)\nrequest.log('over')\n")
    assert [datagram.message.status for datagram in harness.receive(INVITE)] == statuses
    assert harness.world.transaction_and_timer_counts()[0] == 0
    harness.advance(1)
    assert harness.log[-1].startswith("over")


def test_policy_may_drop_request_after_await(kit: KitFactory) -> None:
    harness = kit("await request.sleep(1)\nrequest.drop()\n")
    harness.receive(INVITE)
    assert (harness.advance(1.1), harness.world.transaction_and_timer_counts()[0]) == ([], 0)


def test_request_values_persist_across_await(kit: KitFactory) -> None:
    harness = kit(
        "assert request.values == {}\n"
        "request.values['tries'] = 1\n"
        "await request.sleep(1)\n"
        "request.reply(200 + request.values['tries'])\n"
    )
    harness.receive(INVITE)
    assert only_message(harness.advance(1), "201")


@pytest.mark.parametrize(
    "work",
    [
        "relay('sip:bob@192.0.2.2', timeout=0.1)",
        "sleep(0.1)",
        "http_get('http://192.0.2.80/')",
        "sql_query('SELECT 1')",
        "sql_execute('DELETE FROM nothing')",
    ],
)
def test_policy_with_too_many_awaits_is_stopped(kit: KitFactory, work: str) -> None:
    harness = kit(f"for _ in range(1_000):\n    await request.{work}\nrequest.reply(480)\n")
    sent = harness.receive(INVITE) + harness.advance(60)
    assert "192.0.2.1:5060 500 Server Internal Error" in lines(sent)
    assert harness.count("sipherd:policy_errors") == 1
    assert sum(datagram.line.startswith("INVITE") for datagram in sent) < 10 * bounds.MAX_ASYNC_OPERATIONS_PER_REQUEST
    assert len(harness.web.asked + harness.database.asked) in (0, bounds.MAX_ASYNC_OPERATIONS_PER_REQUEST)


# -- bodies ---------------------------------------------------------------------------------------

WITH_BODY = """
INVITE sip:bob@example.com SIP/2.0
c: application/sdp
Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bKbody
Max-Forwards: 70
From: <sip:alice@example.com>;tag=1
To: <sip:bob@example.com>
Call-ID: body
CSeq: 1 INVITE
l: 4

G729
"""


def test_policy_reads_sdp_of_request(kit: KitFactory) -> None:
    harness = kit("said = request.sdp\nrequest.reply(299, f'{said.codecs} {said.is_hold}')\n")
    streams = "m=audio 4 RTP/AVP 0\na=sendonly\nm=video 8 RTP/AVP 96"
    text = WITH_BODY.strip().replace("l: 4\n", "").replace("G729", streams)
    assert only_message(harness.receive(text.replace("\n", "\r\n")), "299").line == "299 ['PCMU', '96'] True"


@pytest.mark.parametrize(
    ("argument", "length", "kind", "body"),
    [
        ("b'G729a/8000'", "10", "application/sdp", b"G729a/8000"),
        ("'text', 'text/plain'", "4", "text/plain", b"text"),
        ("b''", "0", None, b""),
        ("b'x', 'a/b'); request.replace_body(''); request.replace_body('yy'", "2", "application/sdp", b"yy"),
        ("b''); request.headers['Content-Type'] = 'a/b'; request.replace_body('y'", "1", "a/b", b"y"),
    ],
)
def test_replaced_body_is_forwarded(kit: KitFactory, argument: str, length: str, kind: str, body: bytes) -> None:
    harness = kit(f"request.replace_body({argument})\nrequest.headers.add('X-New', 'one')\n" + TO_BOB)
    sent = only_message(harness.receive(WITH_BODY.strip().replace("\n", "\r\n")), "INVITE")
    assert sent.message.body == body
    assert (sent.header("Content-Length"), sent.header("Content-Type")) == (length, kind)
    assert sent.header("X-New") == "one"


def test_added_body_needs_content_type(kit: KitFactory) -> None:
    harness = kit("request.replace_body('hello', 'text/plain')\n" + TO_BOB)
    sent = only_message(harness.receive(INVITE), "INVITE")
    assert (sent.message.body, sent.header("Content-Type")) == (b"hello", "text/plain")
    with_type = kit("request.headers.add('Content-Type', 'a/b')\nrequest.replace_body('x')\n" + TO_BOB)
    assert relayed(with_type).endswith(b"Length: 1\r\nContent-Type: a/b\r\n\r\nx")
    for empty_arguments in ("''", "'', 'a/b'"):
        assert b"Content-Type" not in relayed(kit(f"request.replace_body({empty_arguments})\n{TO_BOB}"))
    refused = kit(
        "for given in (('x',), ('x', 'a\\r\\nb'), ('x' * 65400, 'a/b')):\n"
        "    try:\n        request.replace_body(*given)\n        raise SystemError\n"
        "    except ValueError:\n        pass\n" + TO_BOB
    )
    assert only_message(refused.receive(INVITE), "INVITE").message.body == b""


# -- replies --------------------------------------------------------------------------------------

RECORDED = "await request.relay('sip:bob@192.0.2.2')\n"


def on_reply_source(body: str) -> str:
    return "\n@sipherd.on_reply\ndef on_reply(request, reply):\n" + textwrap.indent(textwrap.dedent(body), "    ")


def test_on_reply_changes_forwarded_responses(kit: KitFactory) -> None:
    harness = kit(
        RECORDED,
        on_reply_source(
            """
            if reply.status == 183:
                reply.drop()
            reply.headers.add("X-Via", request.uri.host)
            reply.headers.add("X-Said", f"{reply.reason} to {reply.method}")
            del reply.headers["Server"]
            reply.headers["Contact"] = "<sip:Bob@192.0.2.99>"
            reply.headers.add("X-From", str(reply.target.uri))
            """
        ),
    )
    invite = only_message(harness.receive(INVITE), "INVITE")
    assert harness.answer(invite, 183) == []
    assert only_message(harness.receive(INVITE), "100"), "a retransmitted INVITE gets the last forwarded response"
    for status in (180, 200, 200):
        up = only_message(harness.answer(invite, status, headers={"Server": "x"}), str(status))
        assert (up.header("X-Via"), up.header("Server")) == ("example.com", None)
        assert (up.header("X-Said"), up.header("X-From")) == ("Answer to INVITE", "sip:bob@192.0.2.2")
        assert up.header("Contact") == "<sip:Bob@192.0.2.99>"


@pytest.mark.parametrize("kind", ["", ", 'application/sdp'"])
def test_on_reply_replaces_body(kit: KitFactory, kind: str) -> None:
    """The Content-Type is kept unless the policy gives one."""
    harness = kit(RECORDED, on_reply_source(f"reply.replace_body('v=0'{kind})"))
    had = {} if kind else {"Content-Type": "application/sdp"}
    up = only_message(harness.answer(only_message(harness.receive(INVITE), "INVITE"), 200, headers=had), "200")
    assert (up.message.body, up.header("Content-Length")) == (b"v=0", "3")
    assert up.header("Content-Type") == "application/sdp"


def test_reliable_provisional_response_cannot_be_dropped(kit: KitFactory) -> None:
    harness = kit(RECORDED, on_reply_source("reply.drop()"))
    invite = only_message(harness.receive(INVITE), "INVITE")
    assert harness.answer(invite, 183) == []
    assert only_message(harness.answer(invite, 183, headers={"Require": "100Rel", "RSeq": "1"}), "183")


@pytest.mark.parametrize("status", [200, 486])
def test_final_response_reaches_on_reply_but_cannot_be_dropped(kit: KitFactory, status: int) -> None:
    harness = kit(RECORDED, on_reply_source("reply.headers.add('X-Seen', '1')\nreply.drop()"))
    invite = only_message(harness.receive(INVITE), "INVITE")
    up = only_message(harness.answer(invite, status), str(status))
    assert up.header("X-Seen") is None, "the changes of a failing handler are discarded"
    assert harness.count("sipherd:policy_errors") == 1


def test_unawaited_coroutine_in_on_reply_does_not_fail_next_request(kit: KitFactory) -> None:
    harness = kit(TO_BOB, "\nasync def note(reply):\n    pass\n" + on_reply_source("note(reply)"))
    harness.answer(only_message(harness.receive(INVITE), "INVITE"), 200)
    assert only_message(harness.request("MESSAGE", "sip:bob@example.com"), "MESSAGE")


def test_reload_may_remove_on_reply_during_ringing(kit: KitFactory) -> None:
    harness = kit(RECORDED, on_reply_source("reply.drop()"))
    invite = only_message(harness.receive(INVITE), "INVITE")
    harness.world.worker.policy_reply_handler = None
    assert (lines(harness.answer(invite, 180)), harness.log) == (["192.0.2.1:5060 180 Answer"], [])


def test_on_reply_must_not_be_async(kit: KitFactory) -> None:
    with pytest.raises(ConfigError, match="must decorate `def handler"):
        kit("pass\n", "\n@sipherd.on_reply\nasync def on_reply(request, reply):\n    pass\n")


# -- Policy errors --------------------------------------------------------------------------------


def test_policy_without_response_yields_500_and_is_logged(kit: KitFactory) -> None:
    harness = kit("pass\n")
    assert only_message(harness.receive(INVITE), "500")
    assert harness.log == ["policy gave no answer {'method': 'INVITE'}"]


def test_policy_error_logs_traceback_once_and_is_always_counted(kit: KitFactory) -> None:
    harness = kit("if request.method == 'OPTIONS':\n    {}[0]\nraise KeyError(request.cseq)\n")
    for _ in range(25):
        assert only_message(harness.request("MESSAGE", "sip:bob@example.com"), "500")
    assert only_message(harness.request("OPTIONS", "sip:bob@example.com"), "500")
    errors = [fields for _, event, fields in harness.world.log.events if event == "policy failed"]
    assert [(fields["times"], bool(fields["trace"])) for fields in errors] == [(1, True), (10, False), (1, True)]
    assert "routing.py" in str(errors[0]["trace"])
    assert [*errors[0]][:2] == ["at", "error"]
    assert [str(fields["at"]).rpartition("/")[2] for fields in errors] == [
        "routing.py:6",
        "routing.py:6",
        "routing.py:5",
    ]
    assert harness.count("sipherd:policy_errors") == 26


FAILOVER = """
for number in (50, 51):
    target = "sip:1@192.0.2.%d" % number
    outcome = await request.relay([target], response_timeout=5)
    if outcome.status != 408:
        return
"""


def test_response_timeout_fails_over_to_next_gateway(kit: KitFactory) -> None:
    harness = kit(FAILOVER)
    first = only_message(harness.receive(INVITE), "INVITE")
    second = next(datagram for datagram in harness.advance(5.1) if "51" in str(datagram))
    assert str(second) == "192.0.2.51:5060 INVITE sip:1@192.0.2.51"
    harness.answer(second, 100)
    assert [datagram for datagram in harness.advance(20) if datagram.to != first.to] == [], (
        "no failover after a provisional response"
    )
    assert lines(harness.answer(first, 180)) == ["192.0.2.50:5060 CANCEL sip:1@192.0.2.50"]
    assert lines(harness.answer(second, 200)) == ["192.0.2.1:5060 200 Answer"]
    harness.advance(400)
    assert harness.world.transaction_and_timer_counts() == (0, 0, 0)


def test_slow_dns_lookup_counts_against_response_timeout(kit: KitFactory) -> None:
    harness = kit(FAILOVER.replace("192.0.2.%d", "gw%d.example.net"))
    names = {b"gw%d.example.net" % n: (address(f"192.0.2.{n}:5060"),) for n in (50, 51)}
    harness.world.names, harness.world.is_dns_delayed = names, True
    assert lines(harness.receive(INVITE)) == ["192.0.2.1:5060 100 Trying"]
    assert harness.advance(5.1) == []
    harness.world.complete_dns_queries()
    assert lines(harness.world.collect_sent_messages()) == ["192.0.2.51:5060 INVITE sip:1@gw51.example.net"]


def test_message_is_not_sent_after_its_timeout(kit: KitFactory) -> None:
    harness = kit(FAILOVER.replace("192.0.2.%d", "gw%d.example.net").replace("response_timeout", "timeout"))
    harness.world.names = {b"gw50.example.net": (address("192.0.2.50:5060"),)}
    harness.world.is_dns_delayed = True
    harness.request("MESSAGE", "sip:1@example.com")
    harness.advance(5.1)
    harness.world.complete_dns_queries()
    assert harness.world.collect_sent_messages() == []


def test_removed_proxy_require_is_not_enforced(kit: KitFactory) -> None:
    needs = {"Proxy-Require": "telepathy"}
    for work, line in (("headers.pop('Proxy-Require')", "MESSAGE"), ("headers.pop('X')", "420")):
        harness = kit(f"request.{work}\n{TO_BOB}")
        assert only_message(harness.request("MESSAGE", "sip:bob@example.com", headers=needs), line)


def test_response_timeout_applies_only_to_its_own_relay(kit: KitFactory) -> None:
    harness = kit(
        "await request.relay('sip:1@192.0.2.50', response_timeout=1)\nawait request.relay('sip:1@192.0.2.51')\n"
    )
    harness.receive(INVITE)
    assert harness.advance(1.1)[-1].to.host == b"192.0.2.51"
    assert {datagram.line.partition(" ")[0] for datagram in harness.advance(9)} == {"INVITE"}


def test_message_is_not_retransmitted_to_address_after_failover(kit: KitFactory) -> None:
    harness = kit("await request.relay('sip:1@gw.example.net', response_timeout=1)\n")
    addresses = address("192.0.2.50:5060"), address("192.0.2.51:5060")
    harness.world.names = {b"gw.example.net": addresses}
    harness.request("MESSAGE", "sip:1@example.com")
    harness.advance(1.1)
    assert {datagram.to for datagram in harness.advance(0.8)} == {addresses[1]}


def test_spiralled_request_reserves_max_breadth_for_later_q_groups(kit: KitFactory) -> None:
    """Contacts that point at each other would otherwise amplify the request (RFC 5393 §5.3)."""
    harness = kit("request.relay(request.lookup())\n")
    for number, q in ((2, "1.0"), (3, "0.5")):
        harness.register("sip:bob@example.com", f"sip:bob@192.0.2.{number}:5060", q=q)
    via = "Via: SIP/2.0/UDP 192.0.2.{};branch=z9hG4bK2\n    "
    again = INVITE.replace("Via", via.format(9) + via.format(100) + "Via")
    sent = [only_message(harness.receive(data), "INVITE") for data in (INVITE, again)]
    assert [datagram.header("Max-Breadth") for datagram in sent] == ["60", "30"]


def test_each_resolved_address_has_its_own_response_timeout(kit: KitFactory) -> None:
    harness = kit("await request.relay('sip:1@gw.example.net', response_timeout=4)\n")
    addresses = address("192.0.2.50:5060"), address("192.0.2.51:5060")
    harness.world.names = {b"gw.example.net": addresses}
    first = only_message(harness.receive(INVITE), "INVITE")
    harness.advance(3)
    second = only_message(harness.answer(first, 503), "INVITE")
    assert second.to == addresses[1]
    assert {datagram.to for datagram in harness.advance(3.9)} == {second.to}
    assert only_message(harness.advance(0.2), "408")


@pytest.mark.parametrize(("status", "hangs_up", "expected"), [(500, False, "500"), (503, True, "487")])
def test_only_503_fails_over_to_next_address(kit: KitFactory, status: int, hangs_up: bool, expected: str) -> None:
    """Any other response shows that the server is up (RFC 3263 §4.3)."""
    harness = kit("await request.relay('sip:1@gw.example.net')\n")
    harness.world.names = {b"gw.example.net": (address("192.0.2.50:5060"), address("192.0.2.51:5060"))}
    invite = only_message(harness.receive(INVITE), "INVITE")
    if hangs_up:
        harness.answer(invite, 180)
        harness.hang_up()
    sent = harness.answer(invite, status)
    assert [datagram.line.partition(" ")[0] for datagram in sent] == ["ACK", expected]


def test_second_address_may_ring_for_a_long_time(kit: KitFactory) -> None:
    """Its 200 is still forwarded after the first address's transaction has been removed."""
    harness = kit("request.relay('sip:1@gw.example.net')\n")
    harness.world.names = {b"gw.example.net": (address("192.0.2.50:5060"), address("192.0.2.51:5060"))}
    first = only_message(harness.receive(INVITE), "INVITE")
    second = only_message(harness.answer(first, 503), "INVITE")
    harness.answer(second, 180)
    harness.advance(60)
    assert only_message(harness.answer(second, 200), "200").to == address("192.0.2.1:5060")


def test_delivered_message_is_not_sent_to_name_resolved_later(kit: KitFactory) -> None:
    harness = kit("request.relay([f'sip:1@{at}' for at in ('gw.example.net', '192.0.2.2')])")
    harness.world.names = {b"gw.example.net": (address("192.0.2.50:5060"),)}
    harness.world.is_dns_delayed = True
    harness.answer(only_message(harness.request("MESSAGE", "sip:1@example.com"), "MESSAGE"), 200)
    harness.world.complete_dns_queries()
    assert harness.world.collect_sent_messages() == []


def test_default_ring_timeout_applies_only_to_invite(kit: KitFactory) -> None:
    harness = kit(TO_BOB)
    harness.world.worker.invite_timeout_s = 3
    message = only_message(harness.request("MESSAGE", "sip:bob@example.com"), "MESSAGE")
    harness.answer(only_message(harness.receive(INVITE), "INVITE"), 180)
    assert only_message(harness.advance(3.1), "CANCEL")
    assert only_message(harness.answer(message, 200), "200")


def test_response_timeout_spares_ringing_branch_then_tries_next_group(kit: KitFactory) -> None:
    harness = kit("await request.relay(request.lookup(), response_timeout=5)\n")
    for number, q in ((2, "1.0"), (3, "1.0"), (4, "0.5")):
        harness.register("sip:bob@example.com", f"sip:bob@192.0.2.{number}:5060", q=q)
    ringing, silent = harness.receive(INVITE)[1:]
    harness.answer(ringing, 180)
    assert {str(datagram.to.host) for datagram in harness.advance(10)} == {str(silent.to.host)}
    again = harness.answer(ringing, 480)
    assert "192.0.2.4:5060 INVITE sip:bob@192.0.2.4:5060" in lines(again)


# -- Names and values -----------------------------------------------------------------------------

NAMING = """
    request.change_uri(user='carol', host='example.com')
    request.change_from(name='Sales', uri='sip:Desk@example.com')
    request.change_to(name='Carol', user='Carol')
    request.headers.add('X-New', 'One')
    request.headers['X-Other'] = 'Two'
    del request.headers['x-odd']
    assert request.received.headers.get_all('X-Odd') == ['spaced', 'again']
    assert request.uri.params['user'] == 'phone'
    assert sipherd.NameAddr(request.headers['From']).params['x'] == 'y'
    assert request.rate_limit('calls', 3)
    assert request.join_profile('caller', 'Alice', limit=1)
    assert request.profile_size('caller', 'Alice') == 1
    assert request.profile_size('caller', 'alice') == 0
    assert request.dialog.set_variable('Account', '17 B')
    assert request.dialog.variable('Account') == '17 B'
    assert request.leave_profile('caller', 'Alice')
    assert request.profile_size('caller') == 0
    assert request.check_source_address(0, 'x') is None
    assert request.routes('0301') and not request.routes('7')
    assert not request.routes('0301', group=9)
    request.relay(request.lookup('sip:bob@example.com'))
"""


def test_names_and_values_keep_their_case(tmp_path: Path) -> None:
    script = tmp_path / "routing.py"
    script.write_text(f"{EVERY_REQUEST}{NAMING}")
    gateways = {"carriers": {"members": {"north": {"uri": "sip:192.0.2.50"}}}}
    harness = PolicyKit(script, profiles=["caller"], gateways=gateways, routes={"030": ["north"]})
    harness.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    sent = only_message(harness.receive(INVITE), "INVITE").data
    assert b"\r\nX-New: One\r\nX-Other: Two\r\n" in sent
    assert b'\r\nf: "Sales" <sip:Desk@example.com>;tag=a1;x=y\r\n' in sent
    assert b'\r\nTo: "Carol" <sip:Carol@example.com>;p=q\r\n' in sent
    assert harness.log == []


def test_target_takes_a_next_hop(kit: KitFactory) -> None:
    harness = kit("request.relay([sipherd.Target('sip:1@example.net', next_hop='sip:192.0.2.7')])\n")
    assert str(only_message(harness.receive(INVITE), "INVITE")) == "192.0.2.7:5060 INVITE sip:1@example.net"


def test_policy_may_use_every_status_and_log_level(kit: KitFactory) -> None:
    levels = ("debug", "info", "warning", "error")
    logs = "".join(f"request.log('Said', '{level}', method='own')\n" for level in levels)
    harness = kit(logs + "for status in (100, 199, 699):\n    request.reply(status)\n")
    sent = [(datagram.message.status, bool(datagram.message.to_tag)) for datagram in harness.receive(INVITE)]
    assert sent == [(100, False), (199, True), (699, True)]
    fields = {"call_id": b"one", "method": "own"}
    assert harness.world.log.events == [(level, "Said", fields) for level in levels]


@pytest.mark.parametrize("body", [" Why\n", b" Why\n"])
def test_reply_takes_a_reason_headers_and_a_body(kit: KitFactory, body: str | bytes) -> None:
    response = only_message(kit(f"request.reply(486, 'Too many', {{'X': 'Y'}}, {body!r})").receive(INVITE), "486")
    assert response.line == "486 Too many"
    assert response.header("X") == "Y"
    assert response.message.body == b" Why\n"


# -- Identity and source of a request -------------------------------------------------------------


PREDICATES_POLICY = """
names = "is_for_us is_emergency is_from_us is_same_domain is_anonymous has_identity has_route"
names += " is_registered is_method_unsupported came_by_our_route behind_nat must_authenticate"
request.reply(299, " ".join(each for each in names.split() if getattr(request, each)))
"""
ALICE, EVE, UNKNOWN_USER = "alice@example.com", "eve@example.net", "anonymous@anonymous.invalid"
BOB, EXTERNAL_URI, AT_BOB = "sip:bob@example.com", "sip:carol@192.0.2.9", "is_for_us is_registered"
LOCAL_CALLER_PREDICATES = "is_from_us must_authenticate"
PREFERRED_IDENTITY = "P-Preferred-Identity: <sip:{}>"
CREDENTIALS_HEADER = 'Proxy-Authorization: Digest username="a", realm="{}", nonce="1", uri="x", response=""'


@pytest.mark.parametrize(
    ("caller", "uri", "header", "seen"),
    [
        (ALICE, BOB, "", f"{AT_BOB} {LOCAL_CALLER_PREDICATES} is_same_domain"),
        (ALICE, EXTERNAL_URI, "", LOCAL_CALLER_PREDICATES),
        ("alice@192.0.2.100", "sip:bob@192.0.2.100", "", f"{AT_BOB} {LOCAL_CALLER_PREDICATES} is_same_domain"),
        ("alice@192.0.2.100:9", "sip:bob@192.0.2.100", "", AT_BOB),  # not a local port
        (EVE, BOB, "", AT_BOB),
        ("eve@notexample.com", BOB, "", AT_BOB),
        (EVE, "sip:zoe@example.net", "", ""),
        (UNKNOWN_USER, BOB, "", f"{AT_BOB} is_anonymous"),
        (
            *(UNKNOWN_USER, BOB, PREFERRED_IDENTITY.format(ALICE)),
            f"{AT_BOB} {LOCAL_CALLER_PREDICATES} is_same_domain is_anonymous has_identity",
        ),
        (UNKNOWN_USER, BOB, PREFERRED_IDENTITY.format(EVE), f"{AT_BOB} is_anonymous has_identity"),
        (
            UNKNOWN_USER,
            EXTERNAL_URI,
            f"Remote-Party-ID: <sip:{ALICE}>",
            f"{LOCAL_CALLER_PREDICATES} is_anonymous has_identity",
        ),
        (
            UNKNOWN_USER,
            EXTERNAL_URI,
            CREDENTIALS_HEADER.format("example.com"),
            f"{LOCAL_CALLER_PREDICATES} is_anonymous",
        ),
        (UNKNOWN_USER, EXTERNAL_URI, CREDENTIALS_HEADER.format("office"), f"{LOCAL_CALLER_PREDICATES} is_anonymous"),
        (UNKNOWN_USER, EXTERNAL_URI, CREDENTIALS_HEADER.format("example.net"), "is_anonymous"),
        (EVE, EXTERNAL_URI, CREDENTIALS_HEADER.format("example.com"), ""),
        (EVE, "sip:112@192.0.2.9", "", "is_emergency"),
        (EVE, "sip:112@example.com", "", "is_for_us is_emergency"),
        (EVE, "tel:112", "", "is_for_us is_emergency"),
        (EVE, BOB, "Contact: <sip:eve@10.0.0.7>", f"{AT_BOB} behind_nat"),
        (EVE, EXTERNAL_URI, "Route: <sip:192.0.2.8;lr>", "has_route"),
        (EVE, EXTERNAL_URI, "Route: <sip:192.0.2.100;lr>", ""),
    ],
)
def test_request_predicates_for_caller_and_callee(tmp_path, caller, uri, header, seen):
    settings = tmp_path / "sipherd.toml"
    options = {"listeners": ["192.0.2.100:5060"], "domains": ["example.com"]}
    name, _, value = header.partition(": ")
    headers = {name: value} if name else {}
    for use_domain in ("true", "false"):
        settings.write_text(f'[auth]\nenabled = true\nrealm = "office"\nuse_domain = {use_domain}\n')
        harness = with_policy(tmp_path, PREDICATES_POLICY, settings=settings, **options)
        harness.register(BOB, "sip:bob@192.0.2.2:5060")
        (response,) = harness.request("INVITE", uri, caller=f"sip:{caller}", headers=headers)
        assert {*response.message.reason.decode().split()} - {"Unknown"} == {*seen.split()}


@pytest.mark.parametrize("work", ["accept_subscription(", "pick_up('bob', ", "unpark('700', "])
@pytest.mark.parametrize("strangers", [False, True])
def test_unauthenticated_callers_need_the_option_other_domains(tmp_path, work, strangers):
    body = f"if not await request.{work}other_domains={strangers}):\n    request.reply(404)"
    harness = with_policy(tmp_path, body, profiles=[])
    method = "SUBSCRIBE" if work == "accept_subscription(" else "INVITE"
    sent = harness.request(method, BOB, caller=f"sip:{EVE}", headers={"Event": "dialog"})
    assert (sent[-1].message.status != 403) is strangers


def test_register_is_not_topology_hidden(kit: KitFactory) -> None:
    harness = kit("request.hide_topology()\n" + TO_BOB)
    contact = {"Contact": "<sip:alice@192.0.2.1>"}
    sent = only_message(harness.request("REGISTER", "sip:example.org", headers=contact), "REGISTER")
    assert (sent.header("Contact"), sent.message.via_count) == (contact["Contact"], 2)


@pytest.mark.parametrize(
    ("transport", "pattern", "matches"),
    [(TLS, "alice@x", True), (TLS, "bob@x", False), (UDP, "alice@x", False), (TLS, "", True)],
)
def test_address_entry_matches_transport_and_pattern(
    kit: KitFactory, transport: int, pattern: str, matches: bool
) -> None:
    harness = kit(f"request.reply(299, str(request.check_source_address(1, {pattern!r}) is not None))")
    row = [b"1", b"192.0.2.1", b"32", b"0", b"tls", b"alice*", b""]
    harness.world.worker.features[AddressGroups].replace_entries([row])
    source = address("192.0.2.1:5061")
    if transport == TLS:
        source = address_with_transport(source, TLS, 7, b"")
    (response,) = harness.world.deliver(as_datagram(INVITE), source)
    assert response.line == f"299 {matches}"


@pytest.mark.parametrize(("port", "group"), [(5060, 7), (5061, None)])
def test_address_group_may_match_a_single_port(kit: KitFactory, port: int, group: int | None) -> None:
    harness = kit("request.reply(299, str(request.source_group))\n")
    harness.add_address(7, "192.0.2.1", port=5060)
    response = only_message(harness.receive(INVITE, source=f"192.0.2.1:{port}"), "299")
    assert response.line == f"299 {group}"


def test_sql_execute_returns_number_of_changed_rows(kit: KitFactory) -> None:
    harness = kit(
        "statement = 'UPDATE users SET calls = calls + 1 WHERE name = :name'\n"
        "done = await request.sql_execute(statement, name=request.uri.user)\n"
        "request.reply(200 + done.count, done.failure or str(done.ok))\n"
    )
    harness.database.script("CREATE TABLE users (name, calls); INSERT INTO users VALUES ('bob', 0)")
    assert only_message(harness.receive(INVITE), "201").line == "201 True"
    assert only_message(harness.request("MESSAGE", "sip:eve@example.com"), "200").line == "200 True"
    assert harness.database.answer("SELECT calls FROM users", {}).rows[1] == [b"1"]
    assert harness.count("sipherd:sql_query_failures") == 0
    harness.database.away = True
    refused = only_message(harness.request("MESSAGE", "sip:bob@example.com"), "200")
    assert refused.line == "200 no database can be asked"
    assert harness.count("sipherd:sql_query_failures") == 1


@pytest.mark.parametrize(("names", "certificate_names"), [(b"a.test,b.test", ("a.test", "b.test")), (b"", ())])
def test_certificate_names_come_from_tls_certificate(
    kit: KitFactory, names: bytes, certificate_names: tuple[str, ...]
) -> None:
    harness = kit("request.reply(299, f'{request.transport}: {request.certificate_names}')\n")
    source = address_with_transport(address("192.0.2.1:5061"), TLS, 7, names)
    (response,) = harness.world.deliver(as_datagram(INVITE), source)
    assert response.line == f"299 tls: {certificate_names}"


def test_capability_headers_appear_once_in_options_response(kit: KitFactory) -> None:
    """A header set by the policy replaces the default one (RFC 3261 §11.2)."""
    harness = kit("request.reply(200, headers={'ALLOW': 'OPTIONS'} if request.uri.user else None)\n")
    for uri, is_own in (("sip:a@example.com", True), ("sip:example.com", False)):
        (response,) = harness.request("OPTIONS", uri)
        values = [response.message.named(name) for name in (b"Allow", b"Accept", b"Supported")]
        assert [len(value) for value in values] == [1, 1, 1]
        assert ((values[0] == [b"OPTIONS"]), values[1]) == (is_own, [b"application/sdp"])


@pytest.mark.parametrize("end", ["drop()", "reply(486)"])
def test_rejected_or_dropped_call_leaves_its_profile(tmp_path: Path, end: str) -> None:
    script = tmp_path / "routing.py"
    script.write_text(
        f"{EVERY_REQUEST}"
        "    request.join_profile('caller', 'alice')\n"
        f"    request.log('size', calls=request.profile_size('caller'))\n    request.{end}\n"
    )
    harness = PolicyKit(script, profiles=["caller"])
    for _ in range(2):
        harness.request("INVITE", "sip:bob@example.com")
    assert [line.rpartition(" ")[2] for line in harness.log] == ["1}", "1}"]


@pytest.mark.parametrize("hangs_up", [False, True])
@pytest.mark.parametrize("end", ["pass", "request.drop()", "request.reply(486)"])
def test_call_joining_profile_after_last_relay_leaves_it(tmp_path: Path, end: str, hangs_up: bool) -> None:
    body = f"""
        request.log('size', calls=request.profile_size('caller'))
        await request.relay('sip:bob@nowhere.example')
        await request.sleep(1)
        request.join_profile('caller', 'alice')
        {end}
        """
    harness = with_policy(tmp_path, body, profiles=["caller"])
    for _ in range(2):
        harness.request("INVITE", "sip:bob@example.com")
        if hangs_up:
            harness.hang_up()
        harness.advance(2)
    assert [line[-2:] for line in harness.log if line.startswith("size")] == ["0}", "0}"]


def test_await_gets_503_when_too_many_policies_are_suspended(kit: KitFactory) -> None:
    harness = kit("await request.sleep(1)\nrequest.reply(200)\n")
    fill_pending_slots(harness.world.worker.pending_policy_operations)
    refused = only_message(harness.receive(INVITE), "503")
    assert refused.header("Retry-After") == "5"


@pytest.mark.parametrize("to", ["p=q", "tag=gone"])
@pytest.mark.parametrize("profiles", [None, []])
def test_validate_dialog_returns_no_dialog_with_or_without_tracking(tmp_path, profiles, to):
    """Covers an initial request and an in-dialog request for an unknown call."""
    expression = "request.validate_dialog().name, request.fix_route()"
    kit = with_policy(tmp_path, f"request.reply(299, str(({expression})))", profiles=profiles)
    assert only_message(kit.receive(INVITE.replace("p=q", to)), "299").line == "299 ('NO_DIALOG', False)"

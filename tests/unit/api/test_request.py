"""Tests for the request object: replies, outcomes and errors."""

from __future__ import annotations

import pytest

from proxy.api.public.request import to_public_request
from proxy.constants import TCP, TLS
from proxy.core.proxy_request import ProxyRequest, make_proxy_request
from proxy.errors import BadMessage
from proxy.registrar.lookup import target_for
from proxy.sip.address import Address, address_with_transport
from tests.support.calls.bench import CALLER, request, with_policy, world
from tests.support.calls.world import Sent, World, address

BOB = address("192.0.2.2:5060")


def policy_request(node: World, **options: str) -> ProxyRequest:
    return make_proxy_request(node.worker, request(**options), CALLER, 0)  # type: ignore[arg-type]


def test_response_is_sent_only_to_source_host(tmp_path):
    node = world(tmp_path)
    source = address("203.0.113.5:40001")

    def goes_to(via: str, source: Address = source) -> str:
        received = make_proxy_request(node.worker, request(vias=(via,)), source, 0)
        return received.reply_address().hostport.decode()

    assert goes_to("203.0.113.5:5062;branch=z9hG4bKa") == "203.0.113.5:5062"
    assert goes_to("203.0.113.5;branch=z9hG4bKa") == "203.0.113.5:5060"
    assert goes_to("10.0.0.1:5062;branch=z9hG4bKa") == "203.0.113.5:40001"
    assert goes_to("pc.example.org;branch=z9hG4bKa") == "203.0.113.5:40001"
    assert goes_to("pc.example.org:40001;branch=z9hG4bKa") == "203.0.113.5:40001"
    assert goes_to("10.0.0.1:5062;rport;branch=z9hG4bKa") == "203.0.113.5:40001"
    assert goes_to("203.0.113.5:5062;rport;branch=z9hG4bKa") == "203.0.113.5:40001"
    assert goes_to("10.0.0.1;maddr=192.0.2.9;branch=z9hG4bKa") == "203.0.113.5:40001"
    connected = address_with_transport(source, TCP, 7)
    assert goes_to("203.0.113.5:5062;branch=z9hG4bKa", connected) == "203.0.113.5:40001"


def test_only_first_final_response_is_sent(tmp_path):
    node = world(tmp_path)
    received = policy_request(node, headers="Record-Route: <sip:192.0.2.60;lr>|Timestamp: 54|Subject: x")
    received.reply(180)
    received.reply(404, "Nobody", b"X-Why: because\r\n", b"a body")
    received.reply(200)
    first, second = node.collect_sent_messages()
    assert first.message.status == 180
    assert second.message.to_tag == first.message.to_tag != b""
    lines = request().data.split(b"\r\n")[1:6]  # Via to CSeq
    lines[2] += b";tag=" + first.message.to_tag
    more = [b"X-Why: because", b"Content-Length: 6", b"", b"a body"]
    assert second.data.split(b"\r\n") == [b"SIP/2.0 404 Nobody", *lines, *more]


def relayed(node: World, **options: str) -> tuple[int, list[Sent]]:
    outcome = policy_request(node, **options).relay([target_for(b"sip:bob@192.0.2.2")])
    return outcome.status, node.collect_sent_messages()


@pytest.mark.parametrize(
    ("options", "status"),
    [
        ({"max_forwards": "0"}, 483),
        ({"headers": "Proxy-Require: foo"}, 420),
        ({"headers": "Proxy-Require: Privacy"}, 0),
        ({"headers": "Proxy-Require: privacy|Proxy-Require: foo"}, 420),
        ({"headers": "|".join(f"X-{n}: 1" for n in range(106))}, 513),
        ({"headers": "|".join(f"X-{n}: 1" for n in range(105))}, 0),
        ({}, 0),
    ],
)
def test_outcome_has_status_sent_to_caller(tmp_path, options, status):
    outcome_status, sent = relayed(world(tmp_path), **options)
    assert outcome_status == status
    if status:
        assert [datagram.message.status for datagram in sent] == [status]
    else:
        assert [datagram.to for datagram in sent] == [CALLER, BOB]


def test_full_worker_sends_503_before_creating_transaction(tmp_path):
    node = World(tmp_path, transaction_capacity=1)
    outcome_status, sent = relayed(node)
    assert outcome_status == 503
    assert sent[0].message.named(b"Retry-After") == [b"5"]
    assert node.transaction_and_timer_counts() == (0, 0, 0)


def test_relay_to_no_targets_yields_480(tmp_path):
    node = world(tmp_path)
    assert policy_request(node).relay([]).status == 480
    assert [datagram.message.status for datagram in node.collect_sent_messages()] == [100, 480]


@pytest.mark.parametrize("options", [{}, {"profiles": []}])
def test_relay_to_no_targets_after_failed_relay_yields_480(tmp_path, options):
    policy = "await request.relay(request.lookup())\nrequest.reply((await request.relay([])).status)"
    kit = with_policy(tmp_path, policy, domains=["example.com"], **options)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    sent = kit.answer(kit.request("INVITE", "sip:bob@example.com")[-1], 486)
    assert [datagram.line.split()[0] for datagram in sent] == ["ACK", "480"]
    kit.advance(40)
    assert kit.world.transaction_and_timer_counts() == (0, 0, 0)


def test_relay_after_reply_or_drop_sends_nothing(tmp_path):
    node = world(tmp_path)
    answered = policy_request(node)
    answered.reply(404)
    assert answered.relay().status == 404
    dropped = policy_request(node)
    dropped.drop()
    assert dropped.relay().status == 500
    dropped.reply(200)
    assert [datagram.message.status for datagram in node.collect_sent_messages()] == [404]


def test_concurrent_relays_share_one_fork_and_outcome(tmp_path):
    request = policy_request(world(tmp_path))
    first = request.relay([target_for(b"sip:bob@192.0.2.2")])
    second = request.relay([target_for(b"sip:bob@192.0.2.3")])
    assert first is second
    assert request.fork is not None
    assert request.fork.open_branch_count == 2


def test_bad_message_raised_in_policy_yields_400_not_policy_error(tmp_path):
    async def curious(request: ProxyRequest) -> None:
        raise BadMessage("Contact: no URI", 400)

    node = world(tmp_path)
    policy_request(node).run(curious)
    (sent,) = node.collect_sent_messages()
    assert sent.data.startswith(b"SIP/2.0 400 Contact: no URI\r\n")
    assert node.count("sipherd:policy_errors") == 0


@pytest.mark.parametrize(
    ("caller", "expected"),
    [
        ("sip:alice@example.com", "True True"),
        ("SIPS:alice@example.com", "True True"),
        ("mailto:alice@example.com", "False False"),
        ("sipx:alice@example.com", "False False"),
        ("tel:1;x=@example.com", "False False"),
        ("sip:alice@notexample.com", "False False"),
    ],
)
def test_is_same_domain_implies_is_from_us(tmp_path, caller, expected):
    body = "request.reply(200, f'{request.is_same_domain} {request.is_from_us}')"
    sent = with_policy(tmp_path, body).request("OPTIONS", "sip:bob@example.com", caller=caller)
    assert sent[-1].line == f"200 {expected}"


@pytest.mark.parametrize(
    ("step", "expected"),
    [
        ("reply(200, str(request.remove_identity()))", "200 2"),
        ("reply(699, 'x')", "699 x"),
        ("reply(700)", "500"),
        ("reply(200, headers={'X': '\\0'})", "500"),
        ("reply(200, str(len(request.lookup('sip:bob@example.com'))))", "200 1"),
        ("reply(200, str(len(request.lookup('sips:bob@example.com'))))", "200 0"),
        ("reply(200, str(len(request.lookup('sip:deaf@example.com'))))", "200 0"),
    ],
)
def test_response_for_single_policy_call(tmp_path, step, expected):
    kit = with_policy(tmp_path, f"request.save() if request.method == 'REGISTER' else request.{step}")
    for user, methods in (("bob", "MESSAGE"), ("deaf", "INVITE")):
        phone = {"Contact": "<sip:x@192.0.2.2>", "Allow": methods}
        kit.request("REGISTER", "sip:example.com", to=f"sip:{user}@example.com", headers=phone)
    names = dict.fromkeys(("P-Asserted-Identity", "Remote-Party-ID"), "<sip:a@b>")
    assert kit.request("MESSAGE", "sip:x@example.com", headers=names)[-1].line.startswith(expected)


@pytest.mark.parametrize(("method", "www", "status"), [("OPTIONS", True, 401), ("REGISTER", False, 407)])
def test_www_argument_selects_401_or_407(tmp_path, method, www, status):
    kit = with_policy(tmp_path, f"await request.authorize(www={www})", users={"alice": "x"})
    assert kit.request(method, "sip:example.com", to="sip:alice@example.com")[-1].message.status == status


def test_certificate_names_lists_all_names(tmp_path):
    source = address_with_transport(CALLER, TLS, 7, b"a,b,c")
    assert to_public_request(make_proxy_request(world(tmp_path).worker, request(), source, 0)).certificate_names == (
        "a",
        "b",
        "c",
    )


TWO_GATEWAYS = {"c": {"order": "listed", "members": {n: {"uri": f"sip:192.0.2.{n}"} for n in ("50", "51")}}}


@pytest.mark.parametrize(
    ("option", "status", "expected"),
    [
        ("", 503, ["192.0.2.51:5060 INVITE"]),
        ("max_attempts=1", 503, []),
        ("failover_on=[404]", 404, ["192.0.2.51:5060 INVITE"]),
        ("timeout=0.3", 180, ["192.0.2.50:5060 CANCEL"]),
        ("response_timeout=0.3", 0, ["192.0.2.51:5060 INVITE"]),
    ],
)
def test_relay_to_options_control_failover(tmp_path, option, status, expected):
    kit = with_policy(tmp_path, f"await request.relay_to('c', {option})", gateways=TWO_GATEWAYS)
    invite = kit.request("INVITE", "sip:1@example.com")[-1]
    sent = (kit.answer(invite, status) if status else []) + kit.advance(0.4)
    assert [str(datagram)[:22] for datagram in sent if datagram.line[:6] in ("INVITE", "CANCEL")][:1] == expected


def test_routes_use_number_changed_by_policy(tmp_path):
    steps = "request.change_uri(user='2')\nawait request.relay_to(request.routes())"
    kit = with_policy(tmp_path, steps, gateways=TWO_GATEWAYS, routes={"1": ["50"], "2": ["51"]})
    assert kit.request("INVITE", "sip:1@example.com")[-1].to.host == b"192.0.2.51"


def test_from_with_local_host_but_other_port_is_not_local(tmp_path):
    body = "request.reply(200, f'{request.is_same_domain} {request.is_from_us}')"
    kit = with_policy(tmp_path, body, listeners=("192.0.2.100:5070",))
    sent = kit.request("OPTIONS", "sip:bob@192.0.2.100:5070", caller="sip:alice@192.0.2.100")
    assert sent[-1].line == "200 False False"


def test_relay_after_unawaited_call_yields_500(tmp_path):
    kit = with_policy(tmp_path, "request.sleep(1)\nrequest.relay()")
    assert [datagram.message.status for datagram in kit.request("MESSAGE", "sip:bob@192.0.2.2")] == [500]

"""What a policy sees of a request, and what its mistakes cost."""

from __future__ import annotations

import pytest

from proxy.api.request import Request
from proxy.constants import TCP, TLS
from proxy.errors import BadMessage
from proxy.registrar.lookup import target_for
from proxy.sip.address import Address, address_by
from tests.scenarios.world import Sent, World, address
from tests.unit.routing.bench import CALLER, request, with_policy, world

BOB = address("192.0.2.2:5060")


def seen(here: World, **options: str) -> Request:
    return Request(here.worker, request(**options), CALLER, 0)  # type: ignore[arg-type]


def test_a_response_goes_no_further_than_to_the_host_it_came_from(tmp_path):
    here = world(tmp_path)
    source = address("203.0.113.5:40001")

    def goes_to(via: str, source: Address = source) -> str:
        made = Request(here.worker, request(vias=(via,)), source, 0)
        return made.reply_address().hostport.decode()

    assert goes_to("203.0.113.5:5062;branch=z9hG4bKa") == "203.0.113.5:5062"
    assert goes_to("203.0.113.5;branch=z9hG4bKa") == "203.0.113.5:5060"
    assert goes_to("10.0.0.1:5062;branch=z9hG4bKa") == "203.0.113.5:40001"
    assert goes_to("pc.example.org;branch=z9hG4bKa") == "203.0.113.5:40001"
    assert goes_to("pc.example.org:40001;branch=z9hG4bKa") == "203.0.113.5:40001"
    assert goes_to("10.0.0.1:5062;rport;branch=z9hG4bKa") == "203.0.113.5:40001"
    assert goes_to("203.0.113.5:5062;rport;branch=z9hG4bKa") == "203.0.113.5:40001"
    assert goes_to("10.0.0.1;maddr=192.0.2.9;branch=z9hG4bKa") == "203.0.113.5:40001"
    connected = address_by(source, TCP, 7)
    assert goes_to("203.0.113.5:5062;branch=z9hG4bKa", connected) == "203.0.113.5:40001"


def test_only_the_first_final_answer_goes_out(tmp_path):
    here = world(tmp_path)
    asked = seen(here, headers="Record-Route: <sip:192.0.2.60;lr>|Timestamp: 54|Subject: x")
    asked.reply(180)
    asked.reply(404, "Nobody", b"X-Why: because\r\n", b"a body")
    asked.reply(200)
    first, second = here.collect()
    assert first.message.status == 180
    assert second.message.to_tag == first.message.to_tag != b""
    lines = request().data.split(b"\r\n")[1:6]  # Via to CSeq
    lines[2] += b";tag=" + first.message.to_tag
    more = [b"X-Why: because", b"Content-Length: 6", b"", b"a body"]
    assert second.data.split(b"\r\n") == [b"SIP/2.0 404 Nobody", *lines, *more]


def relayed(here: World, **options: str) -> tuple[int, list[Sent]]:
    outcome = seen(here, **options).relay([target_for(b"sip:bob@192.0.2.2")])
    return outcome.status, here.collect()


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
def test_an_outcome_tells_what_the_caller_was_told(tmp_path, options, status):
    told, sent = relayed(world(tmp_path), **options)
    assert told == status
    if status:
        assert [one.message.status for one in sent] == [status]
    else:
        assert [one.to for one in sent] == [CALLER, BOB]


def test_a_full_worker_says_so_before_it_accepts(tmp_path):
    here = World(tmp_path, capacity=1)
    told, sent = relayed(here)
    assert told == 503
    assert sent[0].message.named(b"Retry-After") == [b"5"]
    assert here.left() == (0, 0, 0)


def test_no_target_at_all(tmp_path):
    here = world(tmp_path)
    assert seen(here).relay([]).status == 480
    assert [one.message.status for one in here.collect()] == [100, 480]


@pytest.mark.parametrize("options", [{}, {"profiles": []}])
def test_no_target_after_a_relay_that_has_failed(tmp_path, options):
    policy = "await request.relay(request.lookup())\nrequest.relay([])"
    kit = with_policy(tmp_path, policy, domains=["example.com"], **options)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    sent = kit.answer(kit.request("INVITE", "sip:bob@example.com")[-1], 486)
    assert [one.line.split()[0] for one in sent] == ["ACK", "480"]
    kit.advance(40)
    assert kit.world.left() == (0, 0, 0)


def test_an_answer_or_a_drop_ends_the_matter(tmp_path):
    here = world(tmp_path)
    answered = seen(here)
    answered.reply(404)
    assert answered.relay().status == 404
    dropped = seen(here)
    dropped.drop()
    assert dropped.relay().status == 500
    dropped.reply(200)
    assert [one.message.status for one in here.collect()] == [404]


def test_relays_under_way_are_one_fork_with_one_outcome(tmp_path):
    asked = seen(world(tmp_path))
    first = asked.relay([target_for(b"sip:bob@192.0.2.2")])
    second = asked.relay([target_for(b"sip:bob@192.0.2.3")])
    assert first is second
    assert asked.context is not None
    assert asked.context.open == 2


def test_a_bad_uri_that_a_policy_meets_is_the_callers_fault(tmp_path):
    async def curious(request: Request) -> None:
        raise BadMessage("Contact: no URI", 400)

    here = world(tmp_path)
    seen(here).run(curious)
    (sent,) = here.collect()
    assert sent.data.startswith(b"SIP/2.0 400 Contact: no URI\r\n")
    assert here.count("sipherd:policy_errors") == 0


@pytest.mark.parametrize(
    ("caller", "said"),
    [
        ("sip:alice@example.com", "True True"),
        ("SIPS:alice@example.com", "True True"),
        ("mailto:alice@example.com", "False False"),
        ("sipx:alice@example.com", "False False"),
        ("tel:1;x=@example.com", "False False"),
        ("sip:alice@notexample.com", "False False"),
    ],
)
def test_nobody_is_a_colleague_who_would_not_be_asked_for_his_password(tmp_path, caller, said):
    asked = "request.reply(200, f'{request.is_from_colleague} {request.is_from_us}')"
    sent = with_policy(tmp_path, asked).request("OPTIONS", "sip:bob@example.com", caller=caller)
    assert sent[-1].line == f"200 {said}"


@pytest.mark.parametrize(
    ("step", "said"),
    [
        ("reply(200, str(request.remove_identity()))", "200 2"),
        ("reply(699, 'x')", "699 x"),
        ("reply(700)", "500"),
        ("reply(200, headers='X: \\0\\r\\n')", "500"),
        ("reply(200, str(len(request.lookup('sip:bob@example.com'))))", "200 1"),
        ("reply(200, str(len(request.lookup('sips:bob@example.com'))))", "200 0"),
        ("reply(200, str(len(request.lookup('sip:deaf@example.com'))))", "200 0"),
    ],
)
def test_what_comes_of_a_step(tmp_path, step, said):
    kit = with_policy(
        tmp_path, f"request.save() if request.method == 'REGISTER' else request.{step}"
    )
    for user, methods in (("bob", "MESSAGE"), ("deaf", "INVITE")):
        phone = {"Contact": "<sip:x@192.0.2.2>", "Allow": methods}
        kit.request("REGISTER", "sip:example.com", to=f"sip:{user}@example.com", headers=phone)
    names = dict.fromkeys(("P-Asserted-Identity", "Remote-Party-ID"), "<sip:a@b>")
    assert kit.request("MESSAGE", "sip:x@example.com", headers=names)[-1].line.startswith(said)


@pytest.mark.parametrize(
    ("method", "www", "status"), [("OPTIONS", True, 401), ("REGISTER", False, 407)]
)
def test_a_policy_says_as_what_it_asks_for_a_password(tmp_path, method, www, status):
    kit = with_policy(tmp_path, f"await request.authorize(www={www})", users={"alice": "x"})
    assert (
        kit.request(method, "sip:example.com", to="sip:alice@example.com")[-1].message.status
        == status
    )


def test_a_certificate_has_any_number_of_names(tmp_path):
    source = address_by(CALLER, TLS, 7, b"a,b,c")
    assert Request(world(tmp_path).worker, request(), source, 0).peer_names == ("a", "b", "c")


TWO = {"c": {"order": "listed", "members": {n: {"uri": f"sip:192.0.2.{n}"} for n in ("50", "51")}}}


@pytest.mark.parametrize(
    ("option", "status", "then"),
    [
        ("", 503, ["192.0.2.51:5060 INVITE"]),
        ("at_most=1", 503, []),
        ("try_next=[404]", 404, ["192.0.2.51:5060 INVITE"]),
        ("timeout=0.3", 180, ["192.0.2.50:5060 CANCEL"]),
        ("silence=0.3", 0, ["192.0.2.51:5060 INVITE"]),
    ],
)
def test_a_policy_says_how_gateways_are_tried(tmp_path, option, status, then):
    kit = with_policy(tmp_path, f"await request.relay_to(b'c', {option})", gateways=TWO)
    invite = kit.request("INVITE", "sip:1@example.com")[-1]
    sent = (kit.answer(invite, status) if status else []) + kit.advance(0.4)
    assert [str(one)[:22] for one in sent if one.line[:6] in ("INVITE", "CANCEL")][:1] == then


def test_the_number_that_is_routed_is_the_one_that_a_policy_has_made(tmp_path):
    steps = "request.change_uri(user='2')\nawait request.relay_to(request.routes())"
    kit = with_policy(tmp_path, steps, gateways=TWO, routes={"1": ["50"], "2": ["51"]})
    assert kit.request("INVITE", "sip:1@example.com")[-1].to.host == b"192.0.2.51"


def test_who_names_our_host_without_our_port_is_no_colleague(tmp_path):
    asked = "request.reply(200, f'{request.is_from_colleague} {request.is_from_us}')"
    kit = with_policy(tmp_path, asked, listeners=("192.0.2.100:5070",))
    sent = kit.request("OPTIONS", "sip:bob@192.0.2.100:5070", caller="sip:alice@192.0.2.100")
    assert sent[-1].line == "200 False False"


def test_nothing_is_relayed_behind_a_question_that_nobody_awaits(tmp_path):
    kit = with_policy(tmp_path, "request.sleep(1)\nrequest.relay()")
    assert [one.message.status for one in kit.request("MESSAGE", "sip:bob@192.0.2.2")] == [500]

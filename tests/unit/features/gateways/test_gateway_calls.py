"""Tests for gateway calls: authentication, unsendable requests, DNS failover and quotas."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from proxy.dialog.profiles import COUNT_WHEN_QUOTA_IS_FULL, gateway_quota_key
from proxy.features.gateways.addresses import GatewayAddresses
from proxy.features.gateways.failover import Gateways
from sipherd.testing import fake_worker
from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.bench import with_policy
from tests.support.features.gateway_calls import (
    POLICY,
    TRUNK,
    answered_call,
    call,
    callee_sends,
    calls_on,
    challenge,
    digest_params,
    requests,
    responses,
    trunk_kit,
)
from workers.clusterer.gateway_quotas import NEVER_EXPIRES, OTHER_NODES_PLACEHOLDER_NODE_ID

NORTH_ADDRESS = "192.0.2.50:5060"
LISTENERS = ("192.0.2.100:5060", "192.0.2.100:5070")
CALLERS = ("alice@example.com", "bob@example.com", "eve@example.com", "eve@example.net")


@pytest.fixture
def kit(tmp_path: Path) -> PolicyKit:
    return trunk_kit(tmp_path)


def trunk(directory: Path, members: dict[str, Any], names: Any = None, **settings: Any) -> PolicyKit:
    """Return a `PolicyKit` that routes all calls to one gateway set."""
    group = {"order": "listed", "members": members, **settings}
    body = "await request.relay_to('trunk')"
    return with_policy(directory, body, gateways={"trunk": group}, names=names or {})


def test_prack_rack_uses_cseq_of_authenticated_invite(kit: PolicyKit) -> None:
    """A gateway rejects a PRACK whose RAck matches no INVITE it received (RFC 3262 §7.2)."""
    first = call(kit)
    (second,) = requests(kit.answer(first, 407, headers=challenge()))
    reliable = {"Require": "100rel", "RSeq": "7"}
    (ringing,) = responses(kit.answer(second, 183, headers=reliable))
    number, route = first.message.cseq, ringing.header("Record-Route")
    (prack,) = kit.receive(
        f"""
        PRACK sip:+4930@192.0.2.50 SIP/2.0
        Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK-prack
        Max-Forwards: 70
        Route: {route}
        From: {ringing.header("From")}
        To: {ringing.header("To")}
        Call-ID: {ringing.header("Call-ID")}
        CSeq: {number + 1} PRACK
        RAck: 7 {number} INVITE
        """
    )
    assert str(prack) == "192.0.2.50:5060 PRACK sip:+4930@192.0.2.50"
    assert prack.header("CSeq") == f"{number + 2} PRACK"
    assert prack.header("RAck") == f"7 {number + 1} INVITE"
    (answer,) = kit.answer(prack, 200)
    assert answer.header("CSeq") == f"{number + 1} PRACK"


def test_first_and_tenth_credential_rejection_are_logged(kit: PolicyKit) -> None:
    kit.world.worker.features[Gateways].random_float_function, nonces = (random.Random(1).random, set())
    for _ in range(11):
        again = kit.answer(call(kit), 407, headers=challenge())[-1]
        nonces.add(digest_params(again)[b"cnonce"])
        kit.answer(again, 407, headers=challenge())
    assert len(nonces) == 11
    assert [fields["times"] for *_, fields in kit.world.log.events] == [1, 10]


@pytest.mark.parametrize("status", [200, 488])
def test_caller_and_policy_get_response_to_authenticated_retry(tmp_path: Path, status: int) -> None:
    body = "request.log('heard', status=(await request.relay()).status)"
    kit = trunk_kit(tmp_path, POLICY.replace("request.relay()", body))
    (info,) = kit.follow_up(answered_call(kit), "INFO")
    (again,) = kit.answer(info, 407, headers=challenge())
    assert [sent_message.message.status for sent_message in kit.answer(again, status)] == [status]
    assert [fields["status"] for *_, fields in kit.world.log.events] == [status]


def test_unsendable_request_takes_no_gateway_channel(kit: PolicyKit) -> None:
    sent = kit.receive(
        """
        INVITE sip:+4930@example.com SIP/2.0
        Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK-last
        Max-Forwards: 0
        From: <sip:alice@example.com>;tag=a
        To: <sip:+4930@example.com>
        Call-ID: last
        CSeq: 1 INVITE
        """
    )
    assert [response.message.status for response in responses(sent)][-1] == 483
    assert [calls_on(kit, name) for name in ("north", "south")] == [0, 0]
    assert (requests(sent), kit.log) == ([], [])


@pytest.mark.parametrize(
    ("statuses", "expected"),
    [
        ((404, 500), "404 404"),
        ((486, 404), "404 404"),
        ((407, 407), "500 None"),  # credentials rejected: the 407 is not for the caller
    ],
)
def test_gateway_result_is_response_the_caller_would_get(
    tmp_path: Path, statuses: tuple[int, int], expected: str
) -> None:
    """The result is the best response from any gateway."""
    kit = with_policy(
        tmp_path,
        "way = await request.relay_to('trunk', failover_on=(404, 486, 500))\n"
        "request.reply(480, f'{way.status} {way.response and way.response.status}')",
        gateways=TRUNK,
    )
    (second,) = requests(kit.answer(call(kit), statuses[0], headers=challenge()))
    (response,) = responses(kit.answer(second, statuses[1], headers=challenge("n2")))
    assert response.line == f"480 {expected}"
    assert kit.count("sipherd:refusals_no_gateway") == 0


NORTH_WEST = {"gw.example.net": ["192.0.2.48:5060", "192.0.2.49:5060"]}


@pytest.mark.parametrize(
    ("ringing_within", "status", "expected"),
    [
        (2, 0, {0: "48", 2: "49", 4: "51"}),
        (6, 0, {0: "48", 4: "49", 8: "51"}),  # four seconds without a response means unreachable
        (6, 100, {0: "48", 4: "49", 12: "51"}),
        (2, 486, {0: "48", 2: "49"}),
        (6, 486, {0: "48", 4: "49"}),
    ],
)
def test_each_gateway_address_has_own_ringing_timeout_and_response(
    tmp_path: Path, ringing_within: int, status: int, expected: dict[int, str]
) -> None:
    """`status` is the second address's response, or 0 for no response."""
    members = {"north": {"uri": "sip:gw.example.net"}, "south": {"uri": "sip:192.0.2.51"}}
    kit = trunk(tmp_path, members, NORTH_WEST, ringing_within=ringing_within)
    host_by_second = {0: call(kit).to.host.decode()[-2:]}
    for _ in range(150):
        for request in requests(kit.advance(0.1)):
            if (host := request.to.host.decode()[-2:]) not in host_by_second.values():
                host_by_second[round(request.at - kit.world.start_time)] = host
                if status and host == "49":
                    kit.answer(request, status)
    assert host_by_second == expected


def test_late_2xx_from_any_address_counts_for_its_gateway(tmp_path: Path) -> None:
    members = {"north": {"uri": "sip:gw.example.net"}, "south": {"uri": "sip:192.0.2.51"}}
    kit = trunk(tmp_path, members, NORTH_WEST)
    call(kit)
    kit.answer(next(datagram for datagram in kit.advance(8.1) if datagram.to.host == b"192.0.2.49"), 200)
    assert [calls_on(kit, name) for name in members] == [1, 0]


def test_gateway_with_one_dead_address_works_via_the_other(tmp_path: Path) -> None:
    credentials = {"username": "us", "password": "secret"}
    members = {"north": {"uri": "sip:gw.example.net", **credentials}, "south": {"uri": "sip:192.0.2.51"}}
    kit = trunk(tmp_path, members, NORTH_WEST, ringing_within=5)

    def second() -> Sent:
        """Return the INVITE sent to the gateway's second address."""
        return [request for request in requests(kit.advance(4.1)) if request.to.host == b"192.0.2.49"][-1]

    for _ in range(4):
        assert call(kit).to.host == b"192.0.2.48"
        sent = kit.answer(second(), 407, headers=challenge())
        (with_credentials,) = requests(sent)
        assert with_credentials.to.host == b"192.0.2.49", "the address that sent the challenge"
        sent = kit.answer(with_credentials, 486)
        assert [datagram.line for datagram in sent if not datagram.line.startswith("ACK")] == ["486 Answer"]
    assert kit.log == []


@pytest.mark.parametrize(
    ("north", "others", "granted_after_s", "sent"),
    [
        ({}, {}, 0.05, [("INVITE", 0.1)]),
        ({}, {}, 0.25, [("INVITE", 0.3)]),
        ({}, {}, 1.0, [("INVITE", 1.5)]),
        ({}, {}, 1.6, [("503", 1.5)]),
        ({"calls": 5}, {}, 0.05, [("503", 0.0)]),  # no node has a free channel
        ({"enabled": False}, {}, 0.05, [("503", 0.0)]),
        ({}, {"south": {"uri": "sip:192.0.2.51"}}, 0.1, [("INVITE", 0.0), ("500", 0.1)]),
    ],
)
def test_call_waits_for_quota_unused_by_other_node(tmp_path, monkeypatch, north, others, granted_after_s, sent):
    """The nodes divide a gateway's call limit, and this node has used up its quota."""
    monkeypatch.setattr("workers.runtime.dialogs.gateway_quota_cluster_id", lambda _: 1)
    busy = {name: {"uri": "sip:192.0.2.49", "calls": 1} for name in ("off", "full")}
    kit = trunk(tmp_path, {**busy, "north": {"uri": "sip:192.0.2.50", "calls": 5}, **others})
    kit.gateway("off", enabled=False)
    kit.gateway("full", calls=1)
    worker = kit.world.worker
    assert worker.dialog_tracker is not None
    shares = worker.dialog_tracker.store.profiles.table

    def give(channels: int) -> None:
        others = COUNT_WHEN_QUOTA_IS_FULL - channels
        shares.store_peer_dialog_count(
            gateway_quota_key(b"north"), OTHER_NODES_PLACEHOLDER_NODE_ID, 1, others, NEVER_EXPIRES, worker.wall
        )

    give(0)
    kit.gateway("north", **north)
    output = kit.request("INVITE", "sip:+4930@example.com")
    output += kit.advance(granted_after_s)
    if others:
        output += kit.answer(output[-1], 503)[1:]
    give(1)
    output += kit.advance(max(0.1, sent[-1][1] + 0.1 - granted_after_s))
    output = [datagram for datagram in output if datagram.message.status != 100]
    assert [(datagram.line.split()[0], round(datagram.at - kit.world.start_time, 1)) for datagram in output] == sent


def test_unroutable_gateway_does_not_break_source_matching_of_others(tmp_path: Path) -> None:
    members = {"private": {"uri": "sips:192.0.2.49"}, "north": {"uri": "sip:192.0.2.50"}}
    sets = {"trunk": {"members": members}}  # this server supports only UDP
    kit = with_policy(tmp_path, "request.reply(299, request.gateway.name)", gateways=sets)
    (response,) = kit.request("OPTIONS", "sip:example.com", source="192.0.2.50:5060")
    assert response.line == "299 north"


@pytest.mark.parametrize(
    ("host", "reason"),
    [("192.0.2.50", b"unreachable"), ("gw.example.net", b"unreachable"), ("gone.example.net", b"no address")],
)
def test_down_reason_distinguishes_unreachable_from_timeout(tmp_path: Path, host: str, reason: bytes) -> None:
    members = {"north": {"uri": f"sip:{host}"}, "south": {"uri": "sip:192.0.2.51"}}
    kit = trunk(tmp_path, members, {"gw.example.net": [NORTH_ADDRESS]})
    kit.world.unreachable_addresses.add(fake_worker.address(NORTH_ADDRESS))
    for _ in range(3):
        assert call(kit).to.host == b"192.0.2.51"
    assert kit.log[-1] == f"gateway is down {{'gateway': 'north', 'reason': {reason!r}}}"


def test_gateway_result_excludes_earlier_responses_of_phones(tmp_path: Path) -> None:
    kit = with_policy(
        tmp_path,
        "await request.relay(request.lookup())\n"
        "way = await request.relay_to('trunk')\n"
        "request.reply(299, f'{way.status} {way.response.status}')",
        gateways=TRUNK,
    )
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    (invite,) = requests(kit.request("INVITE", "sip:bob@example.com"))
    (second,) = requests(kit.answer(invite, 404))
    assert responses(kit.answer(second, 486))[0].line == "299 486 486"


def test_prefix_routes_use_response_timeout_of_their_own_set(tmp_path: Path) -> None:
    sets = {"a": {"table": "dr_gateways", "silence": 2}, "b": {"table": "dispatcher", "silence": 9}}
    timeouts = with_policy(tmp_path, "pass", gateways=sets).world.worker.features[Gateways].timeouts_by_set_name
    assert [timeouts[name].response_timeout for name in ("", "a", "b")] == [2, 2, 9]


def test_removed_gateway_is_no_longer_matched_by_source(tmp_path: Path) -> None:
    """A reload has removed the gateway, but its name still resolves."""
    north = fake_worker.address(NORTH_ADDRESS)
    kits = [
        with_policy(tmp_path, "pass", gateways={"a": {"members": members}}, names={"gw.example.net": [NORTH_ADDRESS]})
        for members in ({"gone": {"uri": "sip:gw.example.net"}}, {"new": {"uri": "sip:192.0.2.51"}})
    ]
    worker = kits[0].world.worker
    addresses = GatewayAddresses(worker)
    addresses.refresh_addresses()
    assert worker.features[Gateways].index_by_source_address.find_gateway(north, b"") is not None
    worker.features[Gateways] = kits[1].world.worker.features.get(Gateways)
    for _ in range(2):
        addresses.refresh_addresses()
        kits[0].advance(31)
    assert worker.features[Gateways].index_by_source_address.find_gateway(north, b"") is None


def test_two_gateways_at_one_address_are_distinguished_by_listener(tmp_path: Path) -> None:
    members = {f"gw{n}": {"uri": f"sip:{NORTH_ADDRESS}", "listener": each} for n, each in enumerate(LISTENERS)}
    kit = with_policy(
        tmp_path,
        "request.headers.add('X-Gateway', request.gateway.name)\nrequest.relay('sip:1@192.0.2.9')",
        gateways={"a": {"members": members}},
        listeners=LISTENERS,
    )
    for number in (0, 1):
        (sent,) = kit.request("MESSAGE", "sip:1@example.com", source=NORTH_ADDRESS, listener=number)
        assert (sent.header("X-Gateway"), sent.listener) == (f"gw{number}", number)


@pytest.mark.parametrize(
    ("leaves_by", "change", "contact"),
    [
        (LISTENERS[0], "change_from(uri='sip:sales@example.com')", "10.0.0.7:5060"),
        (LISTENERS[1], "change_from(uri='sip:sales@example.com')", "203.0.113.9:4000"),
        (LISTENERS[1], "record_route()", "10.0.0.7:5060"),
    ],
)
def test_nat_address_and_original_from_are_restored_from_route(
    tmp_path: Path, leaves_by: str, change: str, contact: str
) -> None:
    """Only the Route stores them; there are two Routes if the callee uses another listener."""
    kit = with_policy(
        tmp_path,
        f"""
        if not request.in_dialog:
            request.record_route()
            request.{change}
        there = sipherd.Target("sip:1@192.0.2.9:5060", socket="{leaves_by}")
        request.relay(None if request.in_dialog else [there])
        """,
        listeners=LISTENERS,
    )
    caller = {"source": "203.0.113.9:4000", "headers": {"Contact": f"<sip:alice@{contact}>"}}
    *_, invite = kit.request("INVITE", "sip:1@example.com", **caller)
    kit.answer(invite, 200)
    (bye,) = callee_sends(kit, invite, "BYE", 1)
    assert str(bye) == f"203.0.113.9:4000 BYE sip:alice@{contact}"
    assert bye.message.to_addr.uri == b"sip:alice@example.com"


def test_routes_are_selected_by_group_of_caller(tmp_path: Path) -> None:
    body = "assert request.routes('030', group=0)\n"
    body += "request.reply(299 if request.routes('030') else 298)"
    kit = with_policy(tmp_path, body, gateways=TRUNK, routes={"030": ["north"]})
    kit.world.worker.features[Gateways].dynamic_router.group_id_by_user = {"bob@example.com": 7, "eve@example.net": 7}
    output = [kit.request("MESSAGE", "sip:1@example.com", caller=f"sip:{caller}") for caller in CALLERS]
    assert [sent[-1].message.status for sent in output] == [299, 298, 299, 298]


def test_dropped_request_is_not_sent_to_a_gateway(tmp_path: Path) -> None:
    body = """
        await request.relay('sip:bob@nowhere.example')
        request.drop()
        request.log('tried', status=(await request.relay_to('trunk')).status)
        """
    kit = with_policy(tmp_path, body, gateways={"trunk": {"members": {"a": {"uri": f"sip:{NORTH_ADDRESS}"}}}})
    assert kit.request("MESSAGE", "sip:1@example.com") == []
    assert [(line[:5], line[-4:]) for line in kit.log if "resolved" not in line] == [("tried", "500}")]

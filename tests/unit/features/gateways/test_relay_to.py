"""Tests for `request.relay_to()`: gateway order, capacity, failover and health tracking."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from proxy.features.gateways.failover import Gateways
from proxy.gateways.gateway import Gateway, GatewayEntry, GatewaySet, gateway_call_counter_key
from proxy.gateways.selection import ORDER_AS_LISTED
from proxy.shm.gateway_table import (
    CALL_LIMIT_OVERRIDE_FIELD,
    CALLS_ANSWERED_COUNTER,
    CALLS_ATTEMPTED_COUNTER,
    CALLS_RINGING_OR_ANSWERED_COUNTER,
    LAST_RESPONSE_AT_FIELD,
    OVER_CALL_LIMIT_COUNTER,
    OVER_CPS_LIMIT_COUNTER,
    POST_DIAL_DELAY_MS_COUNTER,
    RESPONSE_TIMEOUTS_COUNTER,
)
from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.bench import with_policy
from tests.support.decorated_policies import logged
from tests.support.features.gateway_calls import calls_on

CARRIERS = {
    "carriers": {
        "order": "listed",
        "members": {
            "north": {"uri": "sip:192.0.2.50", "calls": 2},
            "south": {"uri": "sip:192.0.2.51:5070", "strip": 1, "prefix": "00"},
            "spare": {"uri": "sip:192.0.2.52", "priority": 2},
        },
    }
}
KitFactory = Callable[..., PolicyKit]


@pytest.fixture
def make_kit(tmp_path: Path) -> KitFactory:
    def factory(body: str, gateways: Any = CARRIERS, **options: Any) -> PolicyKit:
        return with_policy(tmp_path, body, gateways=gateways, **options)

    return factory


@pytest.fixture
def kit(make_kit: KitFactory) -> PolicyKit:
    return make_kit(
        """
        result = await request.relay_to("carriers")
        taken = result.gateway.name if result.gateway else "nobody"
        tried = len(result.tried)
        request.log("result", "debug", status=result.status, taken=taken, tried=tried)
        """
    )


def call(kit: PolicyKit) -> Sent:
    (invite,) = [datagram for datagram in kit.request("INVITE", "sip:+4930@example.com") if is_invite(datagram)]
    return invite


def is_invite(sent: Sent) -> bool:
    return sent.line.startswith("INVITE")


def logged_result(kit: PolicyKit) -> str:
    return f"result {logged(kit, 'result')[-1]}"


def test_first_gateway_gets_number_unchanged(kit: PolicyKit) -> None:
    invite = call(kit)
    assert str(invite) == "192.0.2.50:5060 INVITE sip:+4930@192.0.2.50"
    kit.answer(invite, 200)
    assert logged_result(kit) == "result {'status': 200, 'taken': 'north', 'tried': 1}"


@pytest.mark.parametrize(
    ("dialled", "number"), [("sip:+4930@x", "004930"), ("sip:112@x", "112"), ("urn:service:sos.police", "112")]
)
def test_strip_and_prefix_apply_except_to_emergency_numbers(kit, dialled, number):
    kit.gateway("north", up=False)
    (invite,) = [datagram for datagram in kit.request("INVITE", dialled) if is_invite(datagram)]
    assert str(invite) == f"192.0.2.51:5070 INVITE sip:{number}@192.0.2.51:5070"


def test_timeout_and_503_fail_over_and_result_names_gateway(kit: PolicyKit) -> None:
    call(kit)
    second = kit.advance(4.1)[-1]  # the earlier messages are retransmissions
    assert second.to.host == b"192.0.2.51"
    (third,) = [datagram for datagram in kit.answer(second, 503) if is_invite(datagram)]
    assert third.to.host == b"192.0.2.52"
    kit.answer(third, 200)
    assert logged_result(kit) == "result {'status': 200, 'taken': 'spare', 'tried': 3}"


@pytest.mark.parametrize(
    ("responses", "next_host"),
    [
        ([503] * 29, b"192.0.2.50"),
        ([*[503] * 29, 486, *[503] * 29], b"192.0.2.50"),
        ([503] * 30, b"192.0.2.51"),
        ([None, 503, None, 503, None], b"192.0.2.51"),
    ],
)
def test_503_for_unroutable_numbers_leaves_a_carrier_up_but_a_dead_one_is_noticed(kit, responses, next_host):
    for status in responses:
        invite = call(kit)
        last = (kit.answer(invite, status) if status else kit.advance(4.1))[-1]
        assert (invite.to.host, is_invite(last)) == (b"192.0.2.50", status != 486)
        if is_invite(last):
            kit.answer(last, 404)
    assert call(kit).to.host == next_host


def test_only_gateway_failure_statuses_cause_failover(kit: PolicyKit) -> None:
    statuses = (403, 404, 408, 480, 500, 501, 502, 504, 505, 603)
    led_on = [status for status in statuses if is_invite(kit.answer(call(kit), status)[-1])]
    assert led_on == [408, 500, 502, 504]


def test_result_reports_status_of_request_that_could_not_be_sent(make_kit: KitFactory) -> None:
    kit = make_kit('request.log("result", status=(await request.relay_to("carriers")).status)')
    kit.request("INVITE", "sip:1@example.com", headers={"Proxy-Require": "telepathy"})
    assert logged_result(kit).endswith("'status': 420}")


def test_policy_limits_number_of_attempts_and_response_timeout(make_kit: KitFactory) -> None:
    kit = make_kit('await request.relay_to("carriers", max_attempts=2, response_timeout=1)')
    assert call(kit).to.host == b"192.0.2.50"
    second = [sent_message for sent_message in kit.advance(1.1) if is_invite(sent_message)][-1]
    assert second.to.host == b"192.0.2.51"
    acknowledged, datagram = kit.answer(second, 503)
    assert (acknowledged.message.method, datagram.message.status) == ("ACK", 408)


@pytest.mark.parametrize("status", [404, 486, 603])
def test_callee_rejection_is_forwarded_without_failover(kit: PolicyKit, status: int) -> None:
    sent = kit.answer(call(kit), status)
    assert not [datagram for datagram in sent if is_invite(datagram)]
    assert [datagram.message.status for datagram in sent if not datagram.message.is_request] == [status]


def test_no_failover_after_caller_cancels(kit: PolicyKit) -> None:
    call(kit)
    kit.hang_up()
    assert {datagram.to.host for datagram in kit.advance(40)} == {b"192.0.2.50", b"192.0.2.1"}
    assert logged_result(kit) == "result {'status': 487, 'taken': 'nobody', 'tried': 1}"


def test_no_gateway_is_tried_after_final_response(make_kit: KitFactory) -> None:
    kit = make_kit('request.reply(403)\nrequest.log("result", n=(await request.relay_to("carriers")).tried)')
    kit.request("INVITE", "sip:1@example.com")
    assert logged_result(kit).endswith("'n': []}")


@pytest.mark.parametrize(("capacity", "host"), [(0, b"192.0.2.51"), (3, b"192.0.2.50")])
def test_operator_can_override_gateway_capacity(kit: PolicyKit, capacity, host) -> None:
    table = kit.world.worker.features[Gateways].state_table
    table.write_u32(table.find_row(b"north"), CALL_LIMIT_OVERRIDE_FIELD, capacity + 1)
    assert [call(kit).to.host for _ in range(3)] == [host] * 3
    assert call(kit).to.host == b"192.0.2.51"


def test_full_gateway_is_skipped_until_a_call_ends(kit: PolicyKit) -> None:
    kit.gateway("north", calls=1)
    first = call(kit)
    assert first.to.host == b"192.0.2.50"
    assert call(kit).to.host == b"192.0.2.51"
    kit.answer(first, 486)
    assert call(kit).to.host == b"192.0.2.50"


def test_least_loaded_gateway_is_chosen_in_a_burst_and_afterwards(make_kit: KitFactory) -> None:
    members = {f"g{n}": {"uri": f"sip:192.0.2.5{n}", "calls": 10} for n in range(2)}
    free = {"carriers": {"order": "free", "members": members}}
    kit = make_kit('await request.relay_to("carriers")', free)
    one, other, third = (call(kit) for _ in range(3))
    assert one.to.host != other.to.host
    for datagram in (one, other, third):
        if datagram.to.host == third.to.host:  # this gateway has two of the three calls
            kit.answer(datagram, 486)
    kit.advance(1)
    assert call(kit).to.host == third.to.host


def test_resource_is_selected_and_counted_separately(make_kit: KitFactory) -> None:
    kit = make_kit('await request.relay_to("carriers", resource=request.uri.user)')
    members = kit.world.worker.features[Gateways].sets["carriers"].members
    resources = {"south": "conf=1;pstn=1", "spare": "conf=1"}
    members[:] = [
        Gateway(member.definition._replace(resource=resources.get(member.name, "calls")), member.state_table_row)
        for member in members
    ]

    def called_hosts(resource: str) -> list[str]:
        nonlocal last
        sent = kit.request("INVITE", f"sip:{resource}@example.com")
        last = sent[-1]
        return [str(datagram.to.host, "ascii") for datagram in sent if is_invite(datagram)]

    last: Sent | None = None
    assert [called_hosts("conf") for _ in range(3)] == [["192.0.2.51"], ["192.0.2.52"], []]
    assert called_hosts("pstn") == ["192.0.2.51"]
    assert [calls_on(kit, name) for name in ("south", gateway_call_counter_key("south", "pstn"))] == [2, 1]
    assert last is not None
    kit.answer(last, 486)
    assert [calls_on(kit, name) for name in ("south", gateway_call_counter_key("south", "pstn"))] == [1, 0]
    assert called_hosts("fax") == []
    assert [gateway_counter(kit, name, OVER_CALL_LIMIT_COUNTER) for name in ("north", "south", "spare")] == [0, 2, 1]
    table = kit.world.worker.features[Gateways].state_table
    row = table.find_or_allocate_row(gateway_call_counter_key("spare", "conf").encode(), 1)
    table.write_u32(row, CALL_LIMIT_OVERRIDE_FIELD, 2 + 1)  # operator override
    assert [called_hosts("conf") for _ in range(2)] == [["192.0.2.52"], []]
    assert table.read_counter(row, OVER_CALL_LIMIT_COUNTER) == 1


@pytest.mark.parametrize(
    ("outcome", "counts"), [("fails", [0, 0, 1, 1]), ("is late", [1, 1, 0, 0]), ("rests", [0, 0, 1, 1])]
)
def test_gateway_that_did_not_get_the_call_releases_its_channels(make_kit: KitFactory, outcome, counts) -> None:
    kit = make_kit('await request.relay_to("carriers", resource="conf")')
    members = kit.world.worker.features[Gateways].sets["carriers"].members
    more = {"resource": "conf=1", "per_second": 1}
    members[:] = [Gateway(member.definition._replace(**more), member.state_table_row) for member in members]
    first = call(kit)
    if outcome == "is late":
        kit.advance(4.1)
    kit.answer(first, {"fails": 503, "is late": 200, "rests": 486}[outcome])
    if outcome == "rests":  # CPS limit reached for this second
        call(kit)
    profile_values = [
        gateway_call_counter_key(name, resource) for name in ("north", "south") for resource in ("", "conf")
    ]
    assert [calls_on(kit, name) for name in profile_values] == counts


def test_least_loaded_order_is_computed_per_resource(make_kit: KitFactory) -> None:
    members = {name: {"uri": f"sip:192.0.2.5{name}"} for name in "12"}
    body = 'await request.relay_to("all", resource=request.uri.user.strip("-"))'
    kit = make_kit(body, {"all": {"order": "free", "members": members}})
    gateways = kit.world.worker.features[Gateways].sets["all"].members
    gateways[:] = [Gateway(g.definition._replace(resource="a=9;b=9"), g.state_table_row) for g in gateways]

    def chosen_gateway(resource: str, only: str = "12") -> str:
        for name in "12":
            kit.gateway(name, enabled=name in only)
        sent = kit.request("INVITE", f"sip:{resource}@example.com")
        return "".join(str(datagram.to.host[-1:], "ascii") for datagram in sent if is_invite(datagram))

    assert [chosen_gateway(*call_spec) for call_spec in [("a", "1")] * 3 + [("b", "2")] * 2] == [*"11122"]
    assert [chosen_gateway("b"), chosen_gateway("-"), chosen_gateway("b")] == ["1", "2", "1"]


def test_resource_subset_inherits_order_of_its_gateway_set(kit: PolicyKit) -> None:
    gateways, entry = (kit.world.worker.features.get(Gateways), GatewayEntry("a", "sip:a", resource="conf=7"))
    subset = gateways.filter_by_load_balancer_resource(
        GatewaySet([Gateway(entry, 3, True)], ORDER_AS_LISTED, balances_across_priorities=True), "conf"
    )
    assert (subset.selection_strategy, subset.balances_across_priorities) == (ORDER_AS_LISTED, True)
    assert [
        (member.max_concurrent_calls, member.state_table_row, member.keeps_request_uri) for member in subset.members
    ] == [(7, 3, True)]


def test_table_set_uses_response_timeout_of_its_section(make_kit: KitFactory) -> None:
    tables = {"out": {"table": "dispatcher", "silence": 1}}
    kit = make_kit('await request.relay_to("out:1")', {**CARRIERS, **tables})
    gateways = kit.world.worker.features.get(Gateways)
    gateways.sets["out:1"] = gateways.sets["carriers"]
    call(kit)
    assert b"192.0.2.51" in {datagram.to.host for datagram in kit.advance(1.1)}


def test_late_2xx_counts_for_its_gateway_even_if_full(kit: PolicyKit) -> None:
    late = call(kit)
    second = kit.advance(4.1)[-1]
    assert (late.to.host, second.to.host) == (b"192.0.2.50", b"192.0.2.51")
    assert [call(kit).to.host for _ in range(2)] == [b"192.0.2.50"] * 2
    kit.answer(late, 200)
    assert logged_result(kit) == "result {'status': 200, 'taken': 'north', 'tried': 2}"
    assert [calls_on(kit, name) for name in ("north", "south")] == [3, 0]


def test_all_gateways_full_yields_503_with_retry_after(make_kit: KitFactory) -> None:
    members = {"north": {"uri": "sip:192.0.2.50", "calls": 1}}
    kit = make_kit('await request.relay_to("one")', {"one": {"members": members}})
    kit.gateway("north", calls=1)
    (rejection,) = [
        datagram for datagram in kit.request("INVITE", "sip:1@example.com") if datagram.message.status >= 200
    ]
    assert rejection.message.status == 503
    assert rejection.header("Retry-After") == "5"
    assert kit.count("sipherd:refusals_no_gateway") == 1


def test_policy_can_fall_back_to_another_set_when_first_is_full(make_kit: KitFactory) -> None:
    kit = make_kit(
        """
        result = await request.relay_to("one")
        if not result.tried:
            await request.relay_to("two")
        """,
        {
            "one": {"members": {"north": {"uri": "sip:192.0.2.50", "calls": 1}}},
            "two": {"members": {"south": {"uri": "sip:192.0.2.51"}}},
        },
    )
    kit.gateway("north", calls=1)
    assert call(kit).to.host == b"192.0.2.51"


def gateway_counter(kit: PolicyKit, name: str, number: int) -> int:
    """Return a counter of the named gateway from the shared gateway table."""
    gateways = kit.world.worker.features.get(Gateways)
    (row,) = [member.state_table_row for member in gateways.sets["carriers"].members if member.name == name]
    return gateways.state_table.read_counter(row, number)


def test_gateway_over_cps_limit_is_skipped_and_holds_no_channel(make_kit: KitFactory) -> None:
    members = {
        "north": {"uri": "sip:192.0.2.50", "calls": 5, "per_second": 1},
        "south": {"uri": "sip:192.0.2.51", "per_second": 1},  # a separate limit
    }
    kit = make_kit(
        """
        await request.relay_to("carriers")
        request.log("places", north=request.profile_size("gateway", "north"))
        """,
        {"carriers": {"order": "listed", "members": members}},
    )
    kit.answer(call(kit), 486)
    second = call(kit)
    assert second.to.host == b"192.0.2.51"
    assert gateway_counter(kit, "north", OVER_CPS_LIMIT_COUNTER) == 1
    help_wanted = kit.request("INVITE", "sip:112@example.com")[-1]
    assert help_wanted.to.host == b"192.0.2.50"
    kit.answer(help_wanted, 486)
    kit.answer(second, 486)
    assert "'north': 0" in kit.log[-1]
    kit.advance(2)
    assert call(kit).to.host == b"192.0.2.50"


def test_cancelled_calls_do_not_mark_gateway_down(kit: PolicyKit) -> None:
    for _ in range(4):
        assert call(kit).to.host == b"192.0.2.50"
        kit.hang_up()
        kit.advance(40)
    assert not [line for line in kit.log if line.startswith("gateway is down")]


@pytest.mark.parametrize(
    ("limits", "after", "expected"), [("response_timeout=0", 9, []), ("response_timeout=0, timeout=2", 2.1, ["CANCEL"])]
)
def test_policy_sets_gateway_timeouts(make_kit: KitFactory, limits: str, after: float, expected: list[str]) -> None:
    kit = make_kit(f'await request.relay_to("carriers", {limits})')
    first = call(kit)
    if expected:
        kit.answer(first, 180)
    datagrams = [datagram for datagram in kit.advance(after) if datagram.message.is_request]
    assert [datagram.message.method for datagram in datagrams if datagram.data != first.data] == expected


def test_gateway_call_statistics(kit: PolicyKit) -> None:
    refused = call(kit)
    kit.answer(refused, 180)
    kit.answer(refused, 486)
    invite = call(kit)
    kit.advance(2)
    kit.answer(invite, 180)
    kit.advance(3)
    kit.answer(invite, 200)
    invite = call(kit)
    kit.advance(1)
    kit.answer(invite, 200)  # without a 180, the 200 ends the post-dial delay
    kit.answer(kit.request("MESSAGE", "sip:+4930@example.com")[0], 200)  # not a call
    counted = (
        CALLS_ATTEMPTED_COUNTER,
        CALLS_ANSWERED_COUNTER,
        CALLS_RINGING_OR_ANSWERED_COUNTER,
        POST_DIAL_DELAY_MS_COUNTER,
        RESPONSE_TIMEOUTS_COUNTER,
        OVER_CALL_LIMIT_COUNTER,
        OVER_CPS_LIMIT_COUNTER,
    )
    assert [gateway_counter(kit, "north", number) for number in counted] == [3, 2, 3, 3_000, 0, 0, 0]
    worker, table = kit.world.worker, kit.world.worker.features[Gateways].state_table
    row = table.find_row(b"north")
    assert (table.failures_by_code(row), table.read_u64(row, LAST_RESPONSE_AT_FIELD)) == (
        {486: 1},
        int(worker.now * 1_000),
    )


def test_three_call_timeouts_mark_gateway_down(kit: PolicyKit) -> None:
    for _ in range(3):
        assert call(kit).to.host == b"192.0.2.50"
        kit.advance(4.1)
    assert call(kit).to.host == b"192.0.2.51"
    assert "gateway is down {'gateway': 'north', 'reason': b'no answer'}" in kit.log
    assert [
        gateway_counter(kit, "north", number)
        for number in (CALLS_ATTEMPTED_COUNTER, RESPONSE_TIMEOUTS_COUNTER, CALLS_RINGING_OR_ANSWERED_COUNTER)
    ] == [3, 3, 0]
    table = kit.world.worker.features[Gateways].state_table
    assert table.failures_by_code(table.find_row(b"north")) == {}, "a timeout is not counted as a response code"


def test_down_reason_is_status_line_of_gateway(kit: PolicyKit) -> None:
    for _ in range(30):
        kit.answer(kit.answer(call(kit), 503, "No trunks")[-1], 404)
    assert "gateway is down {'gateway': 'north', 'reason': b'503 No trunks'}" in kit.log
    kit.advance(31)
    for _ in range(2):
        kit.answer(call(kit), 486)
    assert "gateway is up again {'gateway': 'north'}" in kit.log


def test_gateways_are_still_tried_when_all_are_down(kit: PolicyKit) -> None:
    for name in ("north", "south", "spare"):
        kit.gateway(name, up=False)
    first = call(kit)
    assert first.to.host == b"192.0.2.50"
    assert b"192.0.2.51" in {datagram.to.host for datagram in kit.answer(first, 503)}
    kit.gateway("north", up=True, enabled=False)
    assert call(kit).to.host == b"192.0.2.51"


def test_down_gateway_gets_periodic_trial_call(kit: PolicyKit) -> None:
    kit.gateway("north", up=False)
    kit.advance(31)
    assert [call(kit).to.host for _ in range(2)] == [b"192.0.2.50", b"192.0.2.51"]


def test_retry_after_in_503_pauses_gateway(kit: PolicyKit) -> None:
    kit.answer(call(kit), 503, headers={"Retry-After": "60 (busy)"})
    assert call(kit).to.host == b"192.0.2.51"
    kit.advance(61)
    assert call(kit).to.host == b"192.0.2.50"


def test_retry_after_in_480_does_not_pause_gateway(kit: PolicyKit) -> None:
    kit.answer(call(kit), 480, headers={"Retry-After": "60"})
    assert call(kit).to.host == b"192.0.2.50"


def test_gateway_is_called_from_its_configured_listener(make_kit: KitFactory) -> None:
    listeners = ("192.0.2.100:5060", "192.0.2.100:5070")
    member = {"uri": "sip:192.0.2.50", "listener": listeners[1]}
    sets = {"carriers": {"members": {"north": member}}}
    kit = make_kit('await request.relay_to("carriers")', sets, listeners=listeners)
    assert call(kit).listener == 1


def test_same_key_selects_same_gateway_and_keeps_request_uri(make_kit: KitFactory) -> None:
    members = {f"r{n}": {"uri": f"sip:192.0.2.{n}"} for n in range(10, 20)}
    kit = make_kit(
        'await request.relay_to("registrars", key=request.uri.user)',
        {"registrars": {"keep_uri": True, "members": members}},
    )
    seen = {}
    for user in ("alice", "bob", "carol", "dave"):
        invites = {
            str(datagram)
            for _ in range(3)
            for datagram in kit.request("INVITE", f"sip:{user}@example.com")
            if is_invite(datagram)
        }
        assert len(invites) == 1
        seen[user] = invites.pop()
        assert seen[user].endswith(f"INVITE sip:{user}@example.com")
    assert len({line.partition(" ")[0] for line in seen.values()}) > 1


def test_request_from_gateway_is_identified_by_source_address(make_kit: KitFactory) -> None:
    kit = make_kit("request.reply(200, request.gateway.name if request.gateway else 'stranger')")
    for source, name in (("192.0.2.51:9999", "south"), ("192.0.2.99:5060", "stranger")):
        (response,) = kit.request("OPTIONS", "sip:example.com", source=source)
        assert response.line == f"200 {name}"


BEHIND = """
    if request.gateway:
        request.relay()
    else:
        request.record_route()
        await request.relay_to("registrars")
    """


def test_in_dialog_request_follows_route_set(make_kit: KitFactory) -> None:
    kit = make_kit(BEHIND, {"registrars": {"members": {"a": {"uri": "sip:192.0.2.50"}}}})
    invite = call(kit)
    (answer,) = kit.answer(invite, 200)
    (bye,) = kit.follow_up(answer, "BYE")
    assert str(bye) == "192.0.2.50:5060 BYE sip:+4930@192.0.2.50"
    (done,) = kit.answer(bye, 200)
    assert done.message.status == 200


@pytest.mark.parametrize("limit", ["response_timeout", "timeout"])
def test_result_reports_response_to_in_dialog_request(make_kit: KitFactory, limit: str) -> None:
    kit = make_kit(
        f"""
        request.record_route()
        result = await request.relay_to("carriers", {limit}=1)
        request.log("result", status=result.status, said=result.response and result.response.status)
        """
    )
    (answer,) = kit.answer(call(kit), 200)
    for status in (404, 0):
        (datagram,) = kit.follow_up(answer, "INFO")
        if status:
            kit.answer(datagram, status)
    kit.advance(1.1)
    assert kit.log[1:] == [
        "result {'call_id': b'kit-1', 'method': 'INFO', 'status': 404, 'said': 404}",
        "result {'call_id': b'kit-1', 'method': 'INFO', 'status': 408, 'said': None}",
    ]


def test_in_dialog_request_for_unknown_dialog_gets_481(kit: PolicyKit) -> None:
    (refused,) = kit.receive(
        """
        BYE sip:bob@example.com SIP/2.0
        Via: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK1
        From: <sip:alice@example.com>;tag=a
        To: <sip:bob@example.com>;tag=b
        Call-ID: another
        CSeq: 2 BYE
        """
    )
    assert refused.message.status == 481
    assert logged_result(kit) == "result {'status': 481, 'taken': 'nobody', 'tried': 0}"


@pytest.mark.parametrize(("name", "status"), [("media:2", 503), ("media", 500), ("radio:2", 500), ("carriers:2", 500)])
def test_group_missing_from_its_table_is_empty(make_kit: KitFactory, name: str, status: int) -> None:
    kit = make_kit(f'await request.relay_to("{name}")', {"media": {"table": "load_balancer"}, **CARRIERS})
    assert kit.request("INVITE", "sip:1@example.com")[-1].message.status == status
    assert (f"there is no [gateways.{name}]" in str(kit.log)) == (status == 500)

"""Tests for media relay selection and health, including unresponsive and removed relays."""

from __future__ import annotations

import pytest

from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.bencode import bencode_dumps
from proxy.features.media.hooks import install_media_anchoring
from proxy.features.media.quality import parse_media_relay_quality_stats
from proxy.features.media.relays import (
    MAX_SESSION_DELETES_IN_FLIGHT,
    MAX_SESSION_DELETES_PER_TICK,
    RETRANSMIT_INTERVALS_S,
    UNPARSABLE_NG_RESPONSE_ERROR,
    parse_ng_response,
)
from proxy.gateways.gateway import Gateway, GatewayEntry
from proxy.limits.bounds import MAX_PENDING_MEDIA_REQUESTS
from tests.support.features.fake_media_relay import MediaProxy, anchoring, port_in, sdp
from tests.support.features.media_call import Call


@pytest.fixture
def call(tmp_path) -> Call:
    """Return an established call."""
    established = Call(MediaProxy(tmp_path))
    established.set_up()
    return established


def hang_up(call: Call) -> None:
    call.request(call.alice, "BYE")
    call.reply(call.bob, 200, "BYE")


def test_relay_that_stays_down_gets_no_trial_calls(call):
    worker, table = call.proxy.world.worker, call.proxy.table
    relay_client, call.relay.is_unresponsive = worker.features[MediaAnchor].relay_client, True
    row = relay_client.relays_by_name[call.relay.name].state_table_row
    relay_client.set_relay_health(call.relay.name, True)
    for _ in range(40):
        relay_client.tick(), call.proxy.wait(1)
        assert not table.is_gateway_available(row, worker.wall_ms)
    call.relay.is_unresponsive = False
    relay_client.tick(), call.proxy.wait(1)
    assert table.is_gateway_available(row, worker.wall_ms)


def test_relay_is_marked_down_after_three_attempts_in_700_ms(call):
    relay_client, call.relay.is_unresponsive = (call.proxy.world.worker.features[MediaAnchor].relay_client, True)
    call.request(call.alice, "UPDATE", sdp(4002)), call.proxy.wait(0.65)
    assert call.relay.pop_commands() == ["?"] * 6, "the offer and a ping, three times each"
    assert not relay_client.is_relay_down(call.relay.name)
    call.proxy.wait(0.1)
    assert relay_client.is_relay_down(call.relay.name)
    assert call.proxy.table.down_reason(relay_client.relays_by_name[call.relay.name].state_table_row) == b"silent"


def test_deletes_wait_for_earlier_responses_but_offers_do_not(call):
    client, done = call.proxy.world.worker.features[MediaAnchor].relay_client, []
    call.relay.defers_responses = True
    for number in range(2 * MAX_SESSION_DELETES_IN_FLIGHT + 1):
        client.delete_session(call.relay.name, b"%d" % number, done.append)
    call.request(call.alice, "UPDATE", sdp(4002))
    assert len(call.relay.pending_commands) == MAX_SESSION_DELETES_IN_FLIGHT + 1
    assert b"5:offer" in call.relay.pending_commands[-1]
    for in_flight in (MAX_SESSION_DELETES_IN_FLIGHT, 1, 0):
        call.relay.respond()
        assert len(call.relay.pending_commands) == in_flight
    assert done == [{b"result": b"ok"}] * (2 * MAX_SESSION_DELETES_IN_FLIGHT + 1)


def test_queued_deletes_fail_at_once_when_their_relay_goes_down(call):
    client, done = call.proxy.world.worker.features[MediaAnchor].relay_client, []
    call.relay.is_unresponsive = True
    for number in range(3 * MAX_SESSION_DELETES_IN_FLIGHT):
        client.delete_session(call.relay.name, b"%d" % number, done.append)
    call.proxy.wait(0.75)
    assert (done, len(client.pending_commands)) == ([None] * 3 * MAX_SESSION_DELETES_IN_FLIGHT, 1), "a ping remains"
    assert len(call.relay.pop_commands()) == len(RETRANSMIT_INTERVALS_S) * (MAX_SESSION_DELETES_IN_FLIGHT + 1)


def test_deferred_deletes_are_sent_in_limited_batches(call):
    relay_client = call.proxy.world.worker.features[MediaAnchor].relay_client
    relay_client.deletes_for_down_relays.extend(
        (call.relay.name, b"%d" % n) for n in range(MAX_SESSION_DELETES_PER_TICK + 1)
    )
    relay_client.tick()
    assert call.relay.pop_commands() == ["delete"] * MAX_SESSION_DELETES_PER_TICK
    assert relay_client.deletes_for_down_relays.maxlen == MAX_PENDING_MEDIA_REQUESTS, (
        "the queue is limited, because a relay may never recover"
    )


def test_removed_relay_still_gets_delete_for_its_calls(call):
    call.proxy.world.worker.features[MediaAnchor].relay_client.set_relays({0: []})
    hang_up(call)
    call.sweep()
    assert call.relay.pop_commands() == ["delete alice2"]


def test_disabled_relay_gets_no_new_calls(tmp_path):
    proxy = MediaProxy(tmp_path, relay_count=2)
    relay_client, (disabled, other) = (proxy.world.worker.features[MediaAnchor].relay_client, proxy.relays)
    members = list(relay_client.relays_by_name.values())
    relay_client.set_relays({0: members, 1: members}, {(0, disabled.name), (1, other.name)})
    call = Call(proxy)
    for _ in range(6):
        call.send_invite()
        call.reply(call.bob, 486, "INVITE")
    assert (len(disabled.pop_commands()), len(other.pop_commands())) == (0, 6)
    assert disabled.name in relay_client.relays_by_name, "its existing calls continue"


@pytest.mark.parametrize("is_disabled", [False, True])
@pytest.mark.parametrize("first", [0, 1])
def test_transfer_target_gets_the_relay_of_the_transferred_call_unless_disabled(tmp_path, first, is_disabled):
    async def policy(request):
        if request.method == "REFER":
            await request.transfer()
        elif request.method == "REGISTER":
            request.save()
        elif request.in_dialog:
            request.relay()
        elif request.anchor_media():
            request.relay(request.lookup())

    proxy = MediaProxy(tmp_path, policy, relay_count=2)
    relay_client = proxy.world.worker.features[MediaAnchor].relay_client
    members, own, other = [*relay_client.relays_by_name.values()], proxy.relays[first], proxy.relays[1 - first]
    relay_client.set_relays({0: members}, {(0, other.name)})
    call, carol = Call(proxy), proxy.phone("carol", 3)
    call.relay = own
    call.set_up()
    relay_client.set_relays({0: members}, {(0, own.name)} if is_disabled else set())
    call.transfer(call.bob, (carol, 6000), (call.alice, 4000))
    assert own.pop_commands()
    assert bool(other.pop_commands()) == is_disabled


def test_relays_share_calls_by_weight(tmp_path):
    proxy = MediaProxy(tmp_path, relay_count=2)
    relay_client = proxy.world.worker.features[MediaAnchor].relay_client
    weights = zip(relay_client.relays_by_name.items(), (1, 9), strict=True)
    relay_client.set_relays(
        {0: [Gateway(GatewayEntry(name, "", weight=n), g.state_table_row) for (name, g), n in weights]}
    )
    chosen = [relay_client.select_relays(b"call %d" % n).next_gateway(0).name for n in range(200)]
    assert 5 < chosen.count(proxy.relay.name) < 40


def test_call_fails_immediately_if_all_relays_are_disabled(call):
    relay_client = call.proxy.world.worker.features[MediaAnchor].relay_client
    relay_client.set_relays({0: [*relay_client.relays_by_name.values()]}, {(0, call.relay.name)})
    call.send_invite()
    assert (call.alice.received[-1].status, call.relay.pop_commands()) == (500, [])
    assert call.proxy.world.count("sipherd:media_failures") == 1
    relay_client.set_relays({1: [*relay_client.relays_by_name.values()]})
    assert [*relay_client.relay_sets_by_number] == [1]
    assert relay_client.select_relays(b"call", 0).next_gateway(0) is None, "a reload has removed that set"


def test_call_ends_normally_after_media_relays_are_unconfigured(call):
    install_media_anchoring(call.proxy.world.worker, None)
    hang_up(call)
    call.sweep()
    assert call.relay.pop_commands() == []


def test_relay_result_is_not_applied_to_next_call_with_same_key(call):
    media, tracker = (call.proxy.world.worker.features.get(MediaAnchor), call.proxy.world.worker.dialog_tracker)
    ((key, _),) = call.proxy.world.dialog_table.scan(0, 1000)[0]
    before = tracker.get_dialog(key)
    assert media.reload_dialog(before) is not None
    media.on_session_deleted(before, b"", "", {})
    assert call.request(call.alice, "INVITE", sdp(4002)) == 14002, "the new call keeps its media session"
    before.did = bytes(16)
    assert media.reload_dialog(before) is None


def test_slow_relay_gets_only_one_delete(call):
    hang_up(call)
    call.relay.defers_responses = True
    for _ in range(2):
        media, tracker = (call.proxy.world.worker.features.get(MediaAnchor), call.proxy.world.worker.dialog_tracker)
        ((key, _),) = call.proxy.world.dialog_table.scan(0, 1000)[0]
        media.release_relay_sessions(tracker.get_dialog(key))
    assert len(call.relay.pending_commands) == 1


def test_unreachable_relay_gets_delete_when_it_is_back_up(call):
    relay_client = call.proxy.world.worker.features[MediaAnchor].relay_client
    call.relay.is_unresponsive = True
    hang_up(call)
    call.sweep()
    call.proxy.wait(1)
    assert relay_client.is_relay_down(call.relay.name)
    call.relay.pop_commands()
    call.sweep()
    assert call.relay.pop_commands() == [], "a relay that is down gets only pings"
    call.relay.is_unresponsive = False
    for _ in range(2):
        relay_client.tick()
        call.sweep()
    assert call.relay.pop_commands() == ["ping", "delete"]


def test_relay_that_responds_too_late_gets_delete(tmp_path):
    proxy = MediaProxy(tmp_path, relay_count=2)
    for each in proxy.relays:
        each.defers_responses = True
    Call(proxy).send_invite()
    slow, other = sorted(proxy.relays, key=lambda each: -len(each.pending_commands))
    other.defers_responses = False
    proxy.wait(1)
    slow.defers_responses = False
    slow.respond()
    assert (len(slow.calls), len(other.calls)) == (1, 1)
    for _ in range(2):
        proxy.world.worker.features[MediaAnchor].relay_client.tick()
    assert (len(slow.calls), len(other.calls)) == (0, 1)


@pytest.mark.parametrize("number", [0, 1])
def test_per_branch_offers_all_use_the_same_relay(tmp_path, number):
    """Both offers go to the first relay chosen, which has run out of ports."""
    call = Call(proxy := MediaProxy(tmp_path, anchoring(networks=("inside", "outside")), relay_count=2))
    carol = call.add_fork_target("carol", 3)
    full, other = proxy.relays[number], proxy.relays[1 - number]
    full.failure = b"Ran out of ports"
    full.defers_responses = True
    call.send_invite()
    full.respond()
    proxy.deliver(proxy.world.collect_sent_messages())
    assert [len(relay.calls) for relay in (full, other)] == [0, 1]
    assert other.pop_commands() == ["offer alice2 4000"] * 2
    for phone in (call.bob, carol):
        assert port_in(phone.last("INVITE")) == 14000


@pytest.mark.parametrize(
    ("method", "in_dialog", "relay_count", "expected"),
    [
        ("INVITE", False, 0, True),
        ("INVITE", False, 7, False),  # there is no such set
        ("MESSAGE", False, 0, False),
        ("INVITE", True, 0, False),
    ],
)
def test_which_requests_can_anchor_media(tmp_path, method, in_dialog, relay_count, expected):
    results = []

    async def policy(request) -> None:
        if request.method == "REGISTER":
            request.save()
            return
        if request.in_dialog == in_dialog:
            results.append(request.anchor_media(relay_set=relay_count))
        if request.in_dialog:
            request.relay()
        else:
            request.relay(request.lookup())

    call = Call(MediaProxy(tmp_path, policy))
    call.request(call.alice, method, sdp(4000), uri=call.bob.aor, is_initial=True)
    if in_dialog:
        call.reply(call.bob, 200, "INVITE")
        call.request(call.bob, "INVITE", sdp(5000))
    assert results == [expected]


def test_anchor_media_after_first_relay_call_raises(tmp_path):
    async def policy(request) -> None:
        if request.method == "REGISTER":
            request.save()
            return
        await request.relay(request.lookup())
        with pytest.raises(RuntimeError, match="before the first relay"):
            request.anchor_media()

    call = Call(MediaProxy(tmp_path, policy))
    call.send_invite()
    call.reply(call.bob, 486, "INVITE")
    assert call.alice.received[-1].status == 486


@pytest.mark.parametrize(
    ("result", "is_valid"),
    [
        ({"sdp": "v=0", "recordings": ["/rec/1"]}, True),
        ({"recordings": ["/rec/1", 1]}, False),
        ({"recordings": "/rec/1"}, False),
        ({"sdp": 1}, False),
    ],
)
def test_relay_result_is_validated(result, is_valid):
    assert (parse_ng_response(bencode_dumps(result)) != UNPARSABLE_NG_RESPONSE_ERROR) == is_valid
    assert parse_ng_response(bencode_dumps(result)[:-1]) == UNPARSABLE_NG_RESPONSE_ERROR


@pytest.mark.parametrize(
    ("stats", "average", "expected"),
    [
        ({}, {}, None),
        ({b"packets": []}, {}, None),
        ({b"packets": b"many"}, {}, None),
        ({b"packets": 9}, {b"jitter": 4}, {"packets": 9, "jitter_ms": 4}),
        ({b"packets": 9}, {b"packet loss": [], b"jitter": b"nan"}, {"packets": 9}),
    ],
)
def test_malformed_quality_metrics_are_omitted(stats, average, expected):
    streams = [{b"flags": [b"RTP"], b"SSRC": 4711, b"stats": stats}]
    result = {b"tags": {b"alice": {b"medias": [{b"streams": streams}]}}}
    result[b"SSRC"] = {b"4711": {b"average MOS": average}}
    assert parse_media_relay_quality_stats(result, b"alice").get("caller") == expected


@pytest.mark.parametrize("callees", [(b"bob", b"carol"), (b"carol", b"bob")])
def test_fork_with_most_packets_is_reported_as_callee(callees):
    packets = {b"alice": 9, b"bob": 50, b"carol": 0}
    tags = {}
    for tag in (b"alice", *callees):
        stream = {b"flags": [b"RTP"], b"stats": {b"packets": packets[tag]}}
        tags[tag] = {b"medias": [{b"streams": [stream]}] * 2}  # audio and video
    expected = {"caller": {"packets": 18}, "callee": {"packets": 100}}
    assert parse_media_relay_quality_stats({b"tags": tags}, b"alice") == expected


def test_spiralled_call_is_anchored_only_once(tmp_path):
    results = []

    async def policy(request) -> None:
        if request.method == "REGISTER":
            request.save()
        else:
            results.append(request.anchor_media())
            request.relay(request.lookup())

    call = Call(MediaProxy(tmp_path, policy))
    call.send_invite()
    _, _, rest = call.bob.last("INVITE").data.partition(b"\r\n")
    via = b"Via: SIP/2.0/UDP 192.0.2.2:5060;branch=z9hG4bKback\r\n"
    call.proxy.send(call.bob, b"INVITE sip:alice@example.com SIP/2.0\r\n" + via + rest)
    assert (results, call.relay.pop_commands()) == ([True, False], ["offer alice2 4000"])


def test_unused_keys_of_a_response_are_skipped_but_must_be_well_formed():
    unused = {"totals": {"a": [1, "e", {"d": []}]}, "local port": -3, "a much longer key than any that is used": "le"}
    encoded = bencode_dumps({**unused, "tags": {"totals": {**unused, "tag": "x"}}, "result": "ok"})
    assert parse_ng_response(encoded) == {b"tags": {b"totals": {b"tag": b"x"}}, b"result": b"ok"}
    assert {parse_ng_response(encoded[:end])[b"result"] for end in range(len(encoded))} == {b"error"}

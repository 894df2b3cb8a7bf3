"""Tests that every SDP of an anchored call passes through the media relay."""

from __future__ import annotations

import pytest

from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.relays import RETRANSMIT_INTERVALS_S
from proxy.features.media.sdp_rewrite import MAX_RELAY_ATTEMPTS
from proxy.limits.bounds import MAX_PENDING_MEDIA_REQUESTS
from tests.support.features.fake_media_relay import (
    INACTIVE,
    MediaProxy,
    anchored,
    anchored_b2bua,
    anchoring,
    port_in,
    sdp,
)
from tests.support.features.media_call import SDP_CONTENT_TYPE, Call

RELIABLE = f"{SDP_CONTENT_TYPE}|Require: 100rel|RSeq: 1"


@pytest.fixture(params=(anchored, anchored_b2bua))
def proxy(request, tmp_path):
    """Run each test with and without B2BUA mode; the media relay always sees the original tags."""
    return MediaProxy(tmp_path, request.param)


@pytest.fixture
def call(proxy):
    return Call(proxy)


def test_relay_gets_offer_answer_and_delete(call):
    assert call.request(call.alice, "INVITE", sdp(4000), uri=call.bob.aor, is_initial=True) == 14000
    assert call.reply(call.bob, 200, "INVITE", sdp(5000)) == 15000
    call.ack()
    assert call.relay.pop_commands() == ["offer alice2 4000", "answer alice2 bob 5000"]
    assert len(call.relay.calls) == 1
    call.request(call.bob, "BYE")
    call.reply(call.alice, 200, "BYE")
    call.sweep()
    assert call.relay.pop_commands() == ["delete alice2"]
    call.sweep(10)
    call.sweep()
    assert call.relay.pop_commands() == []
    assert call.proxy.world.dialog_table.count == 0


def test_second_call_with_same_key_is_deleted_by_its_callers_tag(tmp_path):
    call = Call(proxy := MediaProxy(tmp_path))
    call.set_up()
    alice, carol = call.alice, proxy.phone("carol", 3)
    names = {"call_id": alice.call_id, "from": alice.local, "headers": SDP_CONTENT_TYPE, "body": sdp(6000)}
    proxy.send(carol, carol.request("INVITE", call.bob.aor, **names))
    call.reply(call.bob, 486, "INVITE"), call.sweep()
    assert call.relay.pop_commands() == ["offer alice2 6000", "delete alice2"]
    assert len(call.relay.calls) == 1, "the first call continues"


def test_retransmitted_2xx_has_same_sdp_from_any_worker(call):
    call.send_invite()
    answer = call.bob.reply(200, "INVITE", headers=SDP_CONTENT_TYPE, body=sdp(5000))
    first = call.proxy.send(call.bob, answer)[-1].data
    assert call.proxy.send(call.bob, answer)[-1].data == first
    call.proxy.restart()
    assert call.proxy.send(call.bob, answer)[-1].data == first
    assert call.relay.pop_commands() == ["offer alice2 4000", "answer alice2 bob 5000"]


@pytest.mark.parametrize("origin", ["o=- 1 {}", "o=- 1 1", "o=- {} 1"])
@pytest.mark.parametrize("later_offerer", ["alice", "bob"])
def test_2xx_that_is_retransmitted_after_a_later_exchange_does_not_reach_the_relay(call, later_offerer, origin):
    def bobs_sdp(version, port):
        return sdp(port).replace("o=- 1 1", origin.format(version))

    call.set_up()
    call.request(call.alice, "INVITE", sdp(4002))
    overtaken = call.bob.reply(200, "INVITE", headers=SDP_CONTENT_TYPE, body=bobs_sdp(2, 5002))
    call.proxy.send(call.bob, overtaken)
    if later_offerer == "alice":
        call.request(call.alice, "INVITE", sdp(4004))
        call.reply(call.bob, 200, "INVITE", bobs_sdp(3, 5004))
    else:
        call.request(call.bob, "UPDATE", bobs_sdp(3, 5004))
        call.reply(call.alice, 200, "UPDATE", sdp(4004))
    assert len(call.relay.pop_commands()) == 4
    (forwarded,) = call.proxy.send(call.bob, overtaken)
    assert (forwarded.message.status, port_in(forwarded.message)) == (200, 0)
    assert call.relay.pop_commands() == []
    call.request(call.alice, "INVITE", sdp(4006))
    assert call.reply(call.bob, 200, "INVITE", bobs_sdp(1, 5006)) == 15006, "an awaited answer may have any version"


@pytest.mark.parametrize("status", [300, 488])
def test_replacement_worker_completes_call_without_seeing_invite(call, status):
    call.send_invite()
    call.proxy.restart()
    assert call.reply(call.bob, 200, "INVITE", sdp(5000)) == 15000
    call.ack()
    assert call.request(call.bob, "INVITE", sdp(5002)) == 15002
    call.reply(call.alice, 488, "INVITE")
    assert call.relay.pop_commands() == [
        *("offer alice2 4000", "answer alice2 bob 5000"),
        *("offer bob alice2 5002", "offer bob alice2 5000", "answer bob alice2 4000"),
    ]
    call.request(call.bob, "INVITE", sdp(5004))
    call.proxy.restart()
    assert call.reply(call.alice, status, "INVITE", sdp(4004)) == 4004, (
        "SDP in a failure response is forwarded unchanged"
    )
    assert call.relay.pop_commands()[1:] == ["offer bob alice2 5000", "answer bob alice2 4000"]


@pytest.mark.parametrize("method", ["INVITE", "UPDATE"])
def test_either_party_may_modify_the_session(call, method):
    call.set_up()
    assert call.request(call.alice, method, sdp(4002)) == 14002
    assert call.reply(call.bob, 200, method, sdp(5000)) == 15000
    assert call.request(call.bob, method, sdp(5000, INACTIVE.decode() + "\r\n")) == 15000
    assert call.reply(call.alice, 200, method, sdp(4004)) == 14004
    assert call.relay.pop_commands() == [
        *("offer alice2 bob 4002", "answer alice2 bob 5000"),
        *("offer bob alice2 5000", "answer bob alice2 4004"),
    ]


@pytest.mark.parametrize("status", [300, 491])
def test_rejected_offer_is_rolled_back(call, status):
    call.set_up()
    call.request(call.alice, "INVITE", sdp(4002))
    call.reply(call.bob, status, "INVITE", sdp(5004))  # SDP in a failure response is not an answer
    undone = ["offer alice2 bob 4000", "answer alice2 bob 5000"]
    assert call.relay.pop_commands() == ["offer alice2 bob 4002", *undone]
    call.request(call.bob, "INVITE", sdp(5002))
    call.reply(call.alice, status, "INVITE")
    undone = ["offer bob alice2 5000", "answer bob alice2 4000"]
    assert call.relay.pop_commands() == ["offer bob alice2 5002", *undone]
    call.request(call.bob, "UPDATE"), call.reply(call.alice, status, "UPDATE")
    assert call.relay.pop_commands() == [], "nothing is left to roll back"
    call.request(call.bob, "INVITE", sdp(5004)), call.reply(call.alice, status, "INVITE")
    assert call.relay.pop_commands() == ["offer bob alice2 5004", *undone]


@pytest.mark.parametrize("order", [1, -1])
def test_glare_rolls_back_both_offers(tmp_path, order):
    """Both offers are rejected, and seconds pass before either party retries (RFC 3261 §14.2)."""
    call = Call(MediaProxy(tmp_path))
    call.set_up()
    call.request(call.alice, "INVITE", sdp(4002))
    call.request(call.bob, "INVITE", sdp(5002))
    call.relay.pop_commands()
    for phone in (call.alice, call.bob)[::order]:
        call.reply(phone, 491, "INVITE")
    assert call.relay.pop_commands() == ["offer bob alice2 5000", "answer bob alice2 4000"]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_sdp_in_options_response_is_not_an_answer(call, is_restarted):
    """The 200 to an OPTIONS may also carry SDP (RFC 3261 §11.2)."""
    call.set_up()
    call.request(call.alice, "OPTIONS")
    if is_restarted:
        call.proxy.restart()
    assert call.reply(call.bob, 200, "OPTIONS", sdp(5002)) == 5002
    assert call.relay.pop_commands() == []


def test_late_offer_is_answered_in_ack(call):
    call.offer = ""
    call.send_invite()
    assert call.reply(call.bob, 200, "INVITE", sdp(5000)) == 15000
    ack = call.alice.ack(call.alice.final_response())
    body = sdp(4000)
    ack = ack.replace(b"Content-Length: 0\r\n\r\n", b"").decode()
    ack += f"{SDP_CONTENT_TYPE}\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    for _ in range(2):
        assert call.forwarded_port(call.proxy.send(call.alice, ack.encode()), "ACK") == 14000
        assert call.bob.last("ACK").from_tag == call.bob.last("INVITE").from_tag
    assert call.relay.pop_commands() == ["offer bob 5000", "answer bob alice2 4000"]
    call.request(call.alice, "INVITE")
    assert call.reply(call.bob, 200, "INVITE", sdp(5002)) == 15002
    assert call.relay.pop_commands() == ["offer bob alice2 5002"]


def test_previous_offerer_may_send_offerless_reinvite(call):
    call.set_up()
    call.request(call.alice, "INVITE")
    assert call.reply(call.bob, 200, "INVITE", sdp(5002)) == 15002
    assert call.relay.pop_commands() == ["offer bob alice2 5002"]


def test_answer_in_reliable_183_need_not_be_repeated_in_200(call):
    call.send_invite()
    assert call.reply(call.bob, 183, "INVITE", sdp(5000), headers=RELIABLE) == 15000
    call.alice.enter_dialog(call.alice.received[-1], caller=True)
    assert call.request(call.alice, "PRACK", sdp(4002)) == 14002
    assert call.reply(call.bob, 200, "PRACK", sdp(5000)) == 15000
    assert call.reply(call.bob, 200, "INVITE") == 0
    assert call.relay.pop_commands() == [
        *("offer alice2 4000", "answer alice2 bob 5000"),
        *("offer alice2 bob 4002", "answer alice2 bob 5000"),
    ]


def test_200_is_not_an_answer_after_early_offer_from_callee(tmp_path):
    call = Call(MediaProxy(tmp_path))
    call.send_invite()
    call.reply(call.bob, 183, "INVITE", sdp(5000), headers=RELIABLE)
    call.bob.enter_dialog(call.alice.received[-1], caller=False)
    call.bob.peer = call.alice.contact
    assert call.request(call.bob, "UPDATE", sdp(5002)) == 15002
    call.reply(call.alice, 200, "UPDATE", sdp(4000)), call.relay.pop_commands()
    call.reply(call.bob, 200, "INVITE")
    assert call.relay.pop_commands() == []


@pytest.mark.parametrize("is_restarted", [False, True])
def test_answer_rejected_by_relay_is_forwarded_unchanged(call, is_restarted):
    call.send_invite()
    if is_restarted:
        call.proxy.restart()
    call.relay.failure = b"Unknown call-id"
    assert call.reply(call.bob, 200, "INVITE", sdp(5000)) == 5000


def test_2xx_without_upstream_via_yields_502(tmp_path):
    call = Call(MediaProxy(tmp_path))
    call.send_invite()
    lines = call.bob.reply(200, "INVITE", headers=SDP_CONTENT_TYPE, body=sdp(5000)).split(b"\r\n")
    call.proxy.send(call.bob, b"\r\n".join(lines[:2] + lines[3:]))
    assert call.alice.received[-1].status == 502


def test_late_offer_in_reliable_183_is_answered_in_prack(call):
    """The answer is in the PRACK (RFC 3262 §5); a further PRACK with that SDP is the same answer."""
    call.offer = ""
    call.send_invite()
    assert call.reply(call.bob, 183, "INVITE", sdp(5000), headers=RELIABLE) == 15000
    call.alice.enter_dialog(call.alice.received[-1], caller=True)
    for _ in range(2):
        assert call.request(call.alice, "PRACK", sdp(4000)) == 14000
        call.reply(call.bob, 200, "PRACK")
    assert call.relay.pop_commands() == ["offer bob 5000", "answer bob alice2 4000"]


def test_relay_uses_fork_that_answered_not_last_early_media(call):
    carol = call.add_fork_target("carol", 3)
    call.send_invite()
    assert call.reply(call.bob, 183, "INVITE", sdp(5000)) == 15000
    assert call.reply(carol, 183, "INVITE", sdp(6000)) == 16000
    commands = [*["offer alice2 4000"] * 2, "answer alice2 bob 5000", "answer alice2 carol 6000"]
    assert call.relay.pop_commands() == commands
    assert call.reply(call.bob, 200, "INVITE") == 0
    assert call.relay.pop_commands() == ["answer alice2 bob 5000"]


def test_cancelled_call_is_deleted_from_relay(call):
    call.send_invite()
    call.reply(call.bob, 180, "INVITE")
    call.proxy.send(call.alice, call.alice.cancel())
    call.reply(call.bob, 487, "INVITE")
    call.sweep()
    assert call.relay.pop_commands() == ["offer alice2 4000", "delete alice2"]


def test_failed_call_without_sdp_leaves_no_state(call):
    call.offer = ""
    call.send_invite()
    call.reply(call.bob, 486, "INVITE")
    for _ in range(3):
        call.sweep(10)
    assert call.relay.pop_commands() == []
    assert call.proxy.world.dialog_table.count == 0


def test_cancel_while_waiting_for_relay_forwards_no_invite(call):
    call.relay.defers_responses = True
    call.send_invite()
    call.proxy.send(call.alice, call.alice.cancel())
    assert call.alice.received[-1].status == 487
    call.relay.respond()
    call.proxy.deliver(call.proxy.world.collect_sent_messages())
    assert not [message for message in call.bob.received if message.method == "INVITE"]


def test_invite_waiting_for_relay_survives_worker_crash(call):
    call.proxy.world.trying_delay_s = 0.2
    call.proxy.restart()
    call.relay.defers_responses = True
    call.send_invite()
    call.proxy.wait(0.3)
    assert call.alice.received[-1].cseq_method == "REGISTER", "no 100 yet, so the caller retransmits"
    call.proxy.restart()
    call.relay.defers_responses = False
    sent = call.proxy.send(call.alice, call.alice.history[-1])
    assert call.forwarded_port(sent, "INVITE") == 14000


def test_100_trying_is_sent_after_relay_responds(call):
    call.proxy.world.trying_delay_s = 0.2
    call.proxy.restart()
    call.relay.defers_responses = True
    call.send_invite()
    call.proxy.wait(0.3)
    call.relay.respond()
    call.proxy.deliver(call.proxy.world.collect_sent_messages())
    assert port_in(call.bob.last("INVITE")) == 14000
    call.proxy.wait(0.2)
    assert call.alice.received[-1].status == 100


def test_responses_keep_their_order_while_waiting_for_relay(call):
    call.send_invite()
    call.relay.defers_responses = True
    call.reply(call.bob, 183, "INVITE", sdp(5000))
    call.reply(call.bob, 200, "INVITE")
    assert call.alice.received[-1].status == 100
    call.relay.respond()
    call.proxy.deliver(call.proxy.world.collect_sent_messages())
    assert [message.status for message in call.alice.received[-2:]] == [183, 200]


@pytest.mark.parametrize("failure", ["silence", "error"])
def test_new_call_fails_over_to_next_relay(tmp_path, failure):
    proxy = MediaProxy(tmp_path, relay_count=2)
    call = Call(proxy)
    call.send_invite()
    first, second = proxy.relays if proxy.relays[0].command_log else proxy.relays[::-1]
    call.reply(call.bob, 486, "INVITE")
    first.pop_commands()
    first.is_unresponsive, first.failure = failure == "silence", b"Ran out of ports"
    for _ in range(8):  # until a call is assigned to the first relay
        call.send_invite()
        proxy.wait(1)
        call.reply(call.bob, 486, "INVITE")
    assert first.pop_commands()
    assert len([command for command in second.pop_commands() if command.startswith("offer")]) == 8
    relay_client = proxy.world.worker.features[MediaAnchor].relay_client
    assert (
        relay_client.is_relay_down(first.name) == bool(relay_client.deletes_for_down_relays) == (failure == "silence")
    )
    first.is_unresponsive, first.failure = False, b""
    relay_client.tick()
    relay_client.tick()
    assert not relay_client.is_relay_down(first.name)
    assert not relay_client.deletes_for_down_relays


@pytest.mark.parametrize("answer", [{"sdp": 7}, {"sdp": ["a"]}, {"sdp": sdp(1), "recordings": {"a": 1}}, [], 5, "ok"])
def test_malformed_relay_result_yields_500(call, answer):
    call.relay.forced_result = answer
    call.send_invite()
    assert call.alice.received[-1].status == 500
    assert call.proxy.world.count("sipherd:media_errors") == 1


def test_relay_errors_and_timeouts_are_logged(call):
    call.relay.failure = b"Ran out of ports"
    call.send_invite()
    call.relay.is_unresponsive = True
    call.send_invite(), call.proxy.wait(3)
    fields = {"engine": call.relay.name}
    assert [event[1:] for event in call.proxy.world.log.events if event[1].startswith("media")] == [
        ("media relay returned an error", fields | {"reason": b"Ran out of ports"}),
        ("media relay is down", fields),
    ]


@pytest.mark.parametrize("end", [{"tags": 5}, {"tags": {"alice2": {"medias": [7]}}}, {"tags": {"a": []}, "SSRC": "x"}])
def test_malformed_relay_statistics_do_not_lose_cdr(call, end):
    call.set_up()
    call.relay.delete_result = end
    assert "media" not in call.hang_up_and_get_cdr()
    assert not call.relay.calls


def test_only_relay_is_retried_when_slow(call):
    call.relay.is_unresponsive = True
    call.send_invite()
    call.proxy.wait(1)
    call.relay.is_unresponsive = False
    call.proxy.wait(1)
    assert port_in(call.bob.last("INVITE")) == 14000
    call.proxy.world.worker.features[MediaAnchor].relay_client.tick()
    assert "delete" not in call.relay.command_log[-1]


def test_without_relay_new_call_is_rejected_and_existing_one_survives(call):
    call.set_up()
    call.relay.is_unresponsive = True
    call.request(call.bob, "INVITE", sdp(5002))
    call.proxy.wait(3)
    assert call.bob.received[-1].status == 500
    assert call.relay.pop_commands() == ["?"] * len(RETRANSMIT_INTERVALS_S) * (MAX_RELAY_ATTEMPTS + 2), "with two pings"
    call.alice.received.clear()
    call.send_invite()
    call.proxy.wait(3)
    assert call.alice.received[-1].status == 500
    assert call.proxy.world.count("sipherd:media_failures") == 2
    assert call.proxy.world.count("sipherd:refusals_media") == 1


def test_pending_relay_commands_are_limited(call):
    call.relay.is_unresponsive = True
    relay_client = call.proxy.world.worker.features[MediaAnchor].relay_client
    results: list[object] = []
    for _ in range(MAX_PENDING_MEDIA_REQUESTS + 1):
        relay_client.send_command(call.relay.name, {"command": "ping"}, results.append)
    assert results == [None]
    assert call.proxy.world.count("sipherd:media_questions_refused") == 1
    call.proxy.wait(1)
    assert len(results) == MAX_PENDING_MEDIA_REQUESTS + 1
    assert not relay_client.pending_commands


@pytest.mark.parametrize(("packets", "silent"), [(120, ["callee"]), (0, ["callee", "caller"])])
def test_cdr_reports_parties_that_sent_no_rtp(call, packets, silent):
    call.set_up()
    call.relay.delete_result = {"tags": {"alice2": party(packets), "bob": party(0)}}
    assert call.hang_up_and_get_cdr()["media"] == {
        "caller": {"packets": packets},
        "callee": {"packets": 0},
        "silent": silent,
    }
    assert call.proxy.world.count("sipherd:media_one_way") == 1


def test_cdr_includes_rtcp_loss_and_jitter(call):
    call.set_up()
    reported = {"average MOS": {"packet loss": 3, "jitter": 12, "MOS": 41}}
    # bob's phone only rang
    parties = {"alice2": party(100, 20), "carol": party(9), "bob": party(0)}
    call.relay.delete_result = {"tags": parties, "SSRC": {"7": reported}}
    quality = {"lost_percent": 3, "jitter_ms": 12}
    assert call.hang_up_and_get_cdr()["media"] == {
        "caller": {"packets": 120, **quality},
        "callee": {"packets": 9, **quality},
    }


def test_unanswered_call_is_not_counted_as_one_way_audio(call):
    call.send_invite()
    call.relay.delete_result = {"tags": {"alice2": party(120), "bob": party(0)}}
    call.reply(call.bob, 486, "INVITE")
    call.sweep()
    call.sweep(10)
    assert call.relay.command_log[-1]
    assert call.proxy.world.count("sipherd:media_one_way") == 0


def party(*streams: int) -> dict:
    rtp = [{"flags": ["RTP"], "SSRC": 7, "stats": {"packets": stream}} for stream in streams]
    rtcp = {"flags": ["RTCP"], "stats": {"packets": 3}}
    return {"medias": [{"streams": [*rtp, rtcp]}]}


def test_call_uses_relay_set_chosen_by_policy(tmp_path):
    proxy = MediaProxy(tmp_path, anchoring(relay_set=2))
    relay_client = proxy.world.worker.features[MediaAnchor].relay_client
    relay_client.set_relays({0: [], 2: list(relay_client.relays_by_name.values())})
    Call(proxy).set_up()


def test_cdr_of_recorded_call_lists_its_files(tmp_path):
    call = Call(MediaProxy(tmp_path, anchoring(record=True)))
    call.set_up()
    assert call.relay.commands[0][b"record-call"] == b"yes"
    assert b"record-call" not in call.relay.commands[1]
    call.request(call.alice, "INVITE", sdp(4002))
    call.reply(call.bob, 200, "INVITE", sdp(5000))
    call.relay.forced_result = {"sdp": sdp(15002), "recordings": [b"/rec/1.pcap", b"/rec/\xff.pcap"]}
    call.request(call.bob, "UPDATE", sdp(5002))
    assert call.hang_up_and_get_cdr()["media"]["recording"] == "/rec/1.pcap /rec/\ufffd.pcap"


def test_networks_and_encryption_need_one_offer_per_branch(tmp_path):
    call = Call(MediaProxy(tmp_path, anchoring(caller="rtp", callee="srtp", networks=("inside", "outside"))))
    carol = call.add_fork_target("carol", 3)
    call.send_invite()
    offers = call.relay.commands
    assert [offer[b"direction"] for offer in offers] == [[b"inside", b"outside"]] * 2
    assert {offer[b"transport-protocol"] for offer in offers} == {b"RTP/SAVP"}
    branches = {phone.last("INVITE").branch for phone in (call.bob, carol)}
    assert {offer[b"via-branch"] for offer in offers} == branches
    call.proxy.restart()  # the replacement worker must know which offer is answered
    for phone, status in ((call.bob, 183), (carol, 200)):
        call.reply(phone, status, "INVITE", sdp(6000))
        assert call.relay.commands[-1][b"via-branch"] == phone.last("INVITE").branch


@pytest.mark.parametrize(
    "arguments",
    [
        *({"caller": "webrtc", "callee": "isdn"}, {"caller": "isdn", "callee": "rtp"}),
        *({"networks": each} for each in ((), ("inside",), ("in side", "out"))),
        *({"codecs": each} for each in ("PCMA", ("PCMA PCMU",), ("",))),
    ],
)
def test_invalid_anchor_media_arguments_raise(tmp_path, arguments):
    async def policy(request) -> None:
        with pytest.raises(ValueError, match=r"media profile must|two interface names|codecs must"):
            request.anchor_media(**arguments)
        request.reply(480)

    call = Call(MediaProxy(tmp_path, policy))
    call.send_invite()
    assert call.alice.received[-1].status == 480

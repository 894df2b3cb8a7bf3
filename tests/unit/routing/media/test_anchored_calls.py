"""Descriptions of anchored calls pass the engine, whoever sends them and whatever comes of them."""

from __future__ import annotations

import pytest

from proxy.features.media.anchor_options import anchor
from proxy.features.media.anchoring import ROUNDS, Anchoring
from proxy.features.media.relays import PATIENCE
from proxy.limits.bounds import MEDIA_QUESTIONS
from tests.unit.routing.media.call import TYPE, Call
from tests.unit.routing.media.fake_engine import (
    HELD,
    Stage,
    anchored,
    anchoring,
    port_in,
    sdp,
    stands_between,
)

RELIABLE = f"{TYPE}|Require: 100rel|RSeq: 1"


@pytest.fixture(params=(anchored, stands_between))
def stage(request, tmp_path):
    """The engine knows both sides by their own names, whatever they know of each other."""
    return Stage(tmp_path, request.param)


@pytest.fixture
def call(stage):
    return Call(stage)


def test_a_call_from_its_offer_to_its_end(call):
    assert call.ask(call.alice, "INVITE", sdp(4000), uri=call.bob.aor, outside=True) == 14000
    assert call.reply(call.bob, 200, "INVITE", sdp(5000)) == 15000
    call.ack()
    assert call.engine.said() == ["offer alice2 4000", "answer alice2 bob 5000"]
    assert len(call.engine.calls) == 1
    call.ask(call.bob, "BYE")
    call.reply(call.alice, 200, "BYE")
    call.sweep()
    assert call.engine.said() == ["delete alice2"]
    call.sweep(10)
    call.sweep()
    assert call.engine.said() == []
    assert call.stage.world.dialog_table.count == 0


def test_the_second_call_under_one_name_is_ended_by_the_tag_of_its_caller(tmp_path):
    call = Call(stage := Stage(tmp_path))
    call.set_up()
    alice, carol = call.alice, stage.phone("carol", 3)
    names = {"call_id": alice.call_id, "from": alice.local, "headers": TYPE, "body": sdp(6000)}
    stage.send(carol, carol.request("INVITE", call.bob.aor, **names))
    call.reply(call.bob, 486, "INVITE"), call.sweep()
    assert call.engine.said() == ["offer alice2 6000", "delete alice2"]
    assert len(call.engine.calls) == 1, "the first one goes on"


def test_a_repeated_answer_is_the_same_text_whoever_sends_it_on(call):
    call.begin()
    answer = call.bob.reply(200, "INVITE", headers=TYPE, body=sdp(5000))
    first = call.stage.send(call.bob, answer)[-1].data
    assert call.stage.send(call.bob, answer)[-1].data == first
    call.stage.restart()
    assert call.stage.send(call.bob, answer)[-1].data == first
    assert call.engine.said() == ["offer alice2 4000", "answer alice2 bob 5000"]


@pytest.mark.parametrize("status", [300, 488])
def test_a_worker_that_has_not_seen_the_invite_finishes_the_call(call, status):
    call.begin()
    call.stage.restart()
    assert call.reply(call.bob, 200, "INVITE", sdp(5000)) == 15000
    call.ack()
    assert call.ask(call.bob, "INVITE", sdp(5002)) == 15002
    call.reply(call.alice, 488, "INVITE")
    assert call.engine.said() == [
        *("offer alice2 4000", "answer alice2 bob 5000"),
        *("offer bob alice2 5002", "offer bob alice2 5000", "answer bob alice2 4000"),
    ]
    call.ask(call.bob, "INVITE", sdp(5004))
    call.stage.restart()
    assert call.reply(call.alice, status, "INVITE", sdp(4004)) == 4004, "what she could do instead"
    assert call.engine.said()[1:] == ["offer bob alice2 5000", "answer bob alice2 4000"]


@pytest.mark.parametrize("method", ["INVITE", "UPDATE"])
def test_either_side_may_change_the_session(call, method):
    call.set_up()
    assert call.ask(call.alice, method, sdp(4002)) == 14002
    assert call.reply(call.bob, 200, method, sdp(5000)) == 15000
    assert call.ask(call.bob, method, sdp(5000, HELD.decode() + "\r\n")) == 15000
    assert call.reply(call.alice, 200, method, sdp(4004)) == 14004
    assert call.engine.said() == [
        *("offer alice2 bob 4002", "answer alice2 bob 5000"),
        *("offer bob alice2 5000", "answer bob alice2 4004"),
    ]


@pytest.mark.parametrize("status", [300, 491])
def test_a_refused_offer_is_undone(call, status):
    call.set_up()
    call.ask(call.alice, "INVITE", sdp(4002))
    call.reply(call.bob, status, "INVITE", sdp(5004))  # what he could do instead is no answer
    undone = ["offer alice2 bob 4000", "answer alice2 bob 5000"]
    assert call.engine.said() == ["offer alice2 bob 4002", *undone]
    call.ask(call.bob, "INVITE", sdp(5002))
    call.reply(call.alice, status, "INVITE")
    undone = ["offer bob alice2 5000", "answer bob alice2 4000"]
    assert call.engine.said() == ["offer bob alice2 5002", *undone]
    call.ask(call.bob, "UPDATE"), call.reply(call.alice, status, "UPDATE")
    assert call.engine.said() == [], "there is nothing more to undo"
    call.ask(call.bob, "INVITE", sdp(5004)), call.reply(call.alice, status, "INVITE")
    assert call.engine.said() == ["offer bob alice2 5004", *undone]


@pytest.mark.parametrize("order", [1, -1])
def test_offers_that_cross_are_both_undone(tmp_path, order):
    """RFC 3261 §14.2: both are refused, and seconds pass until somebody tries again."""
    call = Call(Stage(tmp_path))
    call.set_up()
    call.ask(call.alice, "INVITE", sdp(4002))
    call.ask(call.bob, "INVITE", sdp(5002))
    call.engine.said()
    for phone in (call.alice, call.bob)[::order]:
        call.reply(phone, 491, "INVITE")
    assert call.engine.said() == ["offer bob alice2 5000", "answer bob alice2 4000"]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_what_a_phone_says_that_it_could_do_is_no_answer(call, is_restarted):
    """RFC 3261 §11.2: the 200 to an OPTIONS has a description, too."""
    call.set_up()
    call.ask(call.alice, "OPTIONS")
    if is_restarted:
        call.stage.restart()
    assert call.reply(call.bob, 200, "OPTIONS", sdp(5002)) == 5002
    assert call.engine.said() == []


def test_who_asks_for_an_offer_answers_it_in_the_ack(call):
    call.offer = ""
    call.begin()
    assert call.reply(call.bob, 200, "INVITE", sdp(5000)) == 15000
    ack = call.alice.ack(call.alice.final_response())
    body = sdp(4000)
    ack = ack.replace(b"Content-Length: 0\r\n\r\n", b"").decode()
    ack += f"{TYPE}\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    for _ in range(2):
        assert call.port(call.stage.send(call.alice, ack.encode()), "ACK") == 14000
        assert call.bob.last("ACK").from_tag == call.bob.last("INVITE").from_tag
    assert call.engine.said() == ["offer bob alice2 5000", "answer bob alice2 4000"]
    call.ask(call.alice, "INVITE")
    assert call.reply(call.bob, 200, "INVITE", sdp(5002)) == 15002
    assert call.engine.said() == ["offer bob alice2 5002"]


def test_who_has_offered_before_may_ask_for_an_offer(call):
    call.set_up()
    call.ask(call.alice, "INVITE")
    assert call.reply(call.bob, 200, "INVITE", sdp(5002)) == 15002
    assert call.engine.said() == ["offer bob alice2 5002"]


def test_a_reliable_answer_needs_no_other(call):
    call.begin()
    assert call.reply(call.bob, 183, "INVITE", sdp(5000), headers=RELIABLE) == 15000
    call.alice.enter_dialog(call.alice.received[-1], caller=True)
    assert call.ask(call.alice, "PRACK", sdp(4002)) == 14002
    assert call.reply(call.bob, 200, "PRACK", sdp(5000)) == 15000
    assert call.reply(call.bob, 200, "INVITE") == 0
    assert call.engine.said() == [
        *("offer alice2 4000", "answer alice2 bob 5000"),
        *("offer alice2 bob 4002", "answer alice2 bob 5000"),
    ]


def test_a_callee_that_has_made_the_last_offer_answers_nothing_by_its_200(tmp_path):
    call = Call(Stage(tmp_path))
    call.begin()
    call.reply(call.bob, 183, "INVITE", sdp(5000), headers=RELIABLE)
    call.bob.enter_dialog(call.alice.received[-1], caller=False)
    call.bob.peer = call.alice.contact
    assert call.ask(call.bob, "UPDATE", sdp(5002)) == 15002
    call.reply(call.alice, 200, "UPDATE", sdp(4000)), call.engine.said()
    call.reply(call.bob, 200, "INVITE")
    assert call.engine.said() == []


@pytest.mark.parametrize("is_restarted", [False, True])
def test_an_answer_that_no_engine_takes_goes_on_as_it_came(call, is_restarted):
    call.begin()
    if is_restarted:
        call.stage.restart()
    call.engine.failure = b"Unknown call-id"
    assert call.reply(call.bob, 200, "INVITE", sdp(5000)) == 5000


def test_an_answer_that_has_lost_its_way_back_ends_its_branch(tmp_path):
    call = Call(Stage(tmp_path))
    call.begin()
    lines = call.bob.reply(200, "INVITE", headers=TYPE, body=sdp(5000)).split(b"\r\n")
    call.stage.send(call.bob, b"\r\n".join(lines[:2] + lines[3:]))
    assert call.alice.received[-1].status == 502


def test_who_asks_for_an_offer_may_answer_it_while_it_rings(call):
    """RFC 3262 §5: in the PRACK, and what another one says again is the same answer."""
    call.offer = ""
    call.begin()
    assert call.reply(call.bob, 183, "INVITE", sdp(5000), headers=RELIABLE) == 15000
    call.alice.enter_dialog(call.alice.received[-1], caller=True)
    for _ in range(2):
        assert call.ask(call.alice, "PRACK", sdp(4000)) == 14000
        call.reply(call.bob, 200, "PRACK")
    assert call.engine.said() == ["offer bob alice2 5000", "answer bob alice2 4000"]


def test_who_answers_the_call_is_heard_and_not_who_rang_last(call):
    carol = call.also_rings("carol", 3)
    call.begin()
    assert call.reply(call.bob, 183, "INVITE", sdp(5000)) == 15000
    assert call.reply(carol, 183, "INVITE", sdp(6000)) == 16000
    told = ["offer alice2 4000", "answer alice2 bob 5000", "answer alice2 carol 6000"]
    assert call.engine.said() == told
    assert call.reply(call.bob, 200, "INVITE") == 0
    assert call.engine.said() == ["answer alice2 bob 5000"]


def test_a_call_that_never_came_about_leaves_nothing(call):
    call.begin()
    call.reply(call.bob, 180, "INVITE")
    call.stage.send(call.alice, call.alice.cancel())
    call.reply(call.bob, 487, "INVITE")
    call.sweep()
    assert call.engine.said() == ["offer alice2 4000", "delete alice2"]


def test_a_call_of_whose_media_nobody_has_said_anything_leaves_nothing(call):
    call.offer = ""
    call.begin()
    call.reply(call.bob, 486, "INVITE")
    for _ in range(3):
        call.sweep(10)
    assert call.engine.said() == []
    assert call.stage.world.dialog_table.count == 0


def test_a_caller_who_hangs_up_while_the_engine_thinks_calls_nobody(call):
    call.engine.waits = True
    call.begin()
    call.stage.send(call.alice, call.alice.cancel())
    assert call.alice.received[-1].status == 487
    call.engine.answer()
    call.stage.take(call.stage.world.collect())
    assert not [one for one in call.bob.received if one.method == "INVITE"]


def test_an_invite_that_waits_for_its_engine_outlives_the_worker(call):
    call.stage.world.trying_after = 0.2
    call.stage.restart()
    call.engine.waits = True
    call.begin()
    call.stage.wait(0.3)
    assert call.alice.received[-1].cseq_method == "REGISTER", "or it would not ask again"
    call.stage.restart()
    call.engine.waits = False
    sent = call.stage.send(call.alice, call.alice.history[-1])
    assert call.port(sent, "INVITE") == 14000


def test_an_invite_gets_its_100_when_the_engine_has_answered(call):
    call.stage.world.trying_after = 0.2
    call.stage.restart()
    call.engine.waits = True
    call.begin()
    call.stage.wait(0.3)
    call.engine.answer()
    call.stage.take(call.stage.world.collect())
    assert port_in(call.bob.last("INVITE")) == 14000
    call.stage.wait(0.2)
    assert call.alice.received[-1].status == 100


def test_responses_keep_their_order_while_the_engine_thinks(call):
    call.begin()
    call.engine.waits = True
    call.reply(call.bob, 183, "INVITE", sdp(5000))
    call.reply(call.bob, 200, "INVITE")
    assert call.alice.received[-1].status == 100
    call.engine.answer()
    call.stage.take(call.stage.world.collect())
    assert [one.status for one in call.alice.received[-2:]] == [183, 200]


@pytest.mark.parametrize("failure", ["silence", "error"])
def test_a_new_call_goes_to_the_next_engine(tmp_path, failure):
    stage = Stage(tmp_path, engines=2)
    call = Call(stage)
    call.begin()
    first, second = stage.engines if stage.engines[0].told else stage.engines[::-1]
    call.reply(call.bob, 486, "INVITE")
    first.said()
    first.silent, first.failure = failure == "silence", b"Ran out of ports"
    for _ in range(8):  # until one is meant for the first
        call.begin()
        stage.wait(1)
        call.reply(call.bob, 486, "INVITE")
    assert first.said()
    assert len([each for each in second.said() if each.startswith("offer")]) == 8
    engines = stage.world.worker.features[Anchoring].engines
    assert engines.is_down(first.name) == bool(engines.owed) == (failure == "silence")
    first.silent, first.failure = False, b""
    engines.tick()
    engines.tick()
    assert not engines.is_down(first.name)
    assert not engines.owed


@pytest.mark.parametrize(
    "answer", [{"sdp": 7}, {"sdp": ["a"]}, {"sdp": sdp(1), "recordings": {"a": 1}}, [], 5, "ok"]
)
def test_an_engine_that_makes_no_sense_refuses(call, answer):
    call.engine.says = answer
    call.begin()
    assert call.alice.received[-1].status == 500
    assert call.stage.world.count("sipherd:media_errors") == 1


def test_the_log_says_which_engine_refuses_or_is_silent_and_why(call):
    call.engine.failure = b"Ran out of ports"
    call.begin()
    call.engine.silent = True
    call.begin(), call.stage.wait(3)
    engine = {"engine": call.engine.name}
    assert [each[1:] for each in call.stage.world.log.events if each[1].startswith("media")] == [
        ("media engine refuses", engine | {"reason": b"Ran out of ports"}),
        ("media engine is silent", engine),
    ]


@pytest.mark.parametrize(
    "end", [{"tags": 5}, {"tags": {"alice2": {"medias": [7]}}}, {"tags": {"a": []}, "SSRC": "x"}]
)
def test_figures_that_make_no_sense_cost_no_call_record(call, end):
    call.set_up()
    call.engine.end = end
    assert "media" not in call.ended()
    assert not call.engine.calls


def test_the_only_engine_may_be_slow(call):
    call.engine.silent = True
    call.begin()
    call.stage.wait(1)
    call.engine.silent = False
    call.stage.wait(1)
    assert port_in(call.bob.last("INVITE")) == 14000
    call.stage.world.worker.features[Anchoring].engines.tick()
    assert "delete" not in call.engine.told[-1]


def test_without_any_engine_a_call_is_refused_and_a_session_stays(call):
    call.set_up()
    call.engine.silent = True
    call.ask(call.bob, "INVITE", sdp(5002))
    call.stage.wait(3)
    assert call.bob.received[-1].status == 500
    assert call.engine.said() == ["?"] * len(PATIENCE) * ROUNDS
    call.alice.received.clear()
    call.begin()
    call.stage.wait(3)
    assert call.alice.received[-1].status == 500
    assert call.stage.world.count("sipherd:media_failures") == 2
    assert call.stage.world.count("sipherd:refusals_media") == 1


def test_questions_are_bounded(call):
    call.engine.silent = True
    engines = call.stage.world.worker.features[Anchoring].engines
    answers: list[object] = []
    for _ in range(MEDIA_QUESTIONS + 1):
        engines.ask(call.engine.name, {"command": "ping"}, answers.append)
    assert answers == [None]
    assert call.stage.world.count("sipherd:media_questions_refused") == 1
    call.stage.wait(1)
    assert len(answers) == MEDIA_QUESTIONS + 1
    assert not engines.open


@pytest.mark.parametrize(("packets", "silent"), [(120, ["callee"]), (0, ["callee", "caller"])])
def test_the_call_record_says_who_was_not_heard(call, packets, silent):
    call.set_up()
    call.engine.end = {"tags": {"alice2": party(packets), "bob": party(0)}}
    assert call.ended()["media"] == {
        "caller": {"packets": packets},
        "callee": {"packets": 0},
        "silent": silent,
    }
    assert call.stage.world.count("sipherd:media_one_way") == 1


def test_the_call_record_has_what_receivers_have_reported(call):
    call.set_up()
    reported = {"average MOS": {"packet loss": 3, "jitter": 12, "MOS": 41}}
    parties = {"alice2": party(100, 20), "carol": party(9), "bob": party(0)}  # who rang as well
    call.engine.end = {"tags": parties, "SSRC": {"7": reported}}
    heard = {"lost_percent": 3, "jitter_ms": 12}
    assert call.ended()["media"] == {
        "caller": {"packets": 120, **heard},
        "callee": {"packets": 9, **heard},
    }


def test_a_call_that_nobody_answered_was_not_one_way(call):
    call.begin()
    call.engine.end = {"tags": {"alice2": party(120), "bob": party(0)}}
    call.reply(call.bob, 486, "INVITE")
    call.sweep()
    call.sweep(10)
    assert call.engine.told[-1]
    assert call.stage.world.count("sipherd:media_one_way") == 0


def party(*streams: int) -> dict:
    rtp = [{"flags": ["RTP"], "SSRC": 7, "stats": {"packets": each}} for each in streams]
    rtcp = {"flags": ["RTCP"], "stats": {"packets": 3}}
    return {"medias": [{"streams": [*rtp, rtcp]}]}


def test_a_call_stays_with_its_set_of_engines(tmp_path):
    stage = Stage(tmp_path, anchoring(engines=2))
    engines = stage.world.worker.features[Anchoring].engines
    engines.use({0: [], 2: list(engines.members.values())})
    Call(stage).set_up()


def test_a_recorded_call_names_its_files(tmp_path):
    call = Call(Stage(tmp_path, anchoring(record=True)))
    call.set_up()
    assert call.engine.commands[0][b"record-call"] == b"yes"
    assert b"record-call" not in call.engine.commands[1]
    call.ask(call.alice, "INVITE", sdp(4002))
    call.reply(call.bob, 200, "INVITE", sdp(5000))
    call.engine.says = {"sdp": sdp(15002), "recordings": [b"/rec/1.pcap", b"/rec/\xff.pcap"]}
    call.ask(call.bob, "UPDATE", sdp(5002))
    assert call.ended()["media"]["recording"] == "/rec/1.pcap /rec/\ufffd.pcap"


def test_networks_and_encryption_take_an_offer_for_each_phone(tmp_path):
    call = Call(Stage(tmp_path, anchoring("rtp", "srtp", ("inside", "outside"))))
    carol = call.also_rings("carol", 3)
    call.begin()
    offers = call.engine.commands
    assert [each[b"direction"] for each in offers] == [[b"inside", b"outside"]] * 2
    assert {each[b"transport-protocol"] for each in offers} == {b"RTP/SAVP"}
    branches = {phone.last("INVITE").branch for phone in (call.bob, carol)}
    assert {each[b"via-branch"] for each in offers} == branches
    call.stage.restart()  # whoever comes after it knows which offer is answered
    for phone, status in ((call.bob, 183), (carol, 200)):
        call.reply(phone, status, "INVITE", sdp(6000))
        assert call.engine.commands[-1][b"via-branch"] == phone.last("INVITE").branch
    call.ask(carol, "INVITE", sdp(6002)), call.reply(call.alice, 200, "INVITE", sdp(4002))
    spoken = [each[b"transport-protocol"] for each in call.engine.commands[-3:]]
    assert spoken == [b"RTP/AVP", b"RTP/AVP", b"RTP/SAVP"], "each side's, whoever asks"


@pytest.mark.parametrize(
    "words",
    [
        *(("webrtc", "isdn"), ("isdn", "rtp")),
        *(("", "", each) for each in ((), ("inside",), ("in side", "out"))),
        *(("", "", None, False, 0, each) for each in ("PCMA", ("PCMA PCMU",), ("",))),
    ],
)
def test_a_policy_that_wants_what_there_is_not(tmp_path, words):
    async def policy(request) -> None:
        with pytest.raises(ValueError, match=r"side speaks|two names|codecs are"):
            anchor(request, *words)
        request.reply(480)

    call = Call(Stage(tmp_path, policy))
    call.begin()
    assert call.alice.received[-1].status == 480

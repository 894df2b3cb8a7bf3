"""Converted media and dialog functions whose effect no comparison with the old server shows."""

from __future__ import annotations

import pytest

from tests.support.convert.conversion import convert_text
from tests.support.convert.converted_policy import converted_kit
from tests.support.convert.oracle.converted import list_decisions
from workers.convert.compare.scenarios import SDP_TEMPLATE
from workers.convert.runtime.messages import rtpengine_options

RELAY = 'modparam("rtpengine", "rtpengine_sock", "udp:192.0.2.200:2223")\n'
BROWSERS = 'loadmodule "proto_ws.so"\n'
OFFER = {"body": SDP_TEMPLATE.format("192.0.2.1"), "headers": {"Content-Type": "application/sdp"}}


def script(main: str, head: str = "", routes: str = "") -> str:
    """Return an OpenSIPS script that runs `main` for new calls, and then relays them."""
    calls = 'if (!is_method("INVITE") || has_totag()) exit; record_route();'
    return f"{RELAY}{head}route {{\n{calls}\n{main}\nt_relay();\n}}\n{routes}"


@pytest.mark.parametrize(
    ("main", "bypasses"),
    [
        ("rtpengine_offer();", True),
        ('if (rtpengine_offer()) xlog("anchored");', True),
        ('if (!rtpengine_offer()) { send_reply(503, "No relay"); exit; }', False),
        ('if (!rtpengine_offer()) xlog("not anchored");', True),
        ('if (rtpengine_offer()) xlog("anchored"); else { send_reply(503, "No"); exit; }', False),
    ],
)
def test_calls_bypass_a_failed_relay_unless_the_script_rejects_them(tmp_path, main, bypasses):
    settings = convert_text(tmp_path, script(main)).output_text_by_file_name["sipherd.toml"]
    assert ('when_unavailable = "bypass"' in settings) == bypasses


@pytest.mark.parametrize(
    ("head", "offer", "answer", "reported"),
    [
        ("", "RTP/SAVP", "RTP/AVP ICE=remove", ""),
        ("", "ICE=force", "", "flags ICE=force"),
        ("", "RTP/AVP", "ICE=force", "flags ICE=force"),
        (BROWSERS, "RTP/AVP", "ICE=force DTLS=passive", ""),
        (BROWSERS, "SRTP ICE=force", "RTP/AVP", "flags ICE=force"),
        (BROWSERS, "ICE=force", "ICE=force", "only WebSocket peers get WebRTC"),
    ],
)
def test_flags_are_reported_only_if_they_change_the_media(tmp_path, head, offer, answer, reported):
    main = f'rtpengine_offer("{offer}"); t_on_reply("a");'
    routes = f'onreply_route[a] {{ rtpengine_answer("{answer}"); }}'
    made = convert_text(tmp_path, script(main, head, routes))
    decisions = [line for line in list_decisions(made) if "rtpengine_" in line]
    assert reported in "".join(decisions)
    assert bool(decisions) == bool(reported)


@pytest.mark.parametrize(
    ("flags", "options"),
    [
        ("RTP/SAVPF RTP/AVP", {"callee": "rtp"}),
        ("RTP/AVP RTP/SAVPF", {"callee": "webrtc"}),
        ("SRTP AVP", {"callee": "srtp"}),
        ("RTP/SAVP RTP", {"callee": "rtp"}),
        ("RTP/SAVPF AVP", {"callee": "srtp"}),
        ("codec-strip-all transcode-PCMA transcode-telephone-event", {"codecs": ["PCMA"]}),
    ],
)
def test_rtpengine_flags_apply_in_order(flags, options):
    assert rtpengine_options(flags) == options


def test_late_offer_between_two_networks_is_reported(tmp_path):
    main = 'if (has_body("application/sdp")) rtpengine_manage("in-iface=a out-iface=b");'
    made = convert_text(tmp_path, script(main, routes="onreply_route { rtpengine_manage(); }"))
    assert "for a late offer" in "".join(list_decisions(made))


def test_failover_continues_if_only_the_second_attempt_anchors(tmp_path):
    routes = 'failure_route[a] { $rd = "192.0.2.8"; rtpengine_offer(); t_relay(); }'
    text = script('t_on_failure("a");', routes=routes)
    assert "a later attempt" in "".join(list_decisions(convert_text(tmp_path, text)))
    kit = converted_kit(tmp_path, text)
    first = kit.request("INVITE", "sip:1@192.0.2.7", **OFFER)[-1]
    assert "INVITE sip:1@192.0.2.8" in str(kit.answer(first, 486)[-1])


@pytest.mark.parametrize(("credit", "seconds"), [("90", 90), ("0", 1), ("none", 43_200)])
def test_call_without_credit_ends_at_once(tmp_path, credit, seconds):
    kit = converted_kit(tmp_path, script('create_dialog("B"); $DLG_timeout = $rU;'))
    answer = kit.answer(kit.request("INVITE", f"sip:{credit}@192.0.2.7")[-1], 200)[-1]
    dialog = kit.world.worker.dialog_tracker.match_dialog(answer.message)
    assert dialog.record().lifetime_s == seconds


@pytest.mark.parametrize(("method", "sent"), [("INVITE", "INFO"), ("SUBSCRIBE", "403 No")])
def test_hiding_match_does_not_find_a_record_routed_subscription(tmp_path, method, sent):
    text = """route {
        if (has_totag() && !topology_hiding_match()) { send_reply(403, "No"); exit; }
        if (has_totag()) { t_relay(); exit; }
        if (is_method("INVITE")) topology_hiding(); else record_route();
        t_relay();
    }"""
    kit = converted_kit(tmp_path, text)
    request = kit.request(method, "sip:1@192.0.2.7", headers={"Event": "presence"})[-1]
    assert sent in str(kit.follow_up(kit.answer(request, 200)[-1], "INFO")[-1])


@pytest.mark.parametrize(("size", "is_logged"), [(4_000, False), (4_200, True)])
def test_dialog_variable_that_does_not_fit_is_logged(tmp_path, size, is_logged):
    kit = converted_kit(tmp_path, script("create_dialog(); $dlg_val(a) = $hdr(X-A);"))
    sent = kit.request("INVITE", "sip:bob@192.0.2.7", headers={"X-A": "a" * size})
    assert sent[-1].line == "INVITE sip:bob@192.0.2.7"
    assert ("dialog variable does not fit" in " ".join(kit.log)) == is_logged

"""Whatever a script does in code that sipherd never runs is reported."""

from __future__ import annotations

import re

import pytest

from sipherd.converter.conversion import NOTE_DIALOGS_NOT_TRACKED, NOTE_NO_DATABASE
from sipherd.converter.output.code import PythonExpression, is_side_effect_free
from sipherd.testing import PolicyKit
from tests.support.convert.conversion import convert_text
from tests.support.convert.oracle.converted import list_decisions

ALARM = 'route[ALARM] { if ($si == "a") xlog("a"); else raise_event("a"); }'


def decisions(tmp_path, main: str) -> str:
    return "\n".join(list_decisions(convert_text(tmp_path, f"route {{ {main} }}\n{ALARM}")))


@pytest.mark.parametrize(
    ("main", "is_reported"),
    [
        ("if (!t_relay()) route(ALARM);", True),
        ("if (t_relay()) exit; route(ALARM);", True),
        ("t_relay(); if ($rc < 0) route(ALARM);", True),
        ("if (!sanity_check()) { route(ALARM); exit; }", True),
        ('if (is_method("ACK")) route(ALARM);', True),
        ('if (!t_relay()) { xlog("a"); sl_reply_error(); }', False),
        ('if (!is_method("BYE")) exit; if (is_method("INFO")) route(ALARM);', False),
    ],
)
def test_action_after_a_result_that_sipherd_never_has_is_reported(tmp_path, main, is_reported):
    assert ('raise_event("a")' in decisions(tmp_path, main)) == is_reported


@pytest.mark.parametrize(
    ("route", "is_complete"),
    [
        ('local_route { if (is_method("BYE")) acc_db_request("timeout", "acc"); }', True),
        ('local_route { if (is_method("BYE")) xlog("a"); else append_hf("A: b"); }', False),
        ('error_route { sl_send_reply("400", "Bad"); exit; }', True),
        ('onsend_route { if ($si == "a") xlog("a"); }', True),
        ('onsend_route { if ($si == "a") drop; }', False),
    ],
)
def test_unconverted_route_is_minor_only_without_actions(tmp_path, route, is_complete):
    summary = convert_text(tmp_path, f"route {{ t_relay(); }}\n{route}").summary
    assert (summary.endswith("on 1 line"), "NOT" not in summary) == (is_complete, is_complete)


@pytest.mark.parametrize(
    ("main", "note"),
    [
        ('if (www_authorize("", "subscriber")) save("location");', NOTE_NO_DATABASE),
        ('do_accounting("log"); t_relay();', NOTE_DIALOGS_NOT_TRACKED),
    ],
)
def test_missing_precondition_makes_the_conversion_incomplete(tmp_path, main, note):
    made = convert_text(tmp_path, f"route {{ {main} }}")
    assert note in made.general_notes
    assert "NOT" in made.summary


def test_second_location_table_is_reported(tmp_path):
    assert "one location table" in decisions(tmp_path, 'if ($sp == 1) save("a"); else save("b");')


def test_unknown_call_counts_as_a_side_effect():
    assert is_side_effect_free(PythonExpression('to_str_or_empty(request.headers.get("await f()"))'))
    assert not is_side_effect_free(PythonExpression("to_str_or_empty(request.anything())"))
    assert not is_side_effect_free(PythonExpression("anything(reply)"))


def test_wrong_passwords_are_counted_but_first_challenges_are_not(tmp_path):
    script = """#!KAMAILIO
    alias=example.com
    modparam("htable", "htable", "wrong=>initval=0")
    request_route {
        if ($sht(wrong=>$si) > 1) { sl_send_reply("403", "Locked"); exit; }
        if (!auth_check("$fd", "subscriber", "1")) {
            if ($rc == -2) $var(count) = $shtinc(wrong=>$si);
            auth_challenge("$fd", "1");
            exit;
        }
        sl_send_reply("200", "OK");
    }"""
    convert_text(tmp_path, script, "kamailio.cfg")
    kit = PolicyKit(settings=tmp_path / "sipherd.toml", users={"alice": "right"})
    passwords = ["right", "right", "right", "wrong", "wrong", "right"]
    sent = [kit.request("MESSAGE", "sip:1@example.com", password=each)[-1] for each in passwords]
    assert [each.line[:3] for each in sent] == ["200", "200", "200", "407", "407", "403"]


@pytest.mark.parametrize(
    ("main", "code"),
    [
        ("if ($moon - $Ts > 120) exit;", ") - int(time.time()) > 120:"),
        ('if ($moon =~ "a") exit;', '$moon"), "a"):'),
        ('if (is_method("INFO")) { $avp(s:wait) = 3; t_relay(); }', '"response_timeout"'),
        ("if (loose_route()) $du = $null; t_relay();", "request.remove_routes()"),
        ('$ru = "sip:" + $fd;', "uri_host(request.received.from_uri)"),
    ],
)
def test_policy_keeps_the_effect(tmp_path, main, code):
    head = '#!KAMAILIO\nlisten=udp:[::1]\nmodparam("tm", "fr_timer_avp", "$avp(wait)")'
    assert code in convert_text(tmp_path, f"{head}\nroute {{ {main} }}").output_text_by_file_name["routing.py"]


@pytest.mark.parametrize(
    ("flags", "reported"),
    [
        ("SRTP ICE=force", "ICE=force"),
        ("RTP/SAVPF ICE=remove", "ICE=remove"),
        ("RTP/SAVP SDES-off", "SDES-off"),
        ("RTP/SAVPF ICE=force SDES-off", ""),
        ("RTP/AVP ICE=remove rtcp-mux-demux", ""),
    ],
)
def test_media_flag_that_its_profile_contradicts_is_reported(tmp_path, flags, reported):
    said = decisions(tmp_path, f'rtpengine_offer("{flags}"); t_relay();')
    assert "".join(re.findall("flags (.*) are not converted", said)) == reported

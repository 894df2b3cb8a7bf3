"""Converted media and dialog functions whose effect no comparison with the old server shows."""

from __future__ import annotations

import re

import pytest

from proxy.dialog.billing.call_detail import build_cdr
from proxy.features.media.anchoring import load_media_session
from proxy.shm.batch_scan import iter_batches
from sipherd.converter.compare.scenarios import SDP_TEMPLATE
from sipherd.converter.runtime.messages import rtpengine_options
from tests.support.convert.conversion import convert_text
from tests.support.convert.converted_policy import converted_kit
from tests.support.convert.oracle.converted import list_decisions
from workers.storage.cdr_index import DuplicateCheck
from workers.storage.cdr_rows import CdrInserter
from workers.storage.setup import create_tables, open_database

RELAY = 'modparam("rtpengine", "rtpengine_sock", "udp:192.0.2.200:2223")\n'
BROWSERS = 'loadmodule "proto_ws.so"\n'
WEBRTC = "UDP/TLS/RTP/SAVPF"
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
        (BROWSERS, "ICE=force", "ICE=force", ""),
        (BROWSERS, "RTP/AVP ICE=force", "", "flags ICE=force"),
        ("", "ICE=remove ICE=force", "", "flags ICE=force"),
        ("", "record-call=on record-call=off", "", "flags record-call=off"),
        ("", "record-call=off metadata=$ci label=a", "", ""),
        ("", "rtp/savp", "", "flags rtp/savp"),
        ("", "RTP/AVPF", "", "flags RTP/AVPF"),
        ("", "direction=a", "", "flags direction=a"),
        ("", "transcode-telephone-event transcode-PCMA", "", "transcode-telephone-event"),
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


@pytest.mark.parametrize(
    ("main", "reported"),
    [
        ('$var(f) = "RTP/AVP"; if ($sp) $var(f) = "ICE=force RTP/SAVPF";', ""),
        ('$var(f) = "ICE=force"; $var(f) += " RTP/SAVPF";', ""),
        ('$var(f) = "ICE=force"; if ($sp) $var(f) += " RTP/SAVPF";', "ICE=force"),
        ('$var(f) = "codec-mask-all"; $var(f) = $var(f) + " transcode-G722";', ""),
        ('if ($sp) $var(f) = "codec-mask-all"; $var(f) += " transcode-G722";', "transcode-G722"),
        ('$var(f) = "direction=$si direction=b";', ""),
        ('$var(a) = "asymmetric"; $var(f) = "RTP/AVP " + $var(a);', "asymmetric"),
        ('$var(f) = "RTP/AVP"; route(more);', "port-latching"),
        ('switch ($rU) { case "1": $var(f) = "a"; if ($sp) break; $var(f) = ""; }', "a"),
        ('$var(f) = "RTP/AVP"; cache_fetch("local", "flags", $var(f));', "$var(f)"),
        ('$var(a) = "x"; $var(b) = $var(a); $var(f) = $var(b);', "$var(a)"),
        ("$var(f) = $hdr(X-Flags);", "$hdr(X-Flags)"),
        ('setflag("A"); if ($sp && isflagset("B")) $var(f) = "a";', ""),
        ('setflag("A"); if ($sp && isflagset("A")) $var(f) = "a";', "a"),
    ],
)
def test_every_value_of_computed_flags_is_checked(tmp_path, main, reported):
    routes = 'route[more] { $var(f) = $var(f) + " port-latching"; }' * ("more" in main)
    made = convert_text(tmp_path, script(f"{main}\nrtpengine_offer($var(f));", routes=routes))
    found = re.findall("rtpengine flags (.*) are not", "\n".join(list_decisions(made)))
    assert found == [reported] * bool(reported)


@pytest.mark.parametrize(
    ("flags", "offered", "profiles"),
    [
        ("", "RTP/AVP", ("", "")),
        ("", WEBRTC, ("webrtc", "webrtc")),
        ("RTP/AVP", WEBRTC, ("webrtc", "rtp")),
        ("RTP/SAVPF", "RTP/SAVP", ("", "webrtc")),
        ("", "RTP/SAVPF", ("", "")),
    ],
)
def test_flags_and_offer_decide_the_media_profiles_at_run_time(tmp_path, flags, offered, profiles):
    kit = converted_kit(tmp_path, script('rtpengine_offer("ICE=remove $hdr(X-Flags)");'))
    key = "a=fingerprint:sha-1 00" if offered == WEBRTC else "a=crypto:1 x"
    body = OFFER["body"].replace("RTP/AVP", offered) + f"{key}\r\n"
    headers = OFFER["headers"] | {"X-Flags": f"force {flags}"}
    invite = kit.request("INVITE", "sip:1@192.0.2.7", body=body, headers=headers)[-1]
    answer = kit.answer(invite, 200)[-1]
    session = load_media_session(kit.world.worker.dialog_tracker.match_dialog(answer.message))
    assert (session.caller_media_profile, session.callee_media_profile) == profiles


def test_bye_of_a_call_that_only_sipherd_record_routes_is_relayed(tmp_path):
    text = 'route { if (!is_method("INVITE")) exit; create_dialog(); t_relay(); }'
    kit = converted_kit(tmp_path, text)
    answer = kit.answer(kit.request("INVITE", "sip:1@192.0.2.7")[-1], 200)[-1]
    assert kit.follow_up(answer, "BYE")[-1].line.startswith("BYE")


@pytest.mark.parametrize(("flags", "method"), [("missed", "INVITE"), ("cdr", "INFO")])
def test_in_dialog_request_changes_extra_fields_only_in_a_cdr(tmp_path, flags, method):
    text = f"""route {{
        $acc_extra(method) = $rm;
        if (loose_route()) $acc_extra(later) = "yes";
        else {{ record_route(); do_accounting("log", "{flags}"); }}
        t_relay();
    }}"""
    kit = converted_kit(tmp_path, text)
    answer = kit.answer(kit.request("INVITE", "sip:1@192.0.2.7")[-1], 200)[-1]
    kit.follow_up(answer, "INFO")
    record = kit.world.worker.dialog_tracker.match_dialog(answer.message).record()
    assert build_cdr(record, [b"method", b"later"])["variables"] == {"method": method, "later": "yes"}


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


@pytest.mark.parametrize(
    ("first", "routes", "reported"),
    [
        ("RTP/SAVP", "failure_route[a] { rtpengine_offer(); t_relay(); }", "a later attempt"),
        ("", 'onreply_route { rtpengine_manage("record-call"); }', "recording must start"),
        ("record-call", 'onreply_route { rtpengine_manage("record-call"); }', ""),
    ],
)
def test_options_that_differ_from_the_first_offers_are_reported(tmp_path, first, routes, reported):
    main = f'rtpengine_offer("{first}");' + 't_on_failure("a");' * ("failure" in routes)
    decisions = "".join(list_decisions(convert_text(tmp_path, script(main, routes=routes))))
    assert reported in decisions
    assert bool(decisions) == bool(reported)


@pytest.mark.parametrize("tracking", ["", "create_dialog();"])
def test_fixed_contact_still_works_if_the_call_is_record_routed(tmp_path, tracking):
    text = f"""route {{
        if (loose_route()) {{
            if (match_dialog() && !validate_dialog()) exit;
            t_relay(); exit;
        }}
        if ($rU == "1") record_route();
        {tracking} t_on_reply("fix"); t_relay();
    }}
    onreply_route[fix] {{ fix_nated_contact(); }}"""
    kit = converted_kit(tmp_path, text)
    invite = kit.request("INVITE", "sip:1@192.0.2.7")[-1]
    answer = kit.answer(invite, 200, headers={"Contact": "<sip:1@10.0.0.7:5070>"})[-1]
    assert answer.header("Contact") == "<sip:1@192.0.2.7:5060>"
    assert [sent.destination for sent in kit.follow_up(answer, "BYE")] == ["192.0.2.7:5060"]


def test_contact_alias_precedes_the_uri_headers(tmp_path):
    kit = converted_kit(tmp_path, "#!KAMAILIO\nrequest_route { set_contact_alias(); t_relay(); }")
    contact = {"Contact": "<sip:a?b@10.0.0.9?X=1>"}
    invite = kit.request("INVITE", "sip:1@192.0.2.7", source="192.0.2.1:5062", headers=contact)[-1]
    assert invite.header("Contact") == "<sip:a?b@10.0.0.9;alias=192.0.2.1~5062~1?X=1>"


def test_flags_for_releasing_the_relay_are_not_reported(tmp_path):
    text = f"""{RELAY}route {{
        if (is_method("BYE")) rtpengine_manage("delete");
        if (loose_route()) {{ t_relay(); exit; }}
        record_route(); rtpengine_manage(); t_relay();
    }}"""
    assert "rtpengine flags" not in "\n".join(list_decisions(convert_text(tmp_path, text)))


@pytest.mark.parametrize(
    ("head", "select"),
    [('#!KAMAILIO\nmodparam("acc", "db_flag", 1)\n', "setflag(1);"), ("", 'do_accounting("db");')],
)
def test_only_selected_calls_go_to_the_table_acc(tmp_path, head, select):
    main = f'record_route(); if ($rU =~ "^00") {{ {select} }} route(OUT);'
    kit = converted_kit(tmp_path, f"{head}route {{ {main} }}\nroute[OUT] {{ t_relay(); }}\n")
    for number in ("0049", "100"):
        kit.answer(kit.request("INVITE", f"sip:{number}@192.0.2.9")[-1], 200)
    tracker = kit.world.worker.dialog_tracker
    keys = [key for rows in iter_batches(tracker.store.table.scan, 10) for key, _ in rows]
    cdrs = [build_cdr(tracker.get_dialog(key).record(), [b"skip_acc"]) for key in keys]
    create_tables(url := f"sqlite:///{tmp_path}/acc.db")
    with open_database(url) as engine, engine.begin() as connection:
        counts = {"0049" in cdr["callee"]: CdrInserter().insert(connection, [cdr], DuplicateCheck.NONE) for cdr in cdrs}
    assert counts == {True: 1, False: 0}


def test_count_transformation_is_not_a_metric(tmp_path):
    kit = converted_kit(tmp_path, '#!KAMAILIO\nrequest_route { sl_send_reply("200", "$(rd{s.count,.})"); }')
    assert kit.request("MESSAGE", "sip:1@a.b.example")[-1].line == "200 2"

"""A converted script behaves like the original, as seen by callers and gateways."""

from __future__ import annotations

import pytest

from tests.support.convert.conversion import ROUTE, convert_text, one
from tests.support.convert.converted_policy import GATEWAY, call, converted_kit

KAMAILIO = 'loadmodule "kex.so"\n' + ROUTE


# -- request routing ------------------------------------------------------------------------------


def test_tcp_send_socket_does_not_fail_a_relay_over_udp(tmp_path):
    listeners = "listen=udp:127.0.0.1:5060\nlisten=tcp:127.0.0.1:5080\n"
    script = listeners + KAMAILIO.format('$fs = "tcp:127.0.0.1:5080";\nt_relay();')
    assert "INVITE sip:9@192.0.2.50" in call(converted_kit(tmp_path, script), "sip:9@192.0.2.50")


@pytest.mark.parametrize(
    "lines", ["t_relay();", 'if (!lookup("location")) { send_reply(404, "No"); exit; }\nt_relay();']
)
def test_initial_request_with_a_preloaded_route_is_rejected(tmp_path, lines):
    kit = converted_kit(tmp_path, ROUTE.format(lines))
    kit.register("sip:bob@127.0.0.1", "sip:bob@192.0.2.2:5060")
    route = {"Route": "<sip:192.0.2.66;lr>"}
    assert "403" in call(kit, "sip:bob@127.0.0.1", headers=route)
    assert "INVITE" in call(kit, "sip:bob@127.0.0.1")


@pytest.mark.parametrize(
    ("lines", "sent"),
    [
        ('$ru = "sip:123@192.0.2.9";\nstrip(1);', "192.0.2.9:5060 INVITE sip:23@192.0.2.9"),
        ('$ru = "sip:123@192.0.2.9:99";\nif ($rd == "192.0.2.9") $rU = "5";', "192.0.2.9:99 INVITE sip:5@192.0.2.9:99"),
        ('$ru = "sip:1@192.0.2.9";\nprefix("+");', "192.0.2.9:5060 INVITE sip:+1@192.0.2.9"),
        ('$ru = "sip:1@192.0.2.9:99";\nrewritehostport("192.0.2.8");', "192.0.2.8:5060 INVITE sip:1@192.0.2.8"),
        # The next hop is kept when the Request-URI changes.
        ('$du = "sip:192.0.2.7";\n$ru = "sip:1@192.0.2.9";', "192.0.2.7:5060 INVITE sip:1@192.0.2.9"),
        ('$ru = "sip:1@192.0.2.9";\n$du = "sip:192.0.2.7";', "192.0.2.7:5060 INVITE sip:1@192.0.2.9"),
        # lookup() keeps the next hop if the user is not registered, and clears it otherwise.
        (
            '$du = "sip:192.0.2.7";\nif (lookup("location")) append_hf("X-A: b\\r\\n");',
            "192.0.2.7:5060 INVITE sip:9@192.0.2.50",
        ),
        ('if (lookup("location")) exit;', "192.0.2.50:5060 INVITE sip:9@192.0.2.50"),
        (
            '$ru = "sip:1@192.0.2.9";\nif (lookup("location")) append_hf("X-A: b\\r\\n");',
            "192.0.2.9:5060 INVITE sip:1@192.0.2.9",
        ),
        ('$ru = "sip:bob@127.0.0.1";\nif (!lookup("location")) exit;', "192.0.2.2:5060 INVITE sip:bob@192.0.2.2:5060"),
    ],
)
def test_incremental_uri_changes_are_all_applied(tmp_path, lines, sent):
    kit = converted_kit(tmp_path, ROUTE.format(f"{lines}\nt_relay();"))
    kit.register("sip:bob@127.0.0.1", "sip:bob@192.0.2.2:5060")
    assert call(kit, "sip:9@192.0.2.50") == sent


def test_gateway_gets_the_number_rewritten_by_the_script(tmp_path):
    lines = '$ru = "sip:49" + $rU + "@example.com";\nds_select_dst("1", "4");\nt_relay();'
    assert "keep_uri = true" in convert_text(tmp_path, ROUTE.format(lines)).output_text_by_file_name["sipherd.toml"]
    kit = converted_kit(tmp_path, ROUTE.format(lines), gateways={"dispatcher:1": GATEWAY})
    assert call(kit, "sip:30@127.0.0.1").startswith("192.0.2.7:5060 INVITE sip:4930@")


@pytest.mark.parametrize(
    ("lines", "hop"),
    [('t_relay("udp:pbx:5080");', "sip:pbx:5080;transport=udp"), ('forward("pbx", 5080);', "sip:pbx:5080")],
)
def test_next_hop_may_be_a_host_name_without_a_dot(tmp_path, lines, hop):
    assert f'request.relay(next_hop="{hop}")' in one(tmp_path, lines)


def test_short_response_timer_applies_to_every_relay(tmp_path):
    kit = converted_kit(tmp_path, 'modparam("tm", "fr_timer", 2000)\n' + KAMAILIO.format("t_relay();"))
    kit.request("INVITE", "sip:1@192.0.2.9")
    assert kit.advance(2.1)[-1].line.startswith("408")


@pytest.mark.parametrize(
    "lines", ["$dlg_ctx(timeout) = $var(credit);", 'dlg_set_timeout("$var(credit)");', "$avp(limit) = $var(credit);"]
)
def test_prepaid_timeout_ends_the_call(tmp_path, lines):
    settings = 'modparam("dialog", "timeout_avp", "$avp(limit)")\nmodparam("dialog", "send_bye", 1)\n'
    script = f"record_route(); dlg_manage(); $var(credit) = 30 * 3;\n{lines}\nt_relay();"
    kit = converted_kit(tmp_path, settings + KAMAILIO.format(script))
    invite = kit.request("INVITE", "sip:1@192.0.2.9")[-1]
    answer = kit.answer(invite, 200)[-1]
    dialog = kit.world.worker.dialog_tracker.match_dialog(answer.message)
    assert dialog.record().lifetime_s == 90


@pytest.mark.parametrize(("more", "is_reported"), [("ICE=remove", False), ("ptime=40", True)])
def test_media_flags_in_a_variable_are_checked_and_applied(tmp_path, more, is_reported):
    lines = f"""$var(flags) = "RTP/AVP"; if ($rU == "1") $var(flags) = "RTP/SAVP";
        $var(flags) = $var(flags) + " {more}"; rtpengine_offer("$var(flags)"); t_relay();"""
    made = convert_text(tmp_path, KAMAILIO.format(lines))
    assert "anchor_media(request, **rtpengine_options(flags))" in made.output_text_by_file_name["routing.py"]
    assert (f"flags {more} are not converted" in made.output_text_by_file_name["convert.txt"]) == is_reported


def test_recording_keeps_the_earlier_media_options(tmp_path):
    lines = 'set_rtpengine_set("2");\nrtpengine_offer("RTP/SAVP");\nstart_recording();\nt_relay();'
    assert one(tmp_path, lines).split("\n")[-4:-1] == [
        "merge_media_relay_options(request, relay_set=2)",
        'anchor_media(request, callee="srtp")',
        "anchor_media(request, record=True)",
    ]


def test_media_is_anchored_only_where_the_script_does_so(tmp_path):
    lines = 'if (nat_uac_test("1")) setflag(5);\nif (isflagset(5)) rtpengine_manage();\nt_relay();'
    assert "if flag_5:\nanchor_media(request)\n" in one(tmp_path, lines)


# -- authentication and authorization -------------------------------------------------------------


@pytest.mark.parametrize(
    "lines",
    [
        '$var(a) = www_authorize("", "subscriber");\nif ($var(a) == -3) { exit; }',
        '$var(a) = www_authorize("", "subscriber");',
        'www_authorize("", "subscriber");\nif ($rc == -1) { exit; }',
        'if (!www_authorize("", "subscriber")) xlog("who?");',
    ],
)
def test_register_requires_a_password(tmp_path, lines):
    kit = converted_kit(tmp_path, ROUTE.format(f'{lines}\nsave("location");'))
    alice = {"caller": "sip:alice@127.0.0.1", "to": "sip:alice@127.0.0.1"}
    contact = {"Contact": "<sip:alice@192.0.2.1>"}
    (answer,) = kit.request("REGISTER", "sip:127.0.0.1", headers=contact, **alice)
    assert answer.message.status == 401
    assert kit.count("registrar:accepted_regs") == 0
    answer = kit.request("REGISTER", "sip:127.0.0.1", headers=contact, password="secret", **alice)
    assert answer[-1].message.status == 200


def test_challenged_request_is_not_relayed(tmp_path):
    text = """route { route(ASK); t_relay(); }
        route[ASK] { if (!www_authorize("", "subscriber")) { www_challenge("", 0); return; } }"""
    (sent,) = converted_kit(tmp_path, text).request("MESSAGE", "sip:1@192.0.2.9")
    assert sent.message.status == 401


def test_script_that_continues_after_a_failed_authentication_is_reported(tmp_path):
    lines = 'if (!www_authorize("", "subscriber")) xlog("who?");\nt_relay();'
    report = convert_text(tmp_path, ROUTE.format(lines)).output_text_by_file_name["convert.txt"]
    assert "opensips.cfg:3  the original continues after a failed authentication" in report


# -- values ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("test", "holds"),
    [
        # Kamailio converts a string to a number in conditions.
        ("$rU", False),
        ('$hdr(X-A) == "7"', True),
        ("$hdr(X-A)", True),
        ("!$rU", True),
        ("$hdr(X-B) == $null", True),
        ('$rU =~ "^x*b"', True),
        ('$rU =~ "^b*$"', False),
        ("src_ip == myself", False),
        ('has_body("text/plain")', False),
        ('is_ip_rfc1918("$si")', False),
        ('is_ip("$rd")', True),
        ('remove_hf("X-B")', False),
        ('remove_hf("X-A")', True),
    ],
)
def test_a_condition_holds_for_the_same_requests(tmp_path, test, holds):
    kit = converted_kit(tmp_path, KAMAILIO.format(f'if ({test}) send_reply(486, "Yes");\nexit;'))
    sent = kit.request("MESSAGE", "sip:bob@127.0.0.1", headers={"X-A": "7"})
    assert [datagram.line for datagram in sent] == (["486 Yes"] if holds else [])


def test_variable_may_hold_a_number_or_a_string(tmp_path):
    lines = (
        '$avp(a) = 0;\nif ($rU == "bob") $avp(a) = "text";\nif ($avp(a) == $null) exit;\nsend_reply(486, "a$avp(a)");'
    )
    kit = converted_kit(tmp_path, KAMAILIO.format(lines))
    assert kit.request("MESSAGE", "sip:bob@127.0.0.1")[-1].line == "486 atext"
    assert kit.request("MESSAGE", "sip:eve@127.0.0.1")[-1].line == "486 a0"


@pytest.mark.parametrize(
    ("route", "status"), [("return -1;", 480), ("return 5;", 486), ('is_method("INVITE");', 480), ("route(NO);", 480)]
)
def test_route_result_is_its_return_value_or_its_last_call(tmp_path, route, status):
    text = (
        'loadmodule "kex.so"\nroute {\n\tif (route(ASK)) send_reply(486, "Yes");\n'
        f'\telse send_reply(480, "No");\n}}\nroute[ASK] {{\n\t{route}\n}}\n'
        "route[NO] {\n\treturn -1;\n}\n"
    )
    answer = converted_kit(tmp_path, text).request("MESSAGE", "sip:bob@127.0.0.1")[-1]
    assert answer.message.status == status


@pytest.mark.parametrize("test", ["uri == myself", "$fu == myself", 'is_myself("$rd")'])
def test_myself_check_uses_the_rewritten_uri(tmp_path, test):
    lines = f"""$ru = "sip:1@192.0.2.9";
        if ({test}) {{ send_reply("486", "Ours"); exit; }}
        t_relay();"""
    kit = converted_kit(tmp_path, ROUTE.format(lines))
    assert "192.0.2.9" in call(kit, "sip:1@127.0.0.1", caller="sip:carol@192.0.2.44")


# -- responses ------------------------------------------------------------------------------------


def test_onreply_route_conditions_examine_the_response(tmp_path):
    made = convert_text(
        tmp_path,
        "route {\n\tt_relay();\n}\nonreply_route {\n\tif (!t_check_trans()) drop;\n"
        "\tif (has_totag()) remove_hf('Server');\n\tif ($si == '10.0.0.1') append_hf('X: y');\n}\n",
    )
    text = made.output_text_by_file_name["routing.py"]
    assert "reply.received.to_tag" in text
    assert "reply.drop()" not in text
    assert "reply.source" in text


def test_only_one_failure_route_runs_per_relay(tmp_path):
    text = """loadmodule "kex.so"
        route {
            if (has_totag() || is_method("REGISTER")) exit;
            t_on_failure("FIRST");
            route(SEND);
        }
        route[SEND] {
            if (!t_relay()) sl_reply_error();
            exit;
        }
        failure_route[FIRST] {
            if (t_check_status("486")) exit;
            $ru = "sip:1@192.0.2.8";
            t_on_failure("SECOND");
            route(SEND);
        }
        failure_route[SECOND] { t_reply("480", "Gone"); }
    """
    kit = converted_kit(tmp_path, text)
    busy = kit.answer(kit.request("INVITE", "sip:1@192.0.2.9")[-1], 486)
    assert busy[-1].message.status == 486
    spare = kit.answer(kit.request("INVITE", "sip:1@192.0.2.9")[-1], 503)[-1]
    assert "192.0.2.8" in str(spare)
    assert kit.answer(spare, 486)[-1].message.status == 480


def test_failure_route_armed_in_another_route_runs(tmp_path):
    text = """route {
            route(CHOOSE);
            t_relay();
        }
        route[CHOOSE] {
            if ($rU == "1") t_on_failure("FIRST"); else t_on_failure("OTHER");
            append_hf("X-Chosen: yes\r\n");
            if ($rU == "2") append_hf("X-Two: yes\r\n");
            if ($rU == "3") append_hf("X-Three: yes\r\n");
            if ($rU == "4") append_hf("X-Four: yes\r\n");
        }
        failure_route[FIRST] { $ru = "sip:1@192.0.2.8"; t_relay(); }
        failure_route[OTHER] { t_reply("480", "Gone"); }
    """
    kit = converted_kit(tmp_path, text)
    spare = kit.answer(kit.request("INVITE", "sip:1@192.0.2.9")[-1], 503)[-1]
    assert "192.0.2.8" in str(spare)
    gone = kit.answer(kit.request("INVITE", "sip:2@192.0.2.9")[-1], 503)[-1]
    assert gone.message.status == 480


def test_gateway_selection_applies_to_one_relay_only(tmp_path):
    """This holds when routes pass it via request.values and the next target fails too."""
    text = """route {
            route(CHOOSE);
            if ($rU == "3") $du = "sip:192.0.2.3";
            route(SEND);
        }
        route[CHOOSE] {
            ds_select_dst("1", "4");
            if ($rU == "2") $du = "sip:192.0.2.2";
            if ($rU != "4") t_on_failure("VOICEMAIL");
        }
        route[SEND] {
            if ($rU == "8") append_hf("X-Eight: yes\r\n");
            if ($rU == "9") append_hf("X-Nine: yes\r\n");
            t_relay();
            exit;
        }
        failure_route[VOICEMAIL] { $ru = "sip:vm@192.0.2.8"; route(SEND); }
    """
    kit = converted_kit(tmp_path, text, gateways={"dispatcher:1": GATEWAY})
    sent = {user: kit.request("INVITE", f"sip:{user}@127.0.0.1")[-1] for user in "123"}
    assert [str(datagram)[:9] for datagram in sent.values()] == ["192.0.2.7", "192.0.2.2", "192.0.2.3"]
    for first in sent.values():
        voicemail = kit.answer(first, 486)[-1]
        assert "sip:vm@192.0.2.8" in str(voicemail)
        assert kit.answer(voicemail, 480)[-1].message.status == 480


def test_in_dialog_requests_have_their_own_failure_route(tmp_path):
    text = """route {
            if (has_totag()) t_on_failure("LATER"); else t_on_failure("FIRST");
            t_relay();
        }
        failure_route[FIRST] { if (t_check_status("486")) exit; t_reply("480", "First"); }
        failure_route[LATER] { t_reply("488", "Later"); }
    """
    kit = converted_kit(tmp_path, text)
    assert kit.answer(kit.request("INVITE", "sip:1@192.0.2.9")[-1], 486)[-1].message.status == 486


def test_from_user_and_domain_are_rewritten(tmp_path):
    lines = '$fU = "100";\n$fd = "example.net";\nt_relay();'
    (*_, invite) = converted_kit(tmp_path, ROUTE.format(lines)).request("INVITE", "sip:1@192.0.2.9")
    assert invite.message.from_addr.uri == b"sip:100@example.net"


@pytest.mark.parametrize(("kept", "asked"), [("", "$retcode"), ("$var(rc) = $rc;", "$var(rc)")])
def test_message_to_invite_only_contacts_gets_405(tmp_path, kept, asked):
    lines = f"""
        if (is_method("REGISTER")) {{ save("location"); exit; }}
        if (!lookup("location", "m")) {{
            {kept}
            switch ({asked}) {{
                case -1: case -3: send_reply(404, "No"); exit;
                case -2: send_reply(405, "Not that"); exit;
            }}
        }}
        t_relay();"""
    kit = converted_kit(tmp_path, ROUTE.format(lines))
    phone = {"Contact": "<sip:bob@192.0.2.2:5060>", "Allow": "INVITE, ACK"}
    kit.request("REGISTER", "sip:127.0.0.1", to="sip:bob@127.0.0.1", headers=phone)
    datagrams = [kit.request("MESSAGE", f"sip:{name}@127.0.0.1")[-1] for name in ("bob", "carol")]
    assert [datagram.message.status for datagram in datagrams] == [405, 404]
    assert "INVITE sip:bob@192.0.2.2" in call(kit, "sip:bob@127.0.0.1")


@pytest.mark.parametrize(("lines", "count"), [("", 2), ("t_load_contacts(); t_next_contacts();", 1)])
def test_contacts_ring_in_parallel_unless_the_script_orders_them(tmp_path, lines, count):
    script = f'if (is_method("REGISTER")) {{ save("location"); exit; }} lookup("location"); {lines}'
    kit = converted_kit(tmp_path, KAMAILIO.format(f"{script} t_relay();"))
    phones = {"Contact": "<sip:bob@192.0.2.2>;q=0.9, <sip:bob@192.0.2.3>;q=0.1"}
    kit.request("REGISTER", "sip:127.0.0.1", to="sip:bob@127.0.0.1", headers=phones)
    sent = kit.request("INVITE", "sip:bob@127.0.0.1")
    assert sum(datagram.message.is_request for datagram in sent) == count


def test_gateway_attempt_limit_is_preserved(tmp_path):
    text = 'modparam("dispatcher", "flags", 2)\n' + KAMAILIO.format('ds_select_dst("1", "4", "2");')
    assert "limit=2" in convert_text(tmp_path, text).output_text_by_file_name["routing.py"]


@pytest.mark.parametrize(
    ("how", "file", "said"),
    [("0", "routing.py", "key=request.received.call_id"), ("8", "sipherd.toml", 'order = "listed"')],
)
def test_gateways_from_a_dispatcher_list_file_are_used(tmp_path, how, file, said):
    (tmp_path / "dispatcher.list").write_text("1 sip:192.0.2.50 0 10\n")
    settings = 'modparam("dispatcher", "list_file", "dispatcher.list")\n'
    lines = f'ds_select_dst("1", "{how}");\nt_relay();'
    kit = converted_kit(tmp_path, settings + KAMAILIO.format(lines))
    assert call(kit, "sip:bob@127.0.0.1").startswith("192.0.2.50:5060 INVITE")
    assert said in (tmp_path / file).read_text()


def test_report_keeps_open_decisions_of_a_route_that_is_removed(tmp_path):
    text = """route { t_on_failure("LOGIN"); t_relay(); }
        failure_route[LOGIN] { if (t_check_status("407") && uac_auth()) t_relay(); }
    """
    made = convert_text(tmp_path, text)
    assert "opensips.cfg:2  relay to a gateway that has" in made.output_text_by_file_name["convert.txt"]


@pytest.mark.parametrize(
    ("condition", "is_true"),
    [
        ("$sht(t=>$si) == 5", True),  # the key does not exist yet
        ("$sht(t=>$si) != $null", True),
        ("$hdrc(X-A) == 1", True),
        ("$sht(t=>bob) != 0", True),
        ('$fd == "Example.org"', True),
        ("7 / $hdrc(X-B) == 0", True),  # division by zero does not abort the call
        ("7 % $hdrc(X-B) > 0", False),
    ],
)
def test_arithmetic_matches_the_original_script(tmp_path, condition, is_true):
    table = 'modparam("htable", "htable", "t=>size=4;initval=5;")\n'
    lines = f'if ({condition}) {{ send_reply(486, "Yes"); exit; }}\nsend_reply(404, "No");'
    kit = converted_kit(tmp_path, table + KAMAILIO.format(f'$sht(t=>bob) = "desk";\n{lines}'))
    said = call(kit, "sip:bob@127.0.0.1", caller="sip:al@Example.org", headers={"X-A": "7"})
    assert ("486" in said) == is_true


@pytest.mark.parametrize(
    ("lines", "told"),
    [
        ('$ru = "sip:5@192.0.2.9";\nxlog("to $ru");', "to sip:5@192.0.2.9"),
        ('$ru = "sip:5@192.0.2.9";\nxlog("to $rU at $rd");', "to 5 at 192.0.2.9"),
        ('lookup("location");\nxlog("to $ru");', "to sip:bob@192.0.2.2:5060"),
        ('xlog("to $rU");\n$ru = "sip:5@192.0.2.9";', "to bob"),
        ('$rU = "7";\nxlog("to $rU");', "to 7"),
    ],
)
def test_log_shows_the_current_request_uri(tmp_path, lines, told):
    kit = converted_kit(tmp_path, KAMAILIO.format(f"{lines}\nt_relay();"))
    kit.register("sip:bob@127.0.0.1", "sip:bob@192.0.2.2:5060")
    call(kit, "sip:bob@127.0.0.1")
    assert told in " ".join(kit.log)


@pytest.mark.parametrize("assignment", ["$rd = $avp(a);", "$ru = $avp(a);", '$ru = "sip:" + $avp(a) + "@192.0.2.8";'])
def test_request_with_an_empty_host_user_or_uri_is_not_relayed(tmp_path, assignment):
    script = f'if ($sp) $avp(a) = ""; {assignment} t_relay();'
    kit = converted_kit(tmp_path, "#!KAMAILIO\n" + ROUTE.format(script))
    (sent,) = kit.request("MESSAGE", "sip:1@192.0.2.9")
    assert sent.message.status == 500

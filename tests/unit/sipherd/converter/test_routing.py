"""Routing behaviour of converted scripts that the comparison with the old servers cannot show."""

from __future__ import annotations

import pytest

from tests.support.convert.conversion import ROUTE, convert_text
from tests.support.convert.converted_policy import call, converted_kit

KAMAILIO = "#!KAMAILIO\nlisten=127.0.0.1:5060\n" + ROUTE


@pytest.mark.parametrize(("start", "end"), [("", ""), ("<", ">")])
def test_register_for_a_pbx_has_its_own_contact_and_to(tmp_path, start, end):
    lines = rf"""
        $uac_req(method) = "REGISTER";
        $uac_req(ruri) = "sip:192.0.2.20";
        $uac_req(turi) = "{start}sip:" + $fU + "@192.0.2.20{end}";
        $uac_req(hdrs) = "Contact: <sip:" + $fU + "@127.0.0.1>\r\nExpires: 60\r\n";
        uac_req_send();"""
    sent = converted_kit(tmp_path, KAMAILIO.format(lines)).request("OPTIONS", "sip:127.0.0.1")[-1]
    assert str(sent) == "192.0.2.20:5060 REGISTER sip:192.0.2.20"
    assert sent.message.from_addr.uri == b"sip:192.0.2.20"
    assert sent.header("To") == "<sip:alice@192.0.2.20>"
    assert sent.message.named(b"Contact") == [b"<sip:alice@127.0.0.1>"]


@pytest.mark.parametrize("test", ['t_check_status("408")', "t_branch_timeout()"])
def test_unreachable_next_hop_fails_over_like_a_timeout(tmp_path, test):
    lines = '$du = "sip:192.0.2.20;transport=sctp"; t_on_failure("next"); t_relay();'
    failure = f'failure_route[next] {{ if ({test}) {{ $du = "sip:192.0.2.21"; t_relay(); }} }}'
    kit = converted_kit(tmp_path, KAMAILIO.format(lines) + failure)
    assert call(kit, "sip:1@192.0.2.9") == "192.0.2.21:5060 INVITE sip:1@192.0.2.9"


@pytest.mark.parametrize("function", ["t_relay", "forward"])
def test_host_and_port_keep_the_transport_of_the_request(tmp_path, function):
    result = convert_text(tmp_path, KAMAILIO.format(f'{function}("192.0.2.20", "5060");'))
    assert '"sip:192.0.2.20:5060;transport=" + request.transport' in result.output_text_by_file_name["routing.py"]


@pytest.mark.parametrize(("test", "is_reported"), [("[12]..", False), ("[1-4]..", True)])
def test_reply_route_is_reported_if_it_acts_on_failures(tmp_path, test, is_reported):
    script = KAMAILIO.format('t_on_reply("mark"); t_on_failure("next"); t_relay();')
    script += f'onreply_route[mark] {{ if (t_check_status("{test}")) setflag(1); }}\n'
    script += 'failure_route[next] { if (isflagset(1)) t_reply("480", "Rang"); }'
    report = convert_text(tmp_path, script).output_text_by_file_name["convert.txt"]
    assert ("not before the failure_route" in report) == is_reported


def test_reply_error_in_a_failure_route_replaces_the_failure(tmp_path):
    script = KAMAILIO.format('t_on_failure("next"); t_relay();')
    script += "failure_route[next] { route(out); } route[out] { if (!t_relay()) sl_reply_error(); }"
    kit = converted_kit(tmp_path, script)
    assert kit.answer(kit.request("INVITE", "sip:1@192.0.2.9")[-1], 486)[-1].message.status == 500


@pytest.mark.parametrize(
    ("statement", "is_reported"), [("t_next_contacts();", False), ("if (!t_next_contacts()) exit;", True)]
)
def test_result_of_next_contacts_is_reported_if_it_is_tested(tmp_path, statement, is_reported):
    script = KAMAILIO.format(f"t_load_contacts();\n{statement}\nt_relay();")
    report = convert_text(tmp_path, script).output_text_by_file_name["convert.txt"]
    assert ("even if there is only one target" in report) == is_reported


@pytest.mark.parametrize("contact_host", ["10.1.1.1", "192.0.2.1"])
def test_saved_nat_flag_applies_whether_or_not_sipherd_detects_nat(tmp_path, contact_host):
    script = KAMAILIO.format(
        'if (is_method("REGISTER")) { setbflag(6); save("location"); exit; }\n'
        'lookup("location"); if (isbflagset(6)) append_hf("X-Nat: 1\\r\\n"); t_relay();'
    )
    kit = converted_kit(tmp_path, script + 'modparam("usrloc", "nat_bflag", 6)\nalias=example.com\n')
    bob, contact = "sip:bob@example.com", {"Contact": f"<sip:bob@{contact_host}>"}
    kit.request("REGISTER", "sip:example.com", to=bob, headers=contact)
    assert "save_binding_with_nat_flag(request" in (tmp_path / "routing.py").read_text()
    assert kit.request("INVITE", bob)[-1].header("X-Nat") == "1"

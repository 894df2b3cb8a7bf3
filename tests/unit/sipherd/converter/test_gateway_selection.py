"""Run-time decisions in converted scripts: gateways, status codes and route return values."""

from __future__ import annotations

import pytest

from proxy.features.gateways.gateway_sets import Gateways
from proxy.gateways.gateway import Gateway
from tests.support.convert.conversion import ROUTE, convert_text
from tests.support.convert.converted_policy import GATEWAY, call, converted_kit


def test_reply_with_a_variable_status_may_be_followed_by_another(tmp_path):
    kit = converted_kit(tmp_path, ROUTE.format('send_reply($rU, "First");\nsend_reply(404, "Second");'))
    assert [call(kit, f"sip:{n}@127.0.0.1")[-10:] for n in (183, 486)] == ["404 Second", " 486 First"]


@pytest.mark.parametrize("zero", ["00", "0x0", "-0", "STOP", "$var(n)", "$var(n) * 2"])
def test_a_route_that_returns_zero_ends_the_script(tmp_path, zero):
    text = f"""#!define STOP 0
        request_route {{ route(A); sl_send_reply(404, "On"); }}
        route[A] {{ $var(n) = $(rU{{s.int}}) - 1; if ($rU != "3") return({zero}); }}
    """
    kit = converted_kit(tmp_path, text)
    goes_on = ["404" in str(kit.request("MESSAGE", f"sip:{n}@127.0.0.1")) for n in (1, 2, 3)]
    assert goes_on == [False, "$" in zero, True]


# -- behaviour when no gateway is available -------------------------------------------------------

CHOSEN = "if (ds_select_dst(1, 4)) "
NONE = 'send_reply(480, "None");'
SENT, REFUSED = "192.0.2.7:5060 INVITE", "480 None"
FULL = {"dispatcher:1": {"members": {}}}


@pytest.mark.parametrize(
    ("text", "with_gateway", "without"),  # outcomes for calls to users 1 and 2
    [
        (f'{CHOSEN} {{ if ($rU == "1") t_relay(); }} else {NONE} send_reply(404);', "404", REFUSED),
        (f'{CHOSEN} {{ if ($rU == "1") {{ t_relay(); exit; }} send_reply(403); exit; }} {NONE}', "403", REFUSED),
        (f'{CHOSEN} {{ if ($rU == "1") {{ t_relay(); exit; }} }} else {{ {NONE} exit; }} t_relay();', SENT, REFUSED),
        (f"route(A); exit; }} route[A] {{ {CHOSEN} {{ t_relay(); return; }} {NONE}", SENT, REFUSED),
        (
            f'{CHOSEN} {{ t_on_failure("F"); t_relay(); exit; }} {NONE} }} failure_route[F] {{ t_reply(486, "Failed");',
            SENT,
            REFUSED,
        ),
        (
            f'if (ds_select_dst(2, 4)) xlog("2"); else if (!ds_select_dst(1, 4)) {{ {NONE} exit; }} t_relay();',
            SENT,
            REFUSED,
        ),
        (
            f'if ($rU == "1") {{ if (!ds_select_dst(1, 4)) {{ {NONE} exit; }} t_relay(); exit; }}'
            " ds_select_dst(1, 4); t_relay();",
            SENT,
            "127.0.0.1:5060 INVITE",  # the script ignores the failure
        ),
    ],
)
def test_call_gets_a_gateway_or_the_fallback_of_the_script(tmp_path, text, with_gateway, without):
    sets = {"dispatcher:1": GATEWAY, "dispatcher:2": {"members": {}}}
    for given, expected in ({}, (SENT, with_gateway)), (FULL, (REFUSED, without)):
        kit = converted_kit(tmp_path, ROUTE.format(text), gateways=sets | given)
        for user, each in zip("12", expected, strict=True):
            assert each in call(kit, f"sip:{user}@127.0.0.1")


RELAY = "t_relay(); exit;"


def test_changes_for_a_gateway_do_not_apply_if_there_is_none(tmp_path):
    text = ROUTE.format(f'{CHOSEN} {{ strip(1); {RELAY} }} forward("192.0.2.9");')
    sent = [
        call(converted_kit(tmp_path, text, gateways=each), "sip:12@127.0.0.1")
        for each in ({"dispatcher:1": GATEWAY}, FULL)
    ]
    assert [each.partition("@")[0] for each in sent] == [f"{SENT} sip:2", "192.0.2.9:5060 INVITE sip:12"]


def test_load_balance_in_a_failure_route_takes_the_next_gateway(tmp_path):
    text = """route { load_balance(1, "calls"); t_on_failure("F"); t_relay(); }
        failure_route[F] {
            if (load_balance(1, "calls")) { t_on_failure("F"); t_relay(); }
            else t_reply(480, "None");
        }"""
    members = {name: {"uri": f"sip:192.0.2.{name}"} for name in "78"}
    kit = converted_kit(tmp_path, text, gateways={"load_balancer:1": {"members": members}})
    first = kit.request("INVITE", "sip:1@127.0.0.1")[-1]
    second = kit.answer(first, 503)[-1]
    assert {str(first)[:9], str(second)[:9]} == {"192.0.2.7", "192.0.2.8"}
    assert kit.answer(second, 503)[-1].line == "480 None"


def test_route_called_from_a_failure_route_may_reply(tmp_path):
    text = """route { t_on_failure("F"); t_relay(); }
        failure_route[F] { route(A); }
        route[A] { if ($rU == "1") t_reply(480, "None"); }
    """
    kit = converted_kit(tmp_path, text)
    sent = [kit.request("INVITE", f"sip:{user}@192.0.2.9")[-1] for user in "12"]
    assert [kit.answer(datagram, 486)[-1].message.status for datagram in sent] == [480, 486]


def test_comments_survive_a_split_condition(tmp_path):
    lines = (
        f"# Choose\nds_select_dst(1, 4);\n# Ask\nif ($rc > 0) {{ {RELAY} }}\n"
        f"# Both\nif ($sp == 1 && ds_select_dst(2, 4)) {{ {RELAY} }}"
    )
    policy = convert_text(tmp_path, ROUTE.format(lines)).output_text_by_file_name["routing.py"]
    assert [policy.count(f"# {each}") for each in ("Choose", "Ask", "Both")] == [1, 1, 1]


# -- gateways in the Request-URI ------------------------------------------------------------------

SOCKETS = "socket=udp:127.0.0.1:5060\nsocket=tcp:127.0.0.1:5060\n"


@pytest.mark.parametrize(
    ("row", "received", "sent", "transport"),  # OpenSIPS 3.6 keeps the caller's transport
    [
        ("192.0.2.7:5062", ":5060;user=phone", ":5062;user=phone", "UDP"),
        ("192.0.2.7:5062", ";transport=tcp", ":5062", "UDP"),
        ("192.0.2.7;transport=tcp", ";user=phone", ";transport=tcp;user=phone", "TCP"),
        ("gw@192.0.2.7", ":5060;maddr=192.0.2.51;a=b", ";a=b", "UDP"),
        ("192.0.2.7;transport=tcp", ";transport=udp", ";transport=tcp", "TCP"),
    ],
)
def test_opensips_routes_by_the_uri_from_ds_select_domain(tmp_path, row, received, sent, transport):
    text = SOCKETS + 'route { ds_select_domain(1, 4); append_hf("X-Hop: $du\\r\\n"); t_relay(); }'
    gateways = {"dispatcher:1": {"members": {"a": {"uri": f"sip:{row}"}}, "keep_uri": True}}
    kit = converted_kit(tmp_path, text, gateways=gateways)
    invite = kit.request("INVITE", f"sip:1@127.0.0.1{received}")[-1]
    assert invite.line == f"INVITE sip:1@192.0.2.7{sent}"
    assert invite.header("Via").startswith(f"SIP/2.0/{transport} ")
    assert (invite.to.host, invite.header("X-Hop")) == (b"192.0.2.7", "<null>")


@pytest.mark.parametrize(
    ("change", "second_call"),
    [("", "503"), ('$du = "sip:192.0.2.9"; $du = NULL;', "503"), ('$rd = "192.0.2.9";', "INVITE")],
)
def test_call_limit_applies_while_the_uri_names_the_gateway(tmp_path, change, second_call):
    members = {"a": {"uri": "sip:192.0.2.7", "calls": 1}}
    text = ROUTE.format(f"if (ds_select_domain(1, 4)) {{ {change} t_relay(); }} else send_reply(503);")
    kit = converted_kit(tmp_path, text, gateways={"dispatcher:1": {"members": members}})
    assert "INVITE" in call(kit, "sip:1@127.0.0.1")
    assert second_call in call(kit, "sip:2@127.0.0.1")


@pytest.mark.parametrize("select", ["ds_select_domain(1, 4)", "do_routing(0)"])
@pytest.mark.parametrize(("params", "transport"), [("", "UDP"), (";transport=tcp", "TCP")])
def test_request_uri_cannot_bypass_a_gateways_limit_or_transport(tmp_path, select, params, transport):
    uris = ["sip:1@127.0.0.1" + each for each in (";transport=tcp", ";TRANSPORT=udp", ":5099")]
    uris += ["sip:1@127.0.0.1;%74ransport=ws", "sip:1@127.0.0.1;transport", "tel:1;transport=ws"]
    gateways = {"members": {"a": {"uri": f"sip:192.0.2.7{params}", "calls": len(uris)}}}
    text = SOCKETS + f"route {{ if ({select}) t_relay(); else send_reply(503); }}"
    sets = {"dispatcher:1": gateways | {"keep_uri": True}, "dr_gateways": gateways}
    kit = converted_kit(tmp_path, text, gateways=sets, routes={"": ["a"]})
    for uri in uris:
        invite = kit.request("INVITE", uri)[-1]
        assert invite.destination.startswith("192.0.2.7:5060")
        assert invite.header("Via").startswith(f"SIP/2.0/{transport} ")
    for uri in uris:
        assert "503" in call(kit, uri)


@pytest.mark.parametrize("branch_route", ["", 't_on_branch("B");'])
def test_maddr_does_not_override_the_checked_host_of_a_branch(tmp_path, branch_route):
    text = f"""#!KAMAILIO
        request_route {{
            if ($rd != "192.0.2.7") exit;
            append_branch(); $rU = "2"; {branch_route} t_relay();
        }}
        branch_route[B] {{ append_hf("X-Branch: 1\\r\\n"); }}"""
    sent = converted_kit(tmp_path, text).request("INVITE", "sip:1@192.0.2.7;maddr=192.0.2.99")
    assert [each.destination for each in sent if "INVITE" in each.line] == ["192.0.2.7:5060"] * 2


def test_is_from_gw_skips_a_malformed_row(tmp_path):
    text = ROUTE.format("if (is_from_gw(2)) send_reply(486); else send_reply(403);")
    members = {"a": {"uri": "sip:192.0.2.7"}}
    kit = converted_kit(tmp_path, text, gateways={"dr_gateways": {"members": members}})
    kit.database.script(
        "CREATE TABLE dr_gateways (address, type);"
        "INSERT INTO dr_gateways VALUES ('192.0.2.70:50x', 2), ('SIP:192.0.2.7', 2)"
    )
    assert "486" in call(kit, "sip:1@127.0.0.1", source="192.0.2.7:5060")


@pytest.mark.parametrize(
    ("arguments", "accepted"), [("1", {"7:5060"}), ("2", {"7:5060", "8:5062"}), ("3", {"8:5064"}),
                                ('3, "n"', {"8:5062", "8:5064"}), ("4", set())]
)  # fmt: skip
def test_is_from_gw_tests_the_type(tmp_path, arguments, accepted):
    rows = [("192.0.2.7", 1), ("sip:192.0.2.7:5060", 2), ("192.0.2.8:5062", 2)]
    rows += [("192.0.2.8:5064", 3), ("192.0.2.77", 4)]
    members = {f"g{at}": {"uri": f"sip:{row[0].removeprefix('sip:')}"} for at, row in enumerate(rows)}
    text = ROUTE.format(f"if (is_from_gw({arguments})) send_reply(486); else send_reply(403);")
    kit = converted_kit(tmp_path, text, gateways={"dr_gateways": {"members": members}})
    kit.database.script(
        f"CREATE TABLE dr_gateways (address, type);INSERT INTO dr_gateways VALUES {', '.join(map(str, rows))}"
    )
    sources = ("7:5060", "8:5062", "8:5064", "9:5060")
    assert accepted == {each for each in sources if "486" in call(kit, "sip:1@127.0.0.1", source=f"192.0.2.{each}")}


# -- load_balancer and drouting -------------------------------------------------------------------


def load_balancing_kit(directory, statements):
    """Return a kit with a carrier and two backends, of which only the second offers fax."""
    backends = {"a": {"uri": "sip:192.0.2.7"}, "b": {"uri": "sip:192.0.2.8"}}
    gateways = {
        "load_balancer:1": {"members": backends, "keep_uri": True},
        "carriers": {"members": {"c": {"uri": "sip:192.0.2.9"}}, "keep_uri": True},
    }
    kit = converted_kit(directory, ROUTE.format(statements), gateways=gateways, routes={"49": ["c"]})
    members = kit.world.worker.features[Gateways].sets["load_balancer:1"].members
    members[:] = [  # otherwise only a database table gives resources
        Gateway(member.definition._replace(resource=text), member.state_table_row, True)
        for member, text in zip(members, ("pstn=9", "pstn=5;fax=5"), strict=True)
    ]
    return kit


@pytest.mark.parametrize(
    ("resources", "sent"), [("", "503"), ("fax", "192.0.2.8"), ("pstn; fax", "192.0.2.8"), ("pstn;video", "503")]
)
def test_load_balance_needs_all_computed_resources(tmp_path, resources, sent):
    text = 'if (load_balance(1, "$hdr(X-Needs)")) t_relay(); else send_reply(503);'
    kit = load_balancing_kit(tmp_path, text)
    headers = {"X-Needs": resources} if resources else {}
    assert sent in call(kit, "sip:1@127.0.0.1", headers=headers)


@pytest.mark.parametrize(
    ("then", "sent"),
    [
        ("do_routing(0);", "192.0.2.8:5060 INVITE sip:49@192.0.2.9"),
        ("do_routing(0); $du = NULL;", "192.0.2.9:5060 INVITE sip:49@192.0.2.9"),
        ("$avp(group) = NULL; do_routing($avp(group));", "192.0.2.8:5060 INVITE sip:49@127.0.0.1"),
        ("do_routing($hdr(X-Group));", "192.0.2.8:5060 INVITE sip:49@127.0.0.1"),
    ],
)
def test_do_routing_keeps_the_next_hop_of_load_balance(tmp_path, then, sent):
    kit = load_balancing_kit(tmp_path, f'lb_start_or_next(1, "fax"); {then} t_relay();')
    assert call(kit, "sip:49@127.0.0.1") == sent


@pytest.mark.parametrize("method", ["INVITE", "REGISTER"])
def test_100_trying_of_the_script_is_sent_once(tmp_path, method):
    kit = converted_kit(tmp_path, ROUTE.format('send_reply(100, "Trying"); t_relay();'))
    sent = kit.request(method, "sip:192.0.2.7") + kit.advance(0.3)
    assert [each.line for each in sent].count("100 Trying") == 1
    assert f"{method} sip:192.0.2.7" in [each.line for each in sent]


def test_gateway_that_replaces_a_failed_contact_counts_the_call(tmp_path):
    text = """request_route { lookup("location"); t_on_failure("F"); t_relay(); }
        failure_route[F] { if (ds_select_domain(1, 4)) t_relay(); else t_reply(480, "Full"); }"""
    members = {"a": {"uri": "sip:192.0.2.7", "calls": 1}}
    kit = converted_kit(tmp_path, text, gateways={"dispatcher:1": {"members": members}})
    kit.register("sip:bob@127.0.0.1", "sip:bob@192.0.2.2")
    sent = [kit.answer(kit.request("INVITE", "sip:bob@127.0.0.1")[-1], 486)[-1] for _ in range(2)]
    assert [each.line for each in sent] == ["INVITE sip:bob@192.0.2.7", "480 Full"]


@pytest.mark.parametrize("arguments", ["", "2"])
def test_gateway_with_port_1_may_send_from_any_port(tmp_path, arguments):
    members = {"a": {"uri": "sip:192.0.2.7:1"}, "b": {"uri": "sip:192.0.2.8"}}
    text = ROUTE.format(f"if (is_from_gw({arguments})) send_reply(486); else send_reply(403);")
    kit = converted_kit(tmp_path, text, gateways={"dr_gateways": {"members": members}})
    kit.database.script(
        "CREATE TABLE dr_gateways (address, type);INSERT INTO dr_gateways VALUES ('192.0.2.7:1', 2), ('192.0.2.8', 2)"
    )
    assert "486" in call(kit, "sip:1@127.0.0.1", source="192.0.2.7:5070")
    assert "403" in call(kit, "sip:1@127.0.0.1", source="192.0.2.8:5070")


@pytest.mark.parametrize("uri", ["sip:192.0.2.7;transport=tcp", "sips:192.0.2.7"])
def test_gateway_is_a_source_without_a_listener_for_its_transport(tmp_path, uri):
    text = ROUTE.format('if (ds_is_in_list("$si", "", 1)) send_reply(486); else send_reply(403);')
    kit = converted_kit(tmp_path, text, gateways={"dispatcher:1": {"members": {"a": {"uri": uri}}}})
    assert "486" in call(kit, "sip:1@127.0.0.1", source="192.0.2.7:5060")
    assert "403" in call(kit, "sip:1@127.0.0.1", source="192.0.2.8:5060")

"""`check` and the converter's report name the carriers that toll fraud protection does not know."""

from __future__ import annotations

import ast

import pytest

from sipherd.converter.conversion import convert_script
from workers.policy.lint.destinations import list_destination_hosts, unprotected_server_warnings
from workers.settings.sections import Config

CARRIER = "192.0.2.50"
POLICY = f'request.save()\nrequest.relay("sip:" + number + "@{CARRIER}:5060")\n'


@pytest.mark.parametrize(
    ("code", "hosts"),
    [
        ('GW = "gw.example"\nrequest.uri = "sip:" + user(request) + "@" + GW + ":" + PORT', ["gw.example"]),
        ('GW = "192.0.2.5:5060"\nrequest.relay(f"sip:{number}@{GW}")', ["192.0.2.5"]),
        ('request.change_uri(host="[2001:db8::5]", user="a.b")', ["[2001:db8::5]"]),
        ('change_host(request, "192.0.2.5", request.uri.port)', ["192.0.2.5"]),
        ('request.values["destination"] = "sip:192.0.2.5;transport=tcp"', ["192.0.2.5"]),
        ('sipherd.Target(request.uri, next_hop="sip:192.0.2.5")', ["192.0.2.5"]),
        ('request.relay(f"sip:first.last@{host}")', []),
        ('request.relay(f"sip:{number}@192.0.2.{index}")', []),
        ('if request.source.host == "192.0.2.5": request.change_from(uri="sip:x@192.0.2.6")', []),
    ],
)
def test_fixed_destinations_are_found(code, hosts):
    assert list_destination_hosts(ast.parse(code)) == hosts


@pytest.mark.parametrize(
    ("policy", "settings", "is_warned"),
    [
        (POLICY, {}, True),
        (POLICY, {"gateways": {"pstn": {"members": {"north": {"uri": f"sip:{CARRIER}"}}}}}, False),
        (POLICY, {"gateways": {"pstn": {"members": {"north": {"uri": "sip:192.0.2.51"}}}}}, True),
        (POLICY + "request.source_group", {}, False),
        (POLICY, {"auth": {"enabled": False}}, False),
    ],
)
def test_check_warns_of_a_destination_that_is_no_gateway(policy, settings, is_warned):
    config = Config.model_validate({"auth": {"enabled": True}} | settings)
    assert [CARRIER in text for text in unprotected_server_warnings(ast.parse(policy), config)] == [True] * is_warned


def test_conversion_report_names_the_gateway(tmp_path):
    modules = "".join(f'loadmodule "{name}.so"\n' for name in ("tm", "usrloc", "registrar", "auth", "auth_db"))
    (tmp_path / "kamailio.cfg").write_text(f"""#!KAMAILIO
listen=udp:192.0.2.10:5060
{modules}
request_route {{
    if (!auth_check("$fd", "subscriber", "1")) {{ auth_challenge("$fd", "0"); exit; }}
    if (method == "REGISTER") {{ save("location"); exit; }}
    rewritehostport("{CARRIER}:5060");
    t_relay();
}}
""")
    report = convert_script(tmp_path / "kamailio.cfg", {}).output_text_by_file_name["convert.txt"]
    assert f"The script sends requests to {CARRIER}, which toll fraud protection does not know" in report

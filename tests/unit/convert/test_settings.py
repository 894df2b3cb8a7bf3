"""Core settings, modules and module parameters: each is converted, explained or reported."""

from __future__ import annotations

import tomllib
from functools import reduce

import pytest

from sipherd.testing import PolicyKit
from tests.support.convert.conversion import convert_text, lint_errors
from tests.support.convert.oracle.converted import list_decisions
from workers.convert.conversion import convert_script
from workers.convert.tables.settings import SETTING_MAP
from workers.settings.file import load_config

KAMAILIO, MAIN = "#!KAMAILIO\n", "\nroute { t_relay(); }\n"
DISPATCH = '\nroute { if (ds_select_dst("1", "4")) t_relay(); }\n'


def modparam(name: str, value: object) -> str:
    return 'modparam("{}", "{}", {})\n'.format(*name.split("."), f'"{value}"')


@pytest.mark.parametrize(
    ("head", "setting", "value"),
    [
        (KAMAILIO + "listen=10.0.0.1:5070", "listen.tcp", ["10.0.0.1:5070"]),
        (KAMAILIO + "disable_tcp=yes\nlisten=10.0.0.1", "listen", {"udp": ["10.0.0.1:5060"]}),
        (KAMAILIO + "port=5070", "listen.tcp", ["127.0.0.1:5070"]),
        (KAMAILIO + "listen=tcp:10.0.0.1:5070", "listen.udp", ["127.0.0.1:5060"]),
        (KAMAILIO + "listen=tcp:10.0.0.1:5070", "streams.udp_bytes", 0),
        ("tcp_connection_lifetime=3605", "streams.idle_seconds", 3605),
        (KAMAILIO + 'loadmodule "tm.so"', "routing.answer_seconds", 120),
        (KAMAILIO + modparam("tm.fr_inv_timer", 500), "routing.answer_seconds", 1),
        (modparam("tm.fr_inv_timeout", 500), "routing.answer_seconds", 500),
        ('loadmodule "auth.so"', "auth.algorithms", ["MD5"]),
        ('loadmodule "auth_db.so"', "auth.use_domain", False),
        ('loadmodule "registrar.so"', "registrar.max_contacts", 32),
        (modparam("acc.db_flag", 1) + "route[A] { setflag(1); }", "dialog.cdr_tables", True),
        ("listen=10.0.0.1", "listen.tcp", ["10.0.0.1:5060"]),
        (modparam("acc.db_extra", "a=$si;b=$dlg_var(b)"), "dialog.cdr_variables", ["a", "b"]),
        (modparam("acc.log_extra", "a=$fU;b=$rU"), "dialog.cdr_variables", ["b"]),
        (modparam("acc.extra_fields", "db: a->b; c"), "dialog.cdr_variables", ["b", "c"]),
        (
            'loadmodule "uac_registrant.so"\ndb_default_url="sqlite:///a.db"',
            "gateways.registrant.table",
            "registrant",
        ),
        (
            modparam("rtpengine.rtpengine_sock", "2 == udp:10.0.0.1:2223=3"),
            "media.rtpengine",
            ["2 == 10.0.0.1:2223=3"],
        ),
    ],
)
def test_setting_is_converted(tmp_path, head, setting, value):
    made = convert_text(tmp_path, head + MAIN)
    settings = tomllib.loads(made.files["sipherd.toml"])
    assert reduce(dict.__getitem__, setting.split("."), settings) == value
    assert list_decisions(made) == lint_errors(tmp_path) == []


@pytest.mark.parametrize(
    ("head", "said"),
    [
        ("moon=0", "moon: not converted"),
        ('loadmodule "moon.so"', "moon.so: not converted"),
        ('loadmodule "websocket.so"', "[listen] ws and wss"),
        ("listen=sctp:10.0.0.1", "sctp is not a supported transport"),
        ("listen=udp:10.0.0.1:PORT", "PORT is not a port"),
        ("listen=udp:10.0.0.1 as 192.0.2.1:PORT", "PORT is not a port"),
        ("socket=udp:10.0.0.1:$PORT as $HOST", ":$PORT as $HOST is not converted"),
        ("socket=udp:10.0.0.1 anycast", "anycast is not converted"),
        ("port=PORT", "PORT is not a port"),
        (
            KAMAILIO + 'loadmodule "domain.so"\nroute[A] { if (uri==myself) exit; }',
            "register_myself",
        ),
        (modparam("path.use_received", 1), "must register again"),
        ("listen=udp:10.0.0.1 as sip.example.com", "not sip.example.com"),
        ("children=2*4", "2*4 is not a number"),
        (modparam("tm.failure_reply_mode", 0), "tm.failure_reply_mode"),
        (modparam("usrloc.matching_mode", 3), "usrloc.matching_mode"),
        (modparam("usrloc.use_domain", 1) + 'loadmodule "auth_db.so"', "differ in use_domain"),
        (modparam("dispatcher.flags_col", "state"), "cannot use state"),
        (modparam("acc.db_extra", "a=$rs"), "a=$rs is not written"),
        (modparam("acc.db_extra", "a=$dlg_var(b)"), "a=$dlg_var(b) is not written"),
        (modparam("topology_hiding.th_passed_contact_params", "a"), "th_passed_contact_params"),
        ('loadmodule "tls_mgm.so"', "tls_mgm.require_cert"),
        (modparam("rtpengine.rtpengine_sock", "unix:/run/a"), "unix:/run/a"),
        (modparam("htable.htable", "a=>dbtable=b"), "load a from its database table"),
        (modparam("lcr.tag_avp", "$avp(t)") + 'route[A] { xlog("$avp(t)"); }', "$avp(t)"),
        (
            "#!define T 7\n" + modparam("lcr.tag_avp", "$avp(7)") + "route[A] { $avp(T) = 1; }",
            "(7)",
        ),
        ("#!defenv HOST", "-A HOST="),
        ('alias="{{ host }}"', "-A host="),
        ("event_route[core:worker-one-init] { exit; }", "is not converted"),
        ("route { exit; }", "route[] is not converted"),
    ],
)
def test_setting_is_reported(tmp_path, head, said):
    assert said in "\n".join(list_decisions(convert_text(tmp_path, head + MAIN)))


@pytest.mark.parametrize("value", ["0", "1", "-1", "9" * 30, "", "x", "\x7f\udcff ${", "a=>b"])
def test_no_value_of_any_setting_gives_invalid_settings(tmp_path, value):
    names = {name.partition("=")[0] for name in SETTING_MAP if not name.endswith(".so")}
    lines = [modparam(n, value) if "." in n else f'{n}="{value}"\n' for n in sorted(names)]
    convert_text(tmp_path, "".join([*lines, MAIN]).encode("utf-8", "surrogateescape"))
    assert load_config(tmp_path / "sipherd.toml").listen.udp


@pytest.mark.parametrize("content", ["", "# none yet\n", None])
def test_empty_or_missing_dispatcher_list_is_reported_and_needs_no_database(tmp_path, content):
    if content is not None:
        (tmp_path / "dispatcher.list").write_text(content)
    made = convert_text(tmp_path, KAMAILIO + 'loadmodule "dispatcher.so"' + DISPATCH)
    settings = tomllib.loads(made.files["sipherd.toml"])
    assert "the gateway sets are empty" in list_decisions(made)[0]
    assert (list(settings["gateways"]), settings.get("storage")) == (["dispatcher-1"], None)
    assert lint_errors(tmp_path) == []


@pytest.mark.parametrize(
    ("setting", "is_old"), [("children=2", True), ("debug=3", True), ("udp_workers=2", False)]
)
def test_opensips_version_is_recognised_without_a_listener(tmp_path, setting, is_old):
    routes = 'route { t_on_failure("F"); t_relay(); }\nfailure_route[F] { strip(1); t_relay(); }'
    made = convert_text(tmp_path, f"{setting}\n{routes}", "opensips.cfg")
    assert f"IS_OLD_OPENSIPS = {is_old}\n" in made.files["routing.py"]


@pytest.mark.parametrize(
    ("listener", "addresses"),
    [
        ("udp:eth1:5070", ["10.0.1.1:5070"]),
        ("udp:0.0.0.0", ["10.0.0.1:5060", "10.0.1.1:5060", "127.0.0.1:5060"]),
        ("udp:* as 192.0.2.9", ["10.0.0.1:5060=192.0.2.9:5060", "10.0.1.1:5060", "127.0.0.1:5060"]),
        ("udp:[::]:5060", ["[2001:db8::1]:5060"]),
    ],
)
def test_wildcard_or_interface_becomes_the_addresses_of_this_machine(tmp_path, listener, addresses):
    interfaces = {"lo": ["127.0.0.1"], "eth0": ["10.0.0.1", "2001:db8::1"], "eth1": ["10.0.1.1"]}
    (tmp_path / "a.cfg").write_text(f"listen={listener}{MAIN}")
    made = convert_script(tmp_path / "a.cfg", {}, interfaces)
    assert tomllib.loads(made.files["sipherd.toml"])["listen"]["udp"] == addresses
    assert made.summary == "The conversion is complete, except for minor differences on 1 line"


@pytest.mark.parametrize(
    ("ports", "guard", "moved", "is_complete"),
    [
        ([8080], "", ["10.0.0.1:8080"], True),
        ([5060, 8080], "if ($Rp != WS_PORT) exit;", ["10.0.0.1:8080"], True),
        ([5060, 8080], "", None, False),
        ([8080], 'if ($hdr(Origin) != "https://example.com") exit;', ["10.0.0.1:8080"], False),
    ],
)
def test_websocket_listener_is_moved_if_the_script_identifies_it(
    tmp_path, ports, guard, moved, is_complete
):
    head = "".join(f"listen=tcp:10.0.0.1:{port}\n" for port in ports)
    route = f"event_route[xhttp:request] {{ {guard} ws_handle_handshake(); }}"
    text = f'{KAMAILIO}#!define WS_PORT 8080\nloadmodule "websocket.so"\n{head}{MAIN}{route}'
    made = convert_text(tmp_path, text)
    assert tomllib.loads(made.files["sipherd.toml"])["listen"].get("ws") == moved
    assert ("NOT" not in made.summary, lint_errors(tmp_path)) == (is_complete, [])


def test_require_certificate_turns_verification_on(tmp_path):
    client = "[client:default]\nrequire_certificate = yes\nverify_certificate = no\n"
    (tmp_path / "tls.cfg").write_text(f"[server:default]\ncertificate = tls.cfg\n{client}")
    made = convert_text(tmp_path, KAMAILIO + modparam("tls.config", "tls.cfg") + MAIN)
    assert tomllib.loads(made.files["sipherd.toml"])["tls"]["verify_servers"] is True


@pytest.mark.parametrize(
    ("flags", "interval", "is_enabled"),
    [(0, 0, True), (4, 10, False), (1, 10, False), (9, 0, False), (9, 10, True)],
)
def test_inactive_gateway_is_disabled_unless_it_is_pinged(tmp_path, flags, interval, is_enabled):
    (tmp_path / "dispatcher.list").write_text(f"1 sip:192.0.2.50 {flags}\n")
    head = KAMAILIO + 'loadmodule "dispatcher.so"\n'
    head += modparam("dispatcher.ds_ping_interval", interval)
    settings = tomllib.loads(convert_text(tmp_path, head + DISPATCH).files["sipherd.toml"])
    (member,) = settings["gateways"]["dispatcher-1"]["members"].values()
    assert member.get("enabled", True) == is_enabled


@pytest.mark.parametrize(("port", "status"), [("", b"200"), (":5060", b"403"), (":5070", b"200")])
def test_gateway_without_a_port_matches_any_source_port(tmp_path, port, status):
    (tmp_path / "dispatcher.list").write_text(f"1 sip:192.0.2.50{port}\n")
    main = 'if (ds_is_from_list(1)) sl_send_reply(200, "OK"); else sl_send_reply(403, "No");'
    convert_text(tmp_path, f'{KAMAILIO}loadmodule "dispatcher.so"\nroute {{ {main} }}')
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    assert kit.request("MESSAGE", "sip:1@a", source="192.0.2.50:5070")[-1].data[8:11] == status


def test_subscriber_query_uses_the_columns_of_auth_db(tmp_path):
    head = modparam("auth_db.user_column", "login") + modparam("auth_db.domain_column", "realm")
    head += modparam("auth_db.use_domain", 1)
    main = 'route { if (db_does_uri_exist("$ru", "users")) t_relay(); }'
    query = "SELECT login FROM users WHERE login = :username AND realm = :domain"
    assert query in convert_text(tmp_path, head + main).files["routing.py"]


def test_converted_startup_route_is_not_reported(tmp_path):
    assert list_decisions(convert_text(tmp_path, 'startup_route { xlog("up"); }' + MAIN)) == []

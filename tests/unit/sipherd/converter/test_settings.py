"""Core settings, modules and module parameters: each is converted, explained or reported."""

from __future__ import annotations

import tomllib
from functools import reduce

import pytest

from sipherd.converter.conversion import convert_script
from sipherd.converter.tables.settings import CONVERSION_RULE_BY_SETTING
from sipherd.testing import PolicyKit
from tests.support.convert.conversion import convert_text, lint_errors
from tests.support.convert.oracle.converted import list_decisions
from workers.settings.file import load_config

KAMAILIO, MAIN = "#!KAMAILIO\n", "\nroute { t_relay(); }\n"
DISPATCH = '\nroute { if (ds_select_dst("1", "4")) t_relay(); }\n'


def modparam(name: str, value: object) -> str:
    return 'modparam("{}", "{}", {})\n'.format(*name.split("."), f'"{value}"')


ACC_WITH_CDRS = 'loadmodule "acc.so"\n' + modparam("acc.cdr_enable", 1)


def convert_settings(directory, text):
    """Return the converted settings of a script, and its lines to decide as one text."""
    result = convert_text(directory, text)
    return tomllib.loads(result.output_text_by_file_name["sipherd.toml"]), "\n".join(list_decisions(result))


HEP = modparam("siptrace.duplicate_uri", "sip:10.0.0.9:9060") + modparam("siptrace.hep_mode_on", 1)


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
        ('loadmodule "uac_registrant.so"\ndb_default_url="sqlite:///a.db"', "gateways.registrant.table", "registrant"),
        (modparam("tm.fr_inv_timeout", 500), "limits.timer_c_seconds", 501),
        ("mpath=/usr/lib/kamailio\n" + modparam("tm.fr_timer", 500), "resolver.failover_seconds", 0.5),
        ("listen=udp:10.0.0.1\nadvertised_port=5070", "listen.udp", ["10.0.0.1:5060=10.0.0.1:5070"]),
        (
            "listen=udp:10.0.0.1\nadvertised_address=192.0.2.7\nadvertised_address=192.0.2.8",
            "listen.udp",
            ["10.0.0.1:5060=192.0.2.8:5060"],
        ),
        ('loadmodule "tm.so"\n#!ifdef MOD_tm\nchildren=0x10\n#!endif', "workers.udp", 16),
        (modparam("rtpengine.db_url", "sqlite:///a"), "media.table", "rtpengine"),
        (modparam("dispatcher.ds_ping_interval", 20), "gateways.dispatcher.probe", 20),
        ('#!ifexp NONE < 1 && OS_NAME == "linux"\nchildren=3\n#!endif', "workers.udp", 3),
        ("children=010", "workers.udp", 8),
        ("listen=tcp:10.0.0.1", "streams.per_source", 131_072),
        ('loadmodule "auth.so"', "auth.nonce_lifetime", 30),
        ('loadmodule "registrar.so"', "registrar.path_mode", "none"),
        (modparam("usrloc.db_url", "sqlite:///a"), "storage.urls", ["sqlite:////a"]),
        (modparam("acc.db_url", "mysql://a:%41@@b/c"), "storage.urls", ["mysql://a:%2541%40@b/c"]),
        (HEP + modparam("siptrace.trace_on", 1), "trace.hep", "udp:10.0.0.9:9060"),
        (modparam("rtpengine.rtpengine_sock", "2 == udp:10.0.0.1:2223=3"), "media.rtpengine", ["2 == 10.0.0.1:2223=3"]),
    ],
)
def test_setting_is_converted(tmp_path, head, setting, value):
    made = convert_text(tmp_path, head + MAIN)
    settings = tomllib.loads(made.output_text_by_file_name["sipherd.toml"])
    assert reduce(dict.__getitem__, setting.split("."), settings) == value
    assert list_decisions(made) == lint_errors(tmp_path) == []


@pytest.mark.parametrize(
    ("head", "said"),
    [
        ("moon=0", "moon: not converted"),
        ('loadmodule "moon.so"', "moon.so: not converted"),
        ('loadmodule "websocket.so"\nroute[A] { ws_handle_handshake(); }', "[listen] ws and wss"),
        (modparam("acc.db_url", "mysql://root@db"), "set the database"),
        ("listen=udp:10.0.0.1 as 192.0.2.1\nlisten=udp:10.0.0.2 as 192.0.2.1", "only one udp"),
        ("#!ifexp LIMIT + 1 > 2\n#!endif", "not evaluated"),
        ("listen=sctp:10.0.0.1", "sctp is not a supported transport"),
        ("listen=udp:10.0.0.1:PORT", "PORT is not a port"),
        ("listen=udp:10.0.0.1 as 192.0.2.1:PORT", "PORT is not a port"),
        ("socket=udp:10.0.0.1:$PORT as $HOST", ":$PORT as $HOST is not converted"),
        ("socket=udp:10.0.0.1 anycast", "anycast is not converted"),
        ("port=PORT", "PORT is not a port"),
        (KAMAILIO + 'loadmodule "domain.so"\nroute[A] { if (uri==myself) exit; }', "register_myself"),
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
        ('socket=tls:10.0.0.1\nloadmodule "tls_mgm.so"', "tls_mgm.require_cert"),
        (modparam("rtpengine.rtpengine_sock", "unix:/run/a") + "route[A] { rtpengine_offer(); }", "unix:/run/a"),
        (modparam("htable.htable", "a=>dbtable=b"), "load a from its database table"),
        (modparam("lcr.tag_avp", "$avp(t)") + 'route[A] { xlog("$avp(t)"); }', "$avp(t)"),
        ("#!define T 7\n" + modparam("lcr.tag_avp", "$avp(7)") + "route[A] { $avp(T) = 1; }", "(7)"),
        (KAMAILIO + modparam("usrloc.db_mode", 3), "share the table location"),
        (KAMAILIO + ACC_WITH_CDRS + "route[A] { dlg_manage(); }", "from the answer"),
        (modparam("rr.append_fromtag", 0) + 'route[A] { is_direction("upstream"); }', "downstream"),
        (modparam("permissions.load_backends", 1) + "route[A] { allow_trusted(); }", "all tables"),
        ('tls_certificate="a.pem"', "may require client certificates"),
        (modparam("lcr.tag_avp", "$avp(tag)") + "route[A] { $rU = $avp(TAG); }", "not connect"),
        (modparam("dispatcher.table_name", "mine"), "create a view"),
        (
            modparam("uac.reg_db_url", "sqlite:///a.db") + modparam("uac.reg_contact_addr", "10.0.0.9:5060"),
            "registers 127.0.0.1:5060",
        ),
        ('#!substdef "!HOST!$env(HOST)!g"', "-A HOST="),
        ("#!define A 1\nchildren=A\n#!redefine A 2", "also applies to the lines above"),
        ("listen=tcp:10.0.0.1:80 advertise tls:192.0.2.1:443", "another transport"),
        ('cfgengine "lua"', "KEMI"),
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
    names = {name.partition("=")[0] for name in CONVERSION_RULE_BY_SETTING if not name.endswith(".so")}
    lines = [modparam(n, value) if "." in n else f'{n}="{value}"\n' for n in sorted(names)]
    convert_text(tmp_path, "".join([*lines, MAIN]).encode("utf-8", "surrogateescape"))
    assert load_config(tmp_path / "sipherd.toml").listen.udp


@pytest.mark.parametrize("content", ["", "# none yet\n", None])
def test_empty_or_missing_dispatcher_list_is_reported_and_needs_no_database(tmp_path, content):
    if content is not None:
        (tmp_path / "dispatcher.list").write_text(content)
    made = convert_text(tmp_path, KAMAILIO + 'loadmodule "dispatcher.so"' + DISPATCH)
    settings = tomllib.loads(made.output_text_by_file_name["sipherd.toml"])
    assert "the gateway sets are empty" in list_decisions(made)[0]
    assert (list(settings["gateways"]), settings.get("storage")) == (["dispatcher-1"], None)
    assert lint_errors(tmp_path) == []


@pytest.mark.parametrize(("setting", "is_old"), [("children=2", True), ("debug=3", True), ("udp_workers=2", False)])
def test_opensips_version_is_recognised_without_a_listener(tmp_path, setting, is_old):
    routes = 'route { t_on_failure("F"); t_relay(); }\nfailure_route[F] { strip(1); t_relay(); }'
    made = convert_text(tmp_path, f"{setting}\n{routes}", "opensips.cfg")
    assert f"IS_OLD_OPENSIPS = {is_old}\n" in made.output_text_by_file_name["routing.py"]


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
    assert tomllib.loads(made.output_text_by_file_name["sipherd.toml"])["listen"]["udp"] == addresses
    assert made.summary == "The conversion is complete, except for minor differences on 1 line"


@pytest.mark.parametrize(
    ("ports", "guard", "moved", "is_complete"),
    [
        ([8080], "", ["10.0.0.1:8080"], True),
        ([5060, 8080], "if ($Rp != WS_PORT) exit;", ["10.0.0.1:8080"], True),
        ([5060, 8080], "", None, False),
        ([5060], "", ["10.0.0.1:5060"], False),
        ([8080], 'if ($hdr(Origin) != "https://example.com") exit;', ["10.0.0.1:8080"], False),
    ],
)
def test_websocket_listener_is_moved_if_the_script_identifies_it(tmp_path, ports, guard, moved, is_complete):
    head = "".join(f"listen=tcp:10.0.0.1:{port}\n" for port in ports)
    route = f"event_route[xhttp:request] {{ {guard} ws_handle_handshake(); }}"
    text = f'{KAMAILIO}#!define WS_PORT 8080\nloadmodule "websocket.so"\n{head}{MAIN}{route}'
    made = convert_text(tmp_path, text)
    assert tomllib.loads(made.output_text_by_file_name["sipherd.toml"])["listen"].get("ws") == moved
    assert ("NOT" not in made.summary, lint_errors(tmp_path)) == (is_complete, [])


def test_require_certificate_turns_verification_on(tmp_path):
    client = "[client:default]\nrequire_certificate = yes\nverify_certificate = no\n"
    (tmp_path / "tls.cfg").write_text(f"[server:default]\ncertificate = tls.cfg\n{client}")
    made = convert_text(tmp_path, KAMAILIO + modparam("tls.config", "tls.cfg") + MAIN)
    assert tomllib.loads(made.output_text_by_file_name["sipherd.toml"])["tls"]["verify_servers"] is True


@pytest.mark.parametrize(
    ("flags", "interval", "is_enabled"), [(0, 0, True), (4, 10, False), (1, 10, False), (9, 0, False), (9, 10, True)]
)
def test_inactive_gateway_is_disabled_unless_it_is_pinged(tmp_path, flags, interval, is_enabled):
    (tmp_path / "dispatcher.list").write_text(f"1 sip:192.0.2.50 {flags}\n")
    head = KAMAILIO + 'loadmodule "dispatcher.so"\n'
    head += modparam("dispatcher.ds_ping_interval", interval)
    settings = tomllib.loads(convert_text(tmp_path, head + DISPATCH).output_text_by_file_name["sipherd.toml"])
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
    assert query in convert_text(tmp_path, head + main).output_text_by_file_name["routing.py"]


def test_converted_startup_route_is_not_reported(tmp_path):
    assert list_decisions(convert_text(tmp_path, 'startup_route { xlog("up"); }' + MAIN)) == []


@pytest.mark.parametrize(
    "head",
    [
        HEP,
        modparam("proto_hep.hep_id", "[a] 10.0.0.9:9060") + modparam("tracer.trace_on", 0),
        'loadmodule "presence.so"\n' + modparam("presence.db_url", "mysql://a:b@db/c"),
        modparam("rtpproxy.rtpproxy_sock", "udp:127.0.0.1:7722"),
        modparam("htable.db_url", "mysql://a:b@db/c"),
        modparam("uac.restore_mode", "none"),
        modparam("uac.reg_contact_addr", "127.0.0.1:5060"),
        modparam("permissions.trusted_table", "trusted"),
    ],
)
def test_setting_without_effect_changes_nothing(tmp_path, head):
    assert convert_settings(tmp_path, head + MAIN) == convert_settings(tmp_path, MAIN)


def test_local_rtpproxy_becomes_rtpengine_and_stays_a_decision(tmp_path):
    head = modparam("rtpproxy.rtpproxy_sock", "udp:localhost:7722")
    settings, decisions = convert_settings(tmp_path, head + "route { rtpproxy_offer(); t_relay(); }")
    assert settings["media"]["rtpengine"] == ["127.0.0.1:2223"]
    assert "install rtpengine" in decisions


def test_listener_without_a_transport_has_tls_on_the_next_port(tmp_path):
    head = f"{KAMAILIO}enable_tls=enable\nlisten=10.0.0.1:5070\n"
    head += modparam("tls.certificate", "opensips.cfg")
    assert convert_settings(tmp_path, head + MAIN)[0]["listen"]["tls"] == ["10.0.0.1:5071"]


@pytest.mark.parametrize(
    ("options", "verifies_servers", "decision"),
    [
        ("require_cert=[a]0 require_cert=[b]0", True, ""),
        ("verify_cert=[a]0 require_cert=[b]0 verify_cert=[out]0", False, ""),
        ("require_cert=[b]0", True, "[a] tls_mgm.require_cert"),
        ("verify_cert=[a]0 verify_cert=[b]0 client_domain=c verify_cert=[c]0", True, "all servers"),
    ],
)
def test_each_tls_domain_has_its_own_verification(tmp_path, options, verifies_servers, decision):
    options += " server_domain=a server_domain=b client_domain=out certificate=[a]opensips.cfg"
    head = "".join(modparam(*f"tls_mgm.{option}".split("=")) for option in options.split())
    head += "socket=tls:10.0.0.1\n"
    settings, decisions = convert_settings(tmp_path, f'loadmodule "tls_mgm.so"\n{head}{MAIN}')
    assert settings["tls"]["verify_servers"] is verifies_servers
    assert decision in decisions if decision else not decisions


def test_tls_cfg_is_read_line_by_line(tmp_path):
    (tmp_path / "my server.pem").touch()
    (tmp_path / "tls.cfg").write_text(
        '[server:default] # all\ncertificate = "my server.pem" # new\n'
        "ca_list =\nrequire_certificate = yes\n[client:default]\nverify_certificate = disabled\n"
    )
    settings, said = convert_settings(tmp_path, KAMAILIO + modparam("tls.config", "tls.cfg") + MAIN)
    assert settings["tls"]["certificate"].endswith("my server.pem")
    assert settings["tls"]["verify_servers"] is False
    assert "not an option: ca_list =" in said
    assert "require_certificate" in said


@pytest.mark.parametrize(
    ("head", "trigger"),
    [
        (modparam("acc.report_ack", 1) + modparam("acc.log_flag", 1), "route[A] { setflag(1); }"),
        (modparam("acc.early_media", 1) + modparam("acc.log_flag", 1), "route[A] { $mf = 2; }"),
        (modparam("path.enable_r2", 1), "route[A] { add_path(); }"),
        (modparam("rr.ignore_sips", 1), "route[A] { record_route(); }"),
        (modparam("registrar.path_use_received", 1), modparam("registrar.use_path", 1)),
        ('loadmodule "ldap.so"\n', 'route[A] { ldap_search("a"); }'),
    ],
)
def test_setting_is_reported_only_if_it_can_take_effect(tmp_path, head, trigger):
    assert convert_settings(tmp_path, head + MAIN)[1] == ""
    assert head.partition("\n")[0] in convert_settings(tmp_path, head + trigger + MAIN)[1]


def test_domain_with_subdomains_is_local_and_reported(tmp_path):
    head = KAMAILIO + modparam("corex.alias_subdomains", "example.org:5060")
    settings, said = convert_settings(tmp_path, head + MAIN)
    assert "example.org" in settings["node"]["domains"]
    assert "add the subdomains" in said


def test_tls_cfg_overrides_the_parameters(tmp_path):
    sections = "[server:default]\ncertificate=tls.cfg\n[client:default]\nverify_certificate=yes"
    (tmp_path / "tls.cfg").write_text(sections)
    head = KAMAILIO + modparam("tls.config", "tls.cfg") + modparam("tls.verify_certificate", 0)
    assert convert_settings(tmp_path, head + MAIN)[0]["tls"]["verify_servers"] is True


@pytest.mark.parametrize(
    ("given", "shares"), [([10, 10], [90, 10]), ([60, 60, 60], [0, 40, 60]), ([0, 30], [70, 30]), ([30, 0], [0, 100])]
)
def test_weights_in_dispatcher_list_are_percentages(tmp_path, given, shares):
    rows = (f"1 sip:192.0.2.{host} 0 0 weight={weight}\n" for host, weight in enumerate(given, 1))
    (tmp_path / "dispatcher.list").write_text("".join(rows))
    script = KAMAILIO + 'loadmodule "dispatcher.so"' + DISPATCH.replace('"4"', '"9"')
    members = convert_settings(tmp_path, script)[0]["gateways"]["dispatcher-1"]["members"]
    assert [member["weight"] for member in members.values()] == shares


def test_included_file_with_an_absolute_path_is_found_below_the_script(tmp_path):
    (tmp_path / "parts").mkdir()
    (tmp_path / "parts/site.cfg").write_text("children=7")
    head = '#!subst "/NAME/site/"\ninclude_file "/etc/sip/parts/NAME.cfg"'
    assert convert_settings(tmp_path, head + MAIN)[0]["workers"] == {"udp": 7}


def test_tls_options_stay_while_the_certificate_is_missing(tmp_path):
    head = f'{KAMAILIO}listen=tls:10.0.0.1\nloadmodule "tls.so"\n'
    settings, _ = convert_settings(tmp_path, head + modparam("tls.certificate", "none.pem") + MAIN)
    assert (settings["tls"], lint_errors(tmp_path)) == ({"verify_servers": False}, [])


@pytest.mark.parametrize(("transport", "is_complete"), [("tcp", True), ("tls", False)])
def test_verified_tls_destinations_must_be_checked(tmp_path, transport, is_complete):
    (tmp_path / "dispatcher.list").write_text(f"1 sip:192.0.2.50;transport={transport}\n")
    head = KAMAILIO + 'loadmodule "dispatcher.so"\n' + modparam("tls.verify_certificate", 1)
    assert ("NOT" not in convert_text(tmp_path, head + MAIN).summary) == is_complete


@pytest.mark.parametrize(
    ("head", "count"),
    [
        ('loadmodule "moon.so"\n' + modparam("moon.phase", 1) + modparam("moon.x_col", "y"), 1),
        (modparam("dialplan.table_name", "plans"), 0),
        (modparam("rr.append_fromtag", 0), 0),
        ('loadmodule "tls_mgm.so"', 0),
    ],
)
def test_parameter_of_reported_or_unused_module_is_no_decision(tmp_path, head, count):
    assert len(list_decisions(convert_text(tmp_path, head + MAIN))) == count


def test_unused_module_does_not_choose_the_database(tmp_path):
    head = modparam("dialplan.db_url", "sqlite:///a.db") + 'loadmodule "domain.so"\n'
    head += modparam("permissions.db_url", "sqlite:///b.db")
    settings, decisions = convert_settings(tmp_path, head + "route { check_source_address(0); }")
    assert [url.rpartition("/")[2] for url in settings["storage"]["urls"]] == ["b.db"]
    assert "one database" not in decisions


@pytest.mark.parametrize(
    ("head", "text"),
    [
        ("listen=eth9\nadvertised_address=127.0.0.1", "add it if you change [listen]"),
        (modparam("acc.log_extra", "user=$fU"), "no value for [dialog] cdr_variables"),
        (modparam("http_client.connection_timeout", 2), "if a converted statement uses it"),
        ("auto_aliases=yes\nauto_aliases=no", "a later line overrides it"),
        ("disable_503_translation=yes\ndisable_503_translation=no", "a later line overrides it"),
    ],
)
def test_report_does_not_promise_a_setting_that_is_absent(tmp_path, head, text):
    assert text in convert_text(tmp_path, head + MAIN).output_text_by_file_name["convert.txt"]

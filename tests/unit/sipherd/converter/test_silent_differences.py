"""Differences from the old servers that a conversion must report, and lookalikes without one."""

from __future__ import annotations

import tomllib

import pytest

from tests.support.convert.conversion import convert_text

KAMAILIO = "#!KAMAILIO\n"
OFFER = "rtpengine_offer()"
REJECT = '{ send_reply(503, "No"); exit; }'
STRIP_ALL = '$var(f) = "codec-strip-all codec-transcode-PCMA"'
NAT_LOOKUP = 'fix_nated_contact(); lookup("location"); '
PASSWORD = 'pv_www_authenticate("$fd", "secret", "0")'
PROXY_PASSWORD = PASSWORD.replace("www", "proxy")
CHALLENGE = '{ auth_challenge("$fd", "0"); exit; }'
AUTHENTICATE = f'if (!auth_check("$td", "subscriber", "1")) {CHALLENGE}'
SAVE = 'save("location"); exit;'
NONCE_COUNT = 'loadmodule "auth.so"\nmodparam("auth", "nonce_count", 1)\n'
REGISTER_ONLY = 'if (!is_method("REGISTER")) exit;'
CDR_FIELD = "$acc_extra(a) = $fu;"
ACCOUNT = 'do_accounting("log");'
TIMEOUT = "$DLG_timeout = 60;"
BRANCH_FLAG = 'branch_route[b] { if (isbflagset("B")) strip(1); setbflag("B"); }\nfailure_route[f] { t_relay(); }\n'


def convert(directory, head, main):
    return convert_text(directory, f"{head}route {{\n{main}\nt_relay();\n}}\n")


@pytest.mark.parametrize(
    ("head", "main", "text", "is_reported"),
    [
        ("", f"if (!{OFFER}) {REJECT}", "when_unavailable", False),
        ("", f'$var(r) = {OFFER}; xlog("$var(r)");', "when_unavailable", False),
        ("", f"$var(r) = {OFFER}; if ($var(r) < 0) {REJECT}", "when_unavailable", True),
        ("", f"if ($sp == 1) {OFFER}; else if (!{OFFER}) {REJECT}", "when_unavailable", True),
        ("", 'rtpengine_offer("record-call=on record-call=off");', "record-call=off", True),
        ("", 'rtpengine_offer("RTP/AVP RTP/SAVPF DTLS=off");', "DTLS=off", True),
        ("", f"{STRIP_ALL}; rtpengine_offer($var(f));", "rtpengine flags", False),
        (
            "",
            f'if ($sp) {STRIP_ALL}; else $var(f) = "transcode-opus"; rtpengine_offer($var(f));',
            "transcode-opus",
            True,
        ),
        (BRANCH_FLAG, 't_on_branch("b"); t_relay();', "a second relay", True),
        (BRANCH_FLAG, 't_on_branch("b");', "a second relay", False),
        (KAMAILIO, "t_relay(); if ($sp == 1) strip(1);", "relays again only if", True),
        (KAMAILIO, "t_relay(); strip(1);", "relays again only if", False),
        (KAMAILIO, "handle_ruri_alias(); if (!isdsturiset()) strip(1);", "NAT address", True),
        (KAMAILIO, "if (!isdsturiset()) handle_ruri_alias();", "NAT address", False),
        ("", 'fix_nated_register(); lookup("location"); $rd = $dd;', "NAT address", True),
        ("", 'lookup("location"); $rd = $dd;', "NAT address", False),
        ("", NAT_LOOKUP + 'if ($ru =~ "@192.168") exit;', "private address", True),
        ("", NAT_LOOKUP + r'if ($rd =~ "^10\.") exit;', "private address", True),
        ("", NAT_LOOKUP + 'if ($ru =~ "@172[.]16") exit;', "private address", True),
        (KAMAILIO, NAT_LOOKUP + 'if (is_ip_rfc1918("$rd")) exit;', "private address", True),
        ("", NAT_LOOKUP + 'if ($rU =~ "^10.*") exit;', "private address", False),
        ('modparam("usrloc", "db_mode", 3)\n', 'lookup("location");', "sql-only mode", True),
        ("", 'rtpproxy_offer("l");', "flag l", True),
        (KAMAILIO, f"if (!{PASSWORD} && !{PASSWORD}) exit;", "continues after a failed", True),
        (KAMAILIO, '$avp(f.x) = "1"; $rU = $avp(x);', "AVP list", True),
        ("route[A] { return(2); }\n", "$rU = route(A) + route(A);", "each call's result", True),
        ("", "$var(x) = $sp + 1 == 2; $rU = $var(x);", "compares before", True),
        (BRANCH_FLAG, 't_on_branch("b"); t_on_failure("f");', "failover branch", True),
        ("", "$var(r) = do_routing(1); if ($var(r) < -1) exit;", "no other codes", True),
        ("", "$var(r) = do_routing(1); if ($var(r) < 0) exit;", "no other codes", False),
        (KAMAILIO, f"if (allow_trusted()) {REJECT}", "deny list", True),
        (KAMAILIO, f"if (!allow_trusted()) {REJECT}", "deny list", False),
        (KAMAILIO, f"if (to_uri == myself) {{ {AUTHENTICATE} }} {SAVE}", "every REGISTER", True),
        (KAMAILIO, f"if (to_uri != myself) {{ {SAVE} }} {AUTHENTICATE}", "every REGISTER", True),
        (KAMAILIO, f'if (is_method("REGISTER")) {{ {AUTHENTICATE} {SAVE} }}', "every REG", False),
        (KAMAILIO, f'if (is_method("INVITE")) {{ {AUTHENTICATE} }} {SAVE}', "every REG", False),
        (KAMAILIO + NONCE_COUNT + 'route[A] { www_authorize("a" ; }\n', "", "nonce_count", True),
        (KAMAILIO + "use_dns_cache=off\n", "", "TTL", True),
        (KAMAILIO, f"if (!{PROXY_PASSWORD}) {CHALLENGE}", "401, but authorize() with 407", True),
        (KAMAILIO, f"if (!{PASSWORD}) {CHALLENGE}", "407, but authorize() with 401", True),
        (KAMAILIO, f"{REGISTER_ONLY} if (!{PASSWORD}) {CHALLENGE}", "but authorize()", False),
        ("", f"{ACCOUNT} if (has_totag()) {CDR_FIELD} else {CDR_FIELD}", "one CDR", True),
        ("", f'if (has_totag()) {{ do_accounting("log", "cdr"); {CDR_FIELD} }} else {CDR_FIELD}', "one CDR", True),
        ("", f"{ACCOUNT} if (has_totag()) {CDR_FIELD}", "one CDR", False),
        ("", f"{ACCOUNT} if (!has_totag()) {CDR_FIELD}", "one CDR", False),
        (KAMAILIO, "$dlg_var(sdp) = $rb;", "4,096 bytes", True),
        (KAMAILIO, "$dlg_var(user) = $fU;", "4,096 bytes", False),
        ("", f'if ($sp) create_dialog("B"); else create_dialog(); {TIMEOUT}', "hangs up", True),
        ("", f'create_dialog("pB"); {TIMEOUT}', "hangs up", False),
        ("", f'create_dialog(); {TIMEOUT} create_dialog("B");', "hangs up", False),
    ],
)
def test_difference_is_reported_only_where_it_exists(tmp_path, head, main, text, is_reported):
    entries = (line.report_entry for line in convert(tmp_path, head, main).line_reports)
    decisions = [entry.explanation for entry in entries if entry.verdict == "to decide"]
    assert (text in " ".join(decisions)) == is_reported


@pytest.mark.parametrize(
    ("head", "table"),
    [
        ('loadmodule "drouting.so"\n', "dr_gateways"),
        ('loadmodule "load_balancer.so"\n', "load_balancer"),
        ('loadmodule "drouting.so"\nmodparam("drouting", "probing_interval", 0)\n', None),
        (KAMAILIO + 'loadmodule "drouting.so"\n', None),
    ],
)
def test_gateways_are_pinged_even_if_no_route_uses_them(tmp_path, head, table):
    settings = tomllib.loads(convert(tmp_path, head, "").output_text_by_file_name["sipherd.toml"])
    assert next(iter(settings.get("gateways", ())), None) == table


def test_call_statistics_of_kamailio_6_do_not_reject_calls(tmp_path):
    head = 'loadmodule "kex.so"\nloadmodule "dlgs.so"\nmodparam("dlgs", "init_lifetime", 180)\n'
    conversion = convert(tmp_path, head, 'dlgs_update(); dlgs_init("$fu", "$tu", "srcip=$si");')
    assert "not_converted" not in conversion.output_text_by_file_name["routing.py"]


def test_advertised_name_is_a_local_domain_in_opensips(tmp_path):
    made = convert(tmp_path, 'advertised_address="sbc.example.com"\n', "")
    assert tomllib.loads(made.output_text_by_file_name["sipherd.toml"])["node"]["domains"] == ["sbc.example.com"]


def test_password_from_the_script_needs_no_database(tmp_path):
    made = convert(tmp_path, KAMAILIO, f"if (!{PASSWORD}) exit;")
    assert "default database" not in made.output_text_by_file_name["convert.txt"]


def test_comments_and_log_messages_do_not_change_the_policy(tmp_path):
    main = 'lookup("location"); xlog("no fix_nated_register"); /* fix_nated_register(); */'
    policy = convert(tmp_path, "", main).output_text_by_file_name["routing.py"]
    assert "STORES_RECEIVED = False" in policy


def test_line_that_one_kind_of_route_reaches_is_not_listed_as_unreachable(tmp_path):
    shared = 'route[A] {\nif (is_method("INVITE")) return;\nif ($sp == 1) {\nstrip(1);\n}\n'
    shared += "else {\nstrip(2);\n}\n}\nbranch_route[b] { route(A); }\n"
    made = convert(tmp_path, shared, 'route(A); if (is_method("INVITE")) t_on_branch("b");')
    assert "no request gets here" not in made.output_text_by_file_name["convert.txt"]


def test_report_says_that_kamailios_acc_table_needs_a_duration_column(tmp_path):
    head = f'{KAMAILIO}loadmodule "acc.so"\nmodparam("acc", "db_flag", 1)\n'
    assert "`duration`" in " ".join(convert(tmp_path, head, "setflag(1);").general_notes)


@pytest.mark.parametrize(
    "line",
    [
        '#!subst "/DB_PASSWORD_RW/s3cr3t/g"',
        "#!define DBPASS s3cr3t",
        '#!define NONCE "s3cr3t"\nmodparam("auth", "secret", NONCE)',
        '#!subst "/LOGIN/s3cr3t/"\nmodparam("usrloc", "db_url", "mysql://u:LOGIN@h/d")',
        'route[UNUSED] { $var(k) = "-----BEGIN PRIVATE KEY-----\ns3cr3t\n-----END"; }',
    ],
)
def test_report_hides_passwords_and_private_keys(tmp_path, line):
    report = convert(tmp_path, f"{KAMAILIO}{line}\n", "").output_text_by_file_name["convert.txt"]
    assert line[:14] in report
    assert "s3cr3t" not in report

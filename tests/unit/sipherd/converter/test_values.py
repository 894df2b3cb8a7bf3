"""Converted values, where tests/e2e/kamailio_cases cannot compare them with Kamailio."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from sipherd import SqlResult
from sipherd.converter.output.report import VERDICT_CONVERTED, VERDICT_NOTHING_TO_DO
from sipherd.converter.runtime.source import SOURCE_BY_HELPER_FUNCTION
from sipherd.converter.runtime.values import FUNCTIONS_WITH_SIDE_EFFECTS, sql_column_values
from sipherd.testing.policy_kit import PolicyKit, credentials
from tests.support.convert.conversion import convert_text, lint_errors

KAMAILIO = 'alias=example.com\nloadmodule "kex.so"\n%s\nrequest_route {\n%s\n}\n'
OPENSIPS = 'loadmodule "proto_udp.so"\n%s\nroute {\n%s\n}\n'
SUBSCRIBERS = """
    CREATE TABLE users (username TEXT, ha1 TEXT, password TEXT);
    INSERT INTO users VALUES ('alice', NULL, 'secret'), ('eve', NULL, 'known');
"""


def decisions(directory: Path, frame: str, statements: str, settings: str = "") -> str:
    """Convert a script and return the explanations of its lines to decide."""
    made = convert_text(directory, frame % (settings, statements), "old.cfg")
    entries = (each.report_entry for each in made.line_reports)
    return "\n".join(each.explanation for each in entries if each.verdict == "to decide")


def run(directory: Path, frame: str, statements: str, settings: str = "") -> PolicyKit:
    """Load the conversion of a script, which must be complete."""
    assert decisions(directory, frame, statements, settings) == ""
    assert lint_errors(directory) == []
    return PolicyKit(settings=directory / "sipherd.toml")


def reason(kit: PolicyKit, user: str = "100", **headers: str) -> str:
    """Send a MESSAGE and return the response's reason phrase."""
    (response,) = kit.request("MESSAGE", f"sip:{user}@127.0.0.1", headers=headers)
    return response.line[4:]


def test_statements_yield_what_opensips_printed(tmp_path):
    rows = (Path(__file__).parent / "values.txt").read_text().splitlines()[2:]
    expected = dict(row.split(" => ") for row in rows)
    script = ""
    for number, line in enumerate(expected):
        line = re.sub(r"SHOW\((.*?)\)(?= else|$)", r'send_reply(486, "[\1]");', line)
        script += f'if ($hdr(X-Use) == "{number}") {{ {line.replace("N)", f"{number})")} exit; }}\n'
    kit, found = run(tmp_path, OPENSIPS, script), {}
    for number, line in enumerate(expected):
        (response,) = kit.receive(
            f"MESSAGE sip:100@127.0.0.1 SIP/2.0\r\nVia: SIP/2.0/UDP 127.0.0.2;branch={number}"
            "\r\nFrom: <sip:Ab@example.com>;tag=1\r\nTo: <sip:example.com>\r\nCSeq: 5 MESSAGE\r\n"
            f"Call-ID: {number}\r\nX-Use: {number}\r\nX-A: 5\r\nContent-Length: 0\r\n\r\n",
            source="127.0.0.2:5060",
        )
        found[line] = response.line[5:-1]
    assert found == expected


def test_log_lines_keep_their_text_values_and_level(tmp_path):
    script = """
        $var(only_logged) = $rU + "!";
        xlog("L_WARN", "call {1} from=$fU [$var(only_logged)] $hdr(X-None)\\n");
        xinfo("100$$ plain\\n"); xlog("no level"); log(1, "raw $rU\\n"); xdbg("$rU");
        sl_send_reply("200", "OK");"""
    kit = run(tmp_path, KAMAILIO, script)
    reason(kit)
    assert [(level, fields.get("text", event)) for level, event, fields in kit.world.log.events] == [
        ("warning", "call {1} from=alice [100!] <null>"),
        ("info", "100$ plain"),
        ("error", "no level"),
        ("info", "raw $rU"),
        ("debug", "100"),
    ]


@pytest.mark.parametrize(
    ("setting", "function", "is_reported"), [("", "xinfo", True), ("", "xdbg", False), ("debug=3", "xdbg", True)]
)
def test_unknown_variable_in_a_printed_log_line_is_reported(tmp_path, setting, function, is_reported):
    found = decisions(tmp_path, KAMAILIO, f'{function}("id $mi");', setting)
    assert found == "the log line shows $mi, not its value" * is_reported


@pytest.mark.parametrize(
    ("setting", "is_reported"), [("listen=udp:127.0.0.1", True), ("socket=udp:127.0.0.1", False), ("children=2", False)]
)
def test_failure_route_that_depends_on_the_opensips_version_is_reported(tmp_path, setting, is_reported):
    script = 't_on_failure("F"); t_relay(); }\nfailure_route[F] { prefix("9"); t_relay();'
    assert ("IS_OLD_OPENSIPS" in decisions(tmp_path, OPENSIPS, script, setting)) == is_reported


@pytest.mark.parametrize(
    ("use", "is_reported"),
    [
        ('if ($var(rc) < 0) exit; xinfo("$var(rc)");', False),
        ("if (-2 == $var(rc)) exit;", True),
        ("$var(copy) = $var(rc); if ($var(copy) == -2) exit;", True),
    ],
)
def test_stored_return_code_is_reported_unless_only_its_sign_matters(tmp_path, use, is_reported):
    found = decisions(tmp_path, KAMAILIO, f"$var(rc) = is_audio_on_hold(); {use}")
    assert ("no other codes" in found) == is_reported


def test_method_in_lower_case_cannot_bypass_a_method_test(tmp_path):
    script = 'if (is_method("INVITE")) { sl_send_reply("403", "No"); exit; } t_relay();'
    (response,) = run(tmp_path, KAMAILIO, script).request("invite", "sip:100@192.0.2.50")
    assert response.line.startswith("501")


def test_extension_method_in_mixed_case_is_relayed(tmp_path):
    script = 'if (is_method("INVITE")) { sl_send_reply("403", "No"); exit; } t_relay();'
    sent = run(tmp_path, KAMAILIO, script).request("X-Ping", "sip:100@192.0.2.50")
    assert sent[-1].line == "X-Ping sip:100@192.0.2.50"


def test_tested_extension_method_cannot_bypass_its_test(tmp_path):
    script = 'if (is_method("KDMQ")) { sl_send_reply("403", "No"); exit; } t_relay();'
    (response,) = run(tmp_path, KAMAILIO, script).request("kdmq", "sip:100@192.0.2.50")
    assert response.line.startswith("501")


@pytest.mark.parametrize(
    ("method", "value", "outcome"),
    [
        ("MESSAGE", "2026-01-02 03:04:05", "200 Done"),
        ("MESSAGE", "", "200 Failed"),
        ("BYE", "1 OR 1", "200 Failed"),
        ("MESSAGE", "1 OR 1", "500 Server Internal Error"),
    ],
)
def test_unquoted_sql_variable_that_is_not_a_number(tmp_path, method, value, outcome):
    script = f"""$var(start) = "{value}"; if ($rU == "1") $var(start) = $fU;
        if (sql_query("db", "INSERT INTO calls VALUES (abs($var(start)))"))
            sl_send_reply("200", "Done");
        else sl_send_reply("200", "Failed");"""
    convert_text(tmp_path, KAMAILIO % ("", script), "old.cfg")
    assert lint_errors(tmp_path) == []
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    kit.database.script("CREATE TABLE calls (start CHECK (start > 1700000000))")
    assert kit.request(method, "sip:100@127.0.0.1")[-1].line == outcome


@pytest.mark.parametrize(
    ("setting", "is_carried_over"),
    [
        ('"usrloc", "db_mode", 2', False),
        ('"htable", "htable", "unused=>size=4"', False),
        ('"htable", "htable", "used=>size=4"', True),
    ],
)
def test_only_settings_in_the_output_count_as_carried_over(tmp_path, setting, is_carried_over):
    script = KAMAILIO % (f"modparam({setting})", '$sht(used=>a) = 1; save("location");')
    entry = convert_text(tmp_path, script, "old.cfg").line_reports[2].report_entry
    assert entry.verdict == (VERDICT_CONVERTED if is_carried_over else VERDICT_NOTHING_TO_DO)


@pytest.mark.parametrize(("head", "is_guessed"), [("", True), ("#!KAMAILIO", False)])
def test_report_says_when_the_server_was_guessed(tmp_path, head, is_guessed):
    made = convert_text(tmp_path, f"{head}\nroute {{ exit; }}", "proxy.cfg")
    assert any("read as an OpenSIPS" in note for note in made.general_notes) == is_guessed


def test_else_line_is_not_listed_as_unreachable_if_one_caller_reaches_it(tmp_path):
    script = """t_on_failure("F");
        if (is_method("BYE")) route(MARK);
        if (is_method("INVITE")) t_relay(); }
        failure_route[F] { route(MARK); $rd = "192.0.2.51"; t_relay(); }
        route[MARK] {
            if (!is_method("INVITE")) return;
            if ($rU == "1") {
                append_hf("X-A: 1\\r\\n");
            }
            else {
                append_hf("X-A: 2\\r\\n");
            }"""
    made = convert_text(tmp_path, KAMAILIO % ("", script))
    (entry,) = (each.report_entry for each in made.line_reports if "else" in each.source_line.text)
    assert entry.verdict == "carried over"


def test_routes_that_only_unconverted_code_runs_are_reported(tmp_path):
    script = """http_async_query("http://192.0.2.80/", "DONE"); }
        route[DONE] { route(SEND); }
        route[SEND] { t_relay(); }
        route[UNUSED] { t_relay();"""
    found = re.findall(r"route\[(\w+)\] is not converted", decisions(tmp_path, KAMAILIO, script))
    assert found == ["DONE", "SEND"]


def test_summary_says_that_a_name_is_defined_after_its_test(tmp_path):
    script = KAMAILIO % ("#!ifdef LATE\nchildren=2\n#!endif\n#!define LATE", "exit;")
    assert "LATE is not defined until later" in convert_text(tmp_path, script).general_notes[-1]


def test_known_differences_do_not_cite_skipped_lines(tmp_path):
    script = KAMAILIO % ("", "#!ifdef OFF\n$var(a) = $env(A);\n#!endif\nexit;")
    assert "environment" not in convert_text(tmp_path, script).output_text_by_file_name["convert.txt"]


def test_sql_values_are_bound(tmp_path):
    script = """
        $var(n) = 2;
        sql_query_async("db", "insert into log values ('$hdr(X-A)', 'it\\\\'s $$', \\
            $(hdr(X-B){sql.val}), $var(n), \\"<$rU>\\");");
        if (does_uri_exist() || is_user_in("From", "int")) sl_send_reply("200", "known");
        else sl_send_reply("404", "unknown");"""
    kit = run(tmp_path, KAMAILIO, script)
    kit.database.script(
        "CREATE TABLE log (a, b, c, d, e); CREATE TABLE subscriber (username);"
        "CREATE TABLE grp (username, grp); INSERT INTO subscriber VALUES ('100')"
    )
    assert reason(kit, **{"X-A": "'); --"}) == "known"
    rows = kit.database.connection.execute("SELECT * FROM log").fetchall()
    assert rows == [("'); --", "it's $", None, 2, "<100>")]
    assert reason(kit, "200") == "unknown"
    kit.database.script("INSERT INTO grp VALUES ('alice', 'int')")
    assert reason(kit, "200") == "known"


@pytest.mark.parametrize(("frame", "call"), [(KAMAILIO, 'sql_query("db", '), (OPENSIPS, "avp_db_query(")])
def test_value_that_was_escaped_earlier_is_stored_without_backslash(tmp_path, frame, call):
    script = f"""
        $var(name) = $(hdr(X-A){{s.escape.common}});
        {call}"insert into log values ('$var(name)', '')");
        $var(query) = "insert into log values ('" + $var(name) + "', '" + $hdr(X-B) + "')";
        {call}"$var(query)");
        sl_send_reply("200", "OK");"""
    kit = run(tmp_path, frame, script)
    kit.database.script("CREATE TABLE log (a, b)")
    reason(kit, **{"X-A": "O'Brien \\"})
    rows = kit.database.connection.execute("SELECT * FROM log").fetchall()
    assert rows == [("O'Brien \\", "")] * 2


def test_unquoted_text_never_reaches_the_database(tmp_path):
    script = 'avp_db_query("SELECT a FROM t WHERE a = $rU", "$avp(a)"); send_reply(200, "$avp(a)");'
    kit = run(tmp_path, OPENSIPS, script)
    kit.database.script("CREATE TABLE t (a INTEGER); INSERT INTO t VALUES (7)")
    assert reason(kit, "7") == "7"
    (response,) = kit.request("MESSAGE", "sip:a@127.0.0.1")
    assert (response.line[:3], len(kit.database.asked)) == ("500", 1)


def test_opensips_pushes_every_row_and_null_as_text(tmp_path):
    script = """
        $var(code) = avp_db_query("SELECT a, b FROM t WHERE a > '$rU'", "$avp(a);$avp(b)");
        sql_query_one("SELECT max(a), max(b) FROM t", "$var(a);$var(b)");
        send_reply(200, "$var(code)|$(avp(a)[*])|$(avp(b)[*])|$var(b)");"""
    kit = run(tmp_path, OPENSIPS, script)
    assert reason(kit).startswith("-1|")
    kit.database.script("CREATE TABLE t (a INTEGER, b); INSERT INTO t VALUES (1, NULL), (2, 'x')")
    assert reason(kit, "0") == "1|1, 2|<null>, x|x"
    assert reason(kit, "5") == "-2|<null>|<null>|x"


def test_http_client_gives_the_first_line_and_the_status(tmp_path):
    script = """
        $var(code) = http_client_query("http://192.0.2.80/$rU", "n=$fU", "$var(body)");
        sl_send_reply("200", "$var(code)|$var(body)|");"""
    kit = run(tmp_path, KAMAILIO, script)
    kit.web.answers = {"http://192.0.2.80/1": (404, b"a\nb"), "http://192.0.2.80/2": (503, b"a")}
    assert [reason(kit, each) for each in "123"] == ["404|a|", "503||", "7||"]
    assert kit.web.asked[0] == ("http://192.0.2.80/1", b"n=alice")


def test_rest_get_keeps_the_old_body_without_a_response(tmp_path):
    script = """
        $var(body) = "{}";
        rest_get("http://192.0.2.80/$rU", $var(body), , $var(status));
        $json(all) := $var(body);
        send_reply(200, "$var(status)|$json(all/to[1]/host)|$json(all/ok)");"""
    kit = run(tmp_path, OPENSIPS, script)
    kit.web.answers = {"http://192.0.2.80/1": (200, b' {"to": [0, {"host": "a"}], "ok": true}\n')}
    assert [reason(kit, each) for each in "12"] == ["200|a|true", "0|<null>|<null>"]


def test_rest_get_empties_the_body_after_a_timeout(tmp_path):
    script = """$var(body) = "allow"; rest_get("http://192.0.2.80/", $var(body));
        send_reply(200, "a$var(body)z");"""
    kit = run(tmp_path, OPENSIPS, script)
    kit.web.answers = {"http://192.0.2.80/": (0, b"", "no answer in time")}
    assert reason(kit, "1") == "az"


@pytest.mark.parametrize("place", [0, 1])
def test_second_credentials_cannot_select_another_password(tmp_path, place):
    script = """
        sql_query("db", "SELECT password FROM users WHERE username = '$au'", "found");
        if (!pv_auth_check("$fd", "$dbr(found=>[0,0])", "0", "1")) {
            auth_challenge("$fd", "0"); exit;
        }
        sl_send_reply("200", "$au");"""
    kit, uri = run(tmp_path, KAMAILIO, script), "sip:100@127.0.0.1"
    kit.database.script(SUBSCRIBERS)
    assert kit.request("MESSAGE", uri, password="secret")[0].line == "200 alice"
    forged = credentials(kit.request("MESSAGE", uri)[0].message, "MESSAGE", uri, "alice", "known")
    lines = [forged.partition(": ")[2]]
    lines.insert(place, lines[0].replace("alice", "eve").replace("example.com", "other"))
    headers = dict(zip(("Proxy-Authorization", "proxy-authorization"), lines, strict=True))
    assert kit.request("MESSAGE", uri, headers=headers)[0].line[:3] in ("403", "407")


def test_dialog_variable_does_not_track_a_call_that_is_rejected_first(tmp_path):
    script = """
        $dlg_var(number) = $rU;
        if ($rU == "1") { sl_send_reply("403", "No"); exit; }
        dlg_manage(); record_route(); t_relay();"""
    kit = run(tmp_path, KAMAILIO, script)
    kit.request("INVITE", "sip:1@127.0.0.9")
    assert kit.count("dialog:processed_dialogs") == 0
    kit.request("INVITE", "sip:2@127.0.0.9")
    assert kit.count("dialog:processed_dialogs") == 1


def test_user_without_a_hash_cannot_authenticate(tmp_path):
    script = """
        if (!auth_check("$fd", "users", "1")) { auth_challenge("$fd", "0"); exit; }
        sl_send_reply("200", "OK");"""
    kit = run(tmp_path, KAMAILIO, script)
    kit.database.script(SUBSCRIBERS)
    for guess in ("0x", "0xNone", "secret"):
        sent = kit.request("MESSAGE", "sip:100@127.0.0.1", password=guess)
        assert sent[0].line[:3] in ("403", "407")


@pytest.mark.parametrize(
    ("frame", "statement", "explanation"),
    [
        (KAMAILIO, r"""if ($rU =~ "(#)|(\')") exit;""", "not a quote"),
        (OPENSIPS, "$var(a) = $(rb{s.index,$rU,$sp});", "unsupported transformation"),
        (KAMAILIO, "if ($rm) t_relay();", "internal number"),
        (OPENSIPS, "async(sleep(1), next, 5); } route[next] { exit;", "timeout of async()"),
        (KAMAILIO, "$var(a) = $nosuch;", "unknown variable"),
        (KAMAILIO, "$var(a) = $fU(x);", "unknown variable"),
        (KAMAILIO, "$var(a) = $(fU[1]);", "an index"),
        (KAMAILIO, "$var(a) = $(fU{s.index,a});", "unsupported transformation"),
        (KAMAILIO, "$var(a) = $(fU{s.substr,1});", "unsupported transformation"),
        (KAMAILIO, "$var(a) = $(fU{re.subst,/a/b/x});", "not understood"),
        (KAMAILIO, "$var(a) = $(fU{re.subst,/(0|00)[1-9]*/b/});", "longest"),
        (KAMAILIO, "$avp($fU) = 1;", "constant name"),
        (OPENSIPS, "$var(a) = $avp(ds_cnt_failover);", "no converted statement sets it"),
        (OPENSIPS, "$var(a) = $var(b); }\nstartup_route { $var(b) = 1;", "no converted statement"),
        (KAMAILIO, "$avp(a) = 1; $var(a) = $(avp(a)[-1]);", "negative"),
        (KAMAILIO, "$var(a) = $sht(undefined=>a);", "no modparam defines it"),
        (KAMAILIO, "$si = 1;", "cannot be assigned"),
        (KAMAILIO, 'if ($rU =~ "\\d") exit;', "the letter d"),
        (KAMAILIO, 'if (is_method("BYE") == -1) exit;', "only 1 or 0"),
        (KAMAILIO, 'sql_query("db", "SELECT a FROM $fU", "r");', "SQL syntax"),
        (KAMAILIO, 'sql_query("db", "SELECT now() - interval \'1 day\'", "r");', "SQL syntax"),
        (KAMAILIO, 'sql_query("db", "SELECT a, $fU FROM t", "r");', "SQL syntax"),
        (KAMAILIO, 'sql_query("db", "SELECT a FROM t WHERE a = 1 AND $fU", "r");', "SQL syntax"),
        (KAMAILIO, 'sql_query("db", "SELECT a FROM t -- note", "r");', "must not contain"),
        (KAMAILIO, 'sql_query("db", "SELECT * FROM a JOIN b", "r");', "list the columns"),
        (KAMAILIO, 'http_client_query("http://a", "b", "X: 1", "$var(a)");', "custom HTTP"),
        (KAMAILIO, "json_get_string();", "cannot be assigned"),
        (KAMAILIO, 'is_numeric("$rU", "x");', "unsupported arguments"),
        (OPENSIPS, "if ($hdr(Expires) == 0) exit;", "does not convert a string"),
        (OPENSIPS, "$var(a) = $(fU{re.subst,/a,/b/});", "not understood"),
        (OPENSIPS, 'avp_db_query("SELECT 1", "$avp(a)", 1);', "[storage]"),
        (OPENSIPS, 'cache_store("redis", "a", "b");', "external cache"),
    ],
)
def test_what_has_no_faithful_translation_is_reported(tmp_path, frame, statement, explanation):
    assert explanation in decisions(tmp_path, frame, statement)


def test_postgresql_booleans_read_as_the_old_servers_print_them():
    result = SqlResult([{"blocked": value} for value in (True, False, 1, None)])
    assert sql_column_values(result, 0) == ["t", "f", 1, None]


def test_report_hides_a_password_that_contains_an_at_sign(tmp_path):
    settings = 'modparam("unknown", "db_url", "mysql://root:head@tail@192.0.2.9/kamailio")'
    report = convert_text(tmp_path, KAMAILIO % (settings, "exit;"), "old.cfg").output_text_by_file_name["convert.txt"]
    assert "@192.0.2.9" in report
    assert "tail@" not in report


def test_value_whose_type_postgresql_cannot_infer_is_reported(tmp_path):
    script = """sql_query("db", "SELECT a FROM t WHERE '$rU' LIKE concat(a, '%')", "r");"""
    setting = 'modparam("sqlops", "sqlcon", "db=>%s://127.0.0.1/a")'
    assert "CAST" in decisions(tmp_path, KAMAILIO, script, setting % "postgres")
    assert "CAST" not in decisions(tmp_path, KAMAILIO, script, setting % "mysql")


def test_avp_that_a_module_reads_is_reported(tmp_path):
    setting = 'modparam("registrar", "attr_avp", "$avp(attr)")'
    assert "registrar.attr_avp is not" in decisions(tmp_path, OPENSIPS, "$avp(attr) = 1;", setting)


@pytest.mark.parametrize(("mode", "is_reported"), [(0, True), (1, False)])
def test_avp_in_a_reply_route_needs_onreply_avp_mode(tmp_path, mode, is_reported):
    script = '$avp(a) = 1; t_on_reply("r"); t_relay(); }\nonreply_route[r] { $var(a) = $avp(a);'
    found = decisions(tmp_path, OPENSIPS, script, f'modparam("tm", "onreply_avp_mode", {mode})')
    assert ("hides the request's AVPs" in found) == is_reported


def test_list_of_helpers_with_side_effects_has_no_outdated_name():
    assert SOURCE_BY_HELPER_FUNCTION.keys() >= FUNCTIONS_WITH_SIDE_EFFECTS

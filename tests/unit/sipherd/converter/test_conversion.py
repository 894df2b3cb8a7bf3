"""Tests of `sipherd convert` on small scripts written for these tests."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from proxy.errors import SipherdError
from sipherd.converter import command
from sipherd.converter.script.reading import decode_script_bytes, read_source_lines
from sipherd.testing import PolicyKit
from tests.support.convert.conversion import REFUSAL, ROUTE, body, convert_text, lint_errors, needs_m4, one

OFFICE = Path(__file__).parent / "office.cfg"


# -- a whole script -------------------------------------------------------------------------------


@pytest.fixture
def office(tmp_path):
    convert_text(tmp_path, OFFICE.read_bytes(), "office.cfg")
    assert lint_errors(tmp_path) == []
    users = {"alice": "secret"}
    kit = PolicyKit(settings=tmp_path / "sipherd.toml", users=users)
    kit.register("sip:bob@office.example.com", "sip:bob@192.0.2.2:5060")
    return kit


def call(kit: PolicyKit, user: str) -> list[str]:
    caller = {"caller": "sip:alice@office.example.com", "password": "secret"}
    return [str(datagram) for datagram in kit.request("INVITE", f"sip:{user}@office.example.com", **caller)]


def test_the_policy_does_what_the_script_did(office):
    assert call(office, "nobody")[-1] == "192.0.2.1:5060 404 Nobody there"
    assert call(office, "lift")[-1] == "192.0.2.60:5080 INVITE sip:lift@192.0.2.60:5080"
    (here,) = office.request("OPTIONS", "sip:office.example.com")
    assert here.line == "200 Here"
    stranger = office.request("INVITE", "sip:x@example.org", caller="sip:eve@example.net")
    assert stranger[-1].line == "403 Staff only"


def test_failure_route_logic_runs_after_the_relay(tmp_path):
    # no media relay is running
    text = OFFICE.read_text().replace("rtpengine_manage", "force_rport")
    convert_text(tmp_path, text, "office.cfg")
    kit = PolicyKit(settings=tmp_path / "sipherd.toml", users={"alice": "secret"})
    kit.register("sip:bob@office.example.com", "sip:bob@192.0.2.2:5060")
    caller = {"caller": "sip:alice@office.example.com", "password": "secret"}
    invite = kit.request("INVITE", "sip:bob@office.example.com", **caller)[-1]
    assert str(invite) == "192.0.2.2:5060 INVITE sip:bob@192.0.2.2:5060"
    sent = [str(datagram) for datagram in kit.answer(invite, 486)]
    assert "192.0.2.20:5060 INVITE sip:bob@192.0.2.20" in sent


@pytest.mark.parametrize("names", [{}, {"WITH_NOTHING": ""}])
def test_report_covers_every_script_line(tmp_path, names):
    made = convert_text(tmp_path, OFFICE.read_bytes(), "office.cfg", **names)
    lines = OFFICE.read_text().splitlines()
    says = {number for number, line in enumerate(lines, 1) if line.strip() and not re.match(r"\s*#(?!!)", line)}
    assert sorted(line_report.source_line.number for line_report in made.line_reports) == sorted(says)
    report = made.output_text_by_file_name["convert.txt"]
    covered = set()
    for first, last in re.findall(r"^ +office\.cfg:(\d+)(?:-(\d+))?  ", report, re.MULTILINE):
        covered |= set(range(int(first), int(last or first) + 1))
    assert says <= covered


REPORTED = [
    ('modparam("rtimer", "timer", "name=t;interval=60")', "routing.py, timer_t"),
    ('modparam("rtimer", "exec", "timer=t;route=T")', "routing.py, timer_t"),
    ("route { route(T);", "routing.py, route[]"),
    ("setflag(1);", "no converted statement tests this flag"),
    ('if (is_method("INFO")) t_newtran();', "sipherd creates and ends transactions by itself"),
    ("if (t_release()) strip(1); else", "this condition is always true in sipherd"),
    ('sl_send_reply("500", "B");', "sipherd creates and ends transactions by itself"),
    ("switch ($rU) {", "routing.py, route[]"),
    ('case "1": t_relay(); exit;', "routing.py, route[]"),
    ('case "2":', "routing.py, route[]"),
    ("t_newtran();", "sipherd creates and ends transactions by itself"),
    ("}", "routing.py, route[]"),
    ("exit;", "routing.py, route[]"),
    ('append_hf("C: c");', "no request gets here"),
    ('append_hf("D: d");', "no request gets here"),
    ("}", "routing.py, route[]"),
    ('route[T] { if ($shv(a) == 1) return; xlog("t"); $shv(a) = 2; }', "routing.py, route[T]"),
]


def test_report_gives_the_outcome_of_each_line(tmp_path):
    made = convert_text(tmp_path, "".join(f"{line}\n" for line, _ in REPORTED))
    assert [line_report.report_entry.explanation for line_report in made.line_reports] == [said for _, said in REPORTED]


@pytest.mark.parametrize(
    ("text", "is_refused"),
    [
        ("route { if (loose_route()) exit; t_relay(); }", False),
        ("route { if (!has_totag()) { if (loose_route()) strip(1); } t_relay(); }", False),
        ("route { if (has_totag()) { if (!loose_route()) exit; } t_relay(); }", True),
        ('route { t_on_failure("F"); t_relay(); } failure_route[F] { loose_route(); }', True),
    ],
)
def test_preloaded_route_is_rejected_unless_the_script_handles_it(tmp_path, text, is_refused):
    assert (REFUSAL in convert_text(tmp_path, text).output_text_by_file_name["routing.py"]) == is_refused


def test_passwords_do_not_appear_in_the_report(tmp_path, capsys):
    command.run(OFFICE, tmp_path / "new", [])
    said = capsys.readouterr()
    assert "s3cret" in (tmp_path / "new" / "sipherd.toml").read_text()
    assert "s3cret" not in said.out + said.err + (tmp_path / "new" / "convert.txt").read_text()


def test_startup_route_actions_need_a_manual_decision(tmp_path):
    text = 'startup_route {\n\txlog("up");\n\traise_event("up", "mq:guest:s3cret@192.0.2.9");\n}\n'
    made = convert_text(tmp_path, text + ROUTE.format("t_relay();"))
    (decision,) = [line_report for line_report in made.line_reports if line_report.report_entry.verdict == "to decide"]
    assert decision.source_line.number == 1
    assert "s3cret" not in made.output_text_by_file_name["convert.txt"]


def test_second_conversion_does_not_overwrite_the_first(tmp_path):
    command.run(OFFICE, tmp_path, [])
    with pytest.raises(SipherdError, match="already exists"):
        command.run(OFFICE, tmp_path, [])


def test_generated_tests_pass(tmp_path):
    command.run(OFFICE, tmp_path, [])
    found: dict[str, object] = {"__name__": "test", "__file__": str(tmp_path / "test_routing.py")}
    exec(compile((tmp_path / "test_routing.py").read_text(), "test_routing.py", "exec"), found)
    tests = [value for name, value in found.items() if name.startswith("test_")]
    assert len(tests) == 10
    for test in tests:
        assert callable(test)
        test()


# -- unconvertible code fails closed --------------------------------------------------------------


def test_unknown_function_causes_a_500(tmp_path):
    made = convert_text(tmp_path, ROUTE.format('if (moon_is_full("x")) exit;\nt_relay();'))
    assert lint_errors(tmp_path) == []
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    assert kit.request("MESSAGE", "sip:bob@127.0.0.1")[-1].line == "500 Server Internal Error"
    assert 'opensips.cfg:2 moon_is_full("x")' in " ".join(kit.log)
    (decision,) = [line_report for line_report in made.line_reports if line_report.report_entry.verdict == "to decide"]
    assert (decision.source_line.number, decision.report_entry.severity) == (2, "safety")


def test_unparsable_block_raises_at_run_time(tmp_path):
    made = convert_text(tmp_path, "route{\n\tif (a b) { exit; }\n}\nroute[X] {\n\texit;\n}\n")
    assert "raise NotImplementedError" in body(made)
    assert lint_errors(tmp_path) == []


# -- conditions and values ------------------------------------------------------------------------


NEEDS_GATEWAY_SET = "only relay_to() responds to refreshes itself: make the registrar a gateway set"


@pytest.mark.parametrize(
    ("mode", "insertion", "ours", "decisions"),
    [
        (0, 1, "request.add_path()", []),
        (0, 0, 'request.add_path(contact="device")', []),
        (1, 1, "request.add_path(expires=900)", [NEEDS_GATEWAY_SET]),
        (1, 0, 'request.add_path(expires=900, contact="device")', [NEEDS_GATEWAY_SET]),
        (2, 1, 'request.add_path(expires=900, contact="user")', [NEEDS_GATEWAY_SET]),
        (3, 1, "raise", ['mid_registrar_save("location"): this mid-registrar feature is not supported']),
    ],
)
def test_mid_registrar_modes_become_options_of_add_path(tmp_path, mode, insertion, ours, decisions):
    made = convert_text(
        tmp_path,
        f'modparam("mid_registrar", "mode", {mode})\n'
        f'modparam("mid_registrar", "insertion_mode", {insertion})\n'
        'modparam("mid_registrar", "outgoing_expires", 900)\n'
        'route {\n\tif (!is_method("REGISTER")) exit;\n'
        '\tmid_registrar_save("location");\n\tt_relay();\n}\n',
    )
    assert ours in body(made)
    assert [
        line_report.report_entry.explanation
        for line_report in made.line_reports
        if line_report.report_entry.verdict == "to decide"
    ] == decisions


@pytest.mark.parametrize(
    ("flags", "ours", "decisions"),
    [
        ("codec-mask=all codec-transcode=PCMA ICE=remove", 'codecs=["PCMA"]', 0),
        ("codec-mask-all codec-transcode-PCMA codec-transcode-opus", 'codecs=["PCMA", "opus"]', 0),
        ("codec-transcode=PCMA", "", 1),
        ("$var(flags)", "", 1),
    ],
)
def test_rtpengine_codec_flags_are_converted(tmp_path, flags, ours, decisions):
    offer = f'$var(flags) = "codec-strip=opus";\nrtpengine_offer("{flags}");\nt_relay();'
    made = convert_text(
        tmp_path, ROUTE.format(f'if (!is_method("INVITE") || has_totag()) exit;\nrecord_route();{offer}')
    )
    assert f"anchor_media(request{ours and ', '}{ours})" in body(made)
    assert (
        len([line_report for line_report in made.line_reports if line_report.report_entry.verdict == "to decide"])
        == decisions
    )


TABLE_AND_DATABASE = """
loadmodule "kex.so"
modparam("htable", "htable", "a=>size=4")
modparam("sqlops", "sqlcon", "cb=>sqlite:///calls.db")
"""
CLOCK = """
modparam("rtimer", "timer", "name=ta;interval=60;mode=1;")
modparam("rtimer", "exec", "timer=ta;route=CLEAN")
"""


@pytest.mark.parametrize(
    ("settings", "head", "seconds"), [("", "timer_route[clean, 300]", 300), (CLOCK, "route[CLEAN]", 60)]
)
def test_timer_route_becomes_a_periodic_task(tmp_path, settings, head, seconds):
    work = 'sql_query("cb", "DELETE FROM desk WHERE free > 5");\n\tif ($sht(a=>x)) exit;'
    settings += TABLE_AND_DATABASE
    script = f"{settings}{ROUTE.format('t_relay();')}{head} {{\n\t{work}\n\t$sht(a=>x) = 1;\n}}\n"
    made = convert_text(tmp_path, script, "kamailio.cfg")
    assert lint_errors(tmp_path) == []
    assert f"@sipherd.every({seconds})\nasync def clean(server" in made.output_text_by_file_name["routing.py"]
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    kit.database.script("CREATE TABLE desk (free); INSERT INTO desk VALUES (1), (9);")
    kit.advance(seconds + 1)
    assert kit.database.connection.execute("SELECT free FROM desk").fetchall() == [(1,)]
    assert "to decide" not in {line_report.report_entry.verdict for line_report in made.line_reports}


def test_startup_route_that_must_run_only_once_is_reported(tmp_path):
    startup = 'event_route[htable:mod-init] { sql_query("cb", "DELETE FROM desk"); }'
    script = TABLE_AND_DATABASE + ROUTE.format("t_relay();") + startup
    entry = convert_text(tmp_path, script, "kamailio.cfg").line_reports[-1].report_entry
    assert (entry.severity, "again after a reload" in entry.explanation) == ("calls", True)


def test_timer_route_keeps_variables_and_calls_routes(tmp_path):
    script = f"""{TABLE_AND_DATABASE}{ROUTE.format("t_relay();")}
        onreply_route {{ unknown_function(); }}
        timer_route[clean, 60] {{ $avp(limit) = 5; route(PURGE); $sht(a=>x) = 1; }}
        route[PURGE] {{
            sql_query("cb", "DELETE FROM desk WHERE free > $avp(limit)");
            if ($avp(limit) == 5) exit;
        }}"""
    made = convert_text(tmp_path, script, "kamailio.cfg")
    assert "route[PURGE]" not in made.output_text_by_file_name["convert.txt"]
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    kit.database.script("CREATE TABLE desk (free); INSERT INTO desk VALUES (1), (9);")
    kit.advance(61)
    assert kit.database.connection.execute("SELECT free FROM desk").fetchall() == [(1,)]


@pytest.mark.parametrize("needs", ['exec("rm x");', 'if ($si == "192.0.2.1") exit;'])
def test_unsupported_timer_route_needs_a_manual_decision(tmp_path, needs):
    work = f'{needs}\n\tavp_db_query("DELETE FROM desk WHERE free > 5");'
    made = convert_text(tmp_path, f"{ROUTE.format('t_relay();')}timer_route[clean, 300] {{\n\t{work}\n}}\n")
    assert "@sipherd.every" not in made.output_text_by_file_name["routing.py"]
    assert "to decide" in {line_report.report_entry.verdict for line_report in made.line_reports}


EDGE = """
listen=udp:127.0.0.1:5060
alias="example.com"
modparam("rtimer", "timer", "name=ta;interval=60;mode=1;")
modparam("rtimer", "exec", "timer=ta;route=CLEAN")
request_route {
    if (is_method("REGISTER")) {
        sql_query("ca", "SELECT pw FROM sip WHERE name='$fU' AND works=1", "ra");
        if (!pv_auth_check("$fd", "$dbr(ra=>[0,0])", "0", "1")) {
            auth_challenge("$fd", "0");
            exit;
        }
        add_path_received();
        $du = "sip:192.0.2.9";
        t_relay();
        exit;
    }
    if ($si == "192.0.2.9") {
        loose_route();
        t_relay();
        exit;
    }
    send_reply("404", "No");
}
route[CLEAN] {
    sql_query("ca", "TRUNCATE TABLE calls");
}
"""


def test_edge_proxy_with_its_own_password_table(tmp_path):
    convert_text(tmp_path, EDGE, "kamailio.cfg")
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    kit.database.script(
        "CREATE TABLE sip (name, pw, works); CREATE TABLE calls (id); INSERT INTO calls VALUES (1);"
        "INSERT INTO sip VALUES ('alice', 'secret', 1), ('bob', 'secret', 0);"
    )

    def register(user, password):
        aor, contact = f"sip:{user}@example.com", {"Contact": f"<sip:{user}@192.0.2.1>"}
        sent = kit.request("REGISTER", "sip:example.com", caller=aor, to=aor, headers=contact, password=password)
        return sent[-1].message

    assert register("alice", "guess").status == 401
    assert register("bob", "secret").status == 401
    (path,) = register("alice", "secret").named(b"Path")
    pbx = {"Route": path.decode()}
    sent = kit.request("INVITE", "sip:alice@192.0.2.1", source="192.0.2.9:5060", headers=pbx)
    assert str(sent[-1]) == "192.0.2.1:5060 INVITE sip:alice@192.0.2.1"
    kit.advance(61)
    assert kit.database.connection.execute("SELECT * FROM calls").fetchall() == []


# -- real-world files -----------------------------------------------------------------------------

PLAIN = ROUTE.format('\tsend_reply(404, "Größe");')


@pytest.mark.parametrize(
    "data",
    [
        PLAIN.encode("utf-8-sig"),
        PLAIN.encode("latin-1"),
        PLAIN.encode("utf-16"),
        PLAIN.encode("utf-16-le"),
        PLAIN.encode("utf-32"),
        f"\ufeff{PLAIN}".encode("utf-16-be"),
        PLAIN.replace("\n", "\r\n").encode(),
        PLAIN.replace("\n", "\r\0").encode(),
    ],
)
def test_every_encoding_gives_the_same_result(tmp_path, data):
    assert decode_script_bytes(data) == PLAIN
    assert body(convert_text(tmp_path, data)).strip() == 'request.reply(404, "Größe")'


def test_includes_are_followed_and_missing_ones_named(tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "more.cfg").write_text('send_reply(404, "No");\n')
    text = f'include_file "gone.cfg"\nroute{{\ninclude_file "{tmp_path}/more.cfg"\n}}\n'
    made = convert_text(tmp_path / "a", text)
    assert body(made).strip() == 'request.reply(404, "No")'
    assert f"  {tmp_path}/more.cfg:1  routing.py" in made.output_text_by_file_name["convert.txt"]
    (decision,) = [line_report for line_report in made.line_reports if line_report.report_entry.verdict == "to decide"]
    assert decision.report_entry.explanation == "gone.cfg was not found: add it and convert again"


def test_command_line_defines_select_an_ifdef_branch(tmp_path):
    text = "#!ifdef NIGHT\nroute{ t_relay(); }\n#!else\nroute{ exit; }\n#!endif\n"
    assert body(convert_text(tmp_path, text)).strip() == "request.drop()"
    assert body(convert_text(tmp_path, text, NIGHT="")).strip() == "request.relay()"


@pytest.mark.parametrize(
    "call",
    [
        *("syscmd(`touch made')", "esyscmd(`touch made')", "builtin(`syscmd', `touch made')"),
        *("debugfile(`made')", "maketemp(`madeXXXXXX')", "mkstemp(`madeXXXXXX')"),
    ],
)
@needs_m4
def test_m4_template_runs_no_commands_and_creates_no_files(tmp_path, call):
    script = tmp_path / "-x.cfg"
    script.write_text(f"define(`A', `1')dnl\n{call}\nroute {{ exit; }}\n")
    assert read_source_lines(script, tmp_path)
    assert list(tmp_path.iterdir()) == [script]


def test_missing_m4_is_reported(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SipherdError, match="is written for m4, which is not installed here"):
        convert_text(tmp_path, "dnl\n")


@needs_m4
def test_m4_runs_first(tmp_path):
    text = "define(`HOST', `10.0.0.9')dnl\n" + ROUTE.format('$rd = "HOST";\nt_relay();')
    made = convert_text(tmp_path, text)
    assert 'change_host(request, "10.0.0.9"' in body(made)
    assert " was preprocessed with m4." in made.output_text_by_file_name["convert.txt"]


# -- cases found in third-party scripts -----------------------------------------------------------


def test_exit_in_a_branch_route_does_not_stop_the_relay(tmp_path):
    made = convert_text(
        tmp_path,
        'route {\n\tt_on_branch("floor");\n\tt_relay();\n}\n'
        "branch_route[floor] {\n\tif ($si == '10.0.0.1') exit;\n"
        '\tappend_hf("X-Floor: 2\\r\\n");\n\texit;\n}\n',
    )
    assert lint_errors(tmp_path) == []
    assert "request.drop()" not in made.output_text_by_file_name["routing.py"]
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    (*_, sent) = kit.request("INVITE", "sip:bob@192.0.2.9", caller="sip:alice@127.0.0.1")
    assert sent.message.named(b"X-Floor") == [b"2"]


@pytest.mark.parametrize("end", ["", "return;", "break;", "exit;"])
def test_processing_stops_after_a_digest_challenge(tmp_path, end):
    text = (
        'route {\n\troute(ASK);\n\tsave("location");\n}\n'
        'route[ASK] {\n\tif (!www_authorize("", "subscriber")) {\n'
        f'\t\txlog("$au?");\n\t\twww_challenge("", 0);\n\t\t{end}\n\t}}\n}}\n'
    )
    convert_text(tmp_path, text)
    assert lint_errors(tmp_path) == []
    kit = PolicyKit(settings=tmp_path / "sipherd.toml", users={"alice": "right"})
    (sent,) = kit.request("REGISTER", "sip:127.0.0.1", caller="sip:alice@127.0.0.1", to="sip:alice@127.0.0.1")
    assert sent.message.status == 401
    assert kit.count("registrar:accepted_regs") == 0


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ("create_dialog();\n$DLG_timeout = 90;\nt_relay();", "set_dialog_timeout(request, 90)"),
        ('if (is_in_subnet("$si", NETS)) t_relay();', "not_converted("),
        ('t_relay("0x01", "tcp:10.0.0.5");', '"sip:10.0.0.5;transport=tcp"'),
        ("if (starts_with('1')) t_relay();", "if not_converted("),
        ('if (registered("location", "$fu") == 1) t_relay();', "request.relay()"),
        ("send_reply(480, 'Call {{{ name }}}');", 'request.reply(480, "Call name")'),
        (
            "if (!mf_process_maxfwd_header(10)) { if ($rc == -1) send_reply(483, 'No'); exit; }",
            'request.reply(483, "No")',
        ),
    ],
)
def test_script_calls_convert_to_their_equivalents(tmp_path, theirs, ours):
    assert ours in one(tmp_path, theirs)


def test_database_accounting_and_placeholder_dispatcher_list_pass_check(tmp_path):
    (tmp_path / "dispatcher.list").write_text("1 sip:<change_it>:5060 0 0\n1 sip:10.0.0.7 0 0\n")
    made = convert_text(
        tmp_path,
        'modparam("acc", "db_flag", 1)\nmodparam("dispatcher", "list_file", "dispatcher.list")\n'
        + ROUTE.format('ds_select_dst("1", "4");\nt_relay();'),
    )
    assert lint_errors(tmp_path) == []
    assert "<change_it>" in made.output_text_by_file_name["convert.txt"]


def test_request_is_not_dropped_after_a_relay(tmp_path):
    text = (
        'route {\n\troute(HOME);\n}\nroute[HOME] {\n\tif ($rU == "1") return;\n'
        '\tif (!lookup("location")) {\n\t\tsend_reply(404, "No");\n\t\texit;\n\t}\n'
        "\tt_relay();\n\texit;\n}\n"
    )
    convert_text(tmp_path, text)
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    kit.register("sip:bob@127.0.0.1", "sip:bob@192.0.2.2:5060")
    assert "INVITE" in str(kit.request("INVITE", "sip:bob@127.0.0.1")[-1])
    assert kit.request("INVITE", "sip:1@127.0.0.1") == []


def test_descr_text_is_not_part_of_a_parameter_value(tmp_path):
    text = 'box.ip = "10.0.0.7" descr "where calls go"\n' + ROUTE.format(
        "$du = 'sip:' + $sel(cfg_get.box.ip);\nt_relay();"
    )
    assert (
        'BOX_IP = "10.0.0.7"\n' in convert_text(tmp_path, text, "kamailio.cfg").output_text_by_file_name["routing.py"]
    )


@pytest.mark.parametrize("url", ["redis://127.0.0.1:6379", "mysql://u:pw@[% host %]/db", "mysql://u:pw@10.0.0.1/db"])
def test_any_database_url_passes_the_check(tmp_path, url):
    text = f'modparam("dialog", "db_url", "{url}")\nmodparam("dialog", "db_mode", 1)\n'
    made = convert_text(tmp_path, text + ROUTE.format('create_dialog("B");\nt_relay();'))
    assert lint_errors(tmp_path) == []
    assert "which host?" not in made.output_text_by_file_name["convert.txt"] or "%" in url


def test_script_using_another_language_engine_is_rejected(tmp_path):
    script = tmp_path / "kamailio.cfg"
    script.write_text('loadmodule "tm.so"\ncfgengine "lua"\n')
    with pytest.raises(SipherdError, match=r"kamailio\.cfg:2: the routing logic is in an external"):
        command.run(script, tmp_path / "new", [])


def test_every_name_is_defined_and_only_the_public_api_is_imported(tmp_path):
    policy = convert_text(tmp_path, OFFICE.read_bytes(), "office.cfg").output_text_by_file_name["routing.py"]
    assert re.findall(r"(?m)^(?:from|import) (sipherd|proxy|workers)", policy) == ["sipherd"]
    assert lint_errors(tmp_path) == []


def test_non_numeric_user_fails_numeric_comparisons(tmp_path):
    text = "if ($rU > 100 && $rU < 200) {\n\tsend_reply(404, 'No');\n\texit;\n}\nsend_reply(486, 'B');"
    convert_text(tmp_path, 'loadmodule "kex.so"\n' + ROUTE.format(text))
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    answers = {name: kit.request("INVITE", f"sip:{name}@127.0.0.1") for name in ("bob", "150")}
    assert {name: sent[-1].message.status for name, sent in answers.items()} == {"bob": 486, "150": 404}


@pytest.mark.parametrize(
    ("modules", "line", "ours"),
    [
        ("", "topology_hiding();", "request.hide_topology()"),
        ("", 'topology_hiding("U");', "request.hide_topology(keep_user=True)"),
        ("", 'topology_hiding("UC");', "request.hide_topology(call_id=True, keep_user=True)"),
        ("", 'topology_hiding("D");', "request.hide_topology(dialog_id_in_user=True)"),
        (
            'modparam("topology_hiding", "th_callid_prefix", "PBX_")\n',
            'topology_hiding("C");',
            'request.hide_topology(call_id="PBX_")',
        ),
        ('loadmodule "topos.so"\n', "record_route();", "request.hide_topology()"),
        ("", 'b2b_init_request("top hiding");', "request.b2bua()"),
        (
            'loadmodule "topoh.so"\nmodparam("topoh", "mask_callid", 1)\n',
            "record_route();",
            "request.hide_topology(call_id=True)",
        ),
    ],
)
def test_topology_hiding_is_preserved(tmp_path, modules, line, ours):
    made = convert_text(tmp_path, modules + ROUTE.format(f"{line}\nt_relay();"))
    assert lint_errors(tmp_path) == []
    assert ours in [part.strip() for part in body(made).split("\n")]


def test_topology_hiding_in_a_condition_becomes_a_statement(tmp_path):
    text = "if (!{} || !topology_hiding()) {{\n\tsend_reply(500, 'No');\n\texit;\n}}\nt_relay();"
    made = one(tmp_path, text.format("record_route()"))
    assert made == "request.record_route()\nrequest.hide_topology()\nrequest.relay()"
    made = one(tmp_path, text.format("create_dialog()"))
    assert "create_dialog(request)" in made
    assert made.endswith("return\nrequest.hide_topology()\nrequest.relay()")


def test_variable_may_have_a_long_chain_of_transformations(tmp_path):
    row = "{s.trim}" * 30 + "{s.tolower}"
    made = convert_text(tmp_path, f"route {{ $rU = $(fU{row}); t_relay(); }}")
    assert "lower" in made.output_text_by_file_name["routing.py"].partition("def on_request")[2]
    assert not [line_report for line_report in made.line_reports if line_report.report_entry.verdict == "to decide"]

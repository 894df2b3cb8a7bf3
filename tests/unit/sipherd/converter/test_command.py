"""The `sipherd convert` command: its input, output files and messages."""

from __future__ import annotations

import re
import symtable
import tomllib
from pathlib import Path

import pytest

from proxy.errors import SipherdError
from sipherd.converter import command
from sipherd.converter.language.scope import RESERVED_PYTHON_NAMES
from sipherd.converter.output import generated_tests
from sipherd.converter.output.code import (
    BOOL_TYPE,
    COMPARISON_PRECEDENCE,
    PythonExpression,
    logical_and,
    logical_or,
    negate_expression,
    quote_python_string,
    regex_literal,
    split_outside_brackets,
)
from sipherd.converter.output.layout import IfNode, PythonFunctionWriter, SimpleStatementNode, wrap_statement
from sipherd.converter.output.policy import IMPORT_LINE_BY_NAME, SOURCE_BY_HELPER_FUNCTION
from sipherd.converter.script import preprocessor, reading
from sipherd.converter.script.reading import MAX_SCRIPT_BYTES
from sipherd.converter.settings.builder import format_toml
from tests.support.convert.conversion import ROUTE, body, convert_text, needs_m4


def test_summary_is_printed_and_file_modes_follow_the_script(tmp_path, capsys):
    script = tmp_path / "opensips.cfg"
    script.write_text("route {\n\tif (moon()) exit;\n\tt_relay();\n}\n")
    script.chmod(0o640)
    directory = tmp_path / "new" / "conf"
    assert command.run(script, directory, []) == 0
    assert (
        capsys.readouterr().out
        == f"""\
The conversion is NOT complete: 1 line to decide.
Changed: initial requests with a preloaded Route are rejected. The original did not check.
Set this server's address in [listen] of sipherd.toml: the script names none, and phones cannot \
reach 127.0.0.1.
Requests that reach an unconverted statement get a 500 response until you rewrite it.
{directory}/convert.txt lists the lines that need your decision first.
Then: sipherd check -c {directory}/sipherd.toml
"""
    )
    modes = {path.name: oct(path.stat().st_mode & 0o777) for path in directory.iterdir()}
    hidden = dict.fromkeys(("sipherd.toml", "routing.py", "convert.txt"), "0o640")
    assert modes == {**hidden, "test_routing.py": "0o644"}


def test_output_is_as_private_as_an_included_file_but_writable(tmp_path, capsys):
    (tmp_path / "local.cfg").touch(0o404)
    (tmp_path / "x.cfg").touch(0o640)
    (tmp_path / "x.cfg").write_text('include_file "local.cfg"\n' + ROUTE.format("t_relay();"))
    command.run(tmp_path / "x.cfg", tmp_path / "new", [])
    assert (tmp_path / "new/sipherd.toml").stat().st_mode & 0o777 == 0o600
    assert "need your decision" not in capsys.readouterr().out


def test_existing_files_are_not_overwritten(tmp_path):
    (tmp_path / "x.cfg").write_text(ROUTE.format("t_relay();"))
    (tmp_path / "test_routing.py").write_text("mine")
    with pytest.raises(SipherdError, match=r"test_routing\.py already exists: choose another"):
        command.run(tmp_path / "x.cfg", tmp_path, [])
    assert {path.name for path in tmp_path.iterdir()} == {"x.cfg", "test_routing.py"}


def test_command_line_defines_may_have_values(tmp_path):
    text = ROUTE.format('$rd = "PLACE";\n$rU = NAME;\nt_relay();')
    head = 'alias=a.example\n#!substdef "!PLACE!10.0.0.1!g"\n#!define NAME "c"\n'
    (tmp_path / "x.cfg").write_text(head + text)
    command.run(tmp_path / "x.cfg", tmp_path / "new", ["PLACE=10.0.0.2", "NAME='a=b'"])
    assert "10.0.0.2:5060 INVITE sip:a=b@10.0.0.2" in (tmp_path / "new/test_routing.py").read_text()
    assert "@a.example" in (tmp_path / "new/test_routing.py").read_text()


def test_a_value_from_the_command_line_keeps_its_bytes(tmp_path):
    made = convert_text(tmp_path, ROUTE.format("$rU = NAME + $fU;\nt_relay();"), NAME='"\udcf6"')
    assert '"\\udcf6" +' in body(made)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (None, "x.cfg is not a file: give the path of opensips.cfg or kamailio.cfg"),
        ("route[X] { exit; }\nonreply_route { exit; }\n", "x.cfg has no main route: convert the file that includes it"),
        (
            '# a page\f\n  loadmodule "app_python3.so" \n',
            'x.cfg:2: the routing logic is in an external script: loadmodule "app_python3.so". '
            "Only Kamailio's native language can be converted",
        ),
        pytest.param("dnl\ndefine(`A', `1\n", "x.cfg: m4:x.cfg:2: ERROR: end of file in string", marks=needs_m4),
    ],
)
def test_unconvertible_input_is_reported(tmp_path, text, said):
    script = tmp_path / "x.cfg"
    if text is not None:
        script.write_text(text)
    with pytest.raises(SipherdError) as caught:
        command.run(script, tmp_path / "new", [])
    assert str(caught.value) == f"{tmp_path}/{said}"


def test_directory_is_rejected_as_a_script(tmp_path):
    with pytest.raises(SipherdError, match="is not a file"):
        command.run(tmp_path, tmp_path / "new", [])


@needs_m4
def test_endless_m4_run_times_out(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "M4_TIMEOUT_S", 0.01)
    with pytest.raises(SipherdError, match="m4 timed out"):
        convert_text(tmp_path, "define(`A', `A')A\n")


@pytest.mark.parametrize("head", [b"#", pytest.param(b"dnl", marks=needs_m4)])
def test_any_byte_is_read_and_only_line_ends_end_lines(tmp_path, head):
    (tmp_path / "x.cfg").write_bytes(head + b"\na\x81\x85\fb\nc")
    lines = reading.read_source_lines(tmp_path / "x.cfg", tmp_path)
    assert [line[1:] for line in lines[-2:]] == [(2, "a\ufffd…\fb"), (3, "c")]
    assert reading.decode_script_bytes("ab".encode("utf-16")[:-1]) == "a\ufffd"
    assert reading.decode_script_bytes("#!define".encode("utf-8-sig")) == "#!define"


def test_oversized_script_is_rejected(tmp_path):
    with (tmp_path / "x.cfg").open("wb") as file:
        file.truncate(MAX_SCRIPT_BYTES + 1)
    with pytest.raises(SipherdError, match="a script may not exceed 16 MiB"):
        command.run(tmp_path / "x.cfg", tmp_path / "new", [])


def test_recursive_include_is_reported(tmp_path):
    made = convert_text(tmp_path, 'include_file "x.cfg"\n' + ROUTE.format("t_relay();"), "x.cfg")
    decision = next(line_report for line_report in made.line_reports if line_report.report_entry.verdict == "to decide")
    assert decision.report_entry.explanation == "x.cfg includes itself, or too many files"
    assert body(made).strip() == "request.relay()"


def test_exponential_includes_are_limited(tmp_path, monkeypatch):
    monkeypatch.setattr(preprocessor, "MAX_LINES", 20)
    (tmp_path / "x.cfg").write_text('include_file "x.cfg"\n' * 2)
    assert len(preprocessor.Preprocessor(tmp_path / "x.cfg", {}).active_and_skipped_lines) < 50


def test_quoted_text_and_side_effects_are_not_simplified():
    def compared(text):
        return PythonExpression(text, BOOL_TYPE, COMPARISON_PRECEDENCE)

    assert split_outside_brackets("""a == b'"' or b""", (" or ",)) == ["""a == b'"'""", " or b"]
    assert negate_expression(compared('f("a == b") is x')).text == 'not f("a == b") is x'
    assert logical_or(compared("f(request) == 1"), compared("f(request) == 2")).text.count("f(") == 2
    other, same = compared('request.method != "BYE"'), compared('request.method in ("BYE", "INFO")')
    assert logical_and(other, same).text == f"{other.text} and {same.text}"
    assert eval(regex_literal("a\\")) == "a\\"


@needs_m4
def test_report_quotes_dropped_lines_and_masks_secrets(tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "a/more.cfg").write_text("include(`part.m4')dnl\nstrip(3);\ndnl\nstrip(4);\n")
    (tmp_path / "a/part.m4").write_text("strip(1);\ndnl\nstrip(2);\n")
    text = """\
modparam("auth", "secret", "hunter2")
modparam("moon", "db_url", "mysql://u:hunter2@10.0.0.1/a")
route {
    include_file "a/more.cfg"
    t_relay();
}
"""
    report = convert_text(tmp_path, text, "x.cfg").output_text_by_file_name["convert.txt"]
    report = re.sub(r"(?s)Known differences:.*?(?=Nothing to do:)", "", report)
    assert (
        report[report.index("For you") :]
        == """\
For you to decide: routing and message content

  x.cfg:2  moon.db_url: not converted: check what it does in the old server
      modparam("moon", "db_url", "mysql://u:***@10.0.0.1/a")

Nothing to do:

  no route calls a function of auth
      x.cfg:1  modparam("auth", "secret", "***")
  included a/more.cfg
      x.cfg:4  include_file "a/more.cfg"

Carried over:

  x.cfg:3  routing.py, route[]
  a/part.m4:1-3  routing.py, route[]
  a/more.cfg:2-4  routing.py, route[]
  x.cfg:5-6  routing.py, route[]
"""
    )


@pytest.mark.parametrize(
    ("head", "summary"),
    [
        ("", "is complete: no line needs a decision"),
        ("dns_try_ipv6=yes", "is complete, except for minor differences on 1 line"),
        ("dns_try_ipv6=yes\nmoon=1", "is NOT complete: 2 lines to decide"),
        ("listen=tls:10.0.0.1", "is NOT complete"),
    ],
)
def test_summary_says_whether_the_result_is_complete(tmp_path, head, summary):
    made = convert_text(tmp_path, f"{head}\n{ROUTE.format('t_relay();')}")
    assert made.output_text_by_file_name["convert.txt"].startswith(f"The conversion {summary}.\n")


def test_long_else_if_chain_is_converted_and_deeper_nesting_is_rejected(tmp_path):
    chain = "".join(f'if ($rU == "{n}") strip({n}); else ' for n in range(400))
    assert "is complete" in convert_text(tmp_path, ROUTE.format(f"{chain} exit;")).summary
    with pytest.raises(SipherdError, match="nested too deeply"):
        convert_text(tmp_path, ROUTE.format("{" * 30_000))


def test_long_string_is_wrapped_at_spaces_or_at_the_line_limit(tmp_path):
    for said in ("several words " * 20 + "end", "x" * 174, "x" * 200):
        lines = body(convert_text(tmp_path, ROUTE.format(f'xlog("{said}");\nexit;'))).split("\n")
        pieces = [line.strip().strip('"') for line in lines[1 : lines.index("    )")]]
        assert "".join(pieces) == said
        assert all(pieces)
        assert max(map(len, lines)) <= 100
        assert " " not in said or all(piece.endswith(" ") for piece in pieces[:-1])


@pytest.mark.parametrize("length", range(78, 99))
def test_code_that_fits_on_one_line_is_not_wrapped(length):
    word = "a" * length
    writer = PythonFunctionWriter({})
    writer.write_body([IfNode(PythonExpression(f"{word} or b"), [SimpleStatementNode(f"{word}()", "note")], [])], 1)
    others = PythonFunctionWriter({})
    others.write_body([SimpleStatementNode(f"f({word})", comments=["# c", f"# {word[1:]} b"])], 1)
    assert (f"    # {word[1:]} b" in others.lines) == (f"    f({word})" in others.lines) == (length <= 93)
    head, noted = f"    if {word} or b:", f"        {word}()  # note"
    assert (writer.lines[0] == head) == (len(head) <= 100)
    assert (writer.lines[-1] == noted) == (len(noted) <= 100)
    assert length > 90 or writer.lines[-1] in (noted, noted.removesuffix("  # note"))


@pytest.mark.parametrize("text", ["ö" * 140, "a" + "\udcf6" * 40, "'\")" * 30])
def test_long_call_is_wrapped_without_changing_its_value(text):
    lines = wrap_statement(f"max({quote_python_string(text)}, '')", 0)
    assert len(lines) > 2
    assert eval("\n".join(lines)) == text


def test_long_condition_is_wrapped_with_correct_indentation():
    word, writer = "a" * 92, PythonFunctionWriter({})
    for test in (f"{word} or {word}", f"bool({word})", f"any({word} or {word})"):
        writer.write_body([IfNode(PythonExpression(test), [], [])], 1)
    assert "\n".join(writer.lines).replace(word, "A").split("\n        pass") == [
        "    if (\n        A\n        or A\n    ):",
        "\n    if bool(\n        A\n    ):",
        "\n    if any(\n        A\n        or A\n    ):",
        "",
    ]


def test_settings_round_trip_through_toml():
    settings = {"gateways": {"a.b": {}, "c": {"keep_uri": True}}, "node": {"domains": ['"ö"']}}
    assert tomllib.loads(format_toml(settings)) == settings


def test_policy_layout_satisfies_linters(tmp_path):
    long = "LONG" * 18
    main = f'if ($Ts > 1 && $rU =~ "^a+$") $ru = $fu; xlog("json"); route({long});'
    more = f"route[{long}] {{ if ($sp == 1) exit; $rU = $(fU{{s.md5}}); t_relay(); }}"
    text = convert_text(tmp_path, ROUTE.format(main) + more).output_text_by_file_name["routing.py"]
    assert f"def {long.lower()}(\n    request: sipherd.Request" in text
    assert "\nimport hashlib\nimport re\nimport time\n" in text
    assert "from proxy" not in text


def test_wrapped_call_is_still_awaited(tmp_path):
    long = "a" * 90
    text = f"route[{long}] {{ if ($sp == 1) sleep(1); }}" + ROUTE.format(f"route({long}); exit;")
    assert f"    await {long}(\n" in body(convert_text(tmp_path, text))


@pytest.mark.parametrize(
    ("head", "domain"),
    [
        ("listen=10.0.0.1 as 203.0.113.1", "10.0.0.1"),
        ("listen=udp:[fd00::1]:5060", "[fd00::1]"),
        ('alias="a.example b.example"', "a.example"),
    ],
)
def test_generated_tests_use_the_first_domain_or_address(tmp_path, head, domain):
    made = convert_text(tmp_path, f"{head}\n{ROUTE.format('exit;')}")
    assert made.primary_sip_domain == domain
    assert not made.output_text_by_file_name["convert.txt"].startswith("\n")
    # the script follows no Route header
    assert "Route" not in made.output_text_by_file_name["convert.txt"] + made.output_text_by_file_name["routing.py"]


def test_generated_tests_have_a_dummy_gateway_for_each_set(tmp_path):
    lines = 'if ($rU == "100") ds_select_domain(2, 4); else ds_select_domain(1, 4);\nt_relay();'
    made = convert_text(tmp_path, ROUTE.format(lines))
    text = generated_tests.generate_policy_tests(
        tmp_path, made.primary_sip_domain, made.output_text_by_file_name["routing.py"]
    )
    assert '"192.0.2.50:5060 INVITE sip:bob@192.0.2.50"' in text
    assert '"192.0.2.51:5060 INVITE sip:100@192.0.2.51"' in text


def test_existing_certificate_file_is_used(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.pem").touch()
    head = f"""\
listen=tls:10.0.0.1:5061
modparam("tls_mgm", "certificate", "[default]a.pem")
modparam("tls_mgm", "private_key", "[default]{tmp_path}/b.pem")
"""
    made = convert_text(Path(), head + ROUTE.format("t_relay();"))
    assert 'tls = ["10.0.0.1:5061"]' in made.output_text_by_file_name["sipherd.toml"]
    assert f'[tls]\ncertificate = "{tmp_path}/a.pem"' in made.output_text_by_file_name["sipherd.toml"]
    assert "b.pem was not found: set it in [tls]" in made.output_text_by_file_name["convert.txt"]


def test_names_used_by_policy_helpers_are_reserved():
    """No variable or route of a script may shadow them."""
    table = symtable.symtable("\n\n".join(SOURCE_BY_HELPER_FUNCTION.values()), "helpers", "exec")
    found = {
        name for child in table.get_children() if isinstance(child, symtable.Function) for name in child.get_globals()
    }
    assert {
        name for name in {*SOURCE_BY_HELPER_FUNCTION, *IMPORT_LINE_BY_NAME, *found} if name.islower()
    } <= RESERVED_PYTHON_NAMES

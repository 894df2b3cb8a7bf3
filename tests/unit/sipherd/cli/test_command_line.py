"""Tests for the command line. The expected output of its commands is in shell.txt.

`.venv/bin/pytest tests/unit/sipherd/cli/test_command_line.py --rewrite` regenerates that file.
"""

from __future__ import annotations

import io
import json
import os
import re
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, redirect_stdout
from importlib.machinery import PathFinder
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import zmq

from proxy.errors import ConfigError, ExitStatus, SipherdError
from proxy.shm.dialog_table import DialogTable
from proxy.shm.layout import COUNT_INCREMENT_PER_UNREGISTERED_AOR
from proxy.shm.location_table import LocationTable
from sipherd import cli
from sipherd.cli import quick_commands, user_subcommands
from sipherd.cli.quick_commands import format_help_lines, parse_params
from tests.support.recorded import recorded, sections
from tests.support.streams.pki import certificate
from tests.support.workers.control_client import run_cli
from workers.control import client
from workers.control.client import send_command
from workers.control.health import HealthCheckResult, HealthStatus
from workers.runtime.reload_outcome import ReloadOutcome
from workers.settings.cluster import read_cluster_secret_key
from workers.settings.routing import DEFAULT_SCRIPT
from workers.supervisor.upgrade_environment import UPGRADE_DRY_RUN_ENV_VAR, UPGRADE_STATE_FD_ENV_VAR
from workers.system.version import INSTALLATION_DIRECTORY, VERSION

SHELL = Path(__file__).parent / "shell.txt"
SECTIONS = sections(SHELL)


@pytest.mark.parametrize(
    ("arguments", "params"),
    [
        ([], {}),
        (["location", "alice"], ["location", "alice"]),
        (["entity1=12345", "counter=2"], {"entity1": "12345", "counter": "2"}),
        (["contact=sip:a@b;x=y"], {"contact": "sip:a@b;x=y"}),
        (["location", "sip:a@b;x=y"], ["location", "sip:a@b;x=y"]),
        (["statistics=a:", "statistics=b:", "statistics=c"], {"statistics": ["a:", "b:", "c"]}),
        (['statistics=["a:", "b:"]'], {"statistics": ["a:", "b:"]}),
        (['x={"a": 1}', "y=1\n2"], {"x": {"a": 1}, "y": "1\n2"}),
        (["x=[not json"], {"x": "[not json"}),
        (["x="], {"x": ""}),
        (["sip:a@b;x=y"], ["sip:a@b;x=y"]),
        (['["a:", "b:"]', "x=1"], [["a:", "b:"], "x=1"]),
    ],
)
def test_ctl_parameters_are_parsed(arguments, params):
    assert parse_params(arguments) == params


def test_client_commands_do_not_import_server_settings():
    script = "import sipherd.cli, workers.control.client, workers.control.stop"
    code = f"{script}, sys; print('workers.settings.sections' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "False\n"


class Shell:
    """Simulated shell session in a directory."""

    def __init__(self, directory: Path, capsys: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory, self.capsys, self.monkeypatch = directory, capsys, monkeypatch
        self.commands: list[str] = []
        monkeypatch.chdir(directory)
        monkeypatch.setattr("workers.system.kernel_sockets.is_local_address", lambda host: host == "127.0.0.1")
        monkeypatch.setattr(client, "send_command", self.send_command)

    def send_command(self, directory: Path, method: str, params: dict[str, str]) -> Any:
        if params:
            self.commands.append(f"-> {method} {' '.join(str(each) for each in params.values() if each)}")
            assert directory == self.directory / "var"
        return send_command(directory, method, params)

    def play(self, text: str) -> Iterator[str]:
        """Run the commands in `text` and yield each one followed by its output."""
        for line in text.splitlines():
            if not line.startswith("  "):
                yield line
                yield from (f"  {output}".rstrip() for output in self.answers(line))

    def answers(self, line: str) -> Iterator[Any]:
        if line.startswith("$ sqlite3"):
            file, query = line.split(" ", 3)[2:]
            with closing(sqlite3.connect(self.directory / file)) as database, database:
                yield from (" ".join(row) for row in database.execute(query))
        elif line.startswith("$ "):
            yield from self.run(line.removeprefix("$ sipherd"))
        elif line:
            name, _, text = line.partition(": ")
            with (self.directory / name).open("a") as opened:
                opened.write(f"{text}\n")

    def run(self, line: str) -> Iterator[str]:
        line, _, target = line.partition(" > ")
        line, _, stdin = line.partition(" < ")
        if (self.directory / stdin).is_file():
            stdin = (self.directory / stdin).read_text()
        self.monkeypatch.setattr("sys.stdin", io.StringIO(f"{stdin}\n"))
        status, out, err = run_cli(self.capsys, self.monkeypatch, *line.split())
        if target:
            (self.directory / target).write_text(out)
        else:
            yield from out.splitlines()
        yield from (f"! {error}" for error in err.splitlines())
        yield from self.commands
        self.commands.clear()
        if status:
            yield f"status {status}"


@pytest.mark.parametrize(("title", "text"), SECTIONS, ids=[title for title, _ in SECTIONS])
def test_command_output_matches_transcript(title, text, tmp_path, capsys, monkeypatch, request):
    actual = "\n".join(Shell(tmp_path, capsys, monkeypatch).play(text)).strip("\n")
    actual = actual.replace(str(DEFAULT_SCRIPT), "conf/routing.py")
    actual = re.sub(r"\S{40,}$|(?<= = )\S{40,}", "KEY", actual.replace(f"{tmp_path}/", "/"), flags=re.M)
    assert actual == recorded(request, SHELL, title, text, actual)


def test_version_option_prints_version_and_directory(capsys, monkeypatch):
    status, out, err = run_cli(capsys, monkeypatch, "--version")
    assert (status, out, err) == (0, f"sipherd {VERSION} in {INSTALLATION_DIRECTORY}\n", "")


@pytest.mark.parametrize(
    "arguments",
    [
        (),
        ("db",),
        ("nonsense",),
        ("db", "nonsense"),
        ("run", "--nope"),
        ("check", "more"),
        ("health", "--watch=3"),
        ("health", "--conf", "s.toml"),
        ("user", "add"),
        ("ctl",),
        ("ctl", "-c"),
    ],
)
def test_invalid_arguments_exit_with_status_2(arguments, capsys, monkeypatch):
    status, out, err = run_cli(capsys, monkeypatch, *arguments)
    assert (status, out) == (2, "")
    assert err


@pytest.mark.parametrize(
    ("arguments", "method", "params"),
    [
        (("rl_set_pid", "-0.1", "-x", "2"), "rl_set_pid", ["-0.1", "-x", "2"]),
        (("--", "a", "--config", "--", "-c"), "a", ["--config", "--", "-c"]),
        (("help", "--any=3", "ps"), "help", ["--any=3", "ps"]),
    ],
)
def test_ctl_parameters_may_look_like_options(arguments, method, params, monkeypatch, capsys):
    calls = []
    monkeypatch.setattr("sipherd.cli.quick_commands.run_control_command", lambda *args: calls.append(args) or 0)
    assert run_cli(capsys, monkeypatch, "ctl", "--config=s.toml", *arguments)[0] == 0
    assert calls == [(Path("s.toml"), method, params)]


def test_ctl_help_works_without_server(tmp_path, capsys, monkeypatch):
    def ctl_help(*arguments: str) -> dict[str, str]:
        status, out, err = run_cli(capsys, monkeypatch, "ctl", "-c", str(tmp_path / "no"), *arguments)
        assert (status, err) == (0, "")
        return json.loads(out)

    assert ctl_help("help")["ps"] == "List the processes of this node."
    assert ctl_help("help", "dialog:end_dlg") == ctl_help("help", "mi_cmd=dlg_end_dlg")
    assert "Unexpected exceptions" in ctl_help("help", "statistics")["sipherd:internal_errors"]
    assert run_cli(capsys, monkeypatch, "ctl", "help", "ps", "nope")[0] == ExitStatus.FAILED


def test_help_is_wrapped_for_terminal():
    texts = {"ps": "List the processes.", "uptime": "Say since when " + "the server runs " * 3}
    assert list(format_help_lines(texts, 40)) == [
        "ps      List the processes.",
        "uptime  Say since when the server runs",
        "        the server runs the server runs",
    ]
    assert next(iter(format_help_lines(texts, 3))) == "ps      List the processes."
    assert [*format_help_lines({"a": "x" * 50}, 40)] == ["a  " + "x" * 50], "a long word is not split"


PHONE = {"Contact": "sip:a@192.0.2.1", "Expires": 3, "User-agent": "Zoë " * 20}
DUMP = {"Domains": [{"AORs": [{"AOR": "a", "Contacts": [PHONE]}]}]}


@pytest.mark.parametrize(("columns", "width"), [(70, 70), (0, 80)])
def test_ctl_output_fits_terminal_width(columns, width, tmp_path, capsys, monkeypatch):
    def ctl_output(method: str, **answer: Any) -> Any:
        monkeypatch.setattr("workers.control.client.send_command", lambda *_: answer)
        return run_cli(capsys, monkeypatch, "ctl", "-c", str(tmp_path / "s.toml"), method)

    (tmp_path / "s.toml").touch()
    monkeypatch.setattr(os, "isatty", lambda fd: fd == 2)
    error = {"message": "Not found.", "data": "Ask anew."}
    assert ctl_output("ps", error=error) == (1, "", "sipherd: Not found. Ask anew.\n")
    assert ctl_output("ps", error={"message": "No advice"})[2].strip() == "sipherd: No advice."
    monkeypatch.setattr(os, "isatty", lambda fd: fd == 1)
    monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((columns, 24)))
    assert ctl_output("version", result={"Server": "x"}) == (0, "Server  x\n", "")
    listed = {"there": 1, "Phones": [{"state": "asleep"} | PHONE]}
    assert ctl_output("phone_list", result=listed)[1].startswith("online  1\n")
    assert "asleep" not in ctl_output("phone_list", result=listed)[1]
    lines = ctl_output("warnings", result={"Policy": "p", "Warnings": ["word " * 30, "short"]})[1].splitlines()
    assert (max(map(len, lines)) <= width, lines[-1]) == (True, "    - short.")
    pending = ctl_output("lb_resize", result="OK", pending=["node 2 is unreachable"])
    assert pending == (0, "OK\n", "sipherd: warning: not in effect on every node: node 2 is unreachable.\n")
    for method, result in (("ul_dump", DUMP), ("usrloc:dump", DUMP), ("phone_list", listed)):
        last = ctl_output(method, result=result)[1].splitlines()[-1]
        assert (len(last), last[-2:]) == (width, "..")
    assert width - 9 < max(map(len, ctl_output("help")[1].splitlines())) <= width


@pytest.mark.parametrize(("encoding", "printed"), [("utf-8", "ë"), ("ascii", "\\u00eb")])
def test_json_output_escapes_only_what_encoding_requires(encoding, printed, tmp_path, capsys, monkeypatch):
    (tmp_path / "s.toml").touch()
    responses = [{"result": ["ë\x9b"]}, {"error": {"message": "ë\x9b"}}]
    monkeypatch.setattr("workers.control.client.send_command", lambda *_: responses.pop())
    with redirect_stdout(io.TextIOWrapper(io.BytesIO(), encoding)) as out:
        assert [quick_commands.run_control_command(tmp_path / "s.toml", "ps", []) for _ in "12"] == [1, 0]
    assert out.detach().getvalue().decode() == f'[\n  "{printed}\\u009b"\n]\n'
    assert capsys.readouterr().err == f'{{"error": {{"message": "{printed}\\u009b"}}}}\n'


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (ConfigError(["One.", "Two."]), "One. Two."),
        (SipherdError("no room"), "no room"),
        (BrokenPipeError(), "its output pipe was closed"),
        (OSError(24, "Too many"), "[Errno 24] Too many"),
        (MemoryError(), "out of memory"),
        (KeyboardInterrupt(), "it was interrupted"),
        (KeyError(3), "KeyError(3)"),
    ],
)
def test_failed_upgrade_falls_back_to_old_program(error, reason, monkeypatch):
    def fail(_: list[str]) -> None:
        raise error

    monkeypatch.setattr(cli, "run_command", fail)
    monkeypatch.setattr("workers.start.roll_back_upgrade", sys.exit)
    monkeypatch.setenv(UPGRADE_STATE_FD_ENV_VAR, "9")
    with pytest.raises(SystemExit) as ended:
        cli.main()
    assert ended.value.code == reason
    if isinstance(error, SipherdError):
        monkeypatch.setenv(UPGRADE_DRY_RUN_ENV_VAR, "1")  # in a trial run the old program is still running
        with pytest.raises(SystemExit) as ended:
            cli.main()
        assert ended.value.code == error.exit_status


@pytest.mark.parametrize(
    ("arguments", "description"),
    [
        ((), "Generate a key pair for [cluster]."),
        (("db",), "Create missing tables in each database of [storage] urls."),
        (("ctl",), "usage: sipherd ctl [--help] [-c FILE] METHOD [VALUE ...]\n"),
        (("keygen",), "Generate a key pair for [cluster]."),
    ],
)
def test_help_keeps_bracketed_section_names(arguments, description, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    out = run_cli(capsys, monkeypatch, *arguments, "--help")[1]
    assert description in out
    assert ("If the file" in out) == ("keygen" in arguments), "a command list shows only the first sentence of each"
    assert ("key=value" in out) == ("ctl" in arguments), "also at the end of a paragraph"


def test_broken_pipe_on_stdout_is_silent(monkeypatch):
    reader, writer = os.pipe()
    os.close(reader)
    monkeypatch.setattr("sys.argv", ["sipherd", "--version"])
    # closing the file flushes the remaining output
    with open(writer, "w") as out, redirect_stdout(out):
        cli.main()


def test_health_watch_prints_a_line_per_change(tmp_path, capsys, monkeypatch):
    def sleep(_: float) -> None:
        raise KeyboardInterrupt

    (file := tmp_path / "s.toml").touch()
    monkeypatch.setattr("time.sleep", sleep)
    expected = f"1 not serving: no server is running in {tmp_path}/var\n"
    assert run_cli(capsys, monkeypatch, "health", "--watch", "-c", str(file)) == (130, expected, "")


@pytest.mark.parametrize("status", HealthStatus)
def test_health_exit_code_is_health_status(status, tmp_path, capsys, monkeypatch):
    (file := tmp_path / "s.toml").touch()
    monkeypatch.setattr("workers.control.health.check_health", lambda _: HealthCheckResult(status, "why"))
    assert run_cli(capsys, monkeypatch, "health", "-c", str(file)) == (status, "why\n", "")


def test_cli_uses_plain_sources_unless_fully_compiled(capsys, monkeypatch):
    monkeypatch.setattr("workers.system.pure_python.is_compiled", lambda: False)
    monkeypatch.setattr(sys, "meta_path", [PathFinder, *sys.meta_path])
    monkeypatch.setattr(cli, "run_command", lambda _: print(type(sys.meta_path[0]).__name__))
    assert run_cli(capsys, monkeypatch, "check") == (0, "PurePythonImportFinder\n", "")


def test_reload_prints_outcome(tmp_path, capsys, monkeypatch):
    outcomes = [ReloadOutcome(1, 1, 2, "log.level,policy"), ReloadOutcome(refused=("A.", "B."))]
    monkeypatch.setattr("workers.control.reload.reload_server", lambda _: outcomes.pop(0))
    (file := tmp_path / "s.toml").touch()
    assert [run_cli(capsys, monkeypatch, "reload", "-c", str(file)) for _ in "12"] == [
        (0, "reloaded, changed: log.level, policy\n", ""),
        (1, "", "A.\nB.\nNothing has changed.\n"),
    ]


def test_upgrade_proceeds_despite_invalid_config_file(tmp_path, monkeypatch):
    monkeypatch.setenv(UPGRADE_STATE_FD_ENV_VAR, "9")
    monkeypatch.setattr("workers.start.run", sys.exit)
    monkeypatch.setattr("gc.disable", (steps := ["collect garbage"]).clear)
    with pytest.raises(SystemExit, match=r"none\.toml"):
        quick_commands.run(tmp_path / "none.toml")
    assert not steps, "garbage collection is disabled during loading"


def test_db_diff_does_not_read_rows_from_terminal(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    assert "ssh NODE" in run_cli(capsys, monkeypatch, "db", "diff")[2]
    assert "/rows: " in run_cli(capsys, monkeypatch, "db", "diff", str(tmp_path / "rows"))[2]


def test_database_numbering_is_consistent_when_redis_is_listed_first(tmp_path, capsys, monkeypatch):
    # it would connect to Redis
    monkeypatch.setattr("workers.storage.setup.check_database", lambda url: [])
    text = """a.toml: storage.urls = ["sqlite:///a.db"]
$ sipherd db create -c a.toml
$ sqlite3 a.db INSERT INTO dialplan (dpid, match_op, match_exp) VALUES (7, 1, '(0')
b.toml: storage.urls = ["redis://127.0.0.1", "sqlite:///a.db"]
$ sipherd user list -c b.toml
$ sipherd db check -c b.toml"""
    actual = "\n".join(Shell(tmp_path, capsys, monkeypatch).play(text))
    assert "0: nothing to do.\n  database 1: nothing to do.\n  database 1: dialplan 1 is" in actual
    assert "user list -c b.toml\n$" in actual


def test_password_prompt_repeats_until_entries_match(monkeypatch, capsys):
    typed = iter(["", "night", "nihgt", "night", "night"])
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("getpass.getpass", lambda *_: next(typed))
    assert user_subcommands.read_password() == "night"
    assert [*typed] == []
    assert capsys.readouterr().err == 2 * "The passwords were empty or did not match.\n"


@pytest.mark.parametrize("errors", ["strict", "surrogateescape"])  # the latter in the C locale
def test_piped_password_is_first_line_unstripped_in_utf_8(errors, monkeypatch):
    def read_password(stdin: bytes) -> str:
        piped = io.TextIOWrapper(io.BytesIO(stdin), "utf-8", errors, newline="\n")
        monkeypatch.setattr("sys.stdin", piped)
        return user_subcommands.read_password()

    assert read_password(b" a b \r\nmore\n") == " a b "
    with pytest.raises(SipherdError, match="not valid UTF-8"):
        read_password(b"Zo\xeb\n")


@pytest.mark.parametrize(
    ("key", "status", "expected"), [(KeyboardInterrupt, 130, ""), (EOFError, 1, "sipherd: no password was given.\n")]
)
def test_aborted_password_prompt_prints_no_traceback(key, status, expected, tmp_path, capsys, monkeypatch):
    def press() -> str:
        raise key

    (file := tmp_path / "s.toml").touch()
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("getpass.getpass", press)
    assert run_cli(capsys, monkeypatch, "user", "add", "a", "--force", "-c", str(file)) == (status, "", expected)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (OSError(24, "Too many open files", "/etc/x"), "sipherd: /etc/x: Too many open files.\n"),
        (OSError(12, "Cannot allocate memory"), "sipherd: the system: Cannot allocate memory.\n"),
        (MemoryError(), "sipherd: out of memory.\n"),
        (
            SystemError("error return without exception set"),
            "sipherd: the Python interpreter failed, probably out of memory: error return without exception set.\n",
        ),
        (
            type("PanicException", (BaseException,), {})("failed to create type object"),
            "sipherd: the Python interpreter failed, probably out of memory: failed to create type object.\n",
        ),
    ],
)
def test_os_error_is_printed_as_readable_message(error, expected, capsys, monkeypatch):
    def load(path: Path) -> Any:
        raise error

    monkeypatch.setattr("workers.settings.toml_file.read_config_text", load)
    assert run_cli(capsys, monkeypatch, "check", "-c", "s.toml") == (1, "", expected)


@pytest.mark.parametrize(
    ("text", "directory"),
    [
        ("[workers]\nudp = 0\nunknown = 1\n", "var"),
        ('[node]\nruntime_dir = "there"\nid = "x"\n', "there"),
        ('node = { runtime_dir = "there" }\n[listen]\nudp = 3\n', "there"),
        ('[node]\nruntime_dir = "there" # here\n[listen\n', "there"),
        ('node.runtime_dir = "there"\n= 3', "there"),
        ('[node]\nruntime_dir = "/there\n', "var"),
        ("node = 3", "var"),
        ("[[node]]", "var"),
        ("=", "var"),
    ],
)
def test_ctl_finds_control_socket_despite_invalid_config(text, directory, tmp_path, capsys, monkeypatch):
    file = tmp_path / "s.toml"
    file.write_text(text)
    # do not wait for the server
    monkeypatch.setattr("workers.control.client.CONNECT_RETRY_DELAY_S", -1)
    status, _, err = run_cli(capsys, monkeypatch, "ctl", "-c", str(file), "ps")
    assert status == ExitStatus.NOT_RUNNING
    assert err.startswith(f"sipherd: cannot connect to the server at {tmp_path}/{directory}/control.sock: ")


def test_table_check_reports_users_contacts_and_errors(tmp_path, capsys, monkeypatch):
    table = LocationTable.create(str(tmp_path / "location.table"), 100)
    for key, units in (
        (b"alice", 2),
        (b"bob", 1),
        (b"carol", COUNT_INCREMENT_PER_UNREGISTERED_AOR),
        (b"dave", COUNT_INCREMENT_PER_UNREGISTERED_AOR),
    ):
        table.commit(key, 0, b"payload", 50, units)
    out = run_cli(capsys, monkeypatch, "table", "check", str(tmp_path / "location.table"))[1]
    assert out.endswith("; in use.\n")
    table.close(True)
    DialogTable.create(str(tmp_path / "dialogs.table"), 100).close(True)
    expected = {"location": "2 users, 3 contacts, 2 removed users, ", "dialogs": "0 records"}
    for name, summary in expected.items():
        path = str(tmp_path / f"{name}.table")
        status, out, _ = run_cli(capsys, monkeypatch, "table", "check", path)
        assert (status, out.startswith(f"{path}: no errors; {summary}")) == (0, True)
        assert "in use" not in out
    file = tmp_path / "location.table"
    file.write_bytes(file.read_bytes().replace(b"payload", b"payloda"))
    status, out, _ = run_cli(capsys, monkeypatch, "table", "check", str(file))
    *faults, verdict = out.splitlines()
    assert (status, f": {len(faults)} errors; " in verdict, len(faults) > 3) == (1, True, True)


def test_keygen_writes_secret_key_with_mode_600(tmp_path, capsys, monkeypatch):
    file = tmp_path / "cluster.key"
    before = os.umask(0)
    try:
        _, out, _ = run_cli(capsys, monkeypatch, "keygen", str(file), "--node", "7")
    finally:
        os.umask(before)
    secret = read_cluster_secret_key(file)
    public = zmq.curve_public(secret.encode()).decode()
    assert file.stat().st_mode & 0o777 == 0o600
    assert f'peer_keys = {{ 7 = "{public}" }}' in out
    assert secret not in out
    again = run_cli(capsys, monkeypatch, "keygen", str(file), "--node", "7")[1]
    assert again.splitlines()[1:] == out.splitlines()[1:]


def test_check_warns_about_expiring_certificate(tmp_path, capsys, monkeypatch):
    path, key = certificate(tmp_path, "sip.example.com", days=5)
    file = tmp_path / "s.toml"
    file.write_text(f'[listen]\ntls = ["127.0.0.1"]\n[tls]\ncertificate = "{path}"\nkey = "{key}"\n')
    status, out, _ = run_cli(capsys, monkeypatch, "check", "-c", str(file))
    first, _, second = out.splitlines()
    assert (status, first) == (0, f"{file}: no errors.")
    assert second.startswith(f"{file}: the TLS certificate {path} expires on ")

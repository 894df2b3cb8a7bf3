"""`sipherd ctl` in a terminal and in a pipe."""

from __future__ import annotations

import json
import os
import pty
import subprocess
import sys
from pathlib import Path

from tests.support.servers.process_harness import SOURCES

COMMAND = (sys.executable, "-m", "sipherd", "ctl")
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(SOURCES)}


def at_terminal(*arguments: str, directory: Path) -> str:
    """Run `sipherd ctl` on a pseudo-terminal and return its output."""
    master, slave = pty.openpty()
    with open(master, "rb", buffering=0) as screen:
        subprocess.run([*COMMAND, *arguments], stdout=slave, stderr=slave, cwd=directory, env=ENVIRONMENT)
        os.close(slave)
        output = b""
        try:
            while piece := screen.read(65_536):
                output += piece
        except OSError:  # Linux reports a closed pty this way
            pass
    return output.decode().replace("\r\n", "\n")


def test_output_is_table_on_terminal_and_json_in_pipe(server):
    arguments = ["-c", str(server.config_path), "ps"]
    piped = subprocess.run([*COMMAND, *arguments], capture_output=True, check=True, env=ENVIRONMENT)
    rows = json.loads(piped.stdout)["Processes"]
    first, *others = at_terminal(*arguments, directory=server.directory).splitlines()
    assert first.split()[:3] == ["ID", "PID", "Type"]
    assert [line.split()[1] for line in others] == [str(row["PID"]) for row in rows]
    server.ctl("ul_add", "location", "alice@x.example", f"sip:{'a' * 99}@192.0.2.1", 0)
    for method, row in (
        ("ul_dump", "alice@x.example  192.0.2.1  permanent  sipherd ctl"),
        ("phone_list", "    alice@x.example  online "),
    ):
        *_, alice = at_terminal(*arguments[:2], method, directory=server.directory).splitlines()
        assert (alice[: len(row)], len(alice) <= 80) == (row, True)
    refused = at_terminal(
        "-c", str(server.config_path), "ul_show_contact", "location", "x@y", directory=server.directory
    )
    assert refused.startswith("sipherd: AOR not found.")


def test_broken_pipe_prints_no_error(server):
    reader, writer = os.pipe()
    os.close(reader)
    arguments = [*COMMAND, "-c", str(server.config_path), "ps"]
    result = subprocess.run(arguments, stdout=writer, stderr=subprocess.PIPE, env=ENVIRONMENT)
    os.close(writer)
    assert result.stderr == b""


def test_local_configuration_takes_precedence_over_installed(server):
    (server.directory / "conf").mkdir()
    text = server.config_path.read_text().replace('"var"', f'"{server.runtime_dir}"')
    (server.directory / "conf/sipherd.toml").write_text(text)
    assert at_terminal("uptime", directory=server.directory).startswith("Now")

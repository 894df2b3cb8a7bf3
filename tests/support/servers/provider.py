"""Servers that are set up as in the provider guide."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

from tests.support.servers.process_harness import SOURCES, START_TIMEOUT_S

GUIDE = (SOURCES / "docs" / "provider.md").read_text()
ADDRESSES = {
    "192.0.2.10": "127.0.1.10",
    "192.0.2.11": "127.0.1.11",
    "203.0.113.1": "127.0.2.1",
    "203.0.113.2": "127.0.2.2",
    "192.0.2.20": "127.0.2.3",
}
NORTH, SOUTH, VOICEMAIL = "127.0.2.1", "127.0.2.2", "127.0.2.3"
# Stubs for programs that would change the machine.
PROGRAMS = {
    "apt-get": "",
    "package": "",
    "scp": "",
    # HOST sipherd...; also rewrites the other machine's /var and virtual IP in the output to this machine's
    "ssh": 'there=${ROOT%/*}/$1; ETC=$there/etc "${@:2}" |\n'
    f'{sys.executable} {Path(__file__).with_name("rewrite_export.py")} "$there/" "$ROOT/" "${{1}}0" "${{ROOT##*/}}0"',
    "sipherd": '[[ $2 != init && $2 != join ]] || set -- "$@" --keepalived "$ETC/keepalived/keepalived.conf"\n'
    'set -- "$@" -c "$ETC/sipherd/sipherd.toml"\n'
    f'[[ $1 == setup ]] || PYTHONPATH={SOURCES} exec {sys.executable} -m sipherd "$@"\n'
    # without systemd, `setup` leaves the services out
    f'PYTHONPATH={SOURCES} {sys.executable} -m sipherd "$@" && systemctl restart sipherd',
    "systemctl": '[[ "$* " == *" sipherd "* ]] || exit 0\n'
    "[[ ! -e $ROOT/log ]] || sipherd stop &>/dev/null\n"
    'touch "$ROOT/log"; runs() { grep -c " running " "$ROOT/log"; }; before=$(runs)\n'
    'sipherd run &>>"$ROOT/log" </dev/null &\n'
    # cheaper to poll than `sipherd health`
    "while (($(runs) == before)); do kill -0 $! || exit 1; sleep 0.1; done\n"
    "while sipherd health >/dev/null; (($? == 1)); do kill -0 $! || exit 1; done",
}


class Machine:
    """One server from the guide, simulated in a directory."""

    def __init__(self, directory: Path, address: str, port: int) -> None:
        self.directory = directory
        self.address = address
        self.virtual_ip = f"{address}0"
        self.port = port
        self.cwd = SOURCES  # the reader's current directory
        for name in ("bin", "etc/sipherd", "etc/keepalived", "opt/sipherd/share/sipherd", "var/lib/sipherd"):
            (directory / name).mkdir(parents=True)
        for path in (SOURCES / "conf/failover").iterdir():
            (directory / "opt/sipherd/share/sipherd" / path.name).symlink_to(path)
        for name, text in PROGRAMS.items():
            program = directory / "bin" / name
            program.write_text(f"#!/bin/bash\n{text}\n")
            program.chmod(0o755)

    def localize(self, text: str) -> str:
        """Rewrite the guide's paths, addresses and ports for this machine."""
        text = re.sub(r"(?<![\w.])/(etc|opt|usr|var)/", rf"{self.directory}/\1/", text)
        text = text.replace("./package", "package").replace("192.0.2.100", self.virtual_ip)
        text = text.replace("192.0.2.10 192.0.2.11", "192.0.2.10:5555 192.0.2.11:5555")
        text = re.sub(r"sip:(203\.0\.113\.\d|192\.0\.2\.20)", rf"sip:\1:{self.port}", text)
        for documented, local in ADDRESSES.items():
            text = re.sub(rf"{re.escape(documented)}(?!\d)", local, text)
        for number, documented in enumerate(("5060", "5061", "5555")):
            text = text.replace(f":{documented}", f":{self.port + number}")
        return text

    def run(self, commands: str) -> str:
        """Run shell commands from the guide and return their output."""
        environment = {
            **os.environ,
            "PATH": f"{self.directory}/bin:{os.environ['PATH']}",
            "ROOT": str(self.directory),
            "BIN": f"{self.directory}/bin",
            "ETC": f"{self.directory}/etc",
        }
        argv = ["bash", "-e", "-c", f"{self.localize(commands)}\npwd >$ROOT/place"]
        result = subprocess.run(
            argv,
            cwd=self.cwd,
            env=environment,
            capture_output=True,
            text=True,
            timeout=3 * START_TIMEOUT_S,
            check=False,
        )
        log = self.directory / "log"
        assert result.returncode == 0, (result.stdout, result.stderr, log.exists() and log.read_text())
        self.cwd = Path((self.directory / "place").read_text().strip())
        return result.stdout

    def run_sections(self, *titles: str) -> None:
        """Write the files and run the commands of these sections."""
        for title in titles:
            for name, text, commands in section_steps(title):
                if name:
                    (self.cwd / name).write_text(self.localize(text))
                else:
                    self.run(commands)


def section_steps(title: str) -> Iterator[tuple[str, str, str]]:
    """Yield (name, text, commands) for each file or command block of a section."""
    section = re.search(rf"^## {title}\n(.*?)(?=^## |\Z)", GUIDE, re.MULTILINE | re.DOTALL)
    assert section, title
    matches = re.finditer(
        r"^`([\w.]+)`:\n\n```\w+\n(.*?)^```|((?:^ {4}[^\n]*\n)+)", section[1], re.MULTILINE | re.DOTALL
    )
    return ((match[1], match[2], textwrap.dedent(match[3] or "")) for match in matches)

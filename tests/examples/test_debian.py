"""The Debian maintainer scripts install versions side by side and upgrade the server."""

from __future__ import annotations

import mmap
import os
import re
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

CONF = Path(__file__).resolve().parents[2] / "conf"
PROGRAMS = {
    "getent": "exit 2",
    "useradd": 'echo "useradd $*" >>"$LOG"',
    "install": 'for folder; do :; done; mkdir -p "$folder"',  # -d ... DIRECTORY
    "python3": 'mkdir -p "$3/bin" "$3/share" && printf "#!/bin/sh\\n" >"$3/bin/pip" && chmod +x "$3/bin/pip"'
    f' && ln -s {CONF}/failover "$3/share/sipherd"',
    # for `sipherd check`, runs the script that the test has stored in place of the program
    "runuser": 'shift 3; [ "$2" = upgrade ] || exec sh "$1"; echo "$*" >>"$LOG"; exit "${UPGRADE_STATUS-0}"',
    "df": 'printf "Avail\\n  %s\\n" "${FREE_MIB-500}"',
    "journalctl": "",
    "sync": 'echo "sync $* current=$(readlink "${LOG%/*}/opt/sipherd")" >>"$LOG"',
    "systemctl": 'echo "systemctl $*" >>"$LOG"',
}


class Machine:
    """A fake root directory in which the maintainer scripts run."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.log = directory / "log"
        for name in ("bin", "opt", "etc", "run/systemd/system", "usr/share/sipherd", "var/lib"):
            (directory / name).mkdir(parents=True)
        for name in ("sipherd.toml", "routing.py"):
            (directory / "usr/share/sipherd" / name).write_text((CONF / name).read_text())
        for name, text in PROGRAMS.items():
            (directory / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
            (directory / "bin" / name).chmod(0o755)

    def run(self, script: str, word: str, version: str = "") -> subprocess.CompletedProcess[str]:
        text = (CONF / "debian" / script).read_text().replace("@VERSION@", version)
        text = re.sub(r"(?<![\w.}])/(opt|etc|run|usr|var)/", rf"{self.directory}/\1/", text)
        path = f"{self.directory}/bin:{os.environ['PATH']}"
        return subprocess.run(
            ["sh", "-c", text, script, word],
            env={**os.environ, "PATH": path, "LOG": str(self.log)},
            capture_output=True,
            text=True,
            check=False,
        )

    def install(self, version: str) -> None:
        for script, word in (("preinst", "upgrade"), ("postinst", "configure")):
            done = self.run(script, word, version)
            assert done.returncode == 0, done.stderr

    @property
    def versions(self) -> list[str]:
        return sorted(path.name for path in (self.directory / "opt").iterdir())


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


def test_upgrade_keeps_previous_version(machine):
    machine.install("1")
    settings = machine.directory / "etc/sipherd/sipherd.toml"
    lines = settings.read_text().replace(str(machine.directory), "").splitlines()
    assert {'runtime_dir = "/var/lib/sipherd"', '# urls = ["sqlite:////var/lib/sipherd/sipherd.db"]'} <= set(lines)
    settings.write_text("# ours\n")
    machine.log.write_text("")
    machine.install("2")
    machine.install("3")
    machine.install("3")  # reinstall
    assert machine.versions == ["sipherd", "sipherd-2", "sipherd-3"]
    assert os.readlink(machine.directory / "opt/sipherd") == "sipherd-3"
    assert settings.read_text() == "# ours\n"
    assert machine.log.read_text().count("sipherd upgrade") == 3


@pytest.mark.parametrize(("status", "result", "is_signalled"), [(1, 1, False), (4, 1, False), (3, 0, True)])
def test_installation_fails_if_the_server_refuses_the_upgrade(machine, monkeypatch, status, result, is_signalled):
    monkeypatch.setenv("UPGRADE_STATUS", str(status))
    assert machine.run("postinst", "configure", "1").returncode == result
    assert ("--signal=USR2" in machine.log.read_text()) == is_signalled


@pytest.mark.parametrize(("old_status", "new_status", "current"), [(0, 1, "1"), (0, 0, "2"), (1, 0, "2"), (1, 1, "2")])
def test_old_version_stays_current_if_only_it_accepts_the_files(machine, old_status, new_status, current):
    machine.install("2")
    machine.install("1")
    for version, status in (("2", new_status), ("1", old_status)):
        program = machine.directory / f"opt/sipherd-{version}/bin/sipherd"
        program.write_text(f"echo report {version}; exit {status}")
        program.chmod(0o755)
    done = machine.run("postinst", "configure", "2")
    assert os.readlink(machine.directory / "opt/sipherd") == f"sipherd-{current}"
    assert done.returncode == (1 if current == "1" else 0)
    assert "report 2" in done.stderr, "it has the errors, or else the upgrade steps"


def test_upgrade_on_a_nearly_full_disk_is_refused(machine, monkeypatch):
    machine.install("1")
    monkeypatch.setenv("FREE_MIB", "499")
    refused = machine.run("postinst", "configure", "2")
    assert (refused.returncode, machine.versions) == (1, ["sipherd", "sipherd-1"])
    assert "499 MiB free" in refused.stderr
    machine.install("1")  # the false alarm: a complete version needs no room


def test_failed_installation_leaves_no_files(machine):
    machine.install("1")
    (machine.directory / "bin/python3").write_text('#!/bin/sh\nmkdir -p "$3/bin"\nexit 1\n')
    assert machine.run("postinst", "configure", "2").returncode == 1
    assert machine.versions == ["sipherd", "sipherd-1"]


def test_upgrade_keeps_version_from_which_a_process_runs(machine):
    machine.install("1")
    with (machine.directory / "opt/sipherd-1/bin/pip").open("r+b") as file, mmap.mmap(file.fileno(), 0):
        for version in "234":
            machine.install(version)
    assert machine.versions == ["sipherd", "sipherd-1", "sipherd-3", "sipherd-4"]


def test_version_is_on_the_disk_before_it_becomes_current(machine):
    machine.install("1")
    machine.log.write_text("")
    machine.install("2")
    log = machine.log.read_text().replace(str(machine.directory), "")
    steps = [
        "--file-system /opt/sipherd-2 current=sipherd-1",
        "/opt/sipherd-2 current=sipherd-1",
        "/opt/ current=sipherd-2",
    ]
    positions = [log.index(f"sync {step}") for step in steps] + [log.index("sipherd upgrade")]
    assert positions == sorted(positions)


@pytest.mark.parametrize("damaged", ["bin/pip", ".complete"])
def test_reinstallation_repairs_empty_files(machine, damaged):
    machine.install("1")
    (file := machine.directory / "opt/sipherd" / damaged).write_text("")
    machine.install("1")
    assert file.read_text()


def test_drop_ins_follow_the_package(machine):
    units = machine.directory / "etc/systemd/system"
    files = {
        units / "rtpengine-daemon.service.d/rtp-ports.conf": f"ExecStart={machine.directory}/opt/sipherd/rotate",
        units / "sipherd.service.wants/sipherd-health.service": "",
        machine.directory / "etc/keepalived/keepalived.conf": 'file "/run/sipherd-health"',
    }
    for file, text in files.items():
        file.parent.mkdir(parents=True)
        file.write_text(text)
    for _ in range(2):
        machine.install("1")
        names = sorted(file.name for file in units.rglob("*.conf"))
        assert names == ["rtp-ports.conf"]
        assert machine.run("postrm", "remove", "1").returncode == 0
        assert not any(units.rglob("rtp-ports.conf")), "its script is gone"
    assert machine.run("postrm", "purge", "1").returncode == 0
    assert not any(units.iterdir())


def test_install_fails_if_link_path_is_a_directory(machine):
    (machine.directory / "opt/sipherd/bin").mkdir(parents=True)
    refused = machine.run("preinst", "install")
    assert refused.returncode == 1
    assert "is a directory but must be a symbolic link" in refused.stderr
    assert machine.versions == ["sipherd"]


def test_remove_keeps_configuration_and_purge_deletes_it(machine):
    machine.install("1")
    for script in ("prerm", "postrm"):
        assert machine.run(script, "remove", "1").returncode == 0
    assert machine.versions == []
    assert (machine.directory / "etc/sipherd/sipherd.toml").exists()
    assert machine.run("postrm", "purge").returncode == 0
    assert not (machine.directory / "etc/sipherd").exists()


@pytest.mark.parametrize("name", ["cdr.jsonl", "calls.json"])
def test_purge_keeps_only_the_cdrs(machine, name):
    machine.install("1")
    state = machine.directory / "var/lib/sipherd"
    if name != "cdr.jsonl":
        settings = f'[dialog]\n# cdr_file = "other"\ncdr_file = "{state}/{name}"  # for billing\n'
        (machine.directory / "etc/sipherd/sipherd.toml").write_text(settings)
    cdrs = {state / each for each in (name, f"{name}-20300101-1.gz", "copies-of-cdr/2/1.jsonl")}
    for path in (*cdrs, state / "sipherd.db", state / "secret", state / "versions/1"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("x")
    assert f"the CDRs in {state} are kept" in machine.run("postrm", "purge").stdout
    assert {path for path in state.rglob("*") if path.is_file()} == cdrs
    assert not (machine.directory / "etc/sipherd").exists()

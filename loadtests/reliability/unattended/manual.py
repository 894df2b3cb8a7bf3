"""Reads the shell commands of the manual that a Debian package contains, and derives later packages from it."""

from __future__ import annotations

import re
import subprocess
import threading
from pathlib import Path
from zipfile import ZipFile


class Package:
    """A Debian package of sipherd, unpacked into `directory`."""

    def __init__(self, file: Path, directory: Path) -> None:
        self.file, self._directory, self._lock = file.resolve(), directory, threading.Lock()
        subprocess.run(["dpkg-deb", "--raw-extract", file, directory], check=True)
        self._version = subprocess.check_output(["dpkg-deb", "--field", file, "Version"], text=True).strip()

    def read_page(self, page: str) -> str:
        """Return a page of the package's manual."""
        path = f"/doc/sipherd/docs/{page}"
        with ZipFile(next(self._directory.rglob("sipherd-*.whl"))) as wheel:
            return wheel.read(next(name for name in wheel.namelist() if name.endswith(path))).decode()

    def build_next_revision(self, target: Path) -> None:
        """Write the same package with a higher revision than any before, which installs into a new directory."""
        with self._lock:
            upstream, _, revision = self._version.rpartition("-")
            self._version = f"{upstream}-{int(revision) + 1}"
            for file in (self._directory / "DEBIAN").iterdir():
                file.write_text(file.read_text().replace(f"-{revision}", f"-{int(revision) + 1}"))
            subprocess.run(["dpkg-deb", "-Znone", "--build", self._directory, target], check=True, capture_output=True)


def find_commands(page: str, heading: str) -> list[str]:
    """Return the indented shell commands between a heading and the next one."""
    prose = re.sub(r"(?s)```.*?```", "", page)
    sections = re.split(r"(?m)^#+ (.*)\n", prose)
    commands = re.findall(r"(?m)^    (\S.*)", sections[sections.index(heading) + 1].replace("\\\n", ""))
    assert commands, f"the section {heading!r} has no commands"
    return commands


def find_code_block(page: str, language: str) -> str:
    """Return a page's first fenced block in a language."""
    return str(re.findall(rf"(?s)```{language}\n(.*?)```", page)[0])

"""Text files as people have them: whatever encoding and line ends, and m4 run first."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import Final, NamedTuple

from proxy.errors import ConfigError

MOST_BYTES: Final = 16 * 1024 * 1024
M4: Final = re.compile(
    r"^(?:dnl\b|changequote\(|include\(`|(?:define|ifelse|ifdef)\(`)", re.MULTILINE
)
_SYNC: Final = re.compile(r'#line (\d+)(?: "(.*)")?')
M4_SECONDS: Final = 20
POWERS: Final = ("syscmd", "esyscmd", "builtin", "debugfile", "maketemp", "mkstemp")  # not for text


class Line(NamedTuple):
    """A line and where it stands."""

    file: str
    number: int
    text: str

    @property
    def place(self) -> str:
        """How people find it: "opensips.cfg:310"."""
        return f"{self.file}:{self.number}"


def decode(data: bytes) -> str:
    """Text in UTF-8 or, as no other encoding fails everywhere, in Latin-1; line ends are LF."""
    if data.startswith((b"\xff\xfe", b"\xfe\xff")):
        text = data.decode("utf-16", "replace")
    else:
        try:
            text = data.decode("utf-8-sig")
        except UnicodeDecodeError:
            text = data.decode("latin-1")
    return text.replace("\r\n", "\n").replace("\r", "\n").replace("\0", "")


def read(path: Path) -> str:
    """A file's text; an OSError if it is not there."""
    if path.stat().st_size > MOST_BYTES:
        raise ConfigError([f"{path}: a script may not exceed {MOST_BYTES >> 20} MiB."])
    return decode(path.read_bytes())


def lines_of(path: Path, root: Path) -> list[Line]:
    """The lines of a file, named as seen from the folder of the first one; m4 has been run."""
    name = path.relative_to(root).as_posix() if path.is_relative_to(root) else str(path)
    text = read(path)
    if M4.search(text):
        return _after_m4(path, name)
    return [Line(name, number, each) for number, each in enumerate(text.split("\n"), 1)]


def uses_m4(path: Path) -> bool:
    """Whether m4 has to make the script first."""
    return bool(M4.search(read(path)))


def _after_m4(path: Path, name: str) -> list[Line]:
    """What m4 makes of a file, each line with its place in the source."""
    try:
        ran = subprocess.run(
            ["m4", "-s", *(f"-U{name}" for name in POWERS), "--", path.name],
            cwd=path.parent,
            capture_output=True,
            timeout=M4_SECONDS,
            check=False,
        )
    except FileNotFoundError:
        raise ConfigError([f"{path} is written for m4, which is not installed here."]) from None
    except subprocess.TimeoutExpired:
        raise ConfigError([f"{path}: m4 timed out."]) from None
    if ran.returncode:
        raise ConfigError([f"{path}: {decode(ran.stderr).strip()}"])
    lines, file, number = [], name, 0
    for text in decode(ran.stdout).split("\n"):
        if sync := _SYNC.fullmatch(text):
            number = int(sync[1]) - 1
            if sync[2]:  # m4 names a file only where another one begins
                file = (Path(name).parent / sync[2]).as_posix()
            continue
        number += 1
        lines.append(Line(file, number, text))
    return lines

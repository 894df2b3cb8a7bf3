"""Reads script files in any common encoding and line ending, running m4 where needed."""

from __future__ import annotations

import io
import re
import subprocess
from pathlib import Path
from typing import Final, NamedTuple

from proxy.errors import ConfigError
from workers.system.text_encodings import detect_encoding

MAX_SCRIPT_BYTES: Final = 16 * 1024 * 1024
_M4_MACRO_PATTERN: Final = re.compile(r"^(?:dnl\b|changequote\(|include\(`|(?:define|ifelse|ifdef)\(`)", re.MULTILINE)
_M4_LINE_MARKER_PATTERN: Final = re.compile(r'#line (\d+)(?: "(.*)")?')
M4_TIMEOUT_S: Final = 20
# disabled m4 builtins that have side effects
_UNSAFE_M4_BUILTINS: Final = ("syscmd", "esyscmd", "builtin", "debugfile", "maketemp", "mkstemp")
NUMBER_BY_BOOLEAN_KEYWORD: Final = {
    **dict.fromkeys(("yes", "on", "true", "enable"), "1"),
    **dict.fromkeys(("no", "off", "false", "disable"), "0"),
}
_BOOLEAN_BY_WORD: Final = NUMBER_BY_BOOLEAN_KEYWORD | {"enabled": "1", "disabled": "0"}


class SourceLine(NamedTuple):
    """A source line with its file name and line number."""

    file: str
    number: int
    text: str

    @property
    def location(self) -> str:
        """The line's location, such as "opensips.cfg:310"."""
        return f"{self.file}:{self.number}"


def decode_script_bytes(data: bytes) -> str:
    """Return a script's text with LF as line ending, and without NULs. Data that is not text is read as UTF-8."""
    text = data.decode(detect_encoding(data) or "utf-8", "replace")
    return io.StringIO(text.replace("\0", ""), newline=None).read()


def read_script_text(path: Path) -> str:
    """Return a script file's decoded text; raise OSError if it is missing."""
    if path.stat().st_size > MAX_SCRIPT_BYTES:
        raise ConfigError([f"{path}: a script may not exceed {MAX_SCRIPT_BYTES >> 20} MiB."])
    return decode_script_bytes(path.read_bytes())


def normalize_bool_or_hex_setting(value: str) -> str:
    """Convert a boolean word such as "yes" or "no" to "1" or "0", and a hexadecimal number to
    decimal. Return any other setting value unchanged.
    """
    if re.fullmatch(r"0x[\da-fA-F]{1,8}", value):
        return str(int(value, 16))
    return _BOOLEAN_BY_WORD.get(value.lower(), value)


def read_source_lines(path: Path, root: Path) -> list[SourceLine]:
    """Return a file's lines, after m4 if needed, with the file name relative to `root`."""
    name = path.relative_to(root).as_posix() if path.is_relative_to(root) else str(path)
    text = read_script_text(path)
    if _M4_MACRO_PATTERN.search(text):
        return _run_m4(path, name)
    return [SourceLine(name, number, item) for number, item in enumerate(text.split("\n"), 1)]


def uses_m4(path: Path) -> bool:
    """Return True if a script contains m4 macros."""
    return bool(_M4_MACRO_PATTERN.search(read_script_text(path)))


def _run_m4(path: Path, name: str) -> list[SourceLine]:
    """Run m4 on a file and return the output lines with their original locations."""
    try:
        ran = subprocess.run(
            ["m4", "-s", *(f"-U{name}" for name in _UNSAFE_M4_BUILTINS), "--", path.name],
            cwd=path.parent,
            capture_output=True,
            timeout=M4_TIMEOUT_S,
            check=False,
        )
    except FileNotFoundError:
        raise ConfigError([f"{path} is written for m4, which is not installed here."]) from None
    except subprocess.TimeoutExpired:
        raise ConfigError([f"{path}: m4 timed out."]) from None
    if ran.returncode:
        raise ConfigError([f"{path}: {decode_script_bytes(ran.stderr).strip()}"])
    lines, file, number = [], name, 0
    for text in decode_script_bytes(ran.stdout).split("\n"):
        if sync := _M4_LINE_MARKER_PATTERN.fullmatch(text):
            number = int(sync[1]) - 1
            if sync[2]:  # m4 only names the file when it changes
                file = (Path(name).parent / sync[2]).as_posix()
            continue
        number += 1
        lines.append(SourceLine(file, number, text))
    return lines

"""systemd's units, read from their files, because that needs neither a privilege nor D-Bus."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from proxy.errors import SipherdError

UNIT_DIRECTORY: Final = "etc/systemd/system"  # the administrator's
# in order of precedence, as in systemd.unit(5)
_SEARCH_PATH: Final = (
    UNIT_DIRECTORY,
    "run/systemd/system",
    "usr/local/lib/systemd/system",
    "usr/lib/systemd/system",
    "lib/systemd/system",
)
_ASSIGNMENT_PATTERN: Final = re.compile(r"(?m)^[ \t]*(\w+)[ \t]*=(.*)")


class SystemdUnits:
    """The units of the system whose root directory is `root`."""

    def __init__(self, root: Path = Path("/")) -> None:
        self.root = root

    @property
    def is_booted(self) -> bool:
        """True if systemd is this system's service manager, as in sd_booted(3)."""
        return os.path.isdir(self.root / "run/systemd/system")

    def is_installed(self, unit: str) -> bool:
        """Return True if a unit has a file."""
        return any(os.path.exists(self.root / directory / unit) for directory in _SEARCH_PATH)

    def resolve_alias(self, unit: str) -> str:
        """Return the name under which systemd starts and enables a unit, to whose file an alias is a symbolic link."""
        files = (self.root / directory / unit for directory in _SEARCH_PATH)
        target = next((file.resolve() for file in files if os.path.exists(file)), Path(unit))
        return target.name if target.suffix == Path(unit).suffix else unit  # a masked unit is a link to /dev/null

    def is_running(self, unit: str) -> bool:
        """Return True if a unit has been started and has not stopped since."""
        return os.path.lexists(self.root / "run/systemd/units" / f"invocation:{self.resolve_alias(unit)}")

    def is_enabled(self, unit: str) -> bool:
        """Return True if another unit wants this one, so that it starts at boot."""
        name = self.resolve_alias(unit)
        return any(map(os.path.lexists, (each / name for each in (self.root / UNIT_DIRECTORY).glob("*.wants"))))

    def read_setting(self, unit: str, name: str) -> list[str]:
        """Return the values that a unit and its drop-ins assign to a setting, since the last empty assignment."""
        values: list[str] = []
        for text in self._read_files(unit):
            for key, value in _ASSIGNMENT_PATTERN.findall(text.replace("\\\n", " ")):
                if key == name:
                    values = [*values, value.strip()] if value.strip() else []
        return values

    def reload(self) -> bool:
        """Reload the unit files of systemd; return False if that fails."""
        try:
            return not subprocess.call(["systemctl", "daemon-reload"])
        except OSError:
            return False

    def control(self, *arguments: str) -> None:
        """Run `systemctl`. Raise SipherdError with its message if it fails."""
        result = subprocess.run(["systemctl", *arguments], capture_output=True, text=True, errors="replace")
        if result.returncode:
            raise SipherdError(f"`systemctl {' '.join(arguments)}` has failed: {result.stderr.strip().rstrip('.')}")

    def _read_files(self, unit: str) -> Iterator[str]:
        """Yield the texts of a unit's file and of its drop-ins, in the order in which systemd applies them."""
        directories = [self.root / name for name in _SEARCH_PATH]
        main_files = [each / unit for each in directories if os.path.exists(each / unit)]
        folders = [each / f"{name}.d" for each in reversed(directories) for name in (unit, self.resolve_alias(unit))]
        drop_ins = {file.name: file for each in dict.fromkeys(folders) for file in each.glob("*.conf")}
        for file in (*main_files[:1], *map(drop_ins.__getitem__, sorted(drop_ins))):
            try:
                yield file.read_text(errors="replace")
            except OSError:
                continue

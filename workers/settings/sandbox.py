"""Finds the configured files that the sandbox of sipherd's systemd unit hides or makes read-only.

`sipherd check` runs outside the sandbox, so it can use files with which the service would fail to start.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from workers.system.pair_services import SIPHERD_UNIT
from workers.system.systemd_units import SystemdUnits

_OFF: Final = ("no", "false", "off", "0")
_HOME_DIRECTORIES: Final = ("/home", "/root", "/run/user")
_TEMPORARY_DIRECTORIES: Final = ("/tmp", "/var/tmp")
_PARENT_BY_DIRECTORY_SETTING: Final = {
    "StateDirectory": "/var/lib",
    "LogsDirectory": "/var/log",
    "CacheDirectory": "/var/cache",
    "RuntimeDirectory": "/run",
}
_EDIT: Final = "with `systemctl edit sipherd`"


class Sandbox:
    """The file system as sipherd's unit and its drop-ins present it (systemd.exec(5))."""

    def __init__(self, units: SystemdUnits) -> None:
        self._units = units
        protect_home = self._read_value("ProtectHome")
        self._hidden = [
            *self._read_paths("InaccessiblePaths"),
            *(() if protect_home in (*_OFF, "read-only") else _HOME_DIRECTORIES),
            *(() if self._read_value("PrivateTmp") in _OFF else _TEMPORARY_DIRECTORIES),
        ]
        self._mounted = self._read_paths("BindPaths") + self._read_paths("BindReadOnlyPaths")
        self._writable = [
            "/dev",
            *self._read_paths("ReadWritePaths"),
            *self._read_paths("BindPaths"),
            *(
                f"{parent}/{name}"
                for setting, parent in _PARENT_BY_DIRECTORY_SETTING.items()
                for name in self._read_paths(setting)
            ),
        ]

    def runs(self, config_path: Path) -> bool:
        """Return True if the unit starts the server with this configuration file."""
        words = " ".join(self._units.read_setting(SIPHERD_UNIT, "ExecStart")).split()
        return os.path.realpath(config_path) in map(os.path.realpath, words)

    def find_warnings(self, read_files: Iterable[Path], written_files: Iterable[Path]) -> Iterator[str]:
        """Yield a warning for each file that the service could not read or write."""
        written_files = list(written_files)
        for file in dict.fromkeys([*read_files, *written_files]):
            target = os.path.realpath(file)
            if any(_is_below(x, self._hidden) and not _is_below(x, self._mounted) for x in (str(file), target)):
                place = "/var/lib/sipherd" if file in written_files else "/etc/sipherd"
                yield f"the sandbox of {SIPHERD_UNIT} hides {file}, so the service cannot use it: move it to {place}"
            elif file in written_files and self._is_read_only(target):
                remedy = f"move it to /var/lib/sipherd, or add its directory to ReadWritePaths {_EDIT}"
                yield f"the sandbox of {SIPHERD_UNIT} makes {file} read-only, so the service cannot write it: {remedy}"

    def _is_read_only(self, path: str) -> bool:
        writable = map(os.path.realpath, self._writable)
        return self._read_value("ProtectSystem") == "strict" and not _is_below(path, writable)

    def _read_value(self, setting: str) -> str:
        return ["no", *self._units.read_setting(SIPHERD_UNIT, setting)][-1]

    def _read_paths(self, setting: str) -> list[str]:
        """Return the paths of a setting without their prefixes; for SOURCE:DESTINATION, the destination."""
        words = " ".join(self._units.read_setting(SIPHERD_UNIT, setting)).split()
        return [word.strip("\"'").lstrip("-+").split(":")[:2][-1] for word in words]


def _is_below(path: str, directories: Iterable[str]) -> bool:
    return any(map(Path(path).is_relative_to, directories))

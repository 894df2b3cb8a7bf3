"""Selects the files of a configuration directory that belong in a backup, and gives a reason for each of the others."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from sipherd.backup.archive import is_backup
from sipherd.backup.databases import SQLITE_SUFFIXES, is_sqlite_database
from sipherd.backup.libraries import find_library_directory
from sipherd.cluster_admin.versions import find_version_directory
from workers.settings.sections import Config
from workers.system.durable_files import STAGING_SUFFIX

STAGING_PREFIX: Final = ".sipherd-backup-"
RUNTIME_DIR_NOTE: Final = "its other files, such as caches, the history, and what tasks write there"
CDR_COPIES_NOTE: Final = "the CDR copies, which a restored node rebuilds from its CDR files and its peers"
_MAX_FILES: Final = 10_000
_MAX_FILE_BYTES: Final = 1 << 30
_SHARED_DIRECTORIES: Final = ("/", "/etc", "/opt", "/srv", "/tmp", "/usr/local/etc", "/var/tmp", "~")


class DirectoryScan:
    """A search for files. `left_out` has the reason for each file or directory that it has skipped."""

    def __init__(self, config: Config) -> None:
        self.left_out: dict[Path, str] = {}
        self._config = config
        self._file_count = 0

    def find_files(self, path: Path) -> Iterator[Path]:
        """Yield the files at or below `path`. Symbolic links are followed."""
        if self._is_redundant(path):
            return
        if reason := self._find_obstacle(path):
            self.left_out[path] = reason
        elif path.is_dir():
            for entry in sorted(path.iterdir()):
                yield from self.find_files(entry)
        else:
            self._file_count += 1
            yield path

    def _is_redundant(self, path: Path) -> bool:
        """Return True for what is temporary, or is saved as a part of something else."""
        if path.name.endswith(SQLITE_SUFFIXES):
            return is_sqlite_database(Path(str(path).rpartition("-")[0]))
        is_temporary = path.name.startswith(("__pycache__", STAGING_PREFIX)) or path.name.endswith(STAGING_SUFFIX)
        return is_temporary or path == find_library_directory(self._config)

    def _find_obstacle(self, path: Path) -> str:
        """Return why a file or directory is left out, or "" if it is not."""
        if not os.access(path, os.R_OK | (os.X_OK if os.path.isdir(path) else 0)):
            return "cannot be read"
        if not path.name.isprintable():
            return "its name is not printable UTF-8"
        if self._file_count >= _MAX_FILES:
            return f"beyond the first {_MAX_FILES:,} files"
        return self._find_directory_obstacle(path) if path.is_dir() else self._find_file_obstacle(path)

    def _find_directory_obstacle(self, path: Path) -> str:
        if self._config.node.runtime_dir.exists() and path.samefile(self._config.node.runtime_dir):
            return RUNTIME_DIR_NOTE
        if (versions := find_version_directory(self._config.node.runtime_dir)).exists() and path.samefile(versions):
            return "the earlier versions of the configuration"
        if path == self._config.dialog.cdr_copy_directory:
            return CDR_COPIES_NOTE
        if os.path.realpath(path) in map(os.path.expanduser, _SHARED_DIRECTORIES):
            return "its other files, because other programs use this directory too"
        if any(map(path.samefile, path.parents)):
            return "a circular link"
        if path.name == ".git" or (path / "pyvenv.cfg").exists():
            return "a Git repository or a virtual environment"
        return ""

    def _find_file_obstacle(self, path: Path) -> str:
        if not path.is_file():
            return "not a regular file"
        if any(
            file and str(path).startswith(str(file)) for file in (self._config.log.file, self._config.dialog.cdr_file)
        ):
            return "a log, or old CDRs"
        if path.name.startswith("replaced-") or is_backup(path):
            return "an earlier backup"
        return "larger than 1 GiB" if path.stat().st_size > _MAX_FILE_BYTES else ""

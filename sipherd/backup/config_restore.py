"""Restores the configuration and its files with the access that they had, whatever the umask is."""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from sipherd.backup.archive import Access, Manifest, Member, hash_file
from sipherd.backup.databases import SQLITE_SUFFIXES, is_sqlite_database
from workers.system.durable_files import create_staging_file, install_durably, sync_new_entry

OUTSIDE_DIRECTORY: Final = "NOT restored, because it is outside the configuration's directory; use --all-files"
_PARENT_ACCESS: Final = Access(mode=0o755)
Report = Callable[[str], object]


def make_directory(path: Path, access: Access) -> None:
    """Create a directory unless it exists. Missing parents get the usual mode."""
    if not path.exists():
        make_directory(path.parent, _PARENT_ACCESS)
        path.mkdir(0o700)
        access.apply(path)
        sync_new_entry(path)


class ConfigRestore:
    """Creates the configuration's files and directories that are missing."""

    def __init__(self, manifest: Manifest, config_path: Path, restores_all_files: bool, report: Report) -> None:
        self._config_path, self._directory = config_path, config_path.parent
        self._restores_all_files, self._report = restores_all_files, report
        self._access_by_directory = {self._resolve(name): access for name, access in manifest.directories.items()}
        # for an archive that has no directories: as the Debian package sets them up
        self._default_access = Access(mode=0o750, group=manifest.runtime_dir_access.group)

    def run(self, members: Iterable[tuple[Member, Path]]) -> None:
        """Restore the members that are configuration files, each from its unpacked content."""
        directory, access = self._directory, self._access_by_directory.get(self._directory, self._default_access)
        make_directory(directory, access)
        if not any(directory.iterdir()) and os.geteuid() in (0, directory.stat().st_uid):
            access.apply(directory)  # systemd or the operator may have created it
        elif directory.stat().st_mode & ~access.mode & stat.S_IXOTH:
            self._report(f"  {directory}: OPEN to all users; give it the group {access.group} and mode {access.mode:o}")
        for member, content in members:
            if member.kind in ("config", "file"):
                target = self._config_path if member.kind == "config" else self._resolve(member.name)
                self._report(f"  {target}: {self._restore_file(member, content, target)}")

    def _resolve(self, name: str) -> Path:
        return Path(os.path.normpath(self._directory / name))

    def _restore_file(self, member: Member, content: Path, target: Path) -> str:
        """Create a file if it is missing, and return what was done."""
        if target.exists():
            is_unchanged = hash_file(target) == member.sha256
            return "unchanged" if is_unchanged else "KEPT, but differs; to restore it, move it away first"
        if not (self._restores_all_files or target.is_relative_to(self._directory)):
            return OUTSIDE_DIRECTORY
        for parent in reversed(target.parents):
            make_directory(parent, self._access_by_directory.get(parent, self._default_access))
        for suffix in SQLITE_SUFFIXES if is_sqlite_database(content) else ():
            if (stale := Path(f"{target}{suffix}")).exists():  # it would corrupt the restored database
                stale.rename(stale.with_name(f"replaced-{stale.name}"))
        shutil.copyfile(content, staged := create_staging_file(target))
        member.access.apply(staged)
        install_durably(staged, target)
        return "restored"

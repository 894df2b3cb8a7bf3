"""`sipherd backup`: writes the archive of a node, which may be running.

Tables are read first, then databases, then CDR files. That is the way that a call takes, so a call that ends meanwhile
is in the archive at least once, and no database's position lies beyond the CDR files.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from proxy.errors import SipherdError
from workers.backup.archive import Access, Manifest, Member, MemberKind, hash_file, sync_to_disk, write_archive
from workers.backup.config_files import find_config_files
from workers.backup.databases import copy_sqlite_database, describe_other_databases, list_sqlite_files
from workers.backup.libraries import find_library_directory, pack_libraries
from workers.backup.table_dump import TABLE_CLASS_BY_ID, dump_table, list_table_files
from workers.runtime.cdr_journal import CDR_JOURNAL_FILE
from workers.settings.sections import Config
from workers.system.rotated_files import list_recent_rotated_files
from workers.system.version import VERSION
from workers.tables.runtime_dir import NODE_SECRET_FILE


class _Snapshot:
    """Copies of a node's files in a private directory, and their manifest."""

    def __init__(self, config: Config, directory: Path) -> None:
        self._config, self._directory = config, directory
        self.manifest = Manifest(
            version=VERSION,
            node_id=config.node.id,
            created_at=time.time(),
            runtime_dir_access=Access.of(config.node.runtime_dir),
        )
        self.copies: dict[str, Path] = {}  # by name in the archive
        self.sources: list[Path] = []

    def take(self, extra_files: Iterable[Path]) -> None:
        """Copy everything that belongs in the archive."""
        config, runtime_dir = self._config, self._config.node.runtime_dir
        databases = list_sqlite_files(config)
        self._add("config", config.path.name, config.path)
        for name, path in find_config_files(config, extra_files).items():
            if path not in databases:
                self._add("file", name, path)
        if (libraries := find_library_directory(config)).is_dir():
            self._add("libraries", libraries.name, libraries, pack_libraries)
        present = {path.name for path in runtime_dir.iterdir()}
        for name in sorted(present & {NODE_SECRET_FILE, CDR_JOURNAL_FILE}):
            self._add("runtime", name, runtime_dir / name)
        for name, table_id in list_table_files(config).items():
            if name in present:
                self._add("table", name, runtime_dir / name, partial(dump_table, TABLE_CLASS_BY_ID[table_id]))
        for number, path in enumerate(databases):
            self._add("database", str(number), path, copy_sqlite_database)
        if cdr_file := config.dialog.cdr_file:
            self._add_cdr_files(cdr_file)

    def _add_cdr_files(self, cdr_file: Path) -> None:
        inodes = {path: path.stat().st_ino for path in list_recent_rotated_files(cdr_file) if path.is_file()}
        for path, inode in inodes.items():
            self._add("cdr", path.name.removeprefix(cdr_file.name), path)
            if path.stat().st_ino != inode:
                raise SipherdError("the CDR files were rotated during the backup: try again")

    def _add(
        self, kind: MemberKind, name: str, source: Path, copy: Callable[[Path, Path], object] = shutil.copyfile
    ) -> None:
        number = len(self.copies)
        target = self.copies[f"{kind}/{number}-{source.name}"] = self._directory / str(number)
        copy(source, target)
        self.sources.append(source)
        self.manifest.members.append(
            Member(
                kind=kind,
                name=name,
                access=Access.of(source),
                modified_at=source.stat().st_mtime,
                sha256=hash_file(target),
            )
        )


def create_backup(config: Config, archive: Path, extra_files: Iterable[Path] = ()) -> list[str]:
    """Write a backup and return the lines of a report. An earlier archive is replaced only by a complete one."""
    if not archive.parent.is_dir():
        raise SipherdError(f"the directory {archive.parent} does not exist")
    if archive.exists() and not archive.is_file():
        raise SipherdError(f"{archive} is not a regular file: name the archive, such as sipherd.tar.gz")
    if not config.node.runtime_dir.exists():
        raise SipherdError(f"{config.node.runtime_dir} does not exist, so this node has never run")
    with TemporaryDirectory(prefix=".sipherd-backup-", dir=archive.parent) as directory:
        snapshot, unfinished = _Snapshot(config, Path(directory)), Path(directory, "archive")
        snapshot.take(extra_files)
        if archive.exists() and any(map(archive.samefile, snapshot.sources)):
            raise SipherdError(f"{archive} is one of the node's own files: choose another name for the archive")
        write_archive(unfinished, snapshot.manifest, snapshot.copies)
        unfinished.rename(archive)
    sync_to_disk(archive.parent)
    files = [f"  {source}" for source in snapshot.sources]
    return [
        f"{archive} holds these files. Keep it private, because of passwords and keys.",
        *files,
        *describe_other_databases(config),
    ]

"""`sipherd backup`: writes the archive of a node, which may be running.

Tables are read first, then databases, then CDR files. That is the way that a call takes, so a call that ends meanwhile
is in the archive at least once, and no database's position lies beyond the CDR files.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from proxy.errors import SipherdError
from sipherd.backup.archive import Access, Manifest, Member, MemberKind, hash_file, write_archive
from sipherd.backup.config_files import find_config_files, list_variables, read_raw_settings
from sipherd.backup.databases import (
    copy_sqlite_database,
    describe_other_databases,
    is_sqlite_database,
    list_sqlite_files,
)
from sipherd.backup.directory_scan import CDR_COPIES_NOTE, RUNTIME_DIR_NOTE, STAGING_PREFIX, DirectoryScan
from sipherd.backup.libraries import find_library_directory, pack_libraries
from sipherd.backup.service_files import find_service_files
from sipherd.backup.table_dump import TABLE_CLASS_BY_ID, dump_table, list_table_files
from sipherd.cluster_admin.usable_config import load_usable_config
from workers.runtime.cdr_journal import CDR_JOURNAL_FILE
from workers.settings.secret_values import NeededSecrets
from workers.settings.sections import Config
from workers.system.durable_files import install_durably
from workers.system.rotated_files import RECENT_ROTATED_FILES, list_recent_rotated_files
from workers.system.systemd_units import SystemdUnits
from workers.system.version import VERSION
from workers.tables.runtime_dir import NODE_SECRET_FILE

CDR_BACKUP_DAYS: Final = 100  # a quarter, and the time to bill it


class _Snapshot:
    """Copies of a node's files in a private directory, and their manifest.

    `config_content` is saved instead of the configuration file, if an unfinished edit has made that invalid.
    """

    def __init__(self, config: Config, config_content: bytes | None, directory: Path) -> None:
        self._config, self._directory = config, directory
        self._config_content = config_content
        self._settings = read_raw_settings(config, config_content)
        self.manifest = Manifest(
            version=VERSION,
            node_id=config.node.id,
            created_at=time.time(),
            runtime_dir_access=Access.of(config.node.runtime_dir),
        )
        self.copies: dict[str, Path] = {}  # by name in the archive
        self.sources: list[Path] = []
        self._scan = DirectoryScan(config)
        self._old_cdr_files: list[Path] = []

    def take(self, extra_files: Iterable[Path]) -> None:
        """Copy everything that belongs in the archive."""
        config, runtime_dir = self._config, self._config.node.runtime_dir
        databases = list_sqlite_files(config)
        if (content := self._config_content) is None:
            self._add("config", config.path.name, config.path)
        else:
            self._add("config", config.path.name, config.path, lambda _, target: target.write_bytes(content))
        for name, path in find_config_files(config, self._settings, extra_files, self._scan).items():
            if path not in databases:
                self._add("file", name, path, copy_sqlite_database if is_sqlite_database(path) else shutil.copyfile)
        if (libraries := find_library_directory(config)).is_dir():
            self._add("libraries", libraries.name, libraries, pack_libraries)
        present = {path.name for path in runtime_dir.iterdir()}
        for name in sorted(present & {NODE_SECRET_FILE, CDR_JOURNAL_FILE}):
            self._add("runtime", name, runtime_dir / name)
        for name, table_id in list_table_files(config).items():
            if name in present:
                self._add("table", name, runtime_dir / name, partial(dump_table, TABLE_CLASS_BY_ID[table_id]))
        for number, path in enumerate(databases):
            if "urls" in config.storage.model_fields_set or path.exists():  # the default database may be unused
                self._add("database", str(number), path, copy_sqlite_database)
        if cdr_file := config.dialog.cdr_file:
            self._add_cdr_files(cdr_file)

    def describe_omissions(self) -> list[str]:
        """Return a line for everything that a restore cannot bring back."""
        left_out, saved = {self._config.node.runtime_dir: RUNTIME_DIR_NOTE} | self._scan.left_out, set(self.sources)
        if (copies := self._config.dialog.cdr_copy_directory) is not None and copies.exists():
            left_out[copies] = CDR_COPIES_NOTE
        if old := self._old_cdr_files:
            left_out[old[-1]] = f"it and {len(old) - 1} earlier files have CDRs older than {CDR_BACKUP_DAYS} days"
        return [
            *(
                f"  {os.fsencode(path).decode(errors='replace')}: {reason}"
                for path, reason in left_out.items()
                if path not in saved
            ),
            *(f"  the environment variable {name}" for name in list_variables(self._settings)),
        ]

    def _add_cdr_files(self, cdr_file: Path) -> None:
        files = [path for path in list_recent_rotated_files(cdr_file, sys.maxsize) if path.is_file()]
        # The last files count even if they are old, because the server continues from them.
        since = self.manifest.created_at - CDR_BACKUP_DAYS * 86_400
        self._old_cdr_files = [path for path in files[: -RECENT_ROTATED_FILES - 1] if path.stat().st_mtime < since]
        inodes = {path: path.stat().st_ino for path in files[len(self._old_cdr_files) :]}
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
        for parent in Path(name).parents if kind in ("config", "file") else ():
            self.manifest.directories[str(parent)] = Access.of(
                Path(os.path.normpath(self._config.path.parent / parent))
            )
        self.manifest.members.append(
            Member(
                kind=kind,
                name=name,
                access=Access.of(source),
                modified_at=source.stat().st_mtime,
                sha256=hash_file(target),
            )
        )


def create_backup(config_path: Path, archive: Path, extra_files: Iterable[Path] = ()) -> list[str]:
    """Write a backup and return the lines of a report. An earlier archive is replaced only by a complete one."""
    config, stored_content = load_usable_config(Path(os.path.abspath(config_path)), NeededSecrets.NONE)
    if not archive.parent.is_dir():
        raise SipherdError(f"the directory {archive.parent} does not exist")
    if archive.exists() and not archive.is_file():
        raise SipherdError(f"{archive} is not a regular file: name the archive, such as sipherd.tar.gz")
    if not config.node.runtime_dir.exists():
        raise SipherdError(f"{config.node.runtime_dir} does not exist, so this node has never run")
    with TemporaryDirectory(prefix=STAGING_PREFIX, dir=archive.parent) as directory:
        snapshot, unfinished = _Snapshot(config, stored_content, Path(directory)), Path(directory, "archive")
        snapshot.take([*extra_files, *find_service_files(config, SystemdUnits())])
        if archive.exists() and archive.stat().st_size and any(map(archive.samefile, snapshot.sources)):
            raise SipherdError(f"{archive} is one of the node's own files: choose another name for the archive")
        write_archive(unfinished, snapshot.manifest, snapshot.copies)
        install_durably(unfinished, archive)
    files = [f"  {source}" for source in snapshot.sources]
    return [
        f"{archive} holds these files. Keep it private, because of passwords and keys.",
        *files,
        "Left out; --include adds a file:",
        *snapshot.describe_omissions(),
        *describe_other_databases(config),
    ]

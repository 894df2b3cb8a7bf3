"""`sipherd restore`: installs a backup on a node that is not running.

The archive is verified first. Then the new state is prepared next to the old, and only then are files renamed. The old
state is kept under another name. Existing configuration and CDR files are never replaced.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from proxy.dialog.encoding.header import format_cdr_dialog_id
from proxy.errors import SipherdError
from proxy.shm import table_ids
from proxy.storage import schema
from proxy.storage.provisioned import list_replicated_tables
from sipherd.backup.archive import Access, Manifest, Member, unpack_archive
from sipherd.backup.config_files import list_variables, read_raw_settings
from sipherd.backup.config_restore import OUTSIDE_DIRECTORY, ConfigRestore, Report, make_directory
from sipherd.backup.databases import SQLITE_SUFFIXES, describe_other_databases, empty_tables, list_sqlite_files
from sipherd.backup.libraries import find_library_directory, restore_libraries
from sipherd.backup.service_files import complete_service_files
from sipherd.backup.table_dump import TABLE_CLASS_BY_ID, list_table_files, load_table, read_dump
from workers.cdrs.reader import CdrReader
from workers.runtime.cdr_journal import CDR_JOURNAL_FILE
from workers.runtime.rate_tables import RATE_FILE_PATTERN
from workers.settings.file import load_config
from workers.settings.replicated_data import REPLICATED_DATA_KINDS
from workers.settings.secret_values import NeededSecrets
from workers.settings.sections import Config
from workers.storage.user_scanner import FINGERPRINT_FILE
from workers.system.durable_files import create_staging_file, install_durably, sync_to_disk
from workers.system.rotated_files import MAX_ROTATED_FILES, list_recent_rotated_files
from workers.system.systemd_units import SystemdUnits
from workers.tables.runtime_dir import LOCK_FILE, lock_runtime_dir
from workers.tables.users import (
    DB_QUERY_CACHE_FILE,
    DIALPLAN_LIST_FILE,
    DOMAIN_AND_ADDRESS_LISTS_FILE,
    RELEASED_TRUNKS_FILE,
    USER_DIRECTORY_FILE,
)

_DATABASE_CACHES: Final = (
    DB_QUERY_CACHE_FILE,
    DOMAIN_AND_ADDRESS_LISTS_FILE,
    DIALPLAN_LIST_FILE,
    USER_DIRECTORY_FILE,
    RELEASED_TRUNKS_FILE,
    FINGERPRINT_FILE,
    "gateways-*.book",
    RATE_FILE_PATTERN,
)
_MIRROR_BY_TABLE_ID: Final = {
    table_ids.LOCATION_TABLE_ID: schema.location_table,
    table_ids.DIALOGS_TABLE_ID: schema.dialog_table,
}


def verify_backup(archive: Path) -> str:
    """Return a description of an archive; raise SipherdError if it is damaged."""
    with TemporaryDirectory(prefix="sipherd-restore-") as directory:
        return _describe(archive, unpack_archive(archive, Path(directory))[0])


def restore_backup(
    archive: Path, config_path: Path, report: Report, is_first_node: bool = False, restores_all_files: bool = False
) -> None:
    """Restore a node from an archive.

    Args:
        config_path: The node's configuration file. It is taken from the archive if it does not exist.
        report: Gets each line for the operator.
        is_first_node: Also restore what a cluster replicates, because no peer has it.
        restores_all_files: Also create missing files outside the configuration's directory.
    """
    config_path = Path(os.path.abspath(config_path))
    with TemporaryDirectory(prefix="sipherd-restore-") as directory:
        manifest, files = unpack_archive(archive, Path(directory))
        members = list(zip(manifest.members, files, strict=True))
        report(_describe(archive, manifest))
        ConfigRestore(manifest, config_path, restores_all_files, report).run(members)
        config = load_config(config_path, NeededSecrets.NONE)
        libraries = find_library_directory(config)
        for member, content in members:
            if member.kind == "libraries":
                is_allowed = restores_all_files or libraries.is_relative_to(config_path.parent) or libraries.exists()
                result = restore_libraries(content, libraries, member.access) if is_allowed else OUTSIDE_DIRECTORY
                report(f"  {libraries}: {result}")
        make_directory(config.node.runtime_dir, manifest.runtime_dir_access)
        lock = lock_runtime_dir(config.node.runtime_dir)
        try:
            _StateRestore(config, members, is_first_node, report).run()
        finally:
            os.close(lock)
    for note in (*complete_service_files(config, SystemdUnits()), *describe_other_databases(config)):
        report(note)
    if variables := list_variables(read_raw_settings(config)):
        report(f"The server needs these environment variables, which the archive lacks: {', '.join(variables)}.")


def _describe(archive: Path, manifest: Manifest) -> str:
    date = time.strftime("%F %T UTC", time.gmtime(manifest.created_at))
    return f"{archive} is an intact backup of node {manifest.node_id} from {date}, with {len(manifest.members)} files."


def _find_ended_calls(dialog_dump: Path, cdr_files: Iterable[Path]) -> set[str]:
    """Return the IDs of the dumped dialogs that have a CDR, and would get a second one if they were restored."""
    dialog_ids = {format_cdr_dialog_id(record.payload) for record in read_dump(dialog_dump)[1].records}
    ended: set[str] = set()
    for path in cdr_files if dialog_ids else ():
        with path.open("rb") as file:
            ended |= dialog_ids.intersection(str(cdr["did"]) for cdr in CdrReader(file, None, lambda _: None))
    return ended


class _StateRestore:
    """Restores the tables, databases and CDR files, while `runtime_dir` is locked.

    In a cluster, replicated data is left to the peers. They may have forgotten what was deleted since the backup, and
    would take it for new.
    """

    def __init__(self, config: Config, members: list[tuple[Member, Path]], is_first_node: bool, report: Report) -> None:
        self._config, self._members, self._report = config, members, report
        self._runtime_dir = config.node.runtime_dir
        self._has_peers = config.cluster.is_clustering_enabled and not is_first_node
        self._tables_of_peers = {
            kind.table_id
            for kind in REPLICATED_DATA_KINDS
            if self._has_peers and config.is_data_kind_replicated(kind.name)
        }
        cdr_files = (
            list_recent_rotated_files(config.dialog.cdr_file, MAX_ROTATED_FILES) if config.dialog.cdr_file else []
        )
        self._own_cdr_files = [path for path in cdr_files if path.is_file() and path.stat().st_size]
        self._staged: dict[Path, Path] = {}  # by target

    def run(self) -> None:
        """Prepare all files, and then install them."""
        self._give_to_server(self._runtime_dir / LOCK_FILE)
        try:
            for member, content in self._members:
                if (target := self._choose_target(member)) is not None:
                    self._prepare(member, content, target)
            self._install()
        finally:
            for staged in self._staged.values():
                staged.unlink(missing_ok=True)
        if self._own_cdr_files:
            self._report("The node has CDR files, so those in the archive were not restored; `tar -x` extracts them.")
        if self._has_peers:
            self._report(
                "Replicated data will come from the peers. If no node has it any more, restore again with --first-node."
            )

    def _choose_target(self, member: Member) -> Path | None:
        """Return where a member belongs, or None if it is not restored here."""
        config, path = self._config, self._runtime_dir / member.name
        if member.kind == "table":
            table_id = list_table_files(config).get(member.name)
            return None if table_id is None or table_id in self._tables_of_peers else path
        if member.kind == "runtime":
            return None if member.name == CDR_JOURNAL_FILE and path.exists() else path
        if member.kind == "cdr" and config.dialog.cdr_file and not self._own_cdr_files:
            return Path(f"{config.dialog.cdr_file}{member.name}")
        if member.kind == "database":
            databases = {str(number): file for number, file in enumerate(list_sqlite_files(config))}
            if member.name not in databases:
                raise SipherdError(
                    f"the archive has more SQLite databases than [storage] urls in {config.path}; "
                    "if a URL is in an environment variable, set it"
                )
            return databases[member.name]
        return None

    def _prepare(self, member: Member, content: Path, target: Path) -> None:
        make_directory(target.parent, Access.of(self._runtime_dir))
        staged = self._staged[target] = create_staging_file(target)
        if member.kind == "table":
            self._prepare_table(member, content, staged)
        else:
            shutil.copyfile(content, staged)
        if member.kind == "database" and self._has_peers:
            mirrors = [
                table.name for table_id, table in _MIRROR_BY_TABLE_ID.items() if table_id in self._tables_of_peers
            ]
            empty_tables(
                staged,
                [
                    *mirrors,
                    *list_replicated_tables(self._config.cluster.provisioned),
                    schema.provisioned_row_versions_table.name,
                ],
            )
        staged.chmod(member.access.mode & 0o777)
        self._give_to_server(staged)
        os.utime(staged, (member.modified_at, member.modified_at))  # rotated files are ordered by it
        sync_to_disk(staged)

    def _prepare_table(self, member: Member, dump: Path, staged: Path) -> None:
        table_id = list_table_files(self._config)[member.name]
        ended: set[str] = set()
        if table_id == table_ids.DIALOGS_TABLE_ID:
            archived = [content for other, content in self._members if other.kind == "cdr"]
            newer = [path for path in self._own_cdr_files if path.stat().st_mtime >= member.modified_at]
            ended = _find_ended_calls(dump, [*archived[-2:], *newer])
        load_table(
            TABLE_CLASS_BY_ID[table_id],
            dump,
            staged,
            lambda record: not ended or format_cdr_dialog_id(record.payload) not in ended,
        )

    def _give_to_server(self, path: Path) -> None:
        owner = self._runtime_dir.stat()
        with suppress(PermissionError):
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)

    def _install(self) -> None:
        for cache in [path for pattern in _DATABASE_CACHES for path in self._runtime_dir.glob(pattern)]:
            cache.unlink()
        sync_to_disk(self._runtime_dir)
        mark = f"{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"
        for target, staged in self._staged.items():
            kept = target.with_name(f"replaced-{mark}-{target.name}")
            for suffix in ("", *SQLITE_SUFFIXES):  # an old write-ahead log would corrupt the restored database
                with suppress(FileNotFoundError):
                    os.rename(f"{target}{suffix}", f"{kept}{suffix}")
            install_durably(staged, target)
            self._report(f"  {target}: restored" + (f"; the previous file is {kept.name}" if kept.exists() else ""))

"""The policy's `site-packages` in a backup. It is restored as a whole, because two versions must not be mixed."""

from __future__ import annotations

import shutil
from pathlib import Path
from zipfile import ZipFile

from sipherd.backup.archive import Access
from workers.policy.local_modules import LIBRARY_DIRECTORY_NAME
from workers.settings.sections import Config
from workers.system.durable_files import STAGING_SUFFIX, install_durably, sync_to_disk


def find_library_directory(config: Config) -> Path:
    """Return the directory of the policy's libraries, which need not exist."""
    return config.routing.script.with_name(LIBRARY_DIRECTORY_NAME)


def pack_libraries(directory: Path, target: Path) -> None:
    """Write a directory's files to an uncompressed ZIP file."""
    with ZipFile(target, "w", strict_timestamps=False) as bundle:
        for path in sorted(directory.rglob("*")):
            if path.exists() and "__pycache__" not in path.parts:
                bundle.write(path, path.relative_to(directory))


def restore_libraries(source: Path, directory: Path, access: Access) -> str:
    """Unpack the file of `pack_libraries` unless `directory` exists, and return what was done."""
    if directory.exists():
        return "KEPT; to restore it, move it away first"
    staged = directory.with_name(f".{directory.name}{STAGING_SUFFIX}")
    shutil.rmtree(staged, ignore_errors=True)
    staged.mkdir(parents=True)
    with ZipFile(source) as bundle:
        for entry in bundle.infolist():
            access.model_copy(update={"mode": entry.external_attr >> 16}).apply(Path(bundle.extract(entry, staged)))
    access.apply(staged)
    for path in staged.rglob("*"):
        sync_to_disk(path)
    install_durably(staged, directory)
    return "restored; install the libraries again if the Python version or the CPU type has changed"

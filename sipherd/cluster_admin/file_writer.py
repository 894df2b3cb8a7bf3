"""Writes shared files as they were on another node. A power failure leaves either the former file or the new one."""

from __future__ import annotations

import grp
import os
import pwd
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from sipherd.cluster_admin.versions import FileEntry
from workers.system.durable_files import create_staging_file, install_durably, sync_new_entry, sync_to_disk


def write_entry(path: Path, entry: FileEntry, content: bytes, foreign_link: str = "") -> None:
    """Create or replace a file, a link or a directory. A link at `path` is replaced, and its target never written.

    `foreign_link` is the target that the file has on the other node. The file becomes such a link if that leads to the
    same content on this node too.
    """
    if entry.kind == "directory":
        if not path.is_dir():
            path.unlink(missing_ok=True)
            path.mkdir(0o700)
        set_permissions(path, entry)
        sync_new_entry(path)
        return
    if path.is_dir() and not path.is_symlink():
        path.rmdir()
    with staging_file(path) as staged:
        if entry.kind == "link" or (foreign_link and _has_content(path.parent / foreign_link, content)):
            staged.unlink()
            staged.symlink_to(entry.target or foreign_link)
            staged.replace(path)
            sync_to_disk(path.parent)
        else:
            staged.write_bytes(content)
            set_permissions(staged, entry)
            install_durably(staged, path)


@contextmanager
def staging_file(path: Path) -> Iterator[Path]:
    """Yield a private file from which to install `path`, and leave none behind. An OSError always names a file."""
    staged = create_staging_file(path)
    try:
        yield staged
    except OSError as error:
        error.filename = error.filename or str(path)
        raise
    finally:
        staged.unlink(missing_ok=True)


def remove_entry(path: Path) -> None:
    """Remove a file or a link, or a directory that is empty."""
    if path.is_dir() and not path.is_symlink():
        with suppress(OSError):
            path.rmdir()
    else:
        path.unlink(missing_ok=True)
    sync_to_disk(path.parent)


def create_parents(path: Path, server_group: int) -> None:
    """Create a file's missing directories, for the server alone, because the originals may have protected the file."""
    for directory in reversed(path.parents):
        if not directory.exists():
            directory.mkdir(0o700)
            os.chown(directory, -1, server_group)
            directory.chmod(0o750)
            sync_new_entry(directory)


def set_permissions(path: Path, entry: FileEntry) -> None:
    """Set the mode, and the owner and the group as far as this host knows them and allows it."""
    with suppress(KeyError, PermissionError):
        os.chown(path, int(entry.owner) if entry.owner.isdecimal() else pwd.getpwnam(entry.owner).pw_uid, -1)
    with suppress(KeyError, PermissionError):
        os.chown(path, -1, int(entry.group) if entry.group.isdecimal() else grp.getgrnam(entry.group).gr_gid)
    path.chmod(entry.mode)


def _has_content(path: Path, content: bytes) -> bool:
    with suppress(OSError):
        return path.is_file() and path.read_bytes() == content
    return False

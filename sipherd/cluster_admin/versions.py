"""The versions of the files that all nodes share, and where a node stores them.

A version lists its files by name, each with the SHA-256 digest of its content. A name is relative to the
configuration's directory if the file is in there, and otherwise absolute.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import Final, Literal

from pydantic import BaseModel, ConfigDict

from workers.tables.runtime_dir import find_durable_path

MAX_VERSIONS: Final = 50


class FileEntry(BaseModel):
    """A regular file, a directory, or a symbolic link to another shared file.

    A link that leads out of the shared directories, such as certbot's, counts as the regular file that it leads to,
    because another node may lack its target.
    """

    model_config = ConfigDict(frozen=True)

    kind: Literal["file", "directory", "link"] = "file"
    digest: str = ""
    target: str = ""  # of the kind "link"
    mode: int = 0
    owner: str = ""
    group: str = ""


FileSet = dict[str, FileEntry]
Contents = dict[str, bytes]  # by digest


class Version(BaseModel):
    """The shared files as one `sipherd cluster apply` has installed them."""

    id: str
    number: int
    time: float
    node: int  # where the command ran
    operator: str
    files: FileSet
    previous: str = ""  # the ID of the version that `--undo` returns to; empty if there is none, or more than one
    restores: int = 0  # the number of the version that this one has returned to
    merged_files: list[str] = []  # those with another node's change, which `--merge` has added


def find_last_number(log: list[Version]) -> int:
    """Return the highest version number in a log; 0 if it is empty."""
    return max((version.number for version in log), default=0)


def create_version(log: list[Version], files: FileSet, node: int, operator: str, now: float) -> Version:
    """Return a version that follows the last one of `log`."""
    return Version(
        id=secrets.token_hex(8),
        number=find_last_number(log) + 1,
        time=now,
        node=node,
        operator=operator,
        files=files,
        previous=log[-1].id if log else "",
    )


def join_branches(ours: list[Version], theirs: list[Version]) -> list[Version]:
    """Return a log followed by the versions that another node has installed meanwhile.

    A number that both have used is given up, so that `--to-version` cannot select the wrong version.
    """
    first_theirs = theirs[0].number
    log = [version for version in ours if version.number < first_theirs]
    last_number = find_last_number([*ours, *theirs])
    for branch in (ours[len(log) :], theirs):
        numbers = {version.number: last_number + offset for offset, version in enumerate(branch, 1)}
        last_number += len(branch)
        for version in branch:
            restores = numbers.get(version.restores, version.restores)
            log.append(version.model_copy(update={"number": numbers[version.number], "restores": restores}))
    return log


def compute_digest(content: bytes) -> str:
    """Return the name under which a content is stored."""
    return hashlib.sha256(content).hexdigest()


def list_digests(file_sets: Iterable[FileSet]) -> set[str]:
    """Return the digests of all regular files."""
    return {entry.digest for files in file_sets for entry in files.values() if entry.digest}


def list_changed(old: FileSet, new: FileSet) -> list[str]:
    """Return the sorted names of the files that are new, changed or removed."""
    return sorted(name for name in old.keys() | new.keys() if old.get(name) != new.get(name))


def find_version_directory(runtime_dir: Path) -> Path:
    """Return the directory of a node's versions.

    It is outside the configuration's directory, which may be a Git repository, and outside `runtime_dir`, where the
    server's user could plant code for `--undo`.
    """
    return find_durable_path(runtime_dir, runtime_dir.with_name(f"{runtime_dir.name}-versions"))

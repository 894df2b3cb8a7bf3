"""The format of a backup: a gzipped tar file that ends with a manifest of its members and their checksums."""

from __future__ import annotations

import grp
import gzip
import hashlib
import io
import pwd
import shutil
import tarfile
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

from pydantic import BaseModel, ValidationError

from proxy.errors import SipherdError

FORMAT_VERSION: Final = 1
_MANIFEST_NAME: Final = "manifest.json"
_COMPRESSION_LEVEL: Final = 3  # the server needs the CPU too

MemberKind = Literal["config", "file", "libraries", "runtime", "table", "database", "cdr"]


class Access(BaseModel):
    """The permissions of a file. Owners are names, because their numbers differ between machines."""

    mode: int
    user: str = ""
    group: str = ""

    @classmethod
    def of(cls, path: Path) -> Access:
        """Return the permissions that a file has."""
        status = path.stat()
        access = cls(mode=status.st_mode & 0o777)
        with suppress(KeyError):
            access.user = pwd.getpwuid(status.st_uid).pw_name
        with suppress(KeyError):
            access.group = grp.getgrgid(status.st_gid).gr_name
        return access

    def apply(self, path: Path) -> None:
        """Give a file these permissions, and the owner if that is possible here."""
        path.chmod(self.mode & 0o777)
        with suppress(LookupError, PermissionError):
            shutil.chown(path, group=self.group)
        with suppress(LookupError, PermissionError):
            shutil.chown(path, self.user)


class Member(BaseModel):
    """One file of a backup."""

    kind: MemberKind
    # A file's path as the configuration gives it, a name in `runtime_dir`, a database's position among the SQLite
    # URLs, or the suffix of a rotated CDR file.
    name: str
    access: Access
    modified_at: float
    sha256: str


class Manifest(BaseModel):
    """The description of a backup."""

    format: int = FORMAT_VERSION
    version: str
    node_id: int
    created_at: float
    runtime_dir_access: Access
    members: list[Member] = []  # in the order of the tar file
    directories: dict[str, Access] = {}  # of the configuration and its files, named like those; absent in version 1.0.0


def is_backup(path: Path) -> bool:
    """Return True if a file starts like an archive of `sipherd backup`."""
    with suppress(OSError, EOFError, zlib.error, tarfile.TarError), tarfile.open(path, "r:gz") as archive:
        return (first := archive.next()) is not None and first.name.startswith("config/0-")
    return False


def hash_file(path: Path) -> str:
    """Return the SHA-256 of a file in hex."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def write_archive(path: Path, manifest: Manifest, files: dict[str, Path]) -> None:
    """Write an archive that only its owner can read. `files` has the members' contents, by their names in it."""
    path.touch(0o600)
    with tarfile.open(path, "w:gz", compresslevel=_COMPRESSION_LEVEL) as archive:
        for name, file in files.items():
            file.chmod(0o600)
            archive.add(file, name)
        text, entry = manifest.model_dump_json(indent=1).encode(), tarfile.TarInfo(_MANIFEST_NAME)
        entry.size, entry.mtime = len(text), int(manifest.created_at)
        archive.addfile(entry, io.BytesIO(text))


def unpack_archive(path: Path, directory: Path) -> tuple[Manifest, list[Path]]:
    """Unpack and verify an archive. Return its manifest, and a file in `directory` for each member.

    Raise SipherdError if anything is damaged. The names in the tar file are not used as paths.
    """
    try:
        *files, manifest_file = _unpack_files(path, directory)
        manifest = Manifest.model_validate_json(manifest_file.read_bytes())
    except (EOFError, gzip.BadGzipFile, zlib.error, tarfile.TarError) as error:
        raise SipherdError(f"{path} is damaged, or is not a sipherd backup: {error}") from None
    except (ValidationError, ValueError):
        raise SipherdError(f"{path} is not a backup that this version can read: it has no valid manifest") from None
    if manifest.format > FORMAT_VERSION:
        raise SipherdError(f"{path} needs sipherd {manifest.version} or later")
    if [member.sha256 for member in manifest.members] != list(map(hash_file, files)):
        raise SipherdError(f"{path} is damaged: its contents do not match its manifest")
    for member in manifest.members:
        if member.kind != "file" and "/" in member.name:
            raise SipherdError(f"{path} is damaged: {member.name!a} is not a file name")
    return manifest, files


def _unpack_files(path: Path, directory: Path) -> list[Path]:
    files: list[Path] = []
    with gzip.open(path) as stream, tarfile.open(fileobj=stream, mode="r|") as archive:
        for entry in archive:
            if entry.isfile() and (content := archive.extractfile(entry)):
                files.append(directory / str(len(files)))
                with files[-1].open("wb") as file:
                    shutil.copyfileobj(content, file)
        while stream.read(io.DEFAULT_BUFFER_SIZE):  # gzip verifies its checksum at the end
            pass
    return files

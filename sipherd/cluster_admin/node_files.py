"""One node's shared files, with the versions that it has installed and the lock on both.

The version directory holds `state.json`, the contents of all versions in `objects`, and in `replaced` a copy of each
overwritten file that belonged to no version.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from pydantic import BaseModel, ValidationError

from proxy.errors import SipherdError
from sipherd.cluster_admin.file_sets import Snapshot, take_snapshot
from sipherd.cluster_admin.file_writer import create_parents, remove_entry, staging_file, write_entry
from sipherd.cluster_admin.versions import (
    MAX_VERSIONS,
    Contents,
    FileEntry,
    FileSet,
    Version,
    create_version,
    find_version_directory,
    list_changed,
    list_digests,
)
from sipherd.cluster_setup.host_files import find_server_owner
from workers.system.durable_files import install_durably, sync_new_entry, sync_to_disk

_MAX_REPLACED_SETS: Final = 100


class InstallRejected(SipherdError):
    """An installation has failed before it has changed a shared file or the list of versions."""


class Change(BaseModel):
    """A step from one set of files to another."""

    before: FileSet
    after: FileSet
    log: list[Version]  # the node's versions afterwards
    foreign_links: dict[str, str] = {}  # see `write_entry`
    is_unfinished: bool = False  # see `NodeState`


class NodeState(BaseModel):
    """The content of `state.json`."""

    log: list[Version] = []  # the last one is installed
    is_unfinished: bool = False  # the command that installed it has not reached its end
    reloaded_at: float = 0  # when the last successful reload by `apply` began
    # For each file whose owner or group this host lacks: the wanted entry, and the one that it got instead.
    substitutes: dict[str, tuple[FileEntry, FileEntry]] = {}
    journal: Change | None = None  # a change that is being written


class NodeFiles:
    """The files of the node on which this runs. All methods but `try_lock` and `read_state` need the lock."""

    def __init__(self, directory: Path, runtime_dir: Path) -> None:
        self.directory = directory
        self.version_directory = find_version_directory(runtime_dir)
        self.state = NodeState()
        self.notes: list[str] = []  # for the operator
        self._runtime_dir = runtime_dir
        self._objects = self.version_directory / "objects"
        self._read_contents: Contents = {}  # of the snapshots
        self._lock_fd = -1

    # -- the lock ----------------------------------------------------------------------------------

    def try_lock(self, holder: str) -> bool:
        """Take the lock and complete an interrupted change. Return False if another process has the lock."""
        if self._lock_fd >= 0:
            return True
        self.prepare_directory()
        fd = os.open(self.version_directory / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            return False
        self._lock_fd = fd
        os.ftruncate(fd, 0)
        os.write(fd, holder.encode())
        self.state = self.read_state()
        self._recover()
        return True

    def describe_lock_holder(self) -> str:
        """Return who has taken the lock last."""
        return (self.version_directory / "lock").read_text(errors="replace")

    def unlock(self) -> None:
        """Release the lock, if this object has it."""
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    @contextmanager
    def locked(self, holder: str) -> Iterator[None]:
        """Hold the lock during a block. Raise SipherdError if another process has it."""
        try:
            if not self.try_lock(holder):
                raise SipherdError(f"the files are locked by {self.describe_lock_holder()}: try again")
            yield
        finally:
            self.unlock()

    def prepare_directory(self) -> None:
        """Create the version directory. Raise PermissionError if another user could change it."""
        if not self.version_directory.exists():
            self.version_directory.parent.mkdir(parents=True, exist_ok=True)
            self.version_directory.mkdir(0o700, exist_ok=True)
            sync_new_entry(self.version_directory)
        status = self.version_directory.lstat()
        if status.st_uid != os.geteuid() or status.st_mode & 0o022:
            raise PermissionError(f"{self.version_directory} must be writable by this user alone")
        self._objects.mkdir(exist_ok=True)
        (self.version_directory / ".gitignore").write_text("*\n")  # a relative `runtime_dir` may be in a repository

    # -- reading -----------------------------------------------------------------------------------

    def read_state(self) -> NodeState:
        """Return the stored state."""
        path = self.version_directory / "state.json"
        try:
            return NodeState.model_validate_json(path.read_bytes())
        except FileNotFoundError:
            return NodeState()
        except ValidationError:
            raise SipherdError(f"{path} is damaged: remove it, which forgets this node's versions") from None

    def take_snapshot(self, names: Iterable[str]) -> Snapshot:
        """Read the named files. An owner that this host could not set counts as set."""
        snapshot = take_snapshot(self.directory, names)
        for name, (wanted, substitute) in self.state.substitutes.items():
            entry = snapshot.files.get(name)
            if entry is not None and (entry.owner, entry.group) == (substitute.owner, substitute.group):
                snapshot.files[name] = entry.model_copy(update={"owner": wanted.owner, "group": wanted.group})
        self._read_contents |= snapshot.contents
        return snapshot

    def list_stored_digests(self) -> list[str]:
        """Return the digests for which `read_contents` has a content."""
        return sorted({*os.listdir(self._objects), *self._read_contents})

    def read_contents(self, digests: Iterable[str]) -> Contents:
        """Return those of the contents that this node has."""
        return {
            digest: self._read_contents[digest]
            if digest in self._read_contents
            else (self._objects / digest).read_bytes()
            for digest in set(digests).intersection(self.list_stored_digests())
        }

    # -- writing -----------------------------------------------------------------------------------

    def save_state(self) -> None:
        """Store `state` durably."""
        _write_private_file(self.version_directory / "state.json", self.state.model_dump_json().encode())

    def sync_files(self, names: Iterable[str]) -> None:
        """Write hand-edited files to the disk. A power failure could empty them, which would look like a new edit."""
        paths = {self.directory / name for name in names}
        for path in paths | {path.parent for path in paths}:
            try:
                if path.is_file() or path.is_dir():
                    sync_to_disk(path)
            except OSError as error:
                if error.errno not in (errno.EINVAL, errno.EROFS, errno.EACCES):  # read-only, or not this user's
                    raise

    def record_version(self, names: Iterable[str], node: int, operator: str) -> None:
        """Store the present files as a version, unless they are the last one."""
        files = self.take_snapshot(names).files
        self.sync_files(files)
        log = self.state.log
        if not log or log[-1].files != files:
            log = [*log, create_version(log, files, node, operator, time.time())]
            self.install(Change(before=files, after=files, log=log), {})

    def install(self, change: Change, contents: Contents) -> None:
        """Write the files and the versions of a change. Repeating it does no harm.

        Raise InstallRejected if a file is neither as before nor as after the change, or if the change cannot be stored.
        """
        try:
            present = self._write_journal(change, contents)
        except (SipherdError, OSError) as error:
            self.state = self.read_state()
            if self.state.journal is not None:  # the next lock will complete it
                raise
            raise InstallRejected(str(error)) from error
        self._complete(present, change)

    def _write_journal(self, change: Change, contents: Contents) -> FileSet:
        """Store all that is needed to complete a change, and return the present files."""
        present = self.take_snapshot(change.before | change.after).files
        if edited := _list_edited(present, change):
            raise SipherdError(f"{', '.join(edited)} changed while this command was running")
        self._store_contents(list_digests([present, change.after, *(each.files for each in change.log)]), contents)
        self._keep_unversioned(present, change)
        self.state.journal = change
        self.save_state()
        return present

    @contextmanager
    def lend(self, present: FileSet, lent: FileSet, contents: Contents) -> Iterator[None]:
        """Have other files in place during a block. If this process is killed, the next lock brings back `present`."""
        snapshot = self.take_snapshot(present | lent)
        if edited := list_changed(snapshot.files, present):
            raise SipherdError(f"{', '.join(edited)} changed while this command was running")
        self._store_contents(list_digests([present, lent]), contents)
        way_back = Change(before=lent, after=present, log=self.state.log, foreign_links=snapshot.foreign_links)
        way_back.is_unfinished = self.state.is_unfinished
        self.state.journal = way_back
        self.save_state()
        try:
            self._write_files(present, lent, {})
            yield
        finally:
            self._recover()

    def _recover(self) -> None:
        """Complete the change in the journal. After an edit it is abandoned, because the edit lacks that change."""
        if (change := self.state.journal) is None:
            return
        present = self.take_snapshot(change.before | change.after).files
        if not _list_edited(present, change):
            self._complete(present, change)
            return
        unwritten = {name: entry for name, entry in change.after.items() if entry != present.get(name)}
        self._keep_copies(unwritten, "an interrupted command had not yet written")
        self.state.journal = None
        self.save_state()

    def _complete(self, present: FileSet, change: Change) -> None:
        self._write_files(present, change.after, change.foreign_links)
        written = take_snapshot(self.directory, change.after).files
        substitutes = {
            name: (wanted, written[name])
            for name, wanted in change.after.items()
            if name in written and (wanted.owner, wanted.group) != (written[name].owner, written[name].group)
        }
        for name in sorted(substitutes.keys() - self.state.substitutes.keys()):
            wanted, substitute = (f"{entry.owner}:{entry.group}" for entry in substitutes[name])
            self.notes.append(f"{name} belongs to {substitute}, because {wanted} is not available here")
        self.state = NodeState(
            log=change.log[-MAX_VERSIONS:],
            is_unfinished=change.is_unfinished,
            reloaded_at=self.state.reloaded_at,
            substitutes=substitutes,
        )
        self.save_state()

    def _write_files(self, present: FileSet, wanted: FileSet, foreign_links: dict[str, str]) -> None:
        changed = list_changed(present, wanted)
        for name in reversed(changed):  # a directory's files come before it
            if name not in wanted or (name in present and present[name].kind == "link" != wanted[name].kind):
                remove_entry(self.directory / name)
        server_group = find_server_owner(self._runtime_dir)[1]
        # A configuration comes last, because it names the other files.
        for name in sorted(filter(wanted.__contains__, changed), key=lambda name: name.endswith(".toml")):
            entry = wanted[name]
            content = (self._objects / entry.digest).read_bytes() if entry.digest else b""
            create_parents(self.directory / name, server_group)
            write_entry(self.directory / name, entry, content, foreign_links.get(name, ""))

    def _store_contents(self, digests: set[str], contents: Contents) -> None:
        available = self._read_contents | contents
        for digest in digests.difference(os.listdir(self._objects)):
            if digest not in available:
                raise SipherdError(f"{self._objects} lacks {digest}")
            _write_private_file(self._objects / digest, available[digest])

    def finish(self) -> None:
        """Record that the command has reached its end, and remove the contents that no version needs."""
        self.state.is_unfinished = False
        self.save_state()
        for digest in set(os.listdir(self._objects)) - list_digests(version.files for version in self.state.log):
            (self._objects / digest).unlink()

    # -- copies of replaced files ------------------------------------------------------------------

    def create_copy_directory(self) -> Path:
        """Return a new directory for copies of replaced files, and remove the oldest ones."""
        self.prepare_directory()
        parent = self.version_directory / "replaced"
        parent.mkdir(exist_ok=True)
        for old in sorted(parent.iterdir())[:-_MAX_REPLACED_SETS]:
            shutil.rmtree(old)
        return Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=parent))

    def _keep_unversioned(self, present: FileSet, change: Change) -> None:
        versioned = list_digests([change.after, *(version.files for version in change.log)])
        self._keep_copies({name: x for name, x in present.items() if x.digest not in versioned}, "was replaced")

    def _keep_copies(self, files: FileSet, reason: str) -> None:
        contents = self.read_contents(list_digests([files]))
        if copies := {name: contents[entry.digest] for name, entry in files.items() if entry.digest}:
            self.notes.append(f"{self._write_copies(copies)} has a copy of what {reason}: {', '.join(copies)}")

    def _write_copies(self, copies: dict[str, bytes]) -> Path:
        directory = self.create_copy_directory()
        for name, content in copies.items():
            path = directory / os.path.normpath(f"/{name}").lstrip("/")
            path.parent.mkdir(parents=True, exist_ok=True)
            _write_private_file(path, content)
        return directory


def _list_edited(present: FileSet, change: Change) -> list[str]:
    """Return the files that are neither as before nor as after a change."""
    return [name for name in list_changed(present, change.before) if present.get(name) != change.after.get(name)]


def _write_private_file(path: Path, content: bytes) -> None:
    with staging_file(path) as staged:
        staged.write_bytes(content)
        install_durably(staged, path)

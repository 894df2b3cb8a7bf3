"""Checks files before they are installed, as the server's user and against the running server's settings."""

from __future__ import annotations

import json
import os
import pwd
import re
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError

from sipherd.cluster_admin.file_writer import set_permissions
from sipherd.cluster_admin.messages import Response
from sipherd.cluster_admin.node_files import Change
from sipherd.cluster_admin.versions import Contents, FileEntry, list_changed
from sipherd.cluster_setup.host_files import find_server_owner
from workers.settings.host_values import VARIABLE_REFERENCE
from workers.settings.secret_values import ENV_PREFIX
from workers.system.pure_python import SOURCE_ROOT_DIRECTORY
from workers.tables.runtime_dir import supervisor_pid

_CHECK_MODULE: Final = "sipherd.cluster_admin.check_process"
_CHECK_TIMEOUT_S: Final = 120


def check_files(
    config: Path, runtime_dir: Path, change: Change, contents: Contents, running: dict[str, Any]
) -> Response:
    """Check a configuration as it would be after a change."""
    user, group = find_server_owner(runtime_dir)
    is_other_user = user != os.geteuid()
    changed = list_changed(change.before, change.after)
    text = contents[change.after[config.name].digest] if _is_regular(change, config.name) else config.read_bytes()
    with tempfile.TemporaryDirectory(prefix="sipherd-apply-") as temporary:
        prefix = temporary if changed else ""
        moved = [f"{config.parent}/"]
        if changed:
            os.chown(temporary, -1, group)
            os.chmod(temporary, 0o750)
            _Mirror(Path(temporary), config.parent, change, contents).fill()
            moved += _point_at_mirror(Path(f"{prefix}{config}"), text, prefix, [*change.after])
        result = subprocess.run(
            [sys.executable, "-B", "-m", _CHECK_MODULE, f"{prefix}{config}", prefix, *moved],
            input=json.dumps(running),
            capture_output=True,
            text=True,
            timeout=_CHECK_TIMEOUT_S,
            cwd=SOURCE_ROOT_DIRECTORY,
            env=_read_server_variables(runtime_dir, text) | os.environ,
            user=user if is_other_user else None,
            group=group if is_other_user else None,
            extra_groups=_list_groups(user, group) if is_other_user else None,
        )
    try:
        return Response.model_validate_json(result.stdout.rpartition("\n")[2].replace(temporary, ""))
    except ValidationError:
        return Response(errors=[f"the check has crashed: {' '.join(result.stderr.splitlines()[-1:])}"])


def _list_groups(user: int, group: int) -> list[int]:
    with suppress(KeyError):
        return os.getgrouplist(pwd.getpwuid(user).pw_name, group)
    return []


def _is_regular(change: Change, name: str) -> bool:
    return name in change.after and change.after[name].kind == "file"


class _Mirror:
    """The file system as it would be after a change, below `root`. All that stays is a link to the original."""

    def __init__(self, root: Path, directory: Path, change: Change, contents: Contents) -> None:
        self._root = root
        self._contents = contents
        self._before = {directory / name: entry for name, entry in change.before.items()}
        self._after = {directory / name: entry for name, entry in change.after.items()}
        self._directories = {directory, *(parent for path in self._before | self._after for parent in path.parents)}

    def fill(self) -> None:
        """Create the tree."""
        self._fill_directory(Path("/"))

    def _fill_directory(self, directory: Path) -> None:
        paths = {path for path in (*self._after, *self._directories) if path.parent == directory != path}
        with suppress(OSError):
            paths.update(directory.iterdir())
        for path in paths:
            staged = Path(f"{self._root}{path}")
            entry = self._after.get(path)
            if entry is not None and entry.kind == "link":
                staged.symlink_to(f"{self._root}{entry.target}" if os.path.isabs(entry.target) else entry.target)
            elif entry is not None and entry.kind == "file":
                self._add_file(path, staged, entry)
            elif entry is not None or path in self._directories:
                staged.mkdir()
                self._fill_directory(path)
                set_permissions(staged, entry or FileEntry(mode=0o755))
            elif path not in self._before and path != self._root:
                staged.symlink_to(path)

    def _add_file(self, path: Path, staged: Path, entry: FileEntry) -> None:
        # The server must be able to read what stays. Python would follow a link, and import the former modules.
        if entry == self._before.get(path) and path.suffix != ".py":
            staged.symlink_to(path)
        else:
            staged.write_bytes(self._contents[entry.digest])
            set_permissions(staged, entry)


def _point_at_mirror(staged_config: Path, text: bytes, prefix: str, names: list[str]) -> list[str]:
    """Have the staged configuration name the mirror's copy of each shared file that it names by its absolute path."""
    directory = str(staged_config.parent).removeprefix(prefix)
    paths = [path for name in names if (path := os.path.join(directory, name)).encode() in text]
    if not paths:
        return []
    for path in paths:
        text = re.sub(b"(?<=[\"':])%b(?=[\"'])" % re.escape(path.encode()), f"{prefix}{path}".encode(), text)
    status = staged_config.stat()
    staged_config.unlink()
    staged_config.write_bytes(text)
    with suppress(PermissionError):
        os.chown(staged_config, status.st_uid, status.st_gid)
    staged_config.chmod(status.st_mode)
    return [path for path in paths if not path.startswith(f"{directory}/")]


def _read_server_variables(runtime_dir: Path, config_text: bytes) -> dict[str, str]:
    """Return the running server's values of the variables that a configuration names, which a login shell lacks."""
    names = {each.removeprefix(ENV_PREFIX) for each in VARIABLE_REFERENCE.findall(config_text.decode(errors="replace"))}
    with suppress(OSError):
        entries = Path(f"/proc/{supervisor_pid(runtime_dir)}/environ").read_bytes().split(b"\0") if names else []
        return {name: value for name, _, value in (os.fsdecode(x).partition("=") for x in entries) if name in names}
    return {}

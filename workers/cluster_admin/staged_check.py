"""Checks files before they are installed, as the server's user and against the running server's settings."""

from __future__ import annotations

import json
import os
import pwd
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError

from workers.cluster_admin.file_sets import list_changed, read_files
from workers.cluster_admin.messages import Response
from workers.cluster_setup.host_files import find_server_owner
from workers.settings.host_values import VARIABLE_REFERENCE
from workers.settings.secret_values import ENV_PREFIX
from workers.system.pure_python import SOURCE_ROOT_DIRECTORY
from workers.tables.runtime_dir import supervisor_pid

_CHECK_MODULE: Final = "workers.cluster_admin.check_process"
_CHECK_TIMEOUT_S: Final = 120


def check_files(config: Path, runtime_dir: Path, files: dict[str, bytes], running: dict[str, Any]) -> Response:
    """Check a configuration as it would be with `files`. Those outside its directory are checked as they are now."""
    directory, (user, group) = config.parent, find_server_owner(runtime_dir)
    changed = [name for name in list_changed(read_files(directory, files), files) if not os.path.isabs(name)]
    is_other_user = user != os.geteuid()
    with tempfile.TemporaryDirectory(prefix="sipherd-apply-") as temporary:
        staging = Path(temporary, directory.name) if changed else directory
        if changed:
            # The server must be able to read what stays, so the policy's modules are the only other copies.
            copies = {name: files[name] for name in files if name in changed or name.endswith(".py")}
            copies = {name: content for name, content in copies.items() if not os.path.isabs(name)}
            _mirror(directory.parent, Path(temporary), {f"{directory.name}/{n}": x for n, x in copies.items()}, group)
        result = subprocess.run(
            [sys.executable, "-B", "-m", _CHECK_MODULE, str(staging / config.name), str(directory)],
            input=json.dumps(running),
            capture_output=True,
            text=True,
            timeout=_CHECK_TIMEOUT_S,
            cwd=SOURCE_ROOT_DIRECTORY,
            env=_read_server_variables(runtime_dir, files[config.name]) | os.environ,
            user=user if is_other_user else None,
            group=group if is_other_user else None,
            extra_groups=_list_groups(user, group) if is_other_user else None,
        )
    try:
        return Response.model_validate_json(result.stdout.rpartition("\n")[2].replace(str(staging), str(directory)))
    except ValidationError:
        return Response(errors=[f"the check has crashed: {' '.join(result.stderr.splitlines()[-1:])}"])


def _list_groups(user: int, group: int) -> list[int]:
    with suppress(KeyError):
        return os.getgrouplist(pwd.getpwuid(user).pw_name, group)
    return []


def _mirror(source: Path, target: Path, files: dict[str, bytes], group: int) -> None:
    """Fill the directory `target` with `files`, and with links to all else in `source`."""
    os.chown(target, -1, group)
    target.chmod(0o750)
    files_by_entry: dict[str, dict[str, bytes]] = {}
    for name, content in files.items():
        entry, _, rest = name.partition("/")
        files_by_entry.setdefault(entry, {})[rest] = content
    for entry, contents in files_by_entry.items():
        if "" in contents:
            (target / entry).write_bytes(contents[""])
            (target / entry).chmod(0o644)
        else:
            (target / entry).mkdir()
            _mirror(source / entry, target / entry, contents, group)
    with suppress(FileNotFoundError):
        for entry in set(os.listdir(source)) - files_by_entry.keys():
            (target / entry).symlink_to(source / entry)


def _read_server_variables(runtime_dir: Path, config_text: bytes) -> dict[str, str]:
    """Return the running server's values of the variables that a configuration names, which a login shell lacks."""
    names = {each.removeprefix(ENV_PREFIX) for each in VARIABLE_REFERENCE.findall(config_text.decode(errors="replace"))}
    with suppress(OSError):
        entries = Path(f"/proc/{supervisor_pid(runtime_dir)}/environ").read_bytes().split(b"\0") if names else []
        return {name: value for name, _, value in (os.fsdecode(x).partition("=") for x in entries) if name in names}
    return {}

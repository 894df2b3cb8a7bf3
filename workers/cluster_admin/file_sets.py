"""The files that all nodes share: which they are, and how two versions of them differ.

A file's name is relative to the configuration's directory if it is in there, and otherwise absolute.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from difflib import unified_diff
from pathlib import Path
from typing import Final

from proxy.errors import SipherdError
from workers.backup.config_files import find_config_files
from workers.backup.databases import is_sqlite_database
from workers.backup.directory_scan import DirectoryScan
from workers.cluster_setup.host_files import NODE_ID_FILE
from workers.settings.secret_values import FILE_PREFIX
from workers.settings.sections import Config
from workers.settings.toml_file import parse_config_toml, read_config_text

MAX_TOTAL_BYTES: Final = 64 << 20
_LEFTOVER_NAME: Final = re.compile(r".*(\.old|\.restoring|\.sw[a-p]|\.dpkg-\w+|~)")
_SHOWN_SUFFIXES: Final = (".toml", ".py")  # other files may be keys or passwords
_MAX_DIFF_LINES: Final = 200  # per file
_SECRET_VALUE: Final = re.compile(
    r"""(?i)((?:password|secret|token|ha1|key)\w*["']?\s*[=:]\s*(["']))(?!file:|env:)(?:\\.|(?!\2).)+"""
)
_URL_PASSWORD: Final = re.compile(r"(://[^:/@\s]*:)[^@\s]+@")


def list_shared_files(config: Config) -> list[str]:
    """Return the names of the configuration, the policy, the certificates and the other files next to them."""
    directory = config.path.parent
    own_id = parse_config_toml(config.path, read_config_text(config.path)).get("node", {}).get("id")
    if not isinstance(own_id, str):
        raise SipherdError(f"{config.path} is specific to this node: `sipherd cluster init` writes one for all nodes")
    own_files = {directory / NODE_ID_FILE, directory / own_id.removeprefix(FILE_PREFIX)}
    if config.cluster.key_file and not config.cluster.shared_key:
        own_files.add(config.cluster.key_file)
    certificates = {config.tls.certificate, config.tls.key, config.control.certificate, config.control.key}
    roots = [directory, *([config.routing.script.parent] if "script" in config.routing.model_fields_set else [])]
    paths = [
        path
        for path in find_config_files(config, (), DirectoryScan(config)).values()
        if (path in certificates or any(map(path.is_relative_to, roots))) and path not in own_files
        if not _LEFTOVER_NAME.fullmatch(path.name) and not is_sqlite_database(path)
    ]
    if sum(path.stat().st_size for path in paths) > MAX_TOTAL_BYTES:
        largest = max(paths, key=lambda path: path.stat().st_size)
        raise SipherdError(f"the files exceed {MAX_TOTAL_BYTES >> 20} MiB: move {largest} to another directory")
    names = {str(path.relative_to(directory) if path.is_relative_to(directory) else path) for path in paths}
    return [*sorted(names), config.path.name]


def read_files(directory: Path, names: Iterable[str]) -> dict[str, bytes]:
    """Return the contents of those files that exist."""
    files = {}
    for name in names:
        with suppress(FileNotFoundError):
            files[name] = (directory / name).read_bytes()
    return files


def select_needed(files: dict[str, bytes], shared_names: Iterable[str]) -> dict[str, bytes]:
    """Return a node's files without those that only it has, unless its configuration or policy mentions them."""
    texts = b"\n".join(content for name, content in files.items() if name.endswith(_SHOWN_SUFFIXES))
    shared = set(shared_names)
    return {
        name: content
        for name, content in files.items()
        if name in shared or Path(name).name.removesuffix(".py").encode() in texts
    }


def list_changed(old: dict[str, bytes], new: dict[str, bytes]) -> list[str]:
    """Return the names of the files that installing `new` would write."""
    return [name for name, content in new.items() if old.get(name) != content]


def describe_difference(old: dict[str, bytes], new: dict[str, bytes]) -> Iterator[str]:
    """Yield lines that show what installing `new` would change, without secrets."""
    for name in list_changed(old, new):
        yield f"{name} {'changes' if name in old else 'is new'}"
        if name in old and name.endswith(_SHOWN_SUFFIXES):
            before, after = (files[name].decode(errors="replace").splitlines() for files in (old, new))
            lines = list(unified_diff(before, after, n=1, lineterm=""))[2:]
            yield from (f"    {_hide_secrets(line)}" for line in lines[:_MAX_DIFF_LINES])
            if len(lines) > _MAX_DIFF_LINES:
                yield f"    and {len(lines) - _MAX_DIFF_LINES} more lines"


def _hide_secrets(line: str) -> str:
    return _URL_PASSWORD.sub(r"\1***@", _SECRET_VALUE.sub(r"\1***", line))

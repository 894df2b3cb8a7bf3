"""Finds the files that all nodes share, and reads them with their modes, owners and links."""

from __future__ import annotations

import grp
import os
import pwd
import re
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from proxy.errors import SipherdError
from sipherd.backup.config_files import find_config_files, read_raw_settings
from sipherd.backup.databases import is_sqlite_database
from sipherd.backup.directory_scan import DirectoryScan
from sipherd.cluster_admin.versions import Contents, FileEntry, FileSet, compute_digest, find_version_directory
from sipherd.cluster_setup.host_files import NODE_ID_FILE
from workers.settings.secret_values import FILE_PREFIX
from workers.settings.sections import Config
from workers.settings.text_files import read_text
from workers.settings.toml_file import iter_strings

IGNORE_FILE: Final = ".applyignore"
MAX_TOTAL_BYTES: Final = 64 << 20
_LEFTOVER_NAME: Final = re.compile(
    r"""
    .*\.(old|bak|backup|save(\.\d+)?|sw[a-p]|kate-swp) | .*~ | \#.*\# | \.\#.*  # editors
    | .*\.(orig|rej) | .*_(BACKUP|BASE|LOCAL|REMOTE)_\d+(\.\w+)?  # patch and git mergetool
    | .*\.(dpkg-\w+|ucf-\w+|rpm(new|save|orig)|restoring)  # package managers, and sipherd itself
    """,
    re.VERBOSE,
)


@dataclass
class Snapshot:
    """The shared files of a node at one moment."""

    files: FileSet = field(default_factory=dict)
    contents: Contents = field(default_factory=dict)
    foreign_links: dict[str, str] = field(default_factory=dict)  # the targets of links out of the shared directories


def read_ignore_patterns(directory: Path) -> list[str]:
    """Return the patterns of the files that each node keeps for itself."""
    with suppress(FileNotFoundError):
        return parse_ignore_patterns(read_text(directory / IGNORE_FILE))
    return []


def parse_ignore_patterns(text: str) -> list[str]:
    """Return the patterns in the text of an ignore file."""
    lines = (line.strip().rstrip("/") for line in text.splitlines())
    return [line for line in lines if line and not line.startswith("#")]


def is_ignored(name: str, patterns: Iterable[str]) -> bool:
    """Return True if a pattern matches a file's name, or one of its directories."""
    paths = [name, *map(str, Path(name).parents[:-1])]
    return name != IGNORE_FILE and any(fnmatchcase(path, pattern) for pattern in patterns for path in paths)


def require_shared_config(config: Config) -> None:
    """Raise SipherdError if copying the configuration would give another node this node's ID."""
    is_kept_local = is_ignored(config.path.name, read_ignore_patterns(config.path.parent))
    if not is_kept_local and not isinstance(_read_id_setting(config), str):
        raise SipherdError(
            f'{config.path} has this node\'s ID, so no other node can use it. Set [node] id = "file:{NODE_ID_FILE}" '
            f"as in docs/cluster.md#one-configuration-for-all-nodes, or list {config.path.name} in {IGNORE_FILE}"
        )


def _read_id_setting(config: Config) -> object:
    return read_raw_settings(config).get("node", {}).get("id")


def _list_strings(config: Config) -> list[str]:
    return list(iter_strings(read_raw_settings(config)))


def _resolve_setting(config: Config, text: str) -> Path:
    return Path(os.path.normpath(config.path.parent / text.removeprefix(FILE_PREFIX)))


def name_file(config: Config, path: Path) -> str:
    """Return the name that a file has in a version."""
    return str(path.relative_to(config.path.parent) if path.is_relative_to(config.path.parent) else path)


def list_secret_files(config: Config) -> list[str]:
    """Return the names of the files that the configuration reads with `file:`."""
    paths = (_resolve_setting(config, text) for text in _list_strings(config) if text.startswith(FILE_PREFIX))
    return sorted({name_file(config, path) for path in paths})


def list_used_files(config: Config) -> list[Path]:
    """Return the configuration, the files that it names, and those next to it and to the policy."""
    versions = find_version_directory(config.node.runtime_dir)
    named = {_resolve_setting(config, text) for text in _list_strings(config)}
    files = find_config_files(config, read_raw_settings(config), (), DirectoryScan(config))
    return [
        path
        for path in (*files.values(), config.path)
        if not path.is_relative_to(versions)
        if path in named or not _LEFTOVER_NAME.fullmatch(path.name)
        if not is_sqlite_database(path)
    ]


def _list_own_files(config: Config) -> set[Path]:
    """Return the files that must differ between the nodes."""
    own_files = {config.path.parent / NODE_ID_FILE, _resolve_setting(config, str(_read_id_setting(config)))}
    if config.cluster.key_file and not config.cluster.shared_key:
        own_files.add(config.cluster.key_file)
    return own_files


def list_external_files(config: Config, used_files: Iterable[Path], shared: list[str]) -> list[str]:
    """Return those of `used_files` that should be the same on all nodes, but are not copied."""
    paths = set(used_files) - _list_own_files(config)
    names = (str(path) for path in paths if not path.is_relative_to(config.path.parent))
    patterns = read_ignore_patterns(config.path.parent)
    return sorted(name for name in names if name not in shared and not is_ignored(name, patterns))


def compute_file_digests(names: Iterable[str]) -> dict[str, str]:
    """Return the digest of each readable file. White space around its content does not count, as for `file:`."""
    digests = {}
    for path in map(Path, names):
        with suppress(OSError):
            if path.is_file() and path.stat().st_size <= MAX_TOTAL_BYTES:
                digests[str(path)] = compute_digest(path.read_bytes().strip())
    return digests


def list_shared_files(config: Config) -> list[str]:
    """Return the names of the configuration, the policy, the certificates and the other files next to them."""
    directory = config.path.parent
    certificates = _list_certificate_paths(config)
    roots = [directory, *([config.routing.script.parent] if "script" in config.routing.model_fields_set else [])]
    paths: set[Path] = set()
    for path in set(list_used_files(config)) - _list_own_files(config):
        if root := next((root for root in roots if path.is_relative_to(root)), None):
            paths.update(_list_components(root, path))
        elif path in certificates:
            paths.add(path)
    patterns = read_ignore_patterns(directory)
    names = (name_file(config, path) for path in paths)
    return sorted(name for name in names if not is_ignored(name, patterns))


def list_certificate_files(config: Config) -> list[str]:
    """Return the names of the TLS and HTTPS certificates and keys, with the directories and links to them."""
    directory = config.path.parent
    paths: set[Path] = set()
    for path in _list_certificate_paths(config):
        paths.update(_list_components(directory, path) if path.is_relative_to(directory) else [path])
        if (target := path.resolve()).is_relative_to(directory):
            paths.update(_list_components(directory, target))
    return sorted(name_file(config, path) for path in paths)


def _list_certificate_paths(config: Config) -> set[Path]:
    pairs = (*config.tls.certificate_pairs, *config.control.tls.certificate_pairs)
    return {path for pair in pairs for path in (pair.certificate, pair.key) if path}


def _list_components(root: Path, path: Path) -> Iterator[Path]:
    """Yield the directories between `root` and a file, and the file. Stop at a link that stays within `root`."""
    current = root
    for part in path.relative_to(root).parts:
        current /= part
        yield current
        if _is_link_within(current, root):
            return


def _is_link_within(path: Path, directory: Path) -> bool:
    return path.is_symlink() and Path(os.path.normpath(path.parent / path.readlink())).is_relative_to(directory)


def take_snapshot(directory: Path, names: Iterable[str]) -> Snapshot:
    """Read those of the named files that exist. Raise SipherdError if they are too large."""
    snapshot = Snapshot()
    total_bytes = 0
    for name in sorted(set(names)):
        path = directory / name
        if any(snapshot.files.get(str(parent), FileEntry()).kind == "link" for parent in Path(name).parents):
            continue  # it is listed under its real name
        with suppress(FileNotFoundError, NotADirectoryError):
            if _is_link_within(path, path.parent if os.path.isabs(name) else directory):
                snapshot.files[name] = FileEntry(kind="link", target=os.readlink(path))
                continue
            status = path.stat()
            if stat.S_ISDIR(status.st_mode):
                snapshot.files[name] = _build_entry(status, "")
            elif stat.S_ISREG(status.st_mode):
                if (total_bytes := total_bytes + status.st_size) > MAX_TOTAL_BYTES:
                    limit = f"{MAX_TOTAL_BYTES >> 20} MiB"
                    raise SipherdError(f"the files exceed {limit} at {path}: list the large ones in {IGNORE_FILE}")
                content = path.read_bytes()
                snapshot.files[name] = _build_entry(status, compute_digest(content))
                snapshot.contents[snapshot.files[name].digest] = content
                if path.is_symlink():
                    snapshot.foreign_links[name] = os.readlink(path)
    return snapshot


def _build_entry(status: os.stat_result, digest: str) -> FileEntry:
    owner = str(status.st_uid)
    group = str(status.st_gid)
    with suppress(KeyError):
        owner = pwd.getpwuid(status.st_uid).pw_name
    with suppress(KeyError):
        group = grp.getgrgid(status.st_gid).gr_name
    kind: Final = "file" if digest else "directory"
    return FileEntry(kind=kind, digest=digest, mode=stat.S_IMODE(status.st_mode), owner=owner, group=group)

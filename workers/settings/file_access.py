"""Checks that the server can access the files that its configuration names.

Root may be validating the configuration of a server that runs as another user.
"""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

from proxy.errors import ConfigError
from workers.settings.host_values import is_host_name
from workers.settings.media import DEFAULT_RTPENGINE_NG_PORT, RELAY_SET_SEPARATOR
from workers.settings.sandbox import Sandbox
from workers.settings.secret_values import FILE_PREFIX
from workers.settings.sections import Config
from workers.settings.toml_file import iter_strings, parse_config_toml, read_config_text
from workers.settings.value_types import parse_remote_endpoint
from workers.system.systemd_units import SystemdUnits
from workers.tables.runtime_dir import VOLATILE_ROOT, find_durable_path


def unreadable_file_warnings(config: Config) -> list[str]:
    """Return a warning for each file that the server could not use, because of its user or of systemd's sandbox.

    The files that a reboot would delete get one too.
    """
    read_files, written_files, sandbox = _list_read_files(config), _list_written_files(config), Sandbox(SystemdUnits())
    warnings = [*sandbox.find_warnings(read_files, written_files)] if sandbox.runs(config.path) else []
    warnings += _find_volatile_file_warnings(config)
    return warnings + _find_permission_warnings(config.node.runtime_dir, read_files, written_files)


def _find_volatile_file_warnings(config: Config) -> Iterator[str]:
    """Yield a warning for what a reboot would delete with /run, and neither a peer nor the phones restore."""
    databases = _list_databases(config) if config.needs_storage_process else []
    for file in filter(None, (config.dialog.cdr_file, *databases)):
        if file.is_relative_to(VOLATILE_ROOT):
            yield f"{file} is in memory, so a reboot deletes it: move it to /var/lib/sipherd"
    runtime_dir = config.node.runtime_dir
    if not runtime_dir.is_relative_to(VOLATILE_ROOT):
        return
    is_clustered = config.cluster.is_clustering_enabled
    if not find_durable_path(runtime_dir, runtime_dir / "any").is_relative_to(VOLATILE_ROOT):
        return
    if config.dialog.enabled and not is_clustered:
        yield (
            f"{runtime_dir} is in memory, and there is no peer, so a reboot loses the CDRs of calls in progress: "
            "use /run/sipherd, and create /var/lib/sipherd for their journal"
        )
    if is_clustered:
        yield (
            f"{runtime_dir} is in memory, so a reboot ends maintenance and deletes the versions of `cluster apply`: "
            "use /run/sipherd, and create /var/lib/sipherd for those"
        )


def sandboxed_database_warnings(config: Config, sandbox: Sandbox) -> list[str]:
    """Return a warning for each SQLite database that the service could not write, even if it needs none yet."""
    warnings = sandbox.find_warnings([], _list_databases(config)) if sandbox.runs(config.path) else ()
    return [f"[storage] urls: {warning}" for warning in warnings]


def _list_read_files(config: Config) -> list[Path]:
    pairs = [file for pair in config.tls.certificate_pairs for file in (pair.certificate, pair.key)]
    ca_files = (config.tls.client_ca, config.tls.server_ca)
    keys = (
        config.push.apple_key,
        config.push.google_account,
        config.cluster.key_file,
        config.control.certificate,
        config.control.key,
    )
    try:
        texts = list(iter_strings(parse_config_toml(config.path, read_config_text(config.path))))
    except ConfigError:  # `check --as` has loaded the file's replacement
        texts = []
    secrets = [config.path.parent / text.removeprefix(FILE_PREFIX) for text in texts if text.startswith(FILE_PREFIX)]
    files = (config.path, config.routing.script, *pairs, *ca_files, *keys, *config.stir.paths_by_setting.values())
    return [*filter(None, files), *filter(os.path.exists, secrets)]


def _list_written_files(config: Config) -> list[Path]:
    databases = _list_databases(config) if config.needs_storage_process else ()
    return [config.node.runtime_dir, *filter(None, (config.log.file, config.dialog.cdr_file)), *databases]


def _list_databases(config: Config) -> list[Path]:
    return [Path(url.removeprefix("sqlite:///")) for url in config.storage.sql_urls if url.startswith("sqlite:///")]


def _find_permission_warnings(runtime_dir: Path, read_files: list[Path], written_files: list[Path]) -> list[str]:
    """Return a warning for each file that the owner of `runtime_dir` may not use; nothing unless running as root."""
    if os.geteuid() != 0 or not runtime_dir.exists():
        return []
    try:
        user = pwd.getpwuid(runtime_dir.stat().st_uid)
    except KeyError:  # a container's user, or a deleted one
        return []
    existing = [file if file.exists() else file.parent for file in written_files]
    return [
        f"{file} cannot be {verb} by {user.pw_name}, the owner of {runtime_dir}"
        for verb, mode, files in (("read", os.R_OK, read_files), ("written", os.W_OK, filter(Path.exists, existing)))
        for file in _find_denied_files([*dict.fromkeys(files)], mode, user)
    ]


def missing_hold_music_warnings(config: Config) -> Iterator[str]:
    """Yield a warning if the music-on-hold file of a local media relay does not exist."""
    relays = [item.rpartition(RELAY_SET_SEPARATOR)[2].partition("=")[0] for item in config.media.rtpengine]
    hosts = [parse_remote_endpoint(item, DEFAULT_RTPENGINE_NG_PORT).host for item in relays]
    has_local_relay = any(host == "localhost" if is_host_name(host) else ip_address(host).is_loopback for host in hosts)
    if config.media.music and has_local_relay:
        try:
            os.stat(config.media.music)
        except FileNotFoundError:
            yield f"[media] music: {config.media.music} does not exist on this host"
        except OSError:
            pass  # the media relay may still have permission to read it


def _find_denied_files(files: list[Path], mode: int, user: pwd.struct_passwd) -> list[Path]:
    """Return the files that `user` may not access in this mode. The caller must be root, because the check runs
    with that user's permissions.
    """
    groups, group = os.getgroups(), os.getegid()
    try:
        os.setgroups(os.getgrouplist(user.pw_name, user.pw_gid))
        os.setegid(user.pw_gid)
        os.seteuid(user.pw_uid)
        return [file for file in files if not os.access(file, mode, effective_ids=True)]
    finally:
        os.seteuid(0)
        os.setegid(group)
        os.setgroups(groups)

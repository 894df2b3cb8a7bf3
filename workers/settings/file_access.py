"""Checks that the server can access the files that its configuration names.

Root may be validating the configuration of a server that runs as another user.
"""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

from workers.settings.host_values import is_host_name
from workers.settings.media import DEFAULT_RTPENGINE_NG_PORT, RELAY_SET_SEPARATOR
from workers.settings.sections import Config
from workers.settings.value_types import parse_remote_endpoint


def unreadable_file_warnings(config: Config) -> list[str]:
    """Return a warning for each file that the owner of `runtime_dir` cannot read.

    The check is only made when running as root.
    """
    directory = config.node.runtime_dir
    if os.geteuid() != 0 or not directory.exists():
        return []
    pairs = [file for pair in config.tls.certificate_pairs for file in (pair.certificate, pair.key) if file]
    ca_files = (config.tls.client_ca, config.tls.server_ca)
    keys = (
        config.push.apple_key,
        config.push.google_account,
        config.cluster.key_file,
        config.control.certificate,
        config.control.key,
    )
    stir_files = config.stir.paths_by_setting.values()
    paths = [file for file in (*ca_files, *keys, *stir_files) if file]
    try:
        user = pwd.getpwuid(directory.stat().st_uid)
    except KeyError:  # a container's user, or a deleted one
        return []
    return [
        f"{file} cannot be read by {user.pw_name}, the owner of {directory}"
        for file in _files_unreadable_by([config.path, config.routing.script, *pairs, *paths], user)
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


def _files_unreadable_by(files: list[Path], user: pwd.struct_passwd) -> list[Path]:
    """Return the files that `user` cannot read. The caller must be root, because the check runs
    with that user's permissions.
    """
    groups, group = os.getgroups(), os.getegid()
    try:
        os.setgroups(os.getgrouplist(user.pw_name, user.pw_gid))
        os.setegid(user.pw_gid)
        os.seteuid(user.pw_uid)
        return [file for file in files if not os.access(file, os.R_OK, effective_ids=True)]
    finally:
        os.seteuid(0)
        os.setegid(group)
        os.setgroups(groups)

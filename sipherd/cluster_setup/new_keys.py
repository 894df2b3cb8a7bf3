"""Creates a node's secret and a TLS certificate for testing."""

from __future__ import annotations

import secrets
import subprocess
import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from proxy.errors import SipherdError
from sipherd.cluster_setup.host_files import HostFiles
from sipherd.cluster_setup.toml_edit import set_setting
from workers.settings.node_secret import PUBLIC_EXAMPLE_SECRETS

_SECRET_FILE: Final = "node.secret"
_CERTIFICATE_DAYS: Final = 365


def generate_secret() -> bytes:
    """Return the content of a file for `[node] secret`."""
    return f"{secrets.token_hex(32)}\n".encode()


def write_secret(files: HostFiles, directory: Path) -> str:
    """Write a new secret, and return the TOML value of `[node] secret` that names its file."""
    files.write(directory / _SECRET_FILE, generate_secret())
    return f'"file:{_SECRET_FILE}"'


def replace_example_secret(files: HostFiles, directory: Path, text: str) -> str:
    """Return a configuration with a new secret if it has one of the manual's, and otherwise unchanged."""
    if _read_section(tomllib.loads(text), "node").get("secret") not in PUBLIC_EXAMPLE_SECRETS:
        return text
    return set_setting(text, "node", "secret", write_secret(files, directory))


def write_missing_certificate(files: HostFiles, directory: Path, settings: dict[str, Any]) -> None:
    """Write a self-signed certificate for `[node] domains`, if neither of the files that `[tls]` names exists.

    Only files beside the configuration are created. Any other path belongs to a tool such as certbot.
    """
    names = [_read_section(settings, "tls").get(setting) for setting in ("certificate", "key")]
    paths = [directory / name for name in names if isinstance(name, str)]
    if len(set(paths)) < len(names) or any(
        path.is_symlink() or path.exists() or path.parent != directory for path in paths
    ):
        return
    domains = _read_section(settings, "node").get("domains")
    domains = domains if isinstance(domains, list) and domains else ["localhost"]
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", str(_CERTIFICATE_DAYS)]
    command += ["-out", "certificate", "-keyout", "key", "-subj", "/CN=sipherd test certificate"]
    command += ["-addext", "subjectAltName=" + ",".join(f"DNS:{domain}" for domain in domains)]
    with TemporaryDirectory() as temporary:
        try:
            subprocess.run(command, cwd=temporary, check=True, capture_output=True)
        except (OSError, subprocess.CalledProcessError) as error:
            raise SipherdError(f"openssl cannot create {paths[0]}: {error}") from None
        files.write(paths[0], Path(temporary, "certificate").read_bytes())
        files.write(paths[1], Path(temporary, "key").read_bytes())
    files.messages.append(f"{paths[0]} is self-signed, so phones do not trust it: see docs/transports.md#set-up-tls.")


def _read_section(settings: dict[str, Any], name: str) -> dict[str, Any]:
    """Return a section of settings that are not validated yet; empty if it is missing or no table."""
    section = settings.get(name)
    return section if isinstance(section, dict) else {}

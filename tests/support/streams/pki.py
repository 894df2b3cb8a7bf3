"""Test certificates generated with openssl."""

from __future__ import annotations

import subprocess
from pathlib import Path

KINDS = {"ec": ["ec", "-pkeyopt", "ec_paramgen_curve:P-256"], "rsa": ["rsa:2048"]}


def certificate(
    directory: Path, name: str, kind: str = "ec", stem: str = "", days: int = 30, more: str = ""
) -> tuple[Path, Path]:
    """Create a self-signed certificate for `name`; return its path and its key's path."""
    stem = stem or f"{name.replace('*', 'any')}-{kind}"
    path, key = directory / f"{stem}.crt", directory / f"{stem}.key"
    command = ["openssl", "req", "-x509", "-newkey", *KINDS[kind], "-nodes", "-days", str(days)]
    command += ["-subj", f"/CN={name}", "-addext", f"subjectAltName=DNS:{name},email:a@{name}{more}"]
    subprocess.run([*command, "-keyout", key, "-out", path], check=True, capture_output=True)
    return path, key

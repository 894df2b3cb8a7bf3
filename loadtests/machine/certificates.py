"""Self-signed server certificates, generated with openssl."""

from __future__ import annotations

import subprocess
from pathlib import Path

OPENSSL_COMMAND = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30"
    " -subj /CN={name} -keyout server.key -out server.crt"
)


def generate_certificate(directory: Path, name: str = "sip.test") -> None:
    """Generate `server.crt` and `server.key` in a directory."""
    subprocess.run(OPENSSL_COMMAND.format(name=name).split(), cwd=directory, check=True, capture_output=True)

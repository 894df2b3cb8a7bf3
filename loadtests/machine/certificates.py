"""Self-signed server certificates, generated with openssl."""

from __future__ import annotations

import subprocess
from pathlib import Path

OPENSSL_COMMAND = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30"
    " -subj /CN=sip.test -keyout server.key -out server.crt"
)


def generate_certificate(directory: Path) -> None:
    """Generate `server.crt` and `server.key` in a directory."""
    subprocess.run(OPENSSL_COMMAND.split(), cwd=directory, check=True, capture_output=True)

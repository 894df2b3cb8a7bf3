"""CURVE key pairs for cluster nodes; each secret key is stored in its own file."""

from __future__ import annotations

import os
from pathlib import Path

import zmq

from proxy.errors import SipherdError
from workers.system.durable_files import sync_new_entry


def derive_public_key(secret: str) -> str:
    """Return the CURVE public key for a secret key."""
    return zmq.curve_public(secret.encode()).decode()


def generate_key_pair(file: Path) -> str:
    """Generate a CURVE key pair, write the secret key to a new 0600 file and return the public key."""
    public_key, secret_key = zmq.curve_keypair()
    try:
        fd = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with os.fdopen(fd, "wb") as output:
            output.write(secret_key + b"\n")
        sync_new_entry(file)
    except OSError as error:
        raise SipherdError(f"{file} cannot be created: {error.strerror}.") from None
    return public_key.decode()

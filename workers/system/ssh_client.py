"""Whether this machine has an ssh client, which `sipherd cluster apply` needs. A container usually has none."""

from __future__ import annotations

import shutil


def has_ssh_client() -> bool:
    """Return True if `ssh` is in the PATH."""
    return shutil.which("ssh") is not None

"""The version and installation directory of the running program.

Both are determined once at start-up, so a version installed later does not change them.
"""

from __future__ import annotations

import subprocess
import sys
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Final

NEXT_RELEASE_VERSION: Final = "0.2.0"
# the commit of the previous release
LAST_RELEASE_COMMIT: Final = "3722b72abb9e1cac051dffa4ab369ce73370a49f"
_SOURCE_ROOT: Final = Path(__file__).resolve().parents[2]


def version_of_git_checkout(checkout_dir: Path) -> str:
    """Return a git clone's version, such as 0.2.0.dev214+g3fcbb6ca, or "" if it is no clone.

    The number counts commits since the last release; it is 0 if a shallow clone lacks that commit.
    """
    if not (checkout_dir / ".git").exists():
        return ""
    git = ["git", "-c", "safe.directory=*", "-C", str(checkout_dir), "rev-list", "--abbrev-commit"]
    for commits in (f"{LAST_RELEASE_COMMIT}..HEAD", "--max-count=1 HEAD"):
        command = [*git, "--abbrev=8", *commits.split()]
        try:
            fields = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
        except (OSError, subprocess.CalledProcessError):
            continue
        commit_count = len(fields) if LAST_RELEASE_COMMIT in commits else 0
        return f"{NEXT_RELEASE_VERSION}.dev{commit_count}+g{fields[0]}"
    return ""


def _installed_package_version() -> str:
    try:
        return version("sipherd")
    except PackageNotFoundError:
        return "not installed"


VERSION: Final = version_of_git_checkout(_SOURCE_ROOT) or _installed_package_version()
INSTALLATION_DIRECTORY: Final = sys.prefix if _SOURCE_ROOT.is_relative_to(sys.prefix) else str(_SOURCE_ROOT)

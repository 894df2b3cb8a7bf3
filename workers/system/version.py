"""The version and installation directory of the running program.

Both are determined once at start-up, so a version installed later does not change them.
"""

from __future__ import annotations

import subprocess
import sys
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Final

RELEASE_VERSION: Final = "1.4.0"  # the commit that changes it has the subject "Release VERSION"
_SKIP_OLD_HISTORY: Final = ("--ignore-missing", "^1c34c2302")  # reading it would slow down every start
_SOURCE_ROOT: Final = Path(__file__).resolve().parents[2]


def version_of_git_checkout(checkout_dir: Path) -> str:
    """Return a git clone's version, or "" if it is no clone. Tags are not needed.

    The newest commit with the subject "Release 1.0.0" is 1.0.0, and the fifth after it is 1.0.0.post5+g3fcbb6ca.
    Before that commit, or in a shallow clone without it, versions count up like 1.0.0.dev9+g3fcbb6ca.
    """
    if not (checkout_dir / ".git").exists():
        return ""

    def list_commits(*arguments: str) -> list[str]:
        command = ["git", "-c", "safe.directory=*", "-C", str(checkout_dir), "rev-list"]
        command += [*_SKIP_OLD_HISTORY, *arguments, "--"]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()

    try:
        release = list_commits("-1", "--basic-regexp", f"--grep=^Release {RELEASE_VERSION}$", "HEAD")
        if not release:
            commits = list_commits("HEAD")
            return f"{RELEASE_VERSION}.dev{len(commits)}+g{commits[0][:8]}" if commits else ""
        later = list_commits(f"{release[0]}..HEAD")
    except (OSError, subprocess.CalledProcessError):
        return ""
    return f"{RELEASE_VERSION}.post{len(later)}+g{later[0][:8]}" if later else RELEASE_VERSION


def _installed_package_version() -> str:
    try:
        return version("sipherd")
    except PackageNotFoundError:
        return "not installed"


VERSION: Final = version_of_git_checkout(_SOURCE_ROOT) or _installed_package_version()
INSTALLATION_DIRECTORY: Final = sys.prefix if _SOURCE_ROOT.is_relative_to(sys.prefix) else str(_SOURCE_ROOT)

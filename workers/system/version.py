"""Which version of the program this process is, and where it lies.

Found once, when the program starts: what is installed meanwhile is not yet this one.
"""

from __future__ import annotations

import subprocess
import sys
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Final

NEXT: Final = "0.2.0"
LAST: Final = "3722b72abb9e1cac051dffa4ab369ce73370a49f"  # the commit of the release before
SOURCES: Final = Path(__file__).resolve().parents[2]


def version_of(clone: Path) -> str:
    """The version of the commit in a clone, such as 0.2.0.dev214+g3fcbb6ca; "" for other folders.

    The number counts commits since the last release. A clone that does not reach back so far has 0.
    """
    if not (clone / ".git").exists():
        return ""
    git = ["git", "-c", "safe.directory=*", "-C", str(clone), "rev-list", "--abbrev-commit"]
    for commits in (f"{LAST}..HEAD", "--max-count=1 HEAD"):
        words = [*git, "--abbrev=8", *commits.split()]
        try:
            found = subprocess.run(words, capture_output=True, text=True, check=True).stdout.split()
        except (OSError, subprocess.CalledProcessError):
            continue
        return f"{NEXT}.dev{len(found) if LAST in commits else 0}+g{found[0]}"
    return ""


def _installed() -> str:
    try:
        return version("sipherd")
    except PackageNotFoundError:
        return "not installed"


VERSION: Final = version_of(SOURCES) or _installed()
FOLDER: Final = sys.prefix if SOURCES.is_relative_to(sys.prefix) else str(SOURCES)

"""Side-by-side sipherd versions for upgrade tests, with a symlink to the installed one."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from loadtests.nodes.servers import PROJECT_ROOT

# module (such as "control/process") -> (old text, new text)
TextReplacementByModule = dict[str, tuple[str, str]]


class InstalledSipherdVersions:
    """A directory with several installed sipherd versions, for upgrade tests. A server that starts
    or upgrades runs the version to which `current_symlink` points.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.current_symlink = directory / "current"

    def install(self, version: str, edits: TextReplacementByModule | None = None) -> Path:
        """Install a copy of the current source code as the version `version`, and make it the
        current one. `edits` maps modules in workers/ to an (old, new) text replacement for the
        copy.
        """
        root = self.directory / version
        root.mkdir()
        for name in ("bin", "conf", "proxy", "sipherd"):
            (root / name).symlink_to(PROJECT_ROOT / name)
        shutil.copytree(PROJECT_ROOT / "workers", root / "workers", ignore=_ignore_generated_c_files)
        for module, (old, new) in (edits or {}).items():
            path = root / "workers" / f"{module}.py"
            text = path.read_text()
            assert old in text
            path.write_text(text.replace(old, new))
        dist_info = root / f"sipherd-{version}.dist-info"
        dist_info.mkdir()
        (dist_info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: sipherd\nVersion: {version}\n")
        self._select_version(version)
        return root

    def install_from(self, version: str, directory: Path) -> None:
        """Add the compiled sipherd tree in `directory` as `version`, and make it the current version."""
        (self.directory / version).symlink_to(directory.resolve())
        self._select_version(version)

    def _select_version(self, version: str) -> None:
        """Atomically point `current_symlink` to a version."""
        link = self.directory / "link"
        link.symlink_to(version)
        os.replace(link, self.current_symlink)


def _ignore_generated_c_files(_: str, names: list[str]) -> set[str]:
    return {name for name in names if name.endswith(".c")}

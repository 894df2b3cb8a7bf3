"""Runs OpenSIPS as a black box for comparison benchmarks."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from loadtests.nodes.servers import Server, ServerFailed

_TM_MODULE_FILE_NAME: Final = "tm.so"
# Relative to the binary: the source tree, distribution packages and `make install`.
_MODULE_DIRECTORIES: Final = ("modules", "../lib*/opensips/modules", "../lib/*/opensips/modules")


class OpenSips(Server):
    """An OpenSIPS server with the minimal configuration that allows a fair comparison."""

    name = "opensips"

    def __init__(self, directory: Path, executable_path: str) -> None:
        super().__init__(directory)
        binary_path = shutil.which(executable_path)
        if binary_path is None:
            raise ServerFailed(f"there is no program {executable_path}")
        self.executable_path = Path(binary_path).resolve()

    @property
    def module_directory(self) -> Path:
        """The directory of the OpenSIPS modules."""
        for candidate in _MODULE_DIRECTORIES:
            for directory in sorted(self.executable_path.parent.glob(candidate)):
                if next(directory.rglob(_TM_MODULE_FILE_NAME), None):
                    return directory.resolve()
        raise ServerFailed(f"no modules were found for {self.executable_path}")

    def server_command_line(self) -> list[str]:
        template = Path(__file__).with_name("opensips.cfg").read_text()
        listen = f"socket=udp:{self.host}:{self.port}"
        text = template.replace("#LISTEN#", listen).replace("#MODULES#", str(self.module_directory))
        config = self.directory / "opensips.cfg"
        config.write_text(text)
        directory = str(self.directory)
        options = ("-F", "-f", config, "-m", 512, "-M", 32, "-w", directory, "-P", f"{directory}/pid")
        return [str(self.executable_path), *map(str, options)]

"""Finds the source files of the compiled modules. Paths are relative to the project root, the working directory."""

from pathlib import Path
from typing import Final

PACKAGES: Final = ("proxy", "sipherd", "workers")
COMMON_HEADER: Final = "proxy/cold_paths.h"  # included first in every module
DIRECTIVES: Final = {"language_level": 3, "annotation_typing": False, "binding": False, "emit_code_comments": False}
# These have no Python version, so even a server in plain Python needs them. They stay outside the shared library.
CYTHON_ONLY_SOURCES: Final = [
    Path("proxy/shared_code.pyx"),
    Path("proxy/shm/arena.pyx"),
    Path("workers/streams/socket_calls.pyx"),
    Path("workers/udp/datagram_calls.pyx"),
]
# Policies may copy objects of these modules.
_PICKLABLE_PREFIXES: Final = ("proxy/numbers/", "proxy/sip/", "proxy/registrar/lookup.")


def package_files(ending: str) -> list[Path]:
    """Return the sorted paths of all package files with this suffix."""
    return sorted(path for package in PACKAGES for path in Path(package).rglob(f"*{ending}"))


def compiled_sources() -> list[Path]:
    """Return every .pyx, and every .py that has a .pxd beside it."""
    annotated = [path.with_suffix(".py") for path in package_files(".pxd") if path.stem != "__init__"]
    return package_files(".pyx") + [path for path in annotated if path.exists()]


def module_name(source: Path) -> str:
    """Return the dotted module name of a source file."""
    return ".".join(source.with_suffix("").parts)


def cython_directives(source: str) -> dict[str, object]:
    """Return the Cython directives for a module."""
    return {**DIRECTIVES, "auto_pickle": None if source.startswith(_PICKLABLE_PREFIXES) else False}

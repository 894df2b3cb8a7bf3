"""Records the sources from which the modules in a checkout were compiled, so that pytest can refuse stale ones."""

import hashlib
import json
import os
from pathlib import Path
from typing import Final

from setup_support.sources import CYTHON_ONLY_SOURCES, compiled_sources, package_files

_RECORD: Final = Path(".build-record.json")


def hash_inputs(*, is_pure: bool) -> dict[str, str]:
    """Return the hash of each file that is compiled; if `is_pure`, only for the modules without a Python version."""
    if is_pure:
        paths = [source.with_suffix(suffix) for source in CYTHON_ONLY_SOURCES for suffix in (".pyx", ".pxd")]
    else:
        paths = compiled_sources() + package_files(".pxd") + package_files(".h")
    return {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in paths if path.exists()}


def write_build_record(inputs: dict[str, str]) -> None:
    """Add the result of `hash_inputs`, taken before a build, to the record once that build has succeeded."""
    record = {name: digest for name, digest in (_read_record() | inputs).items() if Path(name).exists()}
    part = _RECORD.with_suffix(f".{os.getpid()}")
    part.write_text(json.dumps(record))
    part.replace(_RECORD)


def changed_inputs(*, is_pure: bool) -> list[str]:
    """Return the files that were changed, added or removed since the last build."""
    recorded, current = _read_record(), hash_inputs(is_pure=is_pure)
    if is_pure:
        return sorted(name for name in current if name in recorded and recorded[name] != current[name])
    removed = [name for name in recorded if not Path(name).exists()]
    return sorted(removed + [name for name in current if recorded.get(name) != current[name]])


def _read_record() -> dict[str, str]:
    return dict(json.loads(_RECORD.read_text())) if _RECORD.exists() else {}

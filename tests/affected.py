"""Lists the test files that a change can affect: `python -m tests.affected [REVISION]`.

The change is the difference between the working tree and REVISION, by default the last commit.
"""

from __future__ import annotations

import subprocess
import sys
from collections import defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path, PurePosixPath
from typing import Final

from tests.support.imports import scan_imports

ROOT: Final = Path(__file__).resolve().parent.parent
_SOURCE_SUFFIXES: Final = (".py", ".pyi", ".pyx", ".pxd")
_PRODUCT: Final = ("proxy/", "sipherd/", "workers/")
_BUILD_FILES: Final = ("pyproject.toml", "setup.py", "setup_support/", "requirements/")
_TESTS_OF_EVERY_FILE: Final = ("tests/test_architecture.py", "tests/test_documents.py", "tests/test_tidy.py")
# These run the product or a simulation in other processes, which their imports do not show.
_TESTS_WITH_PROCESSES: Final = tuple(
    f"tests/{name}/" for name in ("cluster", "e2e", "process", "simulation", "storage")
)


def _to_module(path: str) -> str:
    return ".".join(PurePosixPath(path).with_suffix("").parts).removesuffix(".__init__")


def _list_importers(texts: Mapping[str, str]) -> dict[str, set[str]]:
    """Return the files that load each module. Importing a module loads its packages too."""
    importers: dict[str, set[str]] = defaultdict(set)
    for path, text in texts.items():
        for name in (_to_module(path), *scan_imports(text)):
            while name:
                importers[name].add(path)
                name = name.rpartition(".")[0]
    return importers


def _list_readers(path: str, texts: Mapping[str, str]) -> set[str]:
    """Return the sources that may read a data file: those that name it, or else those of the nearest directory."""
    name = PurePosixPath(path)
    readers = {source for source, text in texts.items() if name.name in text or f'{name.parent}"' in text}
    for directory in () if readers else name.parents[:-1]:
        if readers := {source for source in texts if PurePosixPath(source).parent == directory}:
            break
    return readers


def find_affected_tests(changed: Collection[str], texts: Mapping[str, str]) -> list[str]:
    """Return the test files that changed paths can affect. `texts` has the content of each source file, by path."""
    tests = {path for path in texts if path.startswith("tests/") and PurePosixPath(path).name.startswith("test_")}
    if any(path.startswith(_BUILD_FILES) or path.endswith(".h") for path in changed):
        return sorted(tests)
    importers = _list_importers(texts)
    pending = set(changed)
    for path in changed:
        if not path.endswith(_SOURCE_SUFFIXES) or path.startswith("conf/"):
            pending |= _list_readers(path, texts)
    reached: set[str] = set()
    while pending:
        reached.add(path := pending.pop())
        pending |= importers[_to_module(path)] - reached
    directories = [path.removesuffix("conftest.py") for path in reached if path.endswith("/conftest.py")]
    if any(path.startswith(_PRODUCT) for path in reached):
        directories += _TESTS_WITH_PROCESSES
    directories += ("tests/simulation/" for path in reached if path.startswith("tests/simulation/"))
    selected = reached.union(_TESTS_OF_EVERY_FILE if changed else ())
    return sorted(path for path in tests if path in selected or path.startswith(tuple(directories)))


def _run_git(*arguments: str) -> list[str]:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).splitlines()


def main() -> None:
    """Print one test file per line."""
    new_files = _run_git("ls-files", "--others", "--exclude-standard")
    changed = _run_git("diff", "--name-only", "--no-renames", *(sys.argv[1:] or ["HEAD"]), "--") + new_files
    sources = [path for path in _run_git("ls-files") + new_files if path.endswith(_SOURCE_SUFFIXES)]
    texts = {path: (ROOT / path).read_text() for path in sources if (ROOT / path).exists()}
    for path in find_affected_tests(changed, texts):
        print(path)


if __name__ == "__main__":
    main()

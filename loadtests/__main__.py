"""Lists the load tests: `python -m loadtests`."""

from __future__ import annotations

import ast
from pathlib import Path

_LOADTESTS_DIR = Path(__file__).parent


def _module_summary(path: Path) -> str:
    """Return the first line of a module's docstring."""
    return (ast.get_docstring(ast.parse(path.read_text())) or "").partition("\n")[0]


if __name__ == "__main__":
    for directory in ("speed", "reliability"):
        first, *commands = sorted((_LOADTESTS_DIR / directory).glob("*.py"))
        print(f"\n{_module_summary(first)}\n")
        modules = {path.stem: path for path in commands}
        modules |= {path.parent.name: path for path in (_LOADTESTS_DIR / directory).glob("*/__main__.py")}
        for name, path in sorted(modules.items()):
            print(f"python -m loadtests.{f'{directory}.{name}':29} {_module_summary(path)}")

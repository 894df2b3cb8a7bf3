"""Generate the man page and the parts of the manual that come from the code.

Usage: `python -m docgen [--check]`

With --check, nothing is written and the exit status is 1 if a file is out of date.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from pathlib import Path

from docgen import tables
from docgen.contents import render_contents, render_opening
from docgen.man_page import render_man_page
from docgen.reference_commands import render_commands
from docgen.reference_metrics import render_metrics
from docgen.reference_policy import render_policy_api
from docgen.reference_records import render_cdr_fields, render_webhook_events
from docgen.reference_rest import render_rest_api
from docgen.reference_settings import render_settings

ROOT = Path(__file__).resolve().parent.parent
# Generators of the text between `<!-- NAME: written by docgen -->` and `<!-- end -->`.
SECTION_GENERATORS: dict[str, Callable[[], str]] = {
    "cdr_fields": render_cdr_fields,
    "contents": render_contents,
    "events": render_webhook_events,
    "opening": render_opening,
    "words": tables.render_equivalents,
}
FILE_GENERATORS: dict[str, Callable[[], str]] = {
    "docs/reference/commands.md": render_commands,
    "docs/reference/converter-differences.md": tables.render_differences,
    "docs/reference/metrics.md": render_metrics,
    "docs/reference/policy-api.md": render_policy_api,
    "docs/reference/rest-api.md": render_rest_api,
    "docs/reference/settings.md": render_settings,
    "docs/sipherd.1": render_man_page,
}
GENERATED_SECTION = re.compile(r"(<!-- (\w+): written by docgen -->\n).*?(?=<!-- end -->)", re.DOTALL)


def generate_files() -> dict[Path, str]:
    """Return the expected content of every file that contains generated text."""
    found = {ROOT / name: write() for name, write in FILE_GENERATORS.items()}
    used = set()
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]:
        text = page.read_text()
        names = [match[2] for match in GENERATED_SECTION.finditer(text)]
        if names:
            found[page] = GENERATED_SECTION.sub(lambda match: f"{match[1]}\n{SECTION_GENERATORS[match[2]]()}\n", text)
            used.update(names)
    assert used == set(SECTION_GENERATORS), f"no page shows {set(SECTION_GENERATORS) - used}"
    return found


def main() -> int:
    """Write the generated files or, with --check, list those that are out of date."""
    files = generate_files()
    stale = [path for path, text in files.items() if not path.exists() or path.read_text() != text]
    if "--check" not in sys.argv[1:]:
        for path in stale:
            path.write_text(files[path])
        return 0
    for path in stale:
        print(f"{path.relative_to(ROOT)} is out of date: run python -m docgen")
    return 1 if stale else 0


if __name__ == "__main__":
    sys.exit(main())

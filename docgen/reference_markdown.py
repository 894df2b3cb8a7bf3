"""Markdown building blocks for the generated pages in docs/reference/."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Sequence

COLUMNS = 120
NOTICE = "<!-- Generated from the source by docgen. Do not edit. -->"
CODE_SPAN = re.compile(r"(`[^`]*`)")
MANUAL_PAGE = re.compile(r"\bdocs/([\w-]+\.md)(#[\w-]+)?")


def page(title: str, blocks: Iterable[str]) -> str:
    """Join a title and Markdown blocks into a page, omitting empty blocks."""
    return "\n\n".join([f"# {title}", NOTICE, *filter(None, blocks)]) + "\n"


def inline(text: str) -> str:
    """Convert docstring text to one line of Markdown in which manual pages are links."""
    parts = CODE_SPAN.split(" ".join(text.split()))
    for index in range(0, len(parts), 2):  # the odd parts are code spans
        escaped = re.sub(r"[*<\\]", lambda char: f"&#{ord(char[0])};", parts[index])
        parts[index] = MANUAL_PAGE.sub(r"[\1](../\1\2)", escaped)
    return "".join(parts)


def paragraph(text: str, bullet: str = "") -> str:
    """Convert docstring text to a wrapped paragraph, or to a list item if `bullet` is given."""
    return textwrap.fill(
        inline(text),
        COLUMNS,
        initial_indent=bullet,
        subsequent_indent=" " * len(bullet),
        break_long_words=False,
        break_on_hyphens=False,
    )


def code_block(text: str, language: str) -> str:
    """Return a fenced code block."""
    return f"```{language}\n{text}\n```"


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table of docstring texts, or "" if there are no rows."""
    lines = [" | ".join(inline(cell).replace("|", r"\|") for cell in row) for row in rows]
    if not lines:
        return ""
    rule = " | ".join("---" for _ in header)
    return "\n".join(f"| {line} |" for line in (" | ".join(header), rule, *lines))


def code_list(names: Iterable[object]) -> str:
    """Return the names as comma-separated code spans."""
    return ", ".join(f"`{name}`" for name in names)

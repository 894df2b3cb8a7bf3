"""MkDocs hooks that make the site behave like the same Markdown files on GitHub.

Headings get GitHub's anchors. A file outside docs/ that a page links to becomes a page under
`source/`, so the site needs no access to the repository.
"""

from __future__ import annotations

import posixpath
import re
import textwrap
from collections.abc import Callable
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

SOURCE = "source"
# Matches code first, so that text in code that looks like a link is left alone.
CODE_OR_LINK = re.compile(
    r"^(?P<fence>`{3,}).*?^(?P=fence)|`[^`\n]*`|(?<=\]\()(?P<path>[^)\s#:]+)(?=[)#])", re.MULTILINE | re.DOTALL
)
TABLE_ROW = re.compile(r"^\|.*", re.MULTILINE)
CODE_SPAN = re.compile(r"`[^`]*`")
FENCE_OR_LIST_ITEM = re.compile(
    r"^```(?s:.*?)^```|^(?P<marker>[-*] |\d\. )(?P<first>.*)(?P<rest>(?:\n+  .*)*)", re.MULTILINE
)
LANGUAGES = {".py": "python", ".toml": "toml", ".yaml": "yaml"}


def github_anchor(heading: str, separator: str) -> str:
    """Return the anchor that GitHub gives a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", separator)


def on_config(config: MkDocsConfig) -> None:
    """Use GitHub's heading anchors."""
    config.mdx_configs["toc"]["slugify"] = github_anchor


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add a page for each linked file outside docs/, and point the links to these pages.

    A link to a missing file stays as it is, so that MkDocs reports it.
    """
    docs = Path(config.docs_dir).resolve()
    pending = [(file, docs / file.src_uri) for file in files.documentation_pages()]

    def locate(target: Path) -> str:
        if target.is_relative_to(docs) and files.get_file_from_path(str(target.relative_to(docs))):
            return target.relative_to(docs).as_posix()
        name = target.relative_to(docs.parent).as_posix().removesuffix(".md")
        # MkDocs omits names that start with a dot, and renames README.md to index.html.
        uri = f"{SOURCE}/{name.replace('.', '-').replace('README', 'readme')}.md"
        if files.get_file_from_path(uri) is None:
            file = File.generated(config, uri, content=_as_markdown(target, docs.parent))
            files.append(file)
            pending.append((file, target / "index" if target.is_dir() else target))
        return uri

    while pending:
        file, origin = pending.pop()
        file.content_string = _rewrite_links(file, origin, docs.parent, locate)


def _rewrite_links(file: File, origin: Path, root: Path, locate: Callable[[Path], str]) -> str:
    """Return a page's text with its links, which are relative to `origin`, adapted to the site."""

    def replace(match: re.Match[str]) -> str:
        if match["path"] is None:
            return match[0]
        target = (origin.parent / match["path"]).resolve()
        if not target.exists() or not target.is_relative_to(root):
            return match[0]
        return posixpath.relpath(locate(target), posixpath.dirname(file.src_uri) or ".")

    return CODE_OR_LINK.sub(replace, file.content_string)


def _as_markdown(path: Path, root: Path) -> str:
    """Return a page that shows a Markdown file, another text file or a directory."""
    title = f"# `{path.relative_to(root).as_posix()}`\n\n"
    if path.is_dir():
        names = sorted(each.name for each in path.iterdir() if each.name[0] not in "._")
        return title + "".join(f"- [`{name}`]({name})\n" for name in names)
    text = path.read_text(encoding="utf-8", errors="replace")
    if path.suffix == ".md":
        return text
    return f"{title}`````{LANGUAGES.get(path.suffix, 'text')}\n{text.rstrip()}\n`````\n"


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Adapt GitHub's lists and tables, and keep the copies of source files out of the search."""
    if page.file.src_uri.startswith(f"{SOURCE}/") and markdown.startswith("# `"):
        page.meta["search"] = {"exclude": True}
        return markdown
    if page.file.src_uri.startswith(f"{SOURCE}/"):  # such as CONTRIBUTING.md: rank below the manual
        page.meta["search"] = {"boost": 0.2}
    markdown = FENCE_OR_LIST_ITEM.sub(_indent_list_content, markdown)
    return TABLE_ROW.sub(lambda row: CODE_SPAN.sub(lambda code: code[0].replace(r"\|", "|"), row[0]), markdown)


def _indent_list_content(match: re.Match[str]) -> str:
    """Indent the content of a list item by the four spaces that Python-Markdown requires."""
    if match["marker"] is None:
        return match[0]
    padding = " " * (4 - len(match["marker"]))
    return match["marker"] + match["first"] + textwrap.indent(match["rest"], padding)

"""MkDocs hooks that put Mermaid into the site, so that its diagrams need no Internet access.

The theme loads Mermaid from a CDN only if the page has not loaded it already.
"""

from __future__ import annotations

import logging
import subprocess
import tarfile
import tempfile
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

VERSION = "11.12.0"
CACHE = Path(__file__).resolve().parents[1] / "build" / f"mermaid-{VERSION}.min.js"
SITE_PATH = "assets/javascripts/mermaid.min.js"


def download_mermaid() -> None:
    """Fetch Mermaid's bundle with npm, and store it for later builds."""
    CACHE.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE.parent) as directory:
        subprocess.run(
            ["npm", "pack", f"mermaid@{VERSION}"], cwd=directory, check=True, capture_output=True, timeout=120
        )
        with tarfile.open(Path(directory, f"mermaid-{VERSION}.tgz")) as archive:
            bundle, draft = archive.extractfile("package/dist/mermaid.min.js"), Path(directory, "draft")
            assert bundle is not None
            draft.write_bytes(bundle.read())
        draft.replace(CACHE)


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add Mermaid to the site's files."""
    try:
        if not CACHE.exists():
            download_mermaid()
    except (OSError, subprocess.SubprocessError) as error:
        logging.getLogger("mkdocs.hooks").info("The diagrams will need Internet access, because npm failed: %s", error)
    else:
        files.append(File.generated(config, SITE_PATH, abs_src_path=str(CACHE)))


def on_page_content(html: str, page: Page, files: Files, **_: object) -> str:
    """Load Mermaid on the pages that have a diagram."""
    if '<pre class="mermaid">' not in html or files.get_file_from_path(SITE_PATH) is None:
        return html
    return f'{html}<script src="{get_relative_url(SITE_PATH, page.url)}"></script>'

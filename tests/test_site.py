"""The manual builds as a MkDocs site, with working links, GitHub's anchors and a search index."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from proxy.dialog.billing.cdr_fields import CallDetailRecord
from sipherd.cli.quick_commands import format_help_by_topic
from tests.support.markdown import anchors
from workers.control.commands import command_help

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"


def build(project: Path, site: Path) -> subprocess.CompletedProcess[str]:
    """Build the site of the project in strict mode, in which a warning is an error."""
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(site)]
    return subprocess.run(command, cwd=project, capture_output=True, text=True)


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Path:
    directory = tmp_path_factory.mktemp("site")
    done = build(ROOT, directory)
    assert done.returncode == 0, done.stderr
    return directory


def test_headings_have_the_same_anchors_as_on_github(site):
    for page in DOCS.rglob("*.md"):
        html = (site / page.relative_to(DOCS)).with_suffix(".html").read_text()
        assert anchors(page) <= set(re.findall(r'<h\d id="(.*?)"', html)), page.name


def test_linked_files_outside_docs_are_part_of_the_site(site):
    assert 'href="../source/conf/sipherd-toml.html"' in (site / "reference/settings.html").read_text()
    assert "runtime_dir" in (site / "source/conf/sipherd-toml.html").read_text()


def test_search_index_covers_the_reference(site):
    entries = json.loads((site / "search/search_index.json").read_text())["docs"]
    assert {
        "reference/commands.html#dlg_list",
        "reference/policy-api.html#requestrelay",
        "reference/settings.html#node-domains",
    } <= {entry["location"] for entry in entries}


def test_mermaid_blocks_become_diagrams(site):
    written = sum(page.read_text().count("```mermaid") for page in DOCS.glob("*.md"))
    rendered = sum(page.read_text().count('<pre class="mermaid">') for page in site.glob("*.html"))
    assert rendered == written > 0


@pytest.mark.skipif(not shutil.which("npm"), reason="needs npm")
def test_pages_with_diagrams_load_mermaid_from_the_site(site):
    for page in site.rglob("*.html"):
        html = page.read_text()
        scripts = re.findall(r'<script src="([^"]*mermaid[^"]*)"', html)
        assert [(page.parent / path).is_file() for path in scripts] == [True] * ('<pre class="mermaid">' in html), page


def build_one_page(project: Path, text: str) -> subprocess.CompletedProcess[str]:
    """Build a site that has the manual's settings and a single page."""
    settings = (ROOT / "mkdocs.yml").read_text().partition("\nnav:")[0]
    (project / "mkdocs.yml").write_text(settings.replace("- docgen/", f"- {ROOT}/docgen/"))
    (project / "docs").mkdir()
    (project / "docs/index.md").write_text(text)
    return build(project, project / "site")


def test_lists_and_tables_render_as_on_github(tmp_path):
    text = "1. Run:\n\n       sipherd run\n\n2. Call.\n\n| A |\n|---|\n| `x \\| y` |\n"
    assert build_one_page(tmp_path, text).returncode == 0
    html = (tmp_path / "site/index.html").read_text()
    assert html.count("<ol>") == 1
    assert "<code>sipherd run\n</code></pre>" in html
    assert "<td><code>x | y</code></td>" in html


def test_broken_links_fail_the_build(tmp_path):
    (tmp_path / "SECURITY.md").write_text("# Security\n")
    done = build_one_page(tmp_path, "[a](../missing.toml) [b](../SECURITY.md#absent)\n")
    assert done.returncode != 0
    assert re.search(r"WARNING.*missing\.toml", done.stderr)
    assert re.search(r"WARNING.*#absent", done.stderr)


def test_help_and_reference_list_every_command_under_one_topic():
    texts = command_help()
    lines = list(format_help_by_topic(texts, 100))
    assert lines[0] == "Server and statistics:"
    assert sorted(re.findall(r"^  (\w+)", "\n".join(lines), re.MULTILINE)) == sorted(texts)
    assert set(texts) <= anchors(DOCS / "reference/commands.md")


def test_cdr_reference_has_exactly_the_fields_that_are_written():
    source = (DOCS.parent / "proxy/dialog/billing/call_detail.py").read_text()
    assert set(re.findall(r'[{,]"(\w+)":', source)) == set(CallDetailRecord.__annotations__)


def test_source_cites_every_rfc_that_the_manual_lists():
    files = [path for name in ("proxy", "sipherd", "workers") for path in (DOCS.parent / name).rglob("*.py")]
    citations = re.findall(r"RFCs? ?[\d, and]+", " ".join(path.read_text() for path in files))
    listed = re.findall(r"^\| ([\d, ]+) \|", (DOCS / "interop.md").read_text(), re.MULTILINE)
    numbers = set(re.findall(r"\d{4}", " ".join(listed)))
    assert len(numbers) > 40
    assert numbers <= set(re.findall(r"\d{4}", " ".join(citations)))

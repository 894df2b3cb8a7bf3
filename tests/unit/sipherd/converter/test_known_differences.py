"""The report quotes the known differences that concern the script."""

from __future__ import annotations

from pathlib import Path

from sipherd.converter.tables import differences
from tests.support.convert.conversion import convert_text


def known_differences(directory: Path, routes: str) -> str:
    """Return the section "Known differences" of a Kamailio script's report."""
    report = convert_text(directory, f"#!KAMAILIO\n{routes}", "x.cfg").output_text_by_file_name["convert.txt"]
    return report.partition("Known differences:")[2].split("Carried over:")[0]


def test_difference_is_quoted_with_the_lines_that_it_concerns(tmp_path):
    text = known_differences(tmp_path, "request_route {\nforward();\nexit;\nforward();\n}\n")
    assert ":3, x.cfg:5\n      Old server: forward() is stateless.\n" in text


def test_name_in_a_comment_does_not_count(tmp_path):
    text = known_differences(tmp_path, "request_route {\nt_relay(); # not forward()\n}\n")
    assert "t_relay()" in text
    assert "forward()" not in text


def test_many_lines_are_summarised(tmp_path):
    text = known_differences(tmp_path, "request_route {\n" + "forward();\n" * 20 + "}\n")
    assert "x.cfg:10 and 12 more\n" in text


def test_every_file_of_differences_is_loaded():
    files = Path(differences.__file__).parent.glob("*.toml")
    assert sorted(path.stem for path in files) == sorted(differences.TOPIC_FILE_STEMS)

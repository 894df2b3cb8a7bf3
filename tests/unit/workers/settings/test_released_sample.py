"""The sample configuration of the previous release works after the edits that the changelog lists."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from proxy.errors import ConfigError
from workers.policy.policy_check import check_policy
from workers.settings.file import load_server_config

ROOT = Path(__file__).parents[4]
SAMPLE = (ROOT / "tests/released/sample-1.4.0.toml").read_text()


@pytest.fixture(autouse=True)
def sample_policy(tmp_path):
    shutil.copy(ROOT / "conf/routing.py", tmp_path)


def delete_listed_lines(text: str) -> str:
    """Return a configuration without the lines that the changelog's row lists. The sample has no gateway set."""
    row = (ROOT / "CHANGELOG.md").read_text().partition("| A copy of 1.4's `conf/sipherd.toml` |")[2].partition("\n")[0]
    for section, line in re.findall(r"`(\[\w+\]) (.*?)`", row):
        text, count = re.subn(rf"({re.escape(section)}\n(?:.+\n)*?){re.escape(line)}(?: = .*)?\n", r"\1", text)
        assert count == 1, line
    return text


def list_errors(directory: Path, text: str) -> list[str]:
    with pytest.raises(ConfigError) as raised:
        load_server_config(directory / "sipherd.toml", text)
    return raised.value.errors


def test_sample_passes_without_the_listed_lines(tmp_path):
    config = load_server_config(tmp_path / "sipherd.toml", delete_listed_lines(SAMPLE))
    assert check_policy(config).has_default_checks


def test_removed_settings_are_the_only_errors_and_precede_any_other(tmp_path):
    removed = list_errors(tmp_path, SAMPLE)
    assert all("has been removed" in error for error in removed)
    *first, last = list_errors(tmp_path, SAMPLE.replace("\nid = 1\n", "\nid = -1\n", 1))
    assert first == removed
    assert "[node] id" in last

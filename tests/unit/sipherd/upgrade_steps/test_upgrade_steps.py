"""`sipherd check` lists each upgrade step of the changelog for an installation of 1.4, and none for any other."""

from __future__ import annotations

import re
import shutil
import tarfile
from pathlib import Path

import pytest

from loadtests.machine.certificates import generate_certificate
from proxy.errors import ConfigError
from proxy.shm.process_table import ProcessTable
from sipherd.cli.command_line import check_config_and_policy
from sipherd.upgrade_steps.rules import RULES_BY_HEADING
from tests.support.workers.released_state import RECORDED
from tests.unit.sipherd.upgrade_steps.examples import EXAMPLES, MARK, Example, handler
from workers.settings.node_secret import PUBLIC_EXAMPLE_SECRETS
from workers.system import keepalived
from workers.system.version import VERSION

ROOT = Path(__file__).parents[4]
EDIT_HEADING = next(iter(RULES_BY_HEADING))


@pytest.fixture(scope="module")
def released_process_table() -> bytes:
    with tarfile.open(RECORDED / "running-1.4.0.tar.xz") as archive:
        member = archive.extractfile("processes.table")
        assert member is not None
        return member.read()


@pytest.fixture
def directory(tmp_path, monkeypatch, released_process_table) -> Path:
    """The configuration directory of a machine on which 1.4 runs."""
    monkeypatch.setattr(keepalived, "CONFIG_FILE", tmp_path / "keepalived.conf")
    (tmp_path / "conf/var").mkdir(parents=True)
    (tmp_path / "conf/var/processes.table").write_bytes(released_process_table)
    return tmp_path / "conf"


@pytest.fixture
def check(directory, capsys):
    """A function that runs `sipherd check`, and returns its output and its errors."""

    def run(**options: bool) -> tuple[str, list[str]]:
        try:
            check_config_and_policy(directory / "sipherd.toml", **options)
        except ConfigError as error:
            return capsys.readouterr().out, error.errors
        return capsys.readouterr().out, []

    return run


def list_files(example: Example) -> dict[str, str]:
    files = {"sipherd.toml": example.config, **dict(example.other_files)}
    if example.policy:
        files["sipherd.toml"] += '\n[routing]\nscript = "policy.py"'
        files["policy.py"] = example.policy
    return files


def test_examples_have_exactly_the_rows_of_the_changelog():
    section = (ROOT / "CHANGELOG.md").read_text().partition("### Upgrading from 1.4")[2].partition("\n### ")[0]
    rows = re.findall(r"(?m)^\| (?!\*\*|If you use)(.+?) \|", section)
    starts = {example.row for example in EXAMPLES}
    assert [row for row in rows if not row.startswith(tuple(starts))] == [], "add a rule and an example"
    assert [start for start in starts if sum(row.startswith(start) for row in rows) != 1] == []


def test_each_rule_has_an_example():
    texts = [rule.text for rules in RULES_BY_HEADING.values() for rule in rules]
    assert [text for text in texts if not any(example.message in text for example in EXAMPLES)] == []


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example.message)
def test_step_is_listed_with_its_line_but_not_for_the_control(directory, check, example):
    files, start = list_files(example), "- "
    if "server.crt" in example.config:
        generate_certificate(directory)
    for name, text in files.items():
        (directory / name).write_text(text)
        if MARK in text:
            start = f"{directory / name}:{len(text.partition(MARK)[0].split(chr(10)))}: "
    output, errors = check()
    assert [line for line in (*output.splitlines(), *errors) if line.startswith(start) and example.message in line]

    for name, text in files.items():
        (directory / name).unlink()
        (directory / name.replace(*example.control)).write_text(text.replace(*example.control))
    output, errors = check()
    assert errors == []
    assert example.message not in output.replace(str(directory), "")


@pytest.mark.parametrize(
    ("version", "is_listed"), [("1.3.0", True), ("1.4.1", True), (VERSION, False), ("2.0.1", False), ("10.0.0", False)]
)
def test_steps_are_listed_until_the_new_version_has_run(directory, check, version, is_listed):
    (directory / "sipherd.toml").write_text("[tables.spent]")
    ProcessTable.attach(str(directory / "var/processes.table")).set_program_version(0, version)
    assert (EDIT_HEADING in check()[0]) == is_listed
    assert EDIT_HEADING in check(upgrade_steps=True)[0]


@pytest.mark.parametrize("content", [None, b"", b"\xff" * 8192], ids=["missing", "empty", "damaged"])
def test_nothing_is_listed_without_evidence_of_an_old_version(directory, check, content):
    (directory / "sipherd.toml").write_text("[tables.spent]")
    (table := directory / "var/processes.table").unlink()
    if content is not None:
        table.write_bytes(content)
    output, errors = check()
    assert ("from 1.4" in output, errors) == (False, [])


@pytest.mark.parametrize(("config", "policy"), [("[node]\nid = -1", handler()), ("", "import missing")])
def test_list_says_that_errors_may_hide_steps(directory, check, config, policy):
    (directory / "sipherd.toml").write_text(f'{config}\n[routing]\nscript = "policy.py"')
    (directory / "policy.py").write_text(policy)
    output, errors = check()
    assert "may need further steps" in output
    assert errors


def test_released_sample_is_clean_without_the_lines_that_check_names(directory, check):
    lines = (RECORDED / "sample-1.4.0.toml").read_text().replace('"../var"', '"var"').splitlines(keepends=True)
    (directory / "sipherd.toml").write_text("".join(lines))
    shutil.copy(ROOT / "conf/routing.py", directory)
    output, errors = check()
    named = {int(number) for number in re.findall(r":(\d+): .*delete the line", "\n".join((output, *errors)))}
    (directory / "sipherd.toml").write_text("".join(text for line, text in enumerate(lines, 1) if line not in named))
    output, errors = check()
    assert (EDIT_HEADING in output, errors) == (False, [])
    assert "calls will be tracked" in output


def test_released_tutorial_needs_no_edit(directory, check):
    shutil.copy(RECORDED / "provider-1.4.0.py.txt", directory / "routing.py")
    tutorial = (
        (RECORDED / "tutorial-1.4.0.toml")
        .read_text()
        .replace('"/var/lib/sipherd"', '"var"')
        .replace('"tls.', '"server.')
    )
    (directory / "sipherd.toml").write_text(tutorial.replace(PUBLIC_EXAMPLE_SECRETS[1], "9f3c" * 16))
    generate_certificate(directory)
    output, errors = check()
    assert (EDIT_HEADING in output, errors) == (False, [])
    assert "this copy of provider.py" in output
    assert "will need credentials" not in output

"""The set-up of ./run and ./test works wherever the clone is, and asking for help starts none of it."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent


@pytest.fixture
def clone(tmp_path):
    clone = tmp_path / "My Projects"
    for name in ("run", "test", ".ci/prepare", "pyproject.toml"):
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, clone / name)
    return clone


def run_prepared(clone, commands):
    command = ["bash", "-euc", f"unset SIPHERD_LOCKED; source .ci/prepare; {commands}"]
    return subprocess.run(command, cwd=clone, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("script", ["run", "test"])
def test_help_installs_nothing(clone, script):
    result = subprocess.run([clone / script, "--help"], capture_output=True, text=True, timeout=10, check=True)
    assert result.stdout.startswith("Install missing dependencies")
    assert not (clone / ".venv").exists()


def test_command_starts_in_a_directory_with_a_space(clone):
    directory = clone / ".venv/bin"
    directory.mkdir(parents=True)
    (directory / "python").symlink_to(sys.executable)
    (directory / "sipherd").write_text(f"#!{directory}/python\nimport sys\nprint(sys.argv[1:])\n")
    (directory / "sipherd").chmod(0o755)
    assert run_prepared(clone, 'fix_shebang; "$VENV/bin/sipherd" "a b"').stdout == "['a b']\n"


@pytest.mark.parametrize("is_moved", [False, True])
def test_environment_is_created_again_only_if_the_clone_has_moved(clone, is_moved):
    (clone / ".venv/bin").mkdir(parents=True)
    (clone / ".venv/bin/python").symlink_to(sys.executable)
    run_prepared(clone, 'echo "$VENV" >.venv/.location; hash_of pyproject.toml >.venv/.installed')
    if is_moved:
        clone = clone.rename(clone.with_name("projects"))
    result = run_prepared(clone, 'say() { echo "$1"; exit; }; need_sipherd ""')
    assert result.stdout.startswith("Creating a virtual environment") == is_moved


def test_release_replaces_the_newest_versions_with_the_locked_ones_once(clone):
    for name, text in ((".venv/bin/python", '#!/bin/sh\necho "$*"\n'), ("requirements/test.txt", "pytest==9\n")):
        (clone / name).parent.mkdir(parents=True)
        (clone / name).write_text(text)
        (clone / name).chmod(0o755)

    def install(variable):
        return run_prepared(clone, f'{variable}\nfix_shebang() {{ :; }}; need_sipherd "[test]" --pure').stdout

    assert "install --no-compile --no-build-isolation" in install("")
    assert "--constraint requirements/test.txt --no-build-isolation" in install("SIPHERD_LOCKED=1")
    assert install("SIPHERD_LOCKED=1") == install("") == ""

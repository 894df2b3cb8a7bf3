"""`.ci/gate` lets a release pass only after every slow check has passed with the same product code."""

import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
GATES = ["debian-13", "full", "lowest-dependencies", "newest-python", "rtpengines", "sanitizers", "seeds", "upgrades"]


class Checkout:
    """A repository whose checks only run the file `during-check`, and log their arguments."""

    def __init__(self, root):
        self.root = root
        (root / ".ci").mkdir()
        for name in (".ci/gate", ".ci/prepare"):
            shutil.copy(ROOT / name, root / name)
        for name in (".ci/chroot", ".ci/dependencies", ".ci/rtpengines", ".ci/seeds", ".ci/upgrades", "test"):
            (root / name).write_text('#!/bin/sh\necho "$SIPHERD_FULL $0 $*" >>log\n. ./during-check\n')
            (root / name).chmod(0o755)
        (root / "during-check").write_text("true")
        self.run("git", "init")
        self.commit(".gitignore", "build\nlog\nduring-check\n")
        self.commit("proxy/core.py", "first")

    def run(self, *command):
        environment = {"PATH": "/usr/bin:/bin"}
        return subprocess.run(command, cwd=self.root, env=environment, capture_output=True, text=True, check=False)

    def commit(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)
        self.run("git", "add", ".")
        assert self.run("git", "-c", "user.name=t", "-c", "user.email=t@invalid", "commit", "-m", name).returncode == 0

    def list_missing(self):
        result = self.run(".ci/gate", "--verify")
        missing = [name for name in GATES if name in result.stderr]
        assert result.returncode == bool(missing)
        return missing


@pytest.fixture
def checkout(tmp_path):
    if not shutil.which("git"):
        pytest.skip("needs git")
    return Checkout(tmp_path)


def test_checks_may_run_separately_and_each_runs_once(checkout):
    assert checkout.list_missing() == GATES
    assert checkout.run(".ci/gate", "debian-13").returncode == 0
    assert checkout.list_missing() == GATES[1:]
    assert checkout.run(".ci/gate").returncode == 0
    assert checkout.list_missing() == []
    product_hash = (checkout.root / ".ci/passed/seeds").read_text().split()[2]
    assert [line.strip() for line in (checkout.root / "log").read_text().splitlines()] == [
        ".ci/chroot",
        "1 ./test",
        ".ci/dependencies python3.11 lowest",
        ".ci/dependencies python3.15 highest",
        ".ci/rtpengines",
        "./test --debug",
        f".ci/seeds {product_hash}",
        ".ci/upgrades",
    ]


@pytest.mark.parametrize(
    ("name", "missing"),
    [
        *[(name, []) for name in ("CHANGELOG.md", "workers/system/version.py", "conf/container/kubernetes.yaml")],
        *[(name, GATES) for name in ("proxy/core.py", "requirements/a.txt", "conf/routing.py")],
    ],
)
def test_only_a_change_of_the_product_voids_the_records(checkout, name, missing):
    checkout.run(".ci/gate")
    checkout.commit(name, "second")
    assert checkout.list_missing() == missing


def test_committed_records_hold_in_another_clone(checkout, tmp_path_factory):
    checkout.run(".ci/gate", "debian-13")
    checkout.commit("CHANGELOG.md", "second")
    clone = tmp_path_factory.mktemp("clone")
    checkout.run("git", "clone", ".", clone)
    (clone / "during-check").write_text("true")
    checkout.root = clone
    assert checkout.list_missing() == GATES[1:]
    assert checkout.run(".ci/gate", "debian-13", "full").returncode == 0
    assert checkout.list_missing() == GATES[2:]


@pytest.mark.parametrize("script", ["false", "echo second >proxy/core.py"])
def test_check_that_fails_or_sees_other_code_loses_its_record(checkout, script):
    checkout.run(".ci/gate")
    (checkout.root / "during-check").write_text(script)
    assert checkout.run(".ci/gate", "full").returncode == 1
    checkout.run("git", "checkout", ".")
    assert checkout.list_missing() == ["full"]


def test_uncommitted_code_is_neither_checked_nor_released(checkout):
    checkout.run(".ci/gate")
    (checkout.root / "proxy/core.py").write_text("second")
    for arguments in ([], ["--verify"]):
        result = checkout.run(".ci/gate", *arguments)
        assert (result.returncode, result.stderr) == (1, "gate: commit your changes first.\n")

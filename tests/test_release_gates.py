"""`.ci/gate` lets a release pass only after every slow check has passed with the same inputs."""

import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
GATES = ["upgrades", "seeds", "rtpengines", "lowest-dependencies", "sanitizers", "debian-13", "newest-python"]
PLATFORM_GATES = ["lowest-dependencies", "debian-13", "newest-python"]


class Checkout:
    """A repository whose checks only run the file `during-check`, and log their arguments."""

    def __init__(self, root):
        self.root = root
        (root / ".ci").mkdir()
        for name in (".ci/gate", ".ci/prepare"):
            shutil.copy(ROOT / name, root / name)
        with (root / ".ci/prepare").open("a") as prepare:
            prepare.write("need_sipherd() { :; }; need_modules() { :; }\n")
        for name in (".ci/chroot", ".ci/dependencies", ".ci/rtpengines", ".ci/seeds", ".ci/upgrades", "test"):
            (root / name).write_text('#!/bin/sh\necho "$SIPHERD_LOCKED $0 $*" >>log\n. ./during-check\n')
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


def all_but(*names):
    return [name for name in GATES if name not in names]


def test_checks_may_run_separately_and_each_runs_once_with_locked_versions(checkout):
    assert checkout.list_missing() == GATES
    assert checkout.run(".ci/gate", "debian-13").returncode == 0
    assert checkout.list_missing() == all_but("debian-13")
    for _ in range(2):
        assert checkout.run(".ci/gate").returncode == 0
    assert checkout.list_missing() == []
    seeds_hash = (checkout.root / ".ci/passed/seeds").read_text().split()[1]
    assert [line.strip() for line in (checkout.root / "log").read_text().splitlines()] == [
        "1 .ci/chroot",
        "1 .ci/upgrades",
        f"1 .ci/seeds {seeds_hash}",
        "1 .ci/rtpengines",
        "1 .ci/dependencies python3.11 lowest --cases=1 tests/unit tests/storage",
        "1 ./test --debug",
        "1 .ci/dependencies python3.15 highest --all",
    ]


@pytest.mark.parametrize(
    ("name", "missing"),
    [
        *[(name, []) for name in ("CHANGELOG.md", "workers/system/version.py", "conf/container/kubernetes.yaml")],
        ("proxy/core/README.md", []),
        *[(name, []) for name in ("tests/e2e/test_media.py", "requirements/release.txt")],
        *[(name, GATES) for name in ("proxy/features/media/hooks.py", "proxy/sip/sdp.py", "workers/udp/media.py")],
        *[(name, PLATFORM_GATES) for name in ("sipherd/converter/script/index.py", "sipherd/cluster_admin/plan.py")],
        ("proxy/core.py", all_but("rtpengines")),
        ("requirements/runtime.txt", all_but("seeds", "rtpengines")),
        ("conf/routing.py", ["seeds", *PLATFORM_GATES]),
        ("package", ["debian-13"]),
    ],
)
def test_change_voids_only_the_checks_that_it_can_affect(checkout, name, missing):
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
    assert checkout.list_missing() == all_but("debian-13")
    assert checkout.run(".ci/gate", "debian-13", "seeds").returncode == 0
    assert checkout.list_missing() == all_but("debian-13", "seeds")


@pytest.mark.parametrize("script", ["false", "echo second >proxy/core.py"])
def test_check_that_fails_or_sees_other_code_loses_its_record_and_ends_the_run(checkout, script):
    checkout.run(".ci/gate")
    (checkout.root / "during-check").write_text(script)
    assert checkout.run(".ci/gate", "seeds", "upgrades").returncode == 1
    checkout.run("git", "checkout", ".")
    assert checkout.list_missing() == ["seeds"]


def test_uncommitted_code_is_neither_checked_nor_released(checkout):
    checkout.run(".ci/gate")
    (checkout.root / "proxy/core.py").write_text("second")
    for arguments in ([], ["--verify"]):
        result = checkout.run(".ci/gate", *arguments)
        assert (result.returncode, result.stderr) == (1, "gate: commit your changes first.\n")

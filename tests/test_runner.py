"""./test repeats no test, reports totals, selects tests by a change, and limits the time of a test."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.affected import find_affected_tests

ROOT = Path(__file__).resolve().parent.parent
FLAKY = """
import pathlib, pytest
def test_flaky():
    marker = pathlib.Path("ran")
    is_repeat = marker.exists()
    marker.touch()
    assert is_repeat
def test_skipped():
    pytest.skip("no such program")
"""
# Replaces .ci/prepare: nothing is installed, compiled, linted or mounted.
PREPARE = """
ROOT=$PWD VENV={venv} SIPHERD_NO_LINT=1
say() {{ echo "==> $*" >&2; }}
die() {{ echo "$*" >&2; exit 1; }}
for name in need_{{packages,sipherd,modules,unpacked}} show_help; do eval "$name() {{ :; }}"; done
getconf() {{ echo 0; }}
"""
CONFTEST = """
import os
from tests.outcome_log import OutcomeLog
def pytest_addoption(parser):
    parser.addoption("--pure", action="store_true")
def pytest_configure(config):
    if prefix := os.environ.pop("SIPHERD_OUTCOMES", ""):
        config.pluginmanager.register(OutcomeLog(prefix))
"""
DIRECTORIES = ("cluster", "e2e", "process", "shm", "simulation", "storage", "unit/shm")


def run_all_with_flaky_test(directory: Path, flaky_directory: str) -> subprocess.CompletedProcess[str]:
    """Run ./test --all on a suite with one test in each directory, and one more that fails only once."""
    files = {name: (ROOT / name).read_text() for name in ("test", ".ci/test-packages", "tests/outcome_log.py")}
    files |= {f"tests/{name}/test_plain.py": "def test_plain(): pass" for name in DIRECTORIES}
    files |= {f"{flaky_directory}/test_one.py": FLAKY, ".ci/prepare": PREPARE.format(venv=sys.prefix)}
    files["tests/__init__.py"], files["conftest.py"] = "", CONFTEST
    files["pytest.ini"] = (
        "[pytest]\naddopts = --disable-plugin-autoload -p xdist --import-mode=importlib\npythonpath = ."
    )
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    environment = {"PATH": os.environ["PATH"]}
    return subprocess.run(["bash", "test", "--all"], cwd=directory, env=environment, capture_output=True, text=True)


@pytest.mark.slow
@pytest.mark.parametrize("directory", ["tests/storage", "tests/shm"], ids=["with servers", "without servers"])
def test_each_test_runs_once_and_a_failure_is_final(tmp_path, directory):
    done = run_all_with_flaky_test(tmp_path, directory)
    assert done.returncode == 1
    assert re.fullmatch(rf"==> Failed: pytest [^;]*{directory}[^;]*", done.stderr.splitlines()[-1])
    assert done.stdout.splitlines()[-1] == f"{len(DIRECTORIES)} passed, 1 failed, 1 skipped"
    skipped = (tmp_path / "build/skipped-tests.txt").read_text()
    assert skipped == f"{directory}/test_one.py::test_skipped (no such program)\n"


SOURCES = {
    "proxy/sip/uri.py": "",
    "proxy/sip/uri.pxd": "",
    "proxy/core/route.py": "from proxy.sip import uri",
    "loadtests/speed/idle.py": "",
    "tests/support/phones.py": "import proxy.core.route",
    "tests/unit/core/conftest.py": "from tests.support.phones import Phone",
    "tests/unit/core/test_route.py": "",
    "tests/unit/sip/test_uri.py": "from proxy.sip.uri import parse_uri",
    "tests/unit/loadtests/test_idle.py": "from loadtests.speed import idle",
    "tests/examples/test_alerts.py": 'RULES = "conf/alerts.yml"',
    "tests/scenarios/test_flows.py": "",
    "tests/e2e/test_calls.py": "",
    "tests/test_tidy.py": "",
}


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("", ""),
        ("proxy/sip/uri.pxd", "calls route tidy uri"),
        ("proxy/core/route.py", "calls route tidy"),
        ("proxy/sip/__init__.py", "calls route tidy uri"),
        ("loadtests/speed/idle.py", "idle tidy"),
        ("tests/unit/sip/test_uri.py", "tidy uri"),
        ("conf/alerts.yml", "alerts tidy"),
        ("tests/scenarios/forking/parallel", "flows tidy"),
        ("docs/glossary.md", "tidy"),
        ("setup.py", "alerts calls flows idle route tidy uri"),
    ],
)
def test_change_selects_the_tests_that_import_or_read_it(changed, expected):
    names = (Path(path).stem.removeprefix("test_") for path in find_affected_tests(changed.split(), SOURCES))
    assert sorted(names) == expected.split()


def packages_for(*arguments):
    script = 'source .ci/test-packages; for kind in required optional unpacked; do packages_for $kind "$@"; done'
    return set(subprocess.check_output(["bash", "-euc", script, "-", *arguments], cwd=ROOT, text=True).split())


def test_only_the_packages_of_the_selected_tests_are_installed():
    assert packages_for() == packages_for("-k", "anything") == packages_for("-x", "tests/unit/sip") == set()
    assert packages_for("./tests/e2e/test_console.py::test_any") == {"chromium", "npm", "iproute2"}


def test_whole_suite_installs_every_package():
    rows = re.findall(r"(?m)^(?:required|optional|unpacked) +\S+ +(.*)", (ROOT / ".ci/test-packages").read_text())
    assert packages_for("--all") == packages_for("tests") == set(" ".join(rows).split())


def test_time_limit_is_armed(request):
    is_disabled = request.config.getoption("timeout") == 0
    assert is_disabled or signal.getitimer(signal.ITIMER_REAL)[0] > 0


def test_forked_child_dies_of_its_own_alarm():
    if (pid := os.fork()) == 0:
        try:
            signal.raise_signal(signal.SIGALRM)
        finally:
            os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGALRM

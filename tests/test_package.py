"""Packaging and build: an installed sipherd finds its shipped files without the sources."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from workers.settings.routing import default_policy_path
from workers.system.version import RELEASE_VERSION, version_of_git_checkout

ROOT = Path(__file__).resolve().parent.parent


def run(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(directory / "lib")},
        capture_output=True,
        text=True,
        check=False,
    )


pytestmark = [pytest.mark.slow, pytest.mark.compiled]


def shipped(directory: Path) -> set[Path]:
    """Return the relative paths of the example files in a directory."""
    files = [*directory.rglob("*.py"), *directory.rglob("*.toml")]
    return {path.relative_to(directory) for path in files}


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the contents of a wheel, reusing the already built extensions."""
    directory = tmp_path_factory.mktemp("installed")
    build = ["setup.py", "-q", "build_py", "--build-lib", str(directory / "lib")]
    subprocess.run([sys.executable, *build], cwd=ROOT, check=True, capture_output=True)
    for extension in [*ROOT.glob("proxy/**/*.so"), *ROOT.glob("workers/**/*.so")]:
        shutil.copy(extension, directory / "lib" / extension.relative_to(ROOT))
    return directory


def test_installed_package_works_with_empty_configuration(installed):
    (installed / "s.toml").write_text("")
    result = run(installed, "-m", "sipherd", "check", "-c", "s.toml")
    verdict, policy = result.stdout.splitlines()
    assert (result.returncode, verdict, result.stderr) == (0, "s.toml: no errors.", "")
    assert policy.endswith("/workers/conf/routing.py (bundled).")
    stdout = run(installed, "-c", "from workers.settings.routing import DEFAULT_SCRIPT; print(DEFAULT_SCRIPT)").stdout
    assert stdout == f"{installed}/lib/workers/conf/routing.py\n"
    assert (installed / "lib/workers/conf/sipherd.toml").exists()
    assert shipped(installed / "lib/workers/conf/examples") == shipped(ROOT / "conf/examples")
    kit = "from sipherd.testing import PolicyKit\nfrom workers.settings.routing import DEFAULT_SCRIPT\n"
    played = "print(PolicyKit(DEFAULT_SCRIPT).request('OPTIONS', 'sip:example.com'))"
    assert run(installed, "-c", kit + played).stdout == "[192.0.2.1:5060 200 OK]\n"


def test_missing_default_policy_gives_clear_error(installed):
    (installed / "s.toml").write_text("")
    script = installed / "lib/workers/conf/routing.py"
    moved = script.rename(installed / "moved.py")
    result = run(installed, "-m", "sipherd", "check", "-c", "s.toml")
    moved.rename(script)
    assert result.returncode == 1
    assert result.stderr == (
        f"The routing script {installed}/lib/conf/routing.py cannot be read: "
        "No such file or directory. Check [routing] script.\n"
    )


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """A factory of small source trees built like the real one, logging compiler calls.

    They share one cache, so a module compiled for one tree is only copied for the next.
    """
    path = tmp_path_factory.mktemp("clones")
    compiler = path / "cc"
    compiler.write_text(f'#!/bin/sh\necho "$@" >>{path}/calls\nexec gcc "$@" -O0\n')
    compiler.chmod(0o755)

    def make(name: str) -> Path:
        directory = path / name
        (directory / "proxy").mkdir(parents=True)
        (directory / "workers/system").mkdir(parents=True)
        for file in (
            *("setup.py", "workers/__init__.py"),
            *("workers/system/__init__.py", "workers/system/version.py"),
            *("proxy/cold_paths.h", "proxy/bytes_operators.h", "proxy/shared_code.pyx"),
            "proxy/hot_functions.txt",
        ):
            shutil.copy(ROOT / file, directory / file)
        shutil.copytree(ROOT / "setup_support", directory / "setup_support")
        (directory / "proxy/__init__.py").touch()
        (directory / "proxy/__init__.pxd").touch()
        (directory / "proxy/digits.pxd").write_text("cdef int base\n")
        (directory / "proxy/digits.py").write_text("base = 10\n")
        (directory / "proxy/numbers.pyx").write_text("from proxy.digits cimport base\ndef ten(): return base\n")
        return directory

    return make


def build(directory: Path) -> list[str]:
    """Build in place and return the names of the modules that had to be compiled."""
    calls = directory.parent / "calls"
    calls.write_text("")
    subprocess.run(
        [sys.executable, "setup.py", "-q", "build_ext", "--inplace"],
        cwd=directory,
        env={**os.environ, "CC": str(directory.parent / "cc"), "XDG_CACHE_HOME": str(directory.parent)},
        check=True,
    )
    return sorted(re.findall(r"-c \S*?(\w+)\.c ", calls.read_text()))


def test_a_module_is_compiled_once_for_all_clones(clone):
    first, second = clone("first"), clone("second")
    assert build(first) == ["digits", "numbers", "shared_code"]
    assert build(second) == build(first) == []
    assert run(second, "-c", "from proxy.numbers import ten; print(ten())").stdout == "10\n"

    (second / "proxy/digits.pxd").write_text("cdef long base\n")
    assert build(second) == ["digits", "numbers"]


def test_failed_build_installs_no_module(clone):
    directory = clone("broken")
    source = directory / "proxy/numbers.pyx"
    text = source.read_text()
    source.write_text("cdef int int ten\n")
    with pytest.raises(subprocess.CalledProcessError):
        build(directory)
    assert list(directory.rglob("proxy/*.so")) == []
    source.write_text(text)
    build(directory)
    assert len(list(directory.rglob("proxy/*.so"))) == 4  # three modules and the library


def test_source_changed_during_build_is_not_cached(clone):
    directory = clone("changing")
    compiler = directory.parent / "cc"
    compiler_script = compiler.read_text()
    source = directory / "proxy/numbers.pyx"
    source.write_text("def ten(): return 9 + 1\n")
    compiler.write_text(compiler_script.replace("exec", f"echo '# new' >>{source}\nexec"))
    with pytest.raises(subprocess.CalledProcessError):
        build(directory)
    compiler.write_text(compiler_script)
    assert build(directory) == ["numbers"]


def test_stale_extension_does_not_shadow_source(clone):
    directory = clone("moving")
    build(directory)
    (directory / "proxy/numbers.pyx").rename(directory / "proxy/moved.pyx")
    (directory / "proxy/numbers.py").write_text("ten = 'ten'\n")
    assert build(directory) == ["moved"]
    assert run(directory, "-c", "from proxy.numbers import ten; print(ten)").stdout == "ten\n"


def test_each_commit_has_its_own_version(tmp_path, monkeypatch):
    git = ["git", "-c", "user.name=x", "-c", "user.email=x", "-C", str(tmp_path)]

    def commit(subject: str) -> str:
        subprocess.run([*git, "commit", "-q", "--allow-empty", "-m", subject], check=True)
        head = subprocess.run([*git, "rev-parse", "HEAD"], check=True, capture_output=True)
        return head.stdout.decode()[:8]

    assert version_of_git_checkout(tmp_path) == ""
    subprocess.run([*git, "init", "-q"], check=True)
    for subject, suffix in (
        (f"Prepare Release {RELEASE_VERSION}", ".dev1+g{}"),
        (f"Release {RELEASE_VERSION}", ""),
        ("Fix a bug", ".post1+g{}"),
        (f"Release {RELEASE_VERSION}'s locks", ".post2+g{}"),
        (f"Release {RELEASE_VERSION}", ""),
    ):
        commit_id = commit(subject)
        assert version_of_git_checkout(tmp_path) == RELEASE_VERSION + suffix.format(commit_id)
    monkeypatch.setenv("PATH", "")
    assert version_of_git_checkout(tmp_path) == "", "without git"


def test_lock_files_satisfy_pyproject():
    """If this fails, run `.ci/lock`."""
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text())
    extras = pyproject["project"]["optional-dependencies"]
    features = sorted(extras.keys() - {"load", "test"})
    assert f"\nEXTRAS={','.join(features)}\n" in (ROOT / ".ci/packaging").read_text()
    runtime = pyproject["project"]["dependencies"] + [line for name in features for line in extras[name]]
    for name, lines in (("runtime", runtime), ("package", pyproject["build-system"]["requires"])):
        pins = dict(re.findall(r"(?m)^(\S+)==(\S+)", (ROOT / f"requirements/{name}.txt").read_text()))
        for requirement in map(Requirement, lines):
            assert pins[requirement.name.lower()] in requirement.specifier


def test_source_tree_uses_editable_default_policy():
    assert default_policy_path(ROOT / "workers") == ROOT / "conf" / "routing.py"

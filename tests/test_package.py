"""Packaging and build: an installed sipherd finds its shipped files without the sources."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from workers.settings.routing import default_policy_path
from workers.system.version import NEXT, git_clone_version

ROOT = Path(__file__).resolve().parent.parent


def run(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *words],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(folder / "lib")},
        capture_output=True,
        text=True,
        check=False,
    )


pytestmark = pytest.mark.compiled


def shipped(folder: Path) -> set[Path]:
    """Return the relative paths of the example files in a directory."""
    files = [*folder.rglob("*.py"), *folder.rglob("*.toml")]
    return {path.relative_to(folder) for path in files}


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the contents of a wheel, reusing the already built extensions."""
    folder = tmp_path_factory.mktemp("installed")
    build = ["setup.py", "-q", "build_py", "--build-lib", str(folder / "lib")]
    subprocess.run([sys.executable, *build], cwd=ROOT, check=True, capture_output=True)
    for extension in [*ROOT.glob("proxy/**/*.so"), *ROOT.glob("workers/**/*.so")]:
        shutil.copy(extension, folder / "lib" / extension.relative_to(ROOT))
    return folder


def test_installed_package_works_with_empty_configuration(installed):
    (installed / "s.toml").write_text("")
    found = run(installed, "-m", "workers", "check", "-c", "s.toml")
    assert (found.returncode, found.stdout, found.stderr) == (0, "s.toml: no errors.\n", "")
    shown = run(
        installed,
        "-c",
        "from workers.settings.routing import DEFAULT_SCRIPT; print(DEFAULT_SCRIPT)",
    ).stdout
    assert shown == f"{installed}/lib/workers/conf/routing.py\n"
    assert (installed / "lib/workers/conf/sipherd.toml").exists()
    assert shipped(installed / "lib/workers/conf/examples") == shipped(ROOT / "conf/examples")
    kit = (
        "from workers.policy_kit import PolicyKit\n"
        "from workers.settings.routing import DEFAULT_SCRIPT\n"
    )
    played = "print(PolicyKit(DEFAULT_SCRIPT).request('OPTIONS', 'sip:example.com'))"
    assert run(installed, "-c", kit + played).stdout == "[192.0.2.1:5060 200 OK]\n"


def test_missing_default_policy_gives_clear_error(installed):
    (installed / "s.toml").write_text("")
    script = installed / "lib/workers/conf/routing.py"
    away = script.rename(installed / "routing.py")
    found = run(installed, "-m", "workers", "check", "-c", "s.toml")
    away.rename(script)
    assert found.returncode == 1
    assert found.stderr == (
        f"The routing script {installed}/lib/conf/routing.py cannot be read: "
        "No such file or directory. Check [routing] script.\n"
    )


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """A factory of small source trees built like the real one, logging compiler calls.

    They share one cache, so a module compiled for one tree is only copied for the next.
    """
    place = tmp_path_factory.mktemp("clones")
    compiler = place / "cc"
    compiler.write_text(f'#!/bin/sh\necho "$@" >>{place}/calls\nexec gcc "$@" -O0\n')
    compiler.chmod(0o755)

    def make(name: str) -> Path:
        folder = place / name
        (folder / "proxy").mkdir(parents=True)
        (folder / "workers/system").mkdir(parents=True)
        for file in (
            *("setup.py", "workers/__init__.py"),
            *("workers/system/__init__.py", "workers/system/version.py"),
            *("proxy/cold_paths.h", "proxy/bytes_operators.h", "proxy/shared_code.pyx"),
            "proxy/hot_functions.txt",
        ):
            shutil.copy(ROOT / file, folder / file)
        (folder / "proxy/__init__.py").touch()
        (folder / "proxy/__init__.pxd").touch()
        (folder / "proxy/digits.pxd").write_text("cdef int base\n")
        (folder / "proxy/digits.py").write_text("base = 10\n")
        (folder / "proxy/numbers.pyx").write_text(
            "from proxy.digits cimport base\ndef ten(): return base\n"
        )
        return folder

    return make


def build(folder: Path) -> list[str]:
    """Build in place and return the names of the modules that had to be compiled."""
    calls = folder.parent / "calls"
    calls.write_text("")
    subprocess.run(
        [sys.executable, "setup.py", "-q", "build_ext", "--inplace"],
        cwd=folder,
        env={**os.environ, "CC": str(folder.parent / "cc"), "XDG_CACHE_HOME": str(folder.parent)},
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
    folder = clone("broken")
    source = folder / "proxy/numbers.pyx"
    text = source.read_text()
    source.write_text("cdef int int ten\n")
    with pytest.raises(subprocess.CalledProcessError):
        build(folder)
    assert list(folder.rglob("proxy/*.so")) == []
    source.write_text(text)
    build(folder)
    assert len(list(folder.rglob("proxy/*.so"))) == 4  # three modules and the library


def test_source_changed_during_build_is_not_cached(clone):
    folder = clone("changing")
    compiler = folder.parent / "cc"
    said = compiler.read_text()
    source = folder / "proxy/numbers.pyx"
    source.write_text("def ten(): return 9 + 1\n")
    compiler.write_text(said.replace("exec", f"echo '# new' >>{source}\nexec"))
    with pytest.raises(subprocess.CalledProcessError):
        build(folder)
    compiler.write_text(said)
    assert build(folder) == ["numbers"]


def test_stale_extension_does_not_shadow_source(clone):
    folder = clone("moving")
    build(folder)
    (folder / "proxy/numbers.pyx").rename(folder / "proxy/moved.pyx")
    (folder / "proxy/numbers.py").write_text("ten = 'ten'\n")
    assert build(folder) == ["moved"]
    assert run(folder, "-c", "from proxy.numbers import ten; print(ten)").stdout == "ten\n"


def test_each_commit_has_its_own_version(tmp_path, monkeypatch):
    git = ["git", "-c", "user.name=x", "-c", "user.email=x", "-C", str(tmp_path)]

    def commit() -> str:
        subprocess.run([*git, "commit", "-q", "--allow-empty", "-m", "x"], check=True)
        said = subprocess.run([*git, "rev-parse", "HEAD"], check=True, capture_output=True)
        return said.stdout.decode()[:8]

    assert git_clone_version(tmp_path) == ""
    subprocess.run([*git, "init", "-q"], check=True)
    for _ in "12":
        made = commit()
        assert git_clone_version(tmp_path) == f"{NEXT}.dev0+g{made}", "which lacks the last release"
    monkeypatch.setattr("workers.system.version.LAST", made)
    _, made = commit(), commit()
    assert git_clone_version(tmp_path) == f"{NEXT}.dev2+g{made}"
    monkeypatch.setenv("PATH", "")
    assert git_clone_version(tmp_path) == "", "without git"


def test_source_tree_uses_editable_default_policy():
    assert default_policy_path(ROOT / "workers") == ROOT / "conf" / "routing.py"

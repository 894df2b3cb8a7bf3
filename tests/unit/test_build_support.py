"""The build's choice of jobs, its platform check, the detection of stale modules, and the `sipherd` launcher."""

import subprocess
import sys
from pathlib import Path

import pytest

from setup_support.build_record import changed_inputs, hash_inputs, write_build_record
from setup_support.jobs import available_memory, job_count
from setup_support.platforms import unsupported_platform_message

ROOT = Path(__file__).parents[2]
SUPPORTED = {
    "system": "linux",
    "libc": ("glibc", "2.30"),
    "max_size": 2**63 - 1,
    "byte_order": "little",
    "is_free_threaded": False,
}


def write_files(root, texts):
    for name, text in texts.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize(("cores", "megabytes", "jobs"), [(2, 200, 1), (2, 1024, 1), (8, 2048, 4), (2, 24_000, 2)])
def test_jobs_fit_into_the_memory(cores, megabytes, jobs):
    assert job_count(cores, megabytes << 20) == jobs


@pytest.mark.parametrize(
    ("groups", "limits", "expected"),
    [
        ("0::/a/b\n", {"a/b/memory.max": "max\n"}, 4096),
        ("0::/a/b\n", {"a/b/memory.max": "max\n", "a/memory.max": "1000\n"}, 1000),
        ("5:cpu:/\n4:memory:/container\n", {"memory/memory.limit_in_bytes": "2000\n"}, 2000),
    ],
)
def test_control_group_limits_the_available_memory(tmp_path, groups, limits, expected):
    write_files(tmp_path, {"proc/meminfo": "MemFree: 1 kB\nMemAvailable:   4 kB\n", "proc/self/cgroup": groups})
    write_files(tmp_path / "sys/fs/cgroup", limits)
    assert available_memory(tmp_path) == expected


@pytest.mark.parametrize(
    ("difference", "words"),
    [
        ({"system": "darwin"}, "needs Linux"),
        ({"libc": ("", "")}, "such as musl"),
        ({"libc": ("musl", "1.2.5")}, "such as musl"),
        ({"libc": ("glibc", "2.28")}, "has glibc 2.28"),
        ({"libc": ("glibc", "2.4")}, "has glibc 2.4"),
        ({"max_size": 2**31 - 1}, "64-bit"),
        ({"byte_order": "big"}, "little-endian"),
        ({"is_free_threaded": True}, "free-threaded"),
    ],
)
def test_unsupported_platform_is_named(difference, words):
    assert unsupported_platform_message(**SUPPORTED) == ""
    assert words in unsupported_platform_message(**SUPPORTED | difference)


@pytest.mark.parametrize(
    ("name", "is_stale", "is_stale_if_pure"),
    [
        ("proxy/fork.py", True, False),
        ("proxy/fork.pxd", True, False),
        ("proxy/spans.h", True, False),
        ("proxy/new.pyx", True, False),
        ("proxy/shm/arena.pyx", True, True),
        ("proxy/errors.py", False, False),
    ],
)
def test_edit_makes_the_modules_stale_until_the_next_build(tmp_path, monkeypatch, name, is_stale, is_stale_if_pure):
    monkeypatch.chdir(tmp_path)
    write_files(tmp_path / "proxy", dict.fromkeys(("fork.py", "fork.pxd", "spans.h", "shm/arena.pyx", "errors.py"), ""))
    write_build_record(hash_inputs(is_pure=False))
    Path(name).write_text("# edited\n")
    assert changed_inputs(is_pure=False) == [name] * is_stale
    assert changed_inputs(is_pure=True) == [name] * is_stale_if_pure
    write_build_record(hash_inputs(is_pure=False))
    assert changed_inputs(is_pure=False) == []
    Path("proxy/fork.pxd").unlink()
    assert changed_inputs(is_pure=False) == ["proxy/fork.pxd"]


@pytest.mark.parametrize("shebang", ["#!{python}", "#!/bin/sh\n'''exec' {python} \"$0\" \"$@\"\n' '''"])
@pytest.mark.parametrize("started_by", [[], [sys.executable]], ids=["directly", "by an upgrade"])
def test_launcher_runs_with_the_python_of_its_installation(tmp_path, shebang, started_by):
    python, launcher = tmp_path / "python", tmp_path / "launcher"
    python.symlink_to(sys.executable)
    text = (ROOT / "bin/sipherd").read_text().replace("#!python", shebang.format(python=python))
    cli = "import sys\ndef main(): print(sys.executable, *sys.argv[1:])"
    write_files(tmp_path, {"launcher": text, "sipherd/__init__.py": "", "sipherd/cli.py": cli})
    launcher.chmod(0o755)
    assert subprocess.check_output([*started_by, launcher, "check"], text=True, timeout=60) == f"{python} check\n"

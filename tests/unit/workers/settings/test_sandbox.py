"""`sipherd check` warns of files that the sandbox of the systemd unit keeps from the server."""

from pathlib import Path

import pytest

from tests.support.workers.systemd_root import SystemdRoot
from workers.settings.file import load_config
from workers.settings.file_access import sandboxed_database_warnings
from workers.settings.sandbox import Sandbox


@pytest.mark.parametrize(
    ("file", "is_written", "drop_in", "verb"),
    [
        ("/etc/letsencrypt/tls.crt", False, "", None),
        ("/root/tls.crt", False, "", "hides"),
        ("/home/ops/tls.crt", False, "ProtectHome=read-only", None),
        ("/home/ops/tls.crt", False, "ProtectHome=tmpfs\nBindReadOnlyPaths=-/home/ops", None),
        ("/tmp/sipherd.log", True, "", "hides"),
        ("/var/log/sipherd.log", True, "", "makes"),
        ("/var/lib/sipherd-2/cdr.jsonl", True, "", "makes"),
        ("/var/log/sipherd/sipherd.log", True, "", None),
        ("/var/lib/sipherd/cdr.jsonl", True, "", None),
        ("/srv/cdr/cdr.jsonl", True, "ReadWritePaths=/mnt \\\n -/srv/cdr", None),
        ("/srv/cdr/cdr.jsonl", True, "ReadWritePaths=/srv/cdr\nReadWritePaths=", "makes"),
    ],
)
def test_shipped_unit_with_a_drop_in(tmp_path, file, is_written, drop_in, verb):
    units = SystemdRoot(tmp_path)
    units.write("etc/systemd/system/sipherd.service.d/override.conf", f"[Service]\n{drop_in}\n")
    warnings = Sandbox(units).find_warnings([Path(file)], [Path(file)] * is_written)
    assert [text.split()[4] for text in warnings] == [verb] * bool(verb)


def test_only_the_configuration_of_the_unit_is_checked(tmp_path):
    sandbox = Sandbox(SystemdRoot(tmp_path))
    assert sandbox.runs(Path("/etc/sipherd/sipherd.toml"))
    assert not sandbox.runs(tmp_path / "sipherd.toml")


@pytest.mark.parametrize(
    ("storage", "is_service", "is_warned"),
    [
        ("", True, True),
        ("", False, False),
        ('urls = ["sqlite:///var/sipherd.db"]', True, True),
        ('urls = ["sqlite:////var/lib/sipherd/sipherd.db"]', True, False),
        ('urls = ["mysql://sipherd@192.0.2.7/opensips"]', True, False),
    ],
)
def test_database_outside_the_sandbox_is_reported_before_it_is_needed(tmp_path, storage, is_service, is_warned):
    path = tmp_path / "sipherd.toml"
    path.write_text(f"[storage]\n{storage}\n")
    units = SystemdRoot(tmp_path, path if is_service else tmp_path / "other.toml")
    warnings = sandboxed_database_warnings(load_config(path), Sandbox(units))
    assert [text.startswith("[storage] urls: ") for text in warnings] == [True] * is_warned

"""`sipherd check` warns of files that the sandbox of the systemd unit keeps from the server."""

from pathlib import Path

import pytest

from tests.support.workers.systemd_root import SystemdRoot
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

"""`sipherd setup` applies a changed file to a running single server, and leaves no error in its log."""

from unittest.mock import Mock

from sipherd.cluster_setup.host_setup import HostSetup
from tests.support.workers.systemd_root import SystemdRoot


def test_server_is_reloaded_or_restarted_without_a_rejected_reload(make_server, tmp_path):
    server = make_server(worker="sip").start()
    units, changes = SystemdRoot(tmp_path / "root", server.config_path), []
    units.enable_now("sipherd")
    units.control = Mock()
    setup = HostSetup(server.config_path, units, changes.append, changes.append, "")
    text = server.config_path.read_text()
    for edited in (text.replace("drain_seconds = ", "drain_seconds = 1"), text.replace("capacity = ", "capacity = 1")):
        server.config_path.write_text(edited)
        setup.run(["services"])
    assert changes == ["Reloaded sipherd: workers.drain_seconds.", "Restarted sipherd.service."]
    units.control.assert_called_once_with("restart", "sipherd.service")
    assert " error " not in server.log

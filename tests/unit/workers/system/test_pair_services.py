"""What `cluster_status` reports about the services of a pair, and the files that set them up."""

import pytest

from sipherd.backup.service_files import complete_service_files, find_service_files
from sipherd.cluster_setup.first_node import init_cluster
from tests.support.workers.child_fixtures import without_root_privileges
from tests.support.workers.systemd_root import SystemdRoot
from workers.settings.certain_mistakes import find_certain_mistakes
from workers.settings.file import load_config
from workers.system import keepalived
from workers.system.keepalived import is_marked_as_failed, list_unmanaged_addresses, list_unusable_scripts
from workers.system.pair_services import find_service_faults, find_shipped_file

SETTINGS = '[listen]\nudp = ["127.0.0.1:5070"]\n[dialog]\nenabled = true\n[media]\nrtpengine = ["127.0.0.1:2223"]\n'


@pytest.fixture
def config(tmp_path):
    (path := tmp_path / "sipherd.toml").write_text(SETTINGS)
    init_cluster(path, ["192.0.2.251", "127.0.0.1"], "127.0.0.100", tmp_path / "vrrp")
    return load_config(path)


@pytest.fixture
def units(tmp_path, config):
    root = SystemdRoot(tmp_path / "root", config.path)
    root.enable_now("sipherd", "sipherd-health", "keepalived", "rtpengine-daemon")
    return root


def test_missing_drop_ins_are_reported_until_they_are_written(config, units):
    assert [text.split()[0] for text in find_service_faults(units, True, True)] == [
        "keepalived.service",
        "rtpengine-daemon.service",
    ]
    assert len(complete_service_files(config, units)) == 3
    assert [*find_service_faults(units, True, True)] == complete_service_files(config, units) == []
    names = [file.name for file in find_service_files(config, units)]
    assert names == ["keepalived.conf", "keepalived-restart.conf", "rtpengine-restart.conf"]


@pytest.mark.parametrize(
    ("file", "text", "fault"),
    [
        ("run/systemd/units/invocation:sipherd-health.service", None, "sipherd-health.service is not running"),
        ("etc/systemd/system/multi-user.target.wants/keepalived.service", None, "keepalived.service does not start"),
        ("run/systemd/system/keepalived.service.d/z.conf", "[Service]\n Restart = no\n", "keepalived.service lacks"),
    ],
)
def test_service_that_would_need_an_operator_is_reported(config, units, file, text, fault):
    complete_service_files(config, units)
    (units.root / file).unlink() if text is None else units.write(file, text)
    assert [each[: len(fault)] for each in find_service_faults(units, True, True)] == [fault]


def test_other_configuration_and_other_service_manager_are_left_alone(tmp_path, config):
    units = SystemdRoot(tmp_path / "root")
    units.enable_now("keepalived")
    assert [*find_service_faults(units, True, True)] == complete_service_files(config, units) == []


@pytest.mark.parametrize(("text", "is_failed"), [("10\n", False), ("0\n", False), ("-254\n", True), ("", True)])
def test_only_a_known_good_priority_is_healthy(tmp_path, text, is_failed):
    file = tmp_path / "health"
    assert not is_marked_as_failed(file), "keepalived does not use the file"
    file.write_text(text)
    assert is_marked_as_failed(file) == is_failed
    file.chmod(0)
    with without_root_privileges():
        assert is_marked_as_failed(file)


@pytest.mark.parametrize(
    ("old", "new", "is_reported"),
    [
        ("", "", False),
        ("\n", "\r\n", False),
        ("10.0.0.10/24 dev eth0", "10.0.0.10", False),
        ("10.0.0.10/24", "10.0.0.11/24", True),
        ("10.0.0.10/24", "10.0.0.100/24", True),
        ("10.0.0.10/24", "! 10.0.0.10/24", True),
        ("10.0.0.10/24 dev eth0", "include addresses.conf", False),
        ("10.0.0.10/24", "$VIP/24", False),
    ],
)
def test_virtual_ip_that_keepalived_would_never_assign_is_reported(tmp_path, old, new, is_reported):
    file = tmp_path / "keepalived.conf"
    assert list_unmanaged_addresses(["10.0.0.10"], file) == []
    file.write_text(find_shipped_file("keepalived.conf").read_text().replace(old, new))
    assert list_unmanaged_addresses(["10.0.0.10"], file) == ["10.0.0.10"] * is_reported


@pytest.mark.parametrize(
    ("old", "new", "is_rejected"),
    [
        ("", "", False),
        ("virtual_router_id", "use_vmac\n  virtual_router_id", True),
        ("virtual_router_id", "# use_vmac\n  virtual_router_id", False),
        ("vrrp_instance ", "vrrp_instance web {\n  use_vmac\n}\nvrrp_instance ", False),
    ],
)
def test_virtual_mac_for_the_sip_address_is_rejected(tmp_path, monkeypatch, old, new, is_rejected):
    monkeypatch.setattr(keepalived, "CONFIG_FILE", tmp_path / "keepalived.conf")
    keepalived.CONFIG_FILE.write_text(find_shipped_file("keepalived.conf").read_text().replace(old, new))
    cluster = '[cluster]\npeers = { 1 = "tcp://127.0.0.1:5555", 2 = "tcp://127.0.0.2:5555" }\n'
    cluster += 'insecure = true\ntags.vip.address = "10.0.0.10"\n'
    (tmp_path / "sipherd.toml").write_text(f'[node]\nsecret = "{"s" * 32}"\n{SETTINGS}{cluster}')
    mistakes = [text for _, text in find_certain_mistakes(load_config(tmp_path / "sipherd.toml"))]
    assert ["use_vmac" in text for text in mistakes] == [True] * is_rejected


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("notify_master /bin/sh", []),
        ("notify_master /usr/local/sbin/no-such-script", ["/usr/local/sbin/no-such-script"]),
        ('notify_master_rx_lower_pri "/etc/passwd an argument" root', ["/etc/passwd"]),
        ("# notify_master /no-such-script", []),
        ("notify_backup /no-such-script", []),
        ("notify_master /root/hidden-by-the-sandbox", []),
        ("notify_master /opt/${NAME}", []),
    ],
)
def test_script_that_keepalived_could_not_run_at_a_takeover_is_reported(tmp_path, line, expected):
    file = tmp_path / "keepalived.conf"
    file.write_text(find_shipped_file("keepalived.conf").read_text().replace("nopreempt", line))
    assert list_unusable_scripts(file) == expected

"""`sipherd setup`, below a temporary root directory whose systemd only records the commands."""

from __future__ import annotations

import ssl
from contextlib import nullcontext
from ipaddress import ip_address

import pytest

from loadtests.nodes.tutorial import read_code_blocks
from proxy.errors import SipherdError
from sipherd.cluster_setup import first_node
from sipherd.cluster_setup.host_setup import HostSetup
from tests.support.workers import netlink
from tests.support.workers.systemd_root import SystemdRoot
from workers.settings.file import load_config
from workers.settings.node_secret import PUBLIC_EXAMPLE_SECRETS
from workers.settings.service_warnings import find_service_warnings
from workers.system.relay_config import RelayConfig

RELAY_FILE = "etc/rtpengine/rtpengine.conf"
DEBIAN_RELAY = (
    "[rtpengine]\n# interface = 1.2.3.4\ninterface = any\nlisten-ng = localhost:2223\n\n[other]\ninterface = x\n"
)
SECTIONS_RELAY = "[rtpengine]\ninterfaces-config = interface\n\n[interface-default]\naddress = any\n"
FILE_PARTS = ("keys", "database", "relay", "rotation", "backup")


class Machine(SystemdRoot):
    """A machine with the tutorial's configuration, and with rtpengine as Debian installs it."""

    def __init__(self, root):
        self.path, self.commands = root / "etc/sipherd/sipherd.toml", []
        super().__init__(root, self.path)
        text = read_code_blocks("toml")[0].replace("/var/lib", f"{root}/var/lib").replace("192.0.2.10", "127.0.0.1")
        self.write("etc/sipherd/sipherd.toml", text)
        self.write("lib/systemd/system/rtpengine-daemon.service", "[Service]\nExecStart=/usr/bin/rtpengine\n")
        self.write(RELAY_FILE, DEBIAN_RELAY)
        (root / "var/lib/sipherd").mkdir(parents=True)

    def control(self, *arguments):
        self.commands.append(f"{arguments[0]} {arguments[-1]}")
        if arguments[0] == "enable":
            self.write(f"run/systemd/units/invocation:{arguments[-1]}".removesuffix(".timer"))  # timers have none
            self.write(f"etc/systemd/system/multi-user.target.wants/{arguments[-1]}")

    def set_up(self, *parts, rtp_address=""):
        """Return the changes that the command reports."""
        changes, self.warnings = [], []
        HostSetup(self.path, self, changes.append, self.warnings.append, rtp_address).run(parts)
        return changes

    def edit(self, old, new):
        assert old in self.path.read_text()
        self.path.write_text(self.path.read_text().replace(old, new))

    def read(self, name):
        return (self.root / name).read_text()

    @property
    def relay(self):
        return RelayConfig.read(self.root)

    def list_service_warnings(self):
        return list(find_service_warnings(load_config(self.path), self))


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


@pytest.fixture
def prepared(machine):
    machine.set_up("keys")
    return machine


def test_tutorials_files_become_a_complete_machine_once(machine):
    assert machine.set_up()
    config = load_config(machine.path)
    assert (config.node.secret in PUBLIC_EXAMPLE_SECRETS, config.media.rtpengine) == (False, ("127.0.0.1:2223",))
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(config.tls.certificate, config.tls.key)
    assert not config.tls.key.stat().st_mode & 0o007
    assert (machine.root / "var/lib/sipherd/sipherd.db").exists()
    assert f'"{config.dialog.cdr_file}" {{' in machine.read("etc/logrotate.d/sipherd")
    assert machine.read(RELAY_FILE) == (
        "# Derived by `sipherd setup` from [listen]: interface = 127.0.0.1\n"
        + DEBIAN_RELAY.replace("]\n", "]\nlog-level = 5\n", 1).replace(
            "any\nlisten-ng = localhost", "127.0.0.1\nlisten-ng = 127.0.0.1"
        )
    )
    assert [each for each in machine.commands if not each.startswith("daemon-reload")] == [
        "restart rtpengine-daemon.service",
        *(f"enable {unit}" for unit in ("rtpengine-daemon.service", "sipherd-backup.timer", "sipherd.service")),
    ]
    machine.commands.clear()
    assert (machine.set_up(*FILE_PARTS), machine.commands, machine.list_service_warnings()) == ([], [], [])


@pytest.mark.parametrize("name", ["rtp-ports.conf", "rtpengine-restart.conf"])
@pytest.mark.parametrize("relay", ["127.0.0.1:2223", "1 == udp:localhost:2223=2"])
def test_missing_drop_in_is_reported_until_the_relay_is_set_up(prepared, name, relay):
    prepared.edit("[service]", f'[media]\nrtpengine = ["{relay}"]\n[service]')
    prepared.set_up("relay")
    (prepared.root / "etc/systemd/system/rtpengine-daemon.service.d" / name).unlink()
    (warning,) = prepared.list_service_warnings()
    assert f"drop-in {name}, " in warning
    prepared.commands.clear()
    prepared.set_up("relay")
    assert "restart rtpengine-daemon.service" in prepared.commands
    assert not prepared.list_service_warnings()


@pytest.mark.parametrize(
    ("old", "new", "rtp_address", "is_restarted"),
    [
        ("log-level = 5\n", "", "", False),
        ("\n", "\r\n", "", False),
        ("interface = ", "interface=", "127.0.0.1", False),
        ("", "", "127.0.1.3", True),
        ("listen-ng = 127.0.0.1:2223", "listen-ng = localhost:2223", "", True),
        ("listen-ng = 127.0.0.1:2223", "listen-ng = 2223", "", False),
    ],
)
def test_working_relay_is_restarted_only_for_another_address(prepared, old, new, rtp_address, is_restarted):
    prepared.set_up("relay")
    assert old in prepared.read(RELAY_FILE)
    prepared.write(RELAY_FILE, prepared.read(RELAY_FILE).replace(old, new))
    prepared.commands.clear()
    prepared.set_up("relay", rtp_address=rtp_address)
    assert ("restart rtpengine-daemon.service" in prepared.commands) == is_restarted
    assert "log-level = 5" in prepared.read(RELAY_FILE)


def test_drop_in_that_the_operator_has_emptied_causes_no_restart(prepared):
    prepared.set_up("relay")
    prepared.write("etc/systemd/system/rtpengine-daemon.service.d/rtp-ports.conf", "")
    prepared.commands.clear()
    assert (prepared.set_up("relay"), prepared.commands) == ([], [])


def test_relay_on_another_machine_is_neither_reported_nor_set_up(prepared):
    prepared.edit("[service]", '[media]\nrtpengine = ["198.51.100.77:2223"]\n[service]')
    prepared.set_up()
    assert (prepared.read(RELAY_FILE), prepared.list_service_warnings()) == (DEBIAN_RELAY, [])
    with pytest.raises(SipherdError, match="no relay on this machine"):
        prepared.set_up("relay")


def test_relay_that_restores_sessions_from_redis_keeps_its_ports_and_its_password_private(prepared):
    prepared.write(RELAY_FILE, "[rtpengine]\nredis = 127.0.0.1:6379/5\n")
    (prepared.root / RELAY_FILE).chmod(0o600)
    assert not any("rtp-ports" in line for line in prepared.set_up("relay") + prepared.list_service_warnings())
    assert (prepared.root / RELAY_FILE).stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize(
    ("interface", "listener", "option", "expected"),
    [
        ("any", "127.0.0.1:5060=198.51.100.9:5060", "", "127.0.0.1!198.51.100.9"),
        ("a/127.0.1.1;b/127.0.1.2", "127.0.0.1:5060", "", "a/127.0.1.1;b/127.0.1.2"),
        ("127.0.1.1", "127.0.0.1:5060", "127.0.1.3", "127.0.1.3"),
    ],
)
def test_relays_address_is_derived_kept_or_given(prepared, newline, interface, listener, option, expected):
    prepared.write(RELAY_FILE, f"[rtpengine]{newline}  interface={interface} {newline}")
    prepared.edit("127.0.0.1:5060", listener)
    prepared.set_up("relay", rtp_address=option)
    lines = prepared.read(RELAY_FILE).replace(" ", "").splitlines()
    assert [line for line in lines if line.startswith("interface")] == [f"interface={expected}"]


@pytest.mark.parametrize(
    ("interface", "listener", "option", "remedy"),
    [
        ("any", "192.0.2.19", "", r"\[listen\]"),
        ("any", "127.0.0.1", "192.0.2.19!198.51.100.9", "correct --rtp-address"),
        ("a/lo;b/192.0.2.19", "127.0.0.1", "", RELAY_FILE),
    ],
)
def test_relays_address_that_the_machine_lacks_is_refused(prepared, interface, listener, option, remedy):
    prepared.write(RELAY_FILE, original := f"[rtpengine]\ninterface = {interface}\n")
    prepared.edit("127.0.0.1:5060", f"{listener}:5060")
    with pytest.raises(SipherdError, match=f"192.0.2.19, because .*{remedy}"):
        prepared.set_up("relay", rtp_address=option)
    assert (prepared.read(RELAY_FILE), prepared.commands) == (original, [])


@pytest.mark.parametrize("control", ["127.0.0.1:22222", "22222", "0.0.0.0:22222", "127.0.0.1:22222;[::1]:2223"])
def test_relays_interface_sections_and_control_port_are_kept(prepared, control):
    options = f"[rtpengine]\nlog-level = 6\ninterfaces-config = interface\nlisten-ng = {control}\n"
    prepared.write(RELAY_FILE, original := f"{options}[interface-default]\naddress = lo\nadvertised = 203.0.113.7\n")
    prepared.set_up("relay")
    assert (prepared.read(RELAY_FILE), load_config(prepared.path).media.rtpengine) == (original, ("127.0.0.1:22222",))
    prepared.write(RELAY_FILE, f"{original}[interface-inside]\naddress = 192.0.2.19\n")
    for option, message in (("127.0.0.1", "change the addresses there"), ("", "192.0.2.19, because")):
        with pytest.raises(SipherdError, match=message):
            prepared.set_up("relay", rtp_address=option)


@pytest.mark.parametrize(
    ("present", "named", "expected"),
    [
        ("localhost:2223", "127.0.0.1:2224", "127.0.0.1:2224"),
        ("localhost:2223;127.0.1.1:22222", "127.0.0.1:2223", "127.0.0.1:2223;127.0.1.1:22222"),
        ("2223", "127.0.1.1:2223", "2223"),
        ("127.0.0.1:22222", "127.0.0.1:2223", None),
    ],
)
def test_control_port_that_the_operator_has_opened_is_never_closed(prepared, present, named, expected):
    prepared.write(RELAY_FILE, f"[rtpengine]\nlisten-ng = {present}\n")
    prepared.edit("[service]", f'[media]\nrtpengine = ["{named}"]\n[service]')
    with nullcontext() if expected else pytest.raises(SipherdError, match="other programs may use it"):
        prepared.set_up("relay")
    assert prepared.relay.get("listen-ng") == (expected or present)


@pytest.mark.parametrize("text", [DEBIAN_RELAY, SECTIONS_RELAY], ids=["option", "section"])
def test_derived_address_follows_each_correction_until_the_operator_sets_one(prepared, text):
    prepared.write(RELAY_FILE, text)
    tutorial = prepared.path.read_text()

    def set_up(listener, **options):
        prepared.path.write_text(tutorial.replace("127.0.0.1:5060", listener))
        prepared.commands.clear()
        prepared.set_up("relay", **options)
        in_section = (prepared.relay.get(name, "interface-default") for name in ("address", "advertised"))
        interface = prepared.relay.get("interface") or "!".join(filter(None, in_section))
        return interface, "restart rtpengine-daemon.service" in prepared.commands

    assert set_up("127.0.1.19:5060=198.51.100.99:5060") == ("127.0.1.19!198.51.100.99", True)
    assert set_up("127.0.1.19:5060=198.51.100.9:5060") == ("127.0.1.19!198.51.100.9", True)
    assert set_up("127.0.1.19:5060=198.51.100.9:5060") == ("127.0.1.19!198.51.100.9", False)
    assert set_up("127.0.0.1:5060") == ("127.0.0.1", True)
    assert set_up("127.0.0.1:5060", rtp_address="127.0.0.1") == ("127.0.0.1", False)
    assert set_up("127.0.1.19:5060") == ("127.0.0.1", False)


@pytest.mark.parametrize("name", ["advertised", "advertised-address"])
def test_operators_advertised_address_stays_beside_a_derived_one(prepared, name):
    prepared.write(RELAY_FILE, f"{SECTIONS_RELAY}{name} = 203.0.113.7\n")
    prepared.edit("127.0.0.1:5060", "127.0.0.1:5060=198.51.100.9:5060")
    prepared.set_up("relay")
    assert prepared.read(RELAY_FILE).endswith(f"[interface-default]\naddress = 127.0.0.1\n{name} = 203.0.113.7\n")


@pytest.mark.parametrize(
    ("first", "last", "expected"),
    [
        (30000, 40000, "30000-39999 40000-49999 50000-59999"),
        (10000, 20000, "10000-13331 13332-16663 16664-19995"),
        (20000, 10000, None),
        ("x", 10000, None),
    ],
)
def test_ports_rotate_within_the_operators_range(prepared, first, last, expected):
    prepared.write(RELAY_FILE, f"[rtpengine]\nport-min = {first}\nport-max = {last}\n")
    with nullcontext() if expected else pytest.raises(SipherdError, match="port-min"):
        prepared.set_up("relay")
    settings = prepared.read_setting("rtpengine-daemon.service", "Environment")
    assert settings == ([f'"RTP_PORT_RANGES={expected}"'] if expected else [])


def test_sections_own_ports_are_kept_and_reported_until_they_are_moved(prepared):
    ports = "port-min = 12000\nport-max = 17999\n"
    prepared.write(RELAY_FILE, SECTIONS_RELAY + ports)
    prepared.set_up("relay")
    assert prepared.read(RELAY_FILE).endswith(ports)
    assert ["has its own ports" in text for text in prepared.list_service_warnings()] == [True]
    prepared.write(RELAY_FILE, SECTIONS_RELAY.replace("]\n", f"]\n{ports}", 1))
    prepared.set_up("relay")
    assert "=12000-13999 " in prepared.read_setting("rtpengine-daemon.service", "Environment")[0]
    assert not prepared.list_service_warnings()


def test_unit_whose_name_is_an_alias_is_set_up_once(prepared):
    alias = prepared.root / "lib/systemd/system/rtpengine-daemon.service"
    alias.symlink_to(alias.rename(alias.with_name(f"ngcp-{alias.name}")).name)
    prepared.write(f"etc/systemd/system/ngcp-{alias.name}.d/own.conf", "[Service]\nRestart=always\n")
    assert not any("rtpengine-restart" in line for line in prepared.set_up("relay"))
    assert "enable ngcp-rtpengine-daemon.service" in prepared.commands
    assert prepared.set_up("relay") == []


def test_address_that_a_running_relay_has_lost_is_reported(prepared):
    prepared.set_up("relay")
    prepared.write(RELAY_FILE, "[rtpengine]\ninterface = outside/127.0.0.1;inside/192.0.2.19;other=inside\n")
    assert ["192.0.2.19, which this machine lacks" in text for text in prepared.list_service_warnings()] == [True]


def test_relay_address_is_not_blamed_for_a_pulled_cable(prepared, monkeypatch):
    prepared.set_up("relay")
    prepared.write(RELAY_FILE, "[rtpengine]\ninterface = 192.0.2.19\n")
    table = netlink.table_after_dump(netlink.link(2, flags=0x1), netlink.address(ip_address("192.0.2.19")))
    monkeypatch.setattr("workers.system.relay_config.read_local_addresses", lambda: table)
    assert prepared.list_service_warnings() == []


def test_single_server_is_not_started_at_an_address_that_the_machine_lacks(prepared):
    prepared.edit("127.0.0.1:5061", "192.0.2.19:5061")
    with pytest.raises(SipherdError, match=r"192.0.2.19, because .*\[listen\]"):
        prepared.set_up()
    assert "enable sipherd.service" not in prepared.commands


@pytest.mark.parametrize(
    ("listener", "rtp_address"),
    [("192.0.2.19", "127.0.0.1"), ("127.0.0.100", ""), ("127.0.0.1", "")],
    ids=["virtual IP elsewhere", "virtual IP here", "own address"],
)
def test_node_without_a_cluster_link_is_set_up_wherever_its_address_is(prepared, listener, rtp_address):
    prepared.edit("127.0.0.1:", f"{listener}:")
    prepared.write("etc/sipherd/node.id", "1\n")
    prepared.set_up(rtp_address=rtp_address)
    assert (prepared.relay.get("interface"), prepared.commands[-1]) == ("127.0.0.1", "enable sipherd.service")


@pytest.mark.parametrize("existing", ["tls.crt", "tls.key"])
def test_keys_in_use_are_never_replaced(machine, existing):
    machine.write(f"etc/sipherd/{existing}", "the operator's")
    machine.edit("[service]", "[cluster]\n[service]")
    assert machine.set_up("keys") == []


def test_published_secret_of_a_running_single_node_is_replaced(machine):
    machine.enable_now("sipherd")
    machine.set_up("keys")
    assert load_config(machine.path).node.secret not in PUBLIC_EXAMPLE_SECRETS


def test_configuration_that_systemd_does_not_run_leaves_the_machine_alone(machine):
    machine.write("lib/systemd/system/sipherd.service", "[Service]\nExecStart=sipherd run -c /etc/other.toml\n")
    machine.set_up()
    assert (machine.commands, machine.read(RELAY_FILE)) == ([], DEBIAN_RELAY)
    assert "left out: relay, rotation, backup, services" in machine.warnings[0]
    for part, message in (("relay", "does not run"), ("relays", "choose from keys")):
        with pytest.raises(SipherdError, match=message):
            machine.set_up(part)


def test_pair_gets_the_helper_whose_resets_pass_a_nat(prepared, monkeypatch):
    monkeypatch.setattr(first_node, "SystemdUnits", lambda: prepared)
    prepared.write("lib/systemd/system/keepalived.service")
    prepared.write("lib/systemd/system/sipherd-reset.service")
    keepalived_file = prepared.root / "etc/keepalived/keepalived.conf"
    first_node.init_cluster(prepared.path, ["127.0.0.1", "198.51.100.77"], "127.0.0.100", keepalived_file)
    assert prepared.is_enabled("sipherd-reset.service")
    prepared.commands.clear()
    (prepared.root / "etc/systemd/system/multi-user.target.wants/sipherd-reset.service").unlink(missing_ok=True)
    assert len(prepared.list_service_warnings()) == 1
    prepared.set_up("services")
    units = ["sipherd-reset", "sipherd", "sipherd-health", "keepalived"]
    assert (prepared.commands, prepared.list_service_warnings()) == ([f"enable {unit}.service" for unit in units], [])


def test_derived_address_stays_when_the_listeners_move_to_a_virtual_ip(prepared, monkeypatch):
    monkeypatch.setattr(first_node, "SystemdUnits", lambda: prepared)
    prepared.edit("127.0.0.1", "127.0.1.1")
    prepared.set_up("relay")
    first_node.init_cluster(prepared.path, ["127.0.0.1", "198.51.100.77"], "127.0.0.100", prepared.root / "vrrp")
    assert (prepared.set_up("relay"), prepared.relay.get("interface")) == ([], "127.0.1.1")

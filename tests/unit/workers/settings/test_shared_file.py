"""One configuration file serves all nodes: node IDs, interfaces, names and variables."""

import re
import socket
import textwrap
from pathlib import Path

import pytest

from proxy.errors import ConfigError
from workers.clusterer.keys import generate_key_pair
from workers.runtime.gateway_pools import read_pool_addresses, write_pool_addresses
from workers.runtime.gateways import build_gateway_set_definitions
from workers.runtime.watched_names import REFRESH_INTERVAL_S, WatchedNames
from workers.settings import host_values
from workers.settings.file import UnavailableAddressError, load_config
from workers.settings.reloadable import restart_only_settings, restart_required_errors

CLUSTER = """secret = "0123456789abcdef"
[cluster]
insecure = true
peers = { 1 = "tcp://sip1.invalid", 2 = "tcp://127.0.0.2" }
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.setattr(host_values, "look_up_host", lambda name, _: ["127.0.0.1"] * (name == "sip.example"))
    monkeypatch.setitem(host_values._REMOTE_HOST_BY_WILDCARD, "0.0.0.0", "127.0.0.1")
    monkeypatch.delenv("POD_NAME", raising=False)
    for name, value in {"IP": "127.0.0.1", "IP6": "::1", "ID": "2"}.items():
        monkeypatch.setenv(name, value)

    def load(text):
        (tmp_path / "sipherd.toml").write_text(text)
        return load_config(tmp_path / "sipherd.toml")

    return load


@pytest.mark.parametrize(("node_id", "host"), [("env:ID", ""), ("hostname", "sip02.dc1"), ("ordinal", "sipherd-1")])
def test_node_finds_itself_among_the_peers(load, monkeypatch, node_id, host):
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    config = load(f'[node]\nid = "{node_id}"\n{CLUSTER}')
    assert (config.node.id, str(config.cluster.bind)) == (2, "127.0.0.2:5555")
    assert [str(url) for url in config.cluster.peers.values()] == ["sip1.invalid:5555"]


@pytest.mark.parametrize("host", ["lo", "auto", "sip.example", "env:IP"])
def test_every_local_address_accepts_every_spelling(load, host):
    config = load(
        f'listen = {{ udp = ["{host}:70"], tcp = ["0.0.0.0:70={host}"] }}\ncontrol.http = "{host}:71"\n'
        f'metrics.listen = "{host}:72"\n[node]\n{CLUSTER}bind = "tcp://{host}"'
    )
    listen = config.listen
    found = *listen.udp, *listen.tcp, listen.tcp[0].advertised, config.control.http, config.metrics.listen
    assert {each.host for each in (*found, config.cluster.bind)} == {"127.0.0.1"}


@pytest.mark.parametrize(("host", "expected"), [("env:IP6", "[::1]"), ("Later.invalid", "later.invalid")])
def test_remote_addresses_accept_variables_and_unresolved_names(load, host, expected):
    config = load(f'dialog.enabled = true\nmedia.rtpengine = ["{host}:70=2"]\ntrace.hep = "udp:{host}:70"')
    assert (config.media.rtpengine, config.trace.hep) == ((f"{expected}:70=2",), f"udp:{expected}:70")


@pytest.mark.parametrize(("host", "may_appear"), [("eth99", True), ("192.0.2.300", False), ("env:UNSET", False)])
def test_missing_address_is_told_from_a_mistake(load, host, may_appear):
    with pytest.raises(ConfigError) as error:
        load(f'listen.udp = ["{host}"]')
    assert isinstance(error.value, UnavailableAddressError) == may_appear


def test_reload_can_add_nodes_and_homes_but_not_remove_the_last_home(load):
    def build(nodes, address="10.0.0.1"):
        peers = ", ".join(f'{node} = "tcp://127.0.0.{node}"' for node in nodes)
        homes = f'homes = {{ "{address}" = {nodes} }}' if address else "homes = {}"
        return load(
            f"[node]\nid = 2\n{CLUSTER}{homes}\nfurther = [{{ id = 2, contents = [], peers = {{ {peers} }}, {homes} }}]"
        )

    running = restart_only_settings(build([2, 3]))
    assert not restart_required_errors(running, build([2, 3, 4]))
    assert not restart_required_errors(running, build([2, 3], "10.0.0.2"))
    assert len(restart_required_errors(running, build([2, 3], ""))) == 2


def test_watched_name_keeps_its_address_until_dns_has_only_others():
    results = iter([[], ["10.0.0.2"], [], ["10.0.0.1", "10.0.0.2"], ["10.0.0.1"]])
    names = WatchedNames(look_up=lambda *_: next(results))
    for step, expected in enumerate(["", "10.0.0.2", "10.0.0.2", "10.0.0.2", "10.0.0.1"]):
        names.find_address("peer", step * REFRESH_INTERVAL_S)
        names._lookups["peer"][0].join()
        assert names.find_address("peer", step * REFRESH_INTERVAL_S) == expected


def test_pool_has_one_gateway_per_published_address(load, tmp_path):
    uri = "sip:media;transport=udp"
    config = load(f'[gateways.set.members]\npool = {{ uri = "{uri}", each_address = true }}\nplain.uri = "{uri}"')
    write_pool_addresses(tmp_path, {uri: ["10.0.0.1:5060", "[::1]:5070"]})
    members = build_gateway_set_definitions(config.gateways, {}, read_pool_addresses(tmp_path))["set"].members
    assert [each[:2] for each in members] == [
        ("pool@10.0.0.1:5060", "sip:10.0.0.1:5060;transport=udp"),
        ("pool@[::1]:5070", "sip:[::1]:5070;transport=udp"),
        ("plain", uri),
    ]


@pytest.mark.parametrize(("name", "host"), [("compose.toml", "127.0.0.1"), ("kubernetes.yaml", "192.0.2.100")])
def test_container_examples_have_valid_settings(load, monkeypatch, tmp_path, name, host):
    for variable, value in {
        "PUBLIC_IP": "192.0.2.1",
        "LOCAL_IP": "auto",
        "NODE_IP": "127.0.0.1",
        "POD_NAME": "sipherd-1",
    }.items():
        monkeypatch.setenv(variable, value)
    (tmp_path / "node.secret").write_text(generate_key_pair(tmp_path / "cluster.key"))
    manifest = (Path(__file__).parents[4] / "conf/container" / name).read_text()
    text = manifest if name.endswith(".toml") else textwrap.dedent(re.search(r": \|\n((?: {4}.*\n)+)", manifest)[1])
    (tmp_path / "routing.py").write_text("import sipherd\n")
    assert load(text.replace("/etc/sipherd-keys/", "")).listen.hosts == [host]

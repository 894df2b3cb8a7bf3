"""`sipherd cluster init`: rewrites a single node's configuration into one that all nodes of a cluster can use."""

from __future__ import annotations

import json
from collections.abc import Iterator
from ipaddress import ip_address
from itertools import count
from pathlib import Path
from typing import Final

import zmq

from proxy.errors import SipherdError
from sipherd.cluster_admin.node_files import NodeFiles
from sipherd.cluster_setup.host_files import NODE_ID_FILE, changing_files
from sipherd.cluster_setup.joining import find_own_id, set_up_host
from sipherd.cluster_setup.new_keys import generate_secret, write_secret
from sipherd.cluster_setup.toml_edit import set_setting
from workers.settings.cluster import CLUSTER_PORT, parse_cluster_url
from workers.settings.file import load_config
from workers.settings.node_secret import PUBLIC_EXAMPLE_SECRETS
from workers.settings.own_database import has_local_databases
from workers.settings.secret_values import FILE_PREFIX, NeededSecrets
from workers.settings.sections import Config
from workers.settings.toml_file import parse_config_toml, read_config_text, runtime_dir
from workers.settings.value_types import Endpoint, parse_endpoint
from workers.system.kernel_addresses import is_assigned_address
from workers.system.systemd_units import SystemdUnits

_KEY_FILE: Final = "cluster.key"


def init_cluster(
    path: Path, addresses: list[str], virtual_ip: str, keepalived_file: Path, witness: str | None = None
) -> list[str]:
    """Write the cluster settings, the keys and keepalived's file; return the lines to print."""
    config = load_config(path)
    if config.cluster.is_clustering_enabled:
        raise SipherdError(f"{path} already has a cluster: to add a node, list it in [cluster] peers")
    virtual_ip = _parse_address(virtual_ip).host
    nodes = _number_nodes(config.node.id, [*map(_parse_address, addresses)], virtual_ip)
    text, directory, own_ip = read_config_text(path), config.path.parent, nodes[config.node.id].host
    changes = [*_move_listeners(config, virtual_ip), *_list_cluster_settings(config, nodes, virtual_ip)]
    changes += [("cluster", "witness", json.dumps(witness, ensure_ascii=False))] * bool(witness)
    copies = NodeFiles(directory, config.node.runtime_dir)
    with changing_files(config.node.runtime_dir, copies.create_copy_directory) as files:
        if config.node.secret in (None, *PUBLIC_EXAMPLE_SECRETS):
            changes.append(("node", "secret", write_secret(files, directory)))
        for change in reversed(changes):  # a new setting goes to the top of its section
            text = set_setting(text, *change)
        files.write(directory / NODE_ID_FILE, b"%d\n" % config.node.id)
        files.write(directory / _KEY_FILE, zmq.curve_keypair()[1] + b"\n")
        files.write(path, text.encode())
        files.write_keepalived_config(config := load_config(path), keepalived_file)
        files.write_drop_ins(config, SystemdUnits())
    return [
        *files.messages,
        *_find_node_specific_lines(path, text, own_ip),
        f"This is node {config.node.id}. Run `sipherd setup`, which restarts sipherd and starts keepalived.",
        f"On each other node, run: ssh {own_ip} sipherd cluster export | sipherd cluster join",
    ]


def complete_first_node(path: Path, node_id: int | None, keepalived_file: Path) -> list[str]:
    """Write the files that a configuration for all nodes names, such as the keys; return the lines to print."""
    path = path.absolute()
    settings = parse_config_toml(path, read_config_text(path))
    node = settings.get("node", {})
    cluster = settings.get("cluster", {})
    if node.get("id") != f"{FILE_PREFIX}{NODE_ID_FILE}":
        raise SipherdError(
            "give --virtual-ip and the nodes' addresses, or write a configuration for all nodes, "
            f'with [node] id = "{FILE_PREFIX}{NODE_ID_FILE}": see docs/cluster.md'
        )
    try:
        hosts = {int(number): parse_cluster_url(url).host for number, url in cluster.get("peers", {}).items()}
    except (ValueError, AttributeError):
        raise SipherdError('[cluster] peers is invalid: write { 1 = "tcp://192.0.2.10:5555", 2 = … }') from None
    node_id = find_own_id(hosts, node_id)
    new_files = {}
    if str(node.get("secret")).startswith(FILE_PREFIX):
        new_files[node["secret"].removeprefix(FILE_PREFIX)] = generate_secret()
    if isinstance(cluster.get("key_file"), str):
        new_files[cluster["key_file"]] = zmq.curve_keypair()[1] + b"\n"
    copies = NodeFiles(path.parent, runtime_dir(path))
    with changing_files(runtime_dir(path), copies.create_copy_directory) as files:
        files.write(path.parent / NODE_ID_FILE, b"%d\n" % node_id)
        for name, content in new_files.items():
            if not (path.parent / name).exists():
                files.write(path.parent / name, content)
        set_up_host(files, load_config(path, NeededSecrets.DATABASES), keepalived_file)
    command = f"ssh {hosts.get(node_id, 'THIS-NODE')} sipherd cluster export | sipherd cluster join"
    return [
        *files.messages,
        f"This is node {node_id}. On each other node, run: {command}" + ("" if hosts else " --node ID"),
    ]


def _parse_address(text: str) -> Endpoint:
    try:
        return parse_endpoint(f"[{text}]" if text.count(":") > 1 and "[" not in text else text, CLUSTER_PORT)
    except ValueError:
        raise SipherdError(f"{text} is not an IP address such as 192.0.2.10") from None


def _number_nodes(own_id: int, endpoints: list[Endpoint], virtual_ip: str) -> dict[int, Endpoint]:
    """Assign the node IDs. This node keeps its own, which its stored calls and CDRs have."""
    if len(endpoints) < 2 or len({virtual_ip, *(each.host for each in endpoints)}) <= len(endpoints):
        raise SipherdError("give the permanent addresses of at least two nodes, and another address as the virtual IP")
    own = next((each for each in endpoints if is_assigned_address(each.host)), None)
    if own is None:
        raise SipherdError("none of the nodes' addresses is assigned to this host")
    free_ids = (number for number in count(1) if number != own_id)
    return {own_id if each == own else next(free_ids): each for each in endpoints}


def _move_listeners(config: Config, virtual_ip: str) -> Iterator[tuple[str, str, str]]:
    """Yield the changes that replace the node's SIP address with the virtual IP."""
    hosts = [host for host in config.listen.hosts if not ip_address(host).is_loopback] or config.listen.hosts
    if len(hosts) > 1:
        raise SipherdError("[listen] has several addresses, which need a virtual IP each: see docs/ha-virtual-ip.md")

    def move(listener: Endpoint) -> str:
        local = Endpoint(virtual_ip, listener.port) if listener.host in hosts else listener
        return f"{local}={listener.advertised}" if listener.advertised else str(local)

    for transport, listeners in config.listen.by_transport.items():
        if listeners:
            yield "listen", transport, json.dumps([*map(move, listeners)])


def _list_cluster_settings(
    config: Config, nodes: dict[int, Endpoint], virtual_ip: str
) -> Iterator[tuple[str, str, str]]:
    yield "node", "id", f'"file:{NODE_ID_FILE}"'
    if "sharing_tag" in config.dialog.model_fields_set:  # an empty one would keep the only tag from applying
        yield "dialog", "sharing_tag", '"vip"'
    yield "cluster", "peers", "{ " + ", ".join(f'{node} = "tcp://{nodes[node]}"' for node in sorted(nodes)) + " }"
    yield "cluster", "key_file", f'"{_KEY_FILE}"'
    yield "cluster", "shared_key", "true"
    yield "cluster", "tags", f'{{ vip = {{ address = "{virtual_ip}" }} }}'
    if has_local_databases(config):
        yield "cluster", "provisioned", "true"


def _find_node_specific_lines(path: Path, text: str, own_ip: str) -> Iterator[str]:
    for number, line in enumerate(text.splitlines(), 1):
        if not line.startswith(("peers", "#")) and any(own_ip + end in line for end in ":\"']"):
            yield f"{path}:{number} still has {own_ip}. If each node needs its own address there, name the interface."

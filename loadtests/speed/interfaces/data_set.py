"""The servers of the benchmark. Their data is built once for each size, and each run works on a copy."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from pathlib import Path
from typing import Final, NamedTuple

from loadtests.machine.ports import find_free_port
from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import PASSWORD, ServerFailed, Sipherd
from loadtests.speed.interfaces import population
from loadtests.speed.interfaces.input_files import ROUTES_PER_USER, write_input_file
from workers.settings.file import load_config
from workers.storage.setup import create_tables

DATABASE: Final = "users.db"
USERS_PER_CALL: Final = 5
_EVENTS_PER_USER: Final = 10
_CDRS_PER_USER: Final = 3
_BLOCKS_OF_NEW_NUMBERS: Final = ("+1312400", "+1312555")
_MAX_AGE_S: Final = population.VALID_S - 3_600  # leaves an hour for the run
_SETTINGS: Final = """
[dialog]
capacity = {size}
[storage]
urls = ["sqlite:///{directory}/{database}"]
[service]
country = "US"
numbers = {blocks}
[gateways.carriers]
probe = 0
[gateways.carriers.members]
{members}
[gateways.lcr]
table = "dr_gateways"
probe = 0
[control]
http = "127.0.0.1:{port}"
accounts = [
  {{ name = "provider", password = "{password}", token = "token-provider", access = "full" }},
  {{ name = "tenant", password = "{password}", token = "token-tenant", access = "support", tenant = "{tenant}" }},
]
"""


class Deployment(NamedTuple):
    """Stopped servers with `size` users, and the HTTP port of the first."""

    servers: list[Sipherd]
    port: int
    size: int


def _format_settings(directory: Path, size: int, port: int) -> str:
    members = "\n".join(f'{name}.uri = "sip:127.0.0.{n}:9"' for n, name in enumerate(population.CARRIERS, 10))
    values = {"database": DATABASE, "tenant": population.LARGE_TENANT, "password": PASSWORD}
    blocks = [population.make_user(index).number[:-4] for index in range(0, size, 10_000)]
    values["blocks"] = json.dumps([*blocks, *_BLOCKS_OF_NEW_NUMBERS])
    return _SETTINGS.format(size=size, directory=directory, members=members, port=port, **values)


def _create_server(directory: Path, size: int, port: int) -> Sipherd:
    directory.mkdir(exist_ok=True)
    return Sipherd(directory, udp_worker_count=1, capacity=2 * size, settings=_format_settings(directory, size, port))


def build_data_set(directory: Path, size: int) -> Path:
    """Return the directory with the data of `size` users. It is built unless an earlier run has left a recent one."""
    data = directory / f"data-{size}"
    marker = data / "built.json"
    if marker.exists() and time.time() < json.loads(marker.read_text())["at"] + _MAX_AGE_S:
        return data
    shutil.rmtree(data, ignore_errors=True)
    server, now_ms = _create_server(data, size, find_free_port()), time.time_ns() // 1_000_000
    config, users = load_config(server.config_path), [*map(population.make_user, range(size))]
    write_input_file(deck := data / "rates.csv", size, 0)
    for command in (("create",), ("import-rates", population.CARRIERS[0], str(deck))):
        if (result := server.run_command("db", *command, "-c", str(server.config_path))).returncode:
            raise ServerFailed(result.stdout + result.stderr)
    population.fill_database(data / DATABASE, users, ROUTES_PER_USER * size, now_ms)
    population.fill_tables(config, users, size // USERS_PER_CALL, now_ms)
    population.fill_history(config, users, _EVENTS_PER_USER * size, now_ms)
    month_ms = 1_000 * int(time.mktime((*time.localtime()[:2], 1, 0, 0, 0, 0, 0, -1)))
    population.fill_cdr_copies(config, users, _CDRS_PER_USER * size, max(month_ms, now_ms - population.DAY_MS), now_ms)
    marker.write_text(json.dumps({"at": now_ms // 1_000}))
    return data


def deploy_single_node(data: Path, size: int, directory: Path) -> Deployment:
    """Copy a data set to a new directory, and configure a server there."""
    subprocess.run(["cp", "--archive", "--sparse=always", data, directory], check=True)
    port = find_free_port()
    return Deployment([_create_server(directory, size, port)], port, size)


def deploy_pair(data: Path, size: int, directory: Path) -> Deployment:
    """Configure a pair in a new directory. The first node has the database of a data set, the second an empty one."""
    directory.mkdir()
    ports = find_free_port(), find_free_port()
    settings = [_format_settings(directory / f"node-{n}", size, port) for n, port in enumerate(ports, 1)]
    first, second = make_cluster_pair(directory, 2 * size, [f"provisioned = true\n{each}" for each in settings])
    shutil.copy(data / DATABASE, first.directory)
    create_tables(f"sqlite:///{second.directory / DATABASE}")
    return Deployment([first, second], ports[0], size)

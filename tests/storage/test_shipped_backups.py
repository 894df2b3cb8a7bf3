"""Every shipped configuration is backed up, restored on an empty machine, and serves a call."""

import re
import shutil
from collections import defaultdict

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.phones.phone import establish_call, hang_up
from sipherd.cli.command_line import run_command
from tests.support.sizes import IS_FULL_SIZE
from tests.support.streams.pki import certificate
from workers.clusterer.keys import generate_key_pair
from workers.settings.file import load_config

CONFIGS = sorted((PROJECT_ROOT / "conf").rglob("*.toml"))
ALWAYS_STARTED = ("conf/sipherd.toml", "residential.toml")  # the others only with SIPHERD_FULL=1
# The examples' own policies need their carriers and services. tests/examples has their calls.
RELAY_POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    await request.relay(request.lookup(), authenticate=False)
"""


def install(source, node, request):
    """Copy a configuration with its directory, and move its paths and addresses to this machine."""
    node.config_path = node.directory / "etc" / source.name
    directory = shutil.copytree(
        source.parent, node.config_path.parent, ignore=shutil.ignore_patterns("node_modules", "__pycache__", "examples")
    )
    text, ports = re.sub(r"(?m)^#.*\n", "", source.read_text()), defaultdict(lambda: find_free_port(2))
    if source.parent.name == "container":  # the image adds both
        shutil.copy(PROJECT_ROOT / "conf/routing.py", directory)
        text = re.sub(r"env:SIPHERD_LISTEN|env:LOCAL_IP:5060=env:PUBLIC_IP:5060", "127.0.0.1:5060", text)
    text += "" if "[listen]" in text else '\n[listen]\nudp = ["127.0.0.1:5060"]\n'
    ports[re.search(r'udp = \["(.*?)"', text)[1]] = node.port
    if "runtime_dir" not in text:
        text = text.replace("[node]", '[node]\nruntime_dir = ""')
    for pattern, replacement in (
        (r'runtime_dir = ".*"', 'runtime_dir = "/var/lib/sipherd"'),
        ("/var/lib/sipherd", str(node.runtime_dir)),
        (r'(?<="sip:)[^";]+|\d[\d.]{6,}:\d+', lambda match: f"127.0.0.1:{ports[match[0]]}"),
        (r'address = "[\d.]+"', 'address = "127.0.0.1"'),
        (r'mysql://[^"]+', lambda _: request.getfixturevalue("mariadb").url("shipped")),
    ):
        text = re.sub(pattern, replacement, text)
    node.config_path.write_text(text)
    node.runtime_dir.mkdir()
    generate_key_pair(directory / "cluster.key")
    (directory / "node.secret").write_text("9f3c" * 16)
    if "tls.crt" in text:
        certificate(directory, "sbc1.example.com", stem="tls")
    if load_config(node.config_path).needs_storage_process:
        sipherd(node, "db", "create")


def sipherd(node, *words):
    assert not run_command([*map(str, words), "-c", str(node.config_path)])


def read_files(directory):
    paths = [path for path in directory.rglob("*") if not re.search(r"__pycache__|\.db\b", str(path))]
    return {path: (path.stat().st_mode, path.read_bytes()) for path in paths if path.is_file()}


@pytest.mark.parametrize("source", CONFIGS, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_shipped_configuration_is_restored(source, make_node, sides, tmp_path, request):
    node, archive = make_node(""), tmp_path / "backup"
    install(source, node, request)
    (caller, callee), aor = sides(node), f"sip:bob@{load_config(node.config_path).node.domains[0]}"
    is_started = IS_FULL_SIZE or str(source).endswith(ALWAYS_STARTED)
    if is_started:
        node.start().ctl("ul_add", "location", aor, callee.contact, 600)
    sipherd(node, "backup", archive)
    files = read_files(node.config_path.parent)
    node.cleanup(), shutil.rmtree(node.directory)
    sipherd(node, "restore", "--first-node", archive)
    assert read_files(node.config_path.parent) == files
    if is_started:
        assert node.start().is_registered("bob")
        text = re.sub(r"(?m)^script = .*", "", node.config_path.read_text())
        text += "" if "\n[routing]" in text else "\n[routing]"
        node.config_path.write_text(text.replace("\n[routing]", '\n[routing]\nscript = "relay.py"'))
        node.config_path.with_name("relay.py").write_text(RELAY_POLICY)
        node.kill(), node.start()
        hang_up(caller, caller, callee, establish_call(caller, callee, caller.build_invite(aor)))

"""The provider tutorial stays short, and the Ansible playbook's settings stay those of the tutorial."""

import json
import re
import tomllib

import pytest

from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.nodes.tutorial import read_code_blocks
from tests.support.servers.provider import GUIDE

MAX_STEPS = 14


def test_pair_needs_at_most_14_steps_and_no_edit():
    set_up = GUIDE[: GUIDE.index("The pair is complete")]
    files = re.findall(r"(?m)^`([\w.]+)`:$", set_up)
    lines = re.findall(r"(?m)^    (\S.*)", re.sub(r"(?s)```.*?```", "", set_up))
    commands = [command for line in lines for command in re.split(r";|&&|\|\|", line)]
    assert len(files) + len(commands) <= MAX_STEPS
    assert f"{MAX_STEPS} steps: one file and {len(commands)} commands" in set_up
    assert (files, commands[-1].split()[:2]) == (["sipherd.toml"], ["sipherd", "test-call"])
    assert not [command for command in commands if re.search(r"\b(sed|tee|printf|nano|vi|editor)\b|>", command)]


def test_playbook_writes_the_tutorials_settings():
    jinja2, yaml = pytest.importorskip("jinja2"), pytest.importorskip("yaml")
    directory, environment = PROJECT_ROOT / "conf/ansible", jinja2.Environment(undefined=jinja2.StrictUndefined)
    environment.filters["to_json"] = json.dumps
    group = yaml.safe_load((directory / "inventory.yml").read_text())["sipherd"]
    template = environment.from_string((directory / "sipherd.toml.j2").read_text())
    rendered = tomllib.loads(template.render(group["vars"], groups={"sipherd": list(group["hosts"])}))
    server, cluster = read_code_blocks("toml")
    expected = tomllib.loads(server.replace("192.0.2.10", "192.0.2.100") + cluster)
    expected["node"] |= {"id": "file:node.id", "secret": "file:node.secret"}
    assert rendered == expected | {"media": {"rtpengine": ["127.0.0.1:2223"]}}

"""No shipped configuration spells out a default, because whoever copied it would not get a better one."""

import tomllib
from pathlib import Path

import pytest
from pydantic import BaseModel

from loadtests.nodes.tutorial import read_code_blocks
from workers.settings.gateways import GatewaySetSettings
from workers.settings.sections import Config

CONF = Path(__file__).parents[2] / "conf"
FILES = {str(path.relative_to(CONF)): path.read_text() for path in sorted(CONF.rglob("*.toml"))}
# An operator changes the first three at once, and `urls` has an effect only if it is written.
SHOWN = {"node.id", "cluster.id", "listen.udp", "storage.urls"}


def list_defaults(model: type[BaseModel], section: str, values: dict) -> list[str]:
    defaults = {name: field.default for name, field in model.model_fields.items()}
    same = [
        name for name, value in values.items() if defaults[name] == (tuple(value) if type(value) is list else value)
    ]
    return [f"{section}.{name}" for name in same]


@pytest.mark.parametrize("text", [*FILES.values(), read_code_blocks("toml")[0]], ids=[*FILES, "tutorial"])
def test_file_has_only_what_differs_from_the_defaults(text):
    settings, found = tomllib.loads(text), []
    for name, values in settings.pop("gateways", {}).items():
        found += list_defaults(GatewaySetSettings, f"gateways.{name}", values)
    for section in settings.keys() - {"tables"}:
        found += list_defaults(Config.model_fields[section].annotation, section, settings[section])
    assert set(found) - SHOWN == set()

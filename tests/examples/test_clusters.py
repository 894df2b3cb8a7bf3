"""The example cluster configurations pass `sipherd check` and are consistent in pairs."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from proxy.errors import ConfigError
from sipherd.cli.command_line import check_config_and_policy
from workers.clusterer import keys
from workers.settings.file import load_config

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "conf" / "examples" / "cluster"
FILES = sorted(EXAMPLES.glob("*.toml"))
PAIRS = ["database", "failover", "pair"]
NAMES = [*(f"{kind}-{number}.toml" for kind in PAIRS for number in (1, 2)), "site-a1.toml"]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A copy of the examples, with a generated cluster key and a secret."""
    copy = tmp_path / "a" / "b" / "cluster"
    shutil.copytree(EXAMPLES, copy)
    keys.generate_key_pair(copy / "cluster.key")
    (copy / "node.secret").write_text("9f3c" * 16)
    return copy


def test_every_cluster_layout_has_an_example():
    assert [file.name for file in FILES] == NAMES


@pytest.mark.parametrize("name", NAMES)
def test_cluster_examples_pass_check(directory, name):
    check_config_and_policy(directory / name)


@pytest.mark.parametrize("kind", PAIRS)
def test_settings_of_paired_nodes_match(directory, kind):
    one, two = (load_config(directory / f"{kind}-{number}.toml") for number in (1, 2))
    assert (one.node.id, two.node.id) == (1, 2)
    assert one.node.secret == two.node.secret
    assert one.cluster.peers == {2: two.cluster.bind}
    assert two.cluster.peers == {1: one.cluster.bind}
    assert one.replicated_data_kinds(one.cluster) == two.replicated_data_kinds(two.cluster)
    assert {*one.cluster.tags} == {*two.cluster.tags}
    all_contents = "location dialogs subscriptions profiles limits destinations waking"
    assert one.replicated_data_kinds(one.cluster) == {*all_contents.split()}


def test_sites_share_registrations_but_not_dialogs(directory):
    config = load_config(directory / "site-a1.toml")
    (site_cluster,) = config.cluster.further
    assert config.replicated_data_kinds(site_cluster) == {"location", "profiles", "limits", "destinations"}
    assert sorted(site_cluster.peers) == [2, 3, 4]
    assert sorted(config.cluster.peers) == [2]


def test_missing_key_file_raises_config_error(directory):
    (directory / "cluster.key").unlink()
    with pytest.raises(ConfigError, match=r"\[cluster\] key_file"):
        check_config_and_policy(directory / "database-1.toml")

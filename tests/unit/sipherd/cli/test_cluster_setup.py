"""`sipherd cluster init`, `export` and `join`."""

import json

import pytest

from proxy.errors import SipherdError
from sipherd.cluster_setup.first_node import init_cluster
from sipherd.cluster_setup.joining import export_config, join_cluster
from workers.settings.file import load_config

SINGLE = '# Zürich\n[node]\nid = 2\n[listen]\nudp = [\n  "127.0.0.1:5070",\n]\n[routing]\nscript = "routing.py"'
NODES = ["192.0.2.251", "127.0.0.1"]


def read_files(directory):
    return {file.name: file.read_bytes() for file in directory.iterdir() if file.is_file()}


@pytest.fixture
def first(tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "a/routing.py").write_text("import sipherd\n")
    (tmp_path / "a/sipherd.toml").write_text(SINGLE)
    return tmp_path / "a/sipherd.toml"


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_both_nodes_get_the_same_files_but_for_their_id(first, tmp_path, encoding, newline):
    first.write_text(SINGLE, encoding, newline=newline)
    init_cluster(first, NODES, "127.0.0.100", tmp_path / "vrrp-a")
    second, export = tmp_path / "b/sipherd.toml", export_config(first)[0].encode()
    join_cluster(second, export, 1, tmp_path / "vrrp-b")
    differences = read_files(first.parent).items() ^ read_files(second.parent).items()
    assert {name for name, _ in differences} == {"node.id"}
    assert [load_config(path).node.id for path in (first, second)] == [2, 1]
    assert str(load_config(second).listen.udp[0]) == "127.0.0.100:5070"
    assert second.read_text().startswith("# Zürich")
    assert "127.0.0.100/8 dev lo" in (tmp_path / "vrrp-b").read_text()
    for name in read_files(first.parent):
        assert (second.parent / name).stat().st_mode == (first.parent / name).stat().st_mode
    assert not any((second.parent / name).stat().st_mode & 0o007 for name in ("", "cluster.key", "node.secret"))
    assert len(join_cluster(second, export, 1, tmp_path / "vrrp-b")) == 1, "a second join writes nothing"


@pytest.mark.parametrize(
    ("text", "nodes", "error"),
    [
        (SINGLE, NODES, "has other settings"),
        (SINGLE, NODES[1:], "at least two nodes"),
        (SINGLE, ["192.0.2.251", "192.0.2.252"], "assigned to this host"),
        ("node = { id = 1 }", NODES, "on a line of its own"),
        ("[registrar]\nmatch_call_id = true", NODES, "cannot be replicated"),
    ],
)
def test_failed_init_changes_nothing(first, tmp_path, text, nodes, error):
    first.write_text(text)
    (tmp_path / "vrrp").write_text("vrrp_instance web {}")
    before = read_files(first.parent)
    with pytest.raises(SipherdError, match=error):
        init_cluster(first, nodes, "127.0.0.100", tmp_path / "vrrp")
    assert read_files(first.parent) == before


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ('"versions"', '"other"', "not the output"),
        ('"cluster.key"', '"../x"', "outside"),
        ('"peer_hosts":{', '"peer_hosts":{},"other":{', "which peer"),
    ],
)
def test_join_rejects_unusable_input(first, tmp_path, old, new, error):
    init_cluster(first, NODES, "127.0.0.100", tmp_path / "vrrp-a")
    data = json.dumps(json.loads(export_config(first)[0]), separators=(",", ":"))
    assert old in data
    with pytest.raises(SipherdError, match=error):
        join_cluster(tmp_path / "b/sipherd.toml", data.replace(old, new).encode(), None, tmp_path / "vrrp-b")


def test_witness_is_written_for_both_nodes(first, tmp_path):
    url = 'redis://:pa"ss@192.0.2.30'
    init_cluster(first, NODES, "127.0.0.100", tmp_path / "vrrp-a", witness=url)
    join_cluster(second := tmp_path / "b/sipherd.toml", export_config(first)[0].encode(), 1, tmp_path / "vrrp-b")
    assert [load_config(path).cluster.witness for path in (first, second)] == [url, url]

"""Tests for finding the line of a key in TOML text, and for file encodings."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.errors import ConfigError
from tests.support.policy_text import EVERY_REQUEST
from workers.clusterer import keys
from workers.policy.policy_script import load_policy
from workers.settings.cluster import read_cluster_secret_key
from workers.settings.database_url import parse_database_url
from workers.settings.toml_lines import find_key_lines, line_of_key

TEXT = '''\
top = 1
[a]
x = 1
"quoted key" = 2
y.z = [
  "[b]",      # [c]
  "k = 1",
]
long = """
[d]
m = 3
"""
[[list]]
n = 1
[b . c] # comment
o = { p = 1, r = "{[" }
q = 2
[[list]]
n = 2
[[list.sub]]
k = 1
  [[list]]
p = [[
], """a""", { b = 1 },
  [1]
]
r = 1
'''


def test_finds_the_line_of_each_key_and_is_not_fooled_by_text_in_values():
    actual = " ".join(f"{'.'.join(path)}:{line}" for path, line in find_key_lines(TEXT).items())
    first = "top:1 a:2 a.x:3 a.quoted key:4 a.y.z:5 a.long:9 list:13 list.0:13 list.0.n:14"
    last = "list.1:18 list.1.n:19 list.1.sub:20 list.1.sub.0:20 list.1.sub.0.k:21"
    third = "list.2:22 list.2.p:23 list.2.r:27"
    assert actual == f"{first} b.c:15 b.c.o:16 b.c.q:17 {last} {third}"


def test_unknown_key_falls_back_to_enclosing_key():
    assert line_of_key(find_key_lines(TEXT), ("a", "x", "0")) == 3
    assert line_of_key(find_key_lines(TEXT), ("a", "missing")) == 2
    assert line_of_key(find_key_lines(TEXT), ("nowhere", "x")) is None


@given(st.text())
def test_takes_any_text(text):
    lines = find_key_lines(text)
    assert all(1 <= number <= len(text.splitlines()) for number in lines.values())


# -- Files referenced by the configuration are read in any common encoding ------------------------


saved_as = pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])


@saved_as
def test_database_url_file_is_read_in_any_encoding(tmp_path, encoding):
    (tmp_path / "url").write_text("mysql://ü:p@h/db\r\n", encoding)
    assert parse_database_url("file:url", tmp_path) == "mysql+mysqldb://ü:p@h/db"


@saved_as
def test_policy_is_read_in_any_encoding(tmp_path, encoding):
    script = tmp_path / "routing.py"
    script.write_text(f"town = 'Zürich'\r\n{EVERY_REQUEST}    pass\r\n", encoding)
    assert load_policy(script).namespace["town"] == "Zürich"


def test_binary_policy_file_is_rejected(tmp_path):
    (script := tmp_path / "routing.py").write_bytes(b"a\0b\0c")
    with pytest.raises(ConfigError, match=r"routing.py:1: the routing script is not valid Python"):
        load_policy(script)


def test_policy_with_coding_declaration_is_decoded(tmp_path):
    script = tmp_path / "routing.py"
    text = f"# coding: latin-1\ntown = 'Zürich'\n{EVERY_REQUEST}    pass\n"
    script.write_text(text, "latin-1")
    assert load_policy(script).namespace["town"] == "Zürich"


@saved_as
def test_secret_key_is_read_in_any_encoding(tmp_path, encoding):
    file = tmp_path / "cluster.key"
    keys.generate_key_pair(file)
    key = file.read_text()
    file.write_text(key, encoding)
    assert read_cluster_secret_key(file) == key.strip()

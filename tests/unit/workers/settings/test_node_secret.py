"""Tests for the spellings of secrets, and for a `[node] secret` that others can guess."""

import re
from pathlib import Path
from typing import get_args

import pytest
from pydantic import TypeAdapter

from workers.settings.certain_mistakes import find_certain_mistakes
from workers.settings.file import load_config
from workers.settings.node_secret import (
    PUBLIC_EXAMPLE_SECRETS,
    guessable_secret_warnings,
)
from workers.settings.sections import Config

ROOT = Path(__file__).parents[4]
NODE_SECRET = re.compile(r'^\[node\]\n(?:[^\[\n].*\n|\n)*?(?:# )?secret = "([^"]+)"', re.MULTILINE)


def test_every_secret_in_the_manual_and_the_examples_is_known_as_published():
    files = [*ROOT.glob("docs/**/*.md"), *ROOT.glob("conf/**/*.toml")]
    published = {secret for file in files for secret in NODE_SECRET.findall(file.read_text())}
    assert published - {"file:node.secret"} == {PUBLIC_EXAMPLE_SECRETS[1]}


def find_secret_settings(annotation, path=""):
    for name, field in getattr(annotation, "model_fields", {}).items():
        if re.fullmatch(r"(\w+_)?(secret|password|token)|urls?", name):
            yield pytest.param(name, field, id=path + name)
        yield from find_secret_settings(field.annotation, f"{path}{name}.")
    for argument in get_args(annotation):
        yield from find_secret_settings(argument, path)


@pytest.mark.parametrize(("name", "field"), list(find_secret_settings(Config)))
def test_every_spelling_of_a_secret_means_the_same(name, field, tmp_path, monkeypatch):
    value = {"url": "https://u:p@example.com/", "urls": "redis://:p@example.com/0"}.get(name, "whsec_" + "A" * 32)
    monkeypatch.setenv("THE_SECRET_IN_A_VARIABLE", value)
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        (tmp_path / encoding).write_text(f"{value}\r\n", encoding)
    adapter, wrap = TypeAdapter(field.rebuild_annotation()), lambda text: (text,) if name == "urls" else text
    for spelling in (value, "env:THE_SECRET_IN_A_VARIABLE", "file:utf-8", "file:utf-8-sig", f"file:{tmp_path}/utf-16"):
        assert adapter.validate_python(wrap(spelling), context={"folder": tmp_path}) == wrap(value)
    for missing in ("env:NOT_SET_ANYWHERE_AT_ALL", "file:not-found-anywhere"):
        with pytest.raises(ValueError, match="needs the"):
            adapter.validate_python(wrap(missing))


def test_secret_that_is_the_name_of_a_file_is_reported_as_guessable(tmp_path):
    (tmp_path / "sipherd.toml").write_text('[node]\nsecret = "file:cluster.secret"\n')
    for content, count in (("file:cluster.secret", 1), ("r" * 32, 0)):
        (tmp_path / "cluster.secret").write_text(content)
        assert len([*guessable_secret_warnings(load_config(tmp_path / "sipherd.toml").node)]) == count


def test_legacy_secret_file_stops_only_a_cluster_node(tmp_path):
    single = f'[node]\nid = 1\nruntime_dir = "."\nsecret = "{"r" * 32}"\n'
    cluster = '[cluster]\nbind = "tcp://127.0.0.1:5555"\npeers = { 2 = "tcp://127.0.0.2:5555" }\ninsecure = true\n'
    (tmp_path / "single.toml").write_text(single)
    (tmp_path / "cluster.toml").write_text(single + cluster)
    assert not [*find_certain_mistakes(load_config(tmp_path / "cluster.toml"))]
    (tmp_path / "legacy-secret").write_text("env:SIPHERD_NODE_SECRET")
    assert not [*find_certain_mistakes(load_config(tmp_path / "single.toml"))]
    ((_, message),) = find_certain_mistakes(load_config(tmp_path / "cluster.toml"))
    assert re.search("legacy-secret.*stop all nodes, delete that file", message)

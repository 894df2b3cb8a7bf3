"""Tests for the spellings of secrets, and for a `[node] secret` that others can guess."""

import re
from pathlib import Path
from typing import get_args

import pytest
from pydantic import TypeAdapter

from workers.settings.file import load_config
from workers.settings.node_secret import (
    PUBLIC_EXAMPLE_SECRETS,
    discard_legacy_secret,
    guessable_secret_warnings,
    keep_legacy_secret,
)
from workers.settings.reloadable import restart_only_settings, restart_required_errors
from workers.settings.sections import Config
from workers.tables.runtime_dir import load_or_create_node_secret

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


def test_upgrade_keeps_the_key_of_an_unresolved_secret(tmp_path):
    def load(content):
        (tmp_path / "cluster.secret").write_text(content)
        (tmp_path / "sipherd.toml").write_text(f'[node]\nruntime_dir = "."\nsecret = "{reference}"\n')
        return load_config(tmp_path / "sipherd.toml")

    reference = "file:cluster.secret"
    released, config = load(reference), load("r" * 32)
    old_key, new_key = map(load_or_create_node_secret, (released, config))
    assert old_key != new_key
    assert not restart_required_errors(restart_only_settings(released), config)
    assert restart_required_errors(restart_only_settings(load("x" * 32)), config)
    keep_legacy_secret(config.node, reference)
    assert load_or_create_node_secret(config) == old_key
    assert not restart_required_errors(restart_only_settings(config), released), "a rollback keeps it too"
    assert all("easy to guess" in next(guessable_secret_warnings(each.node)) for each in (released, config))
    discard_legacy_secret(config.node), keep_legacy_secret(config.node, config.node.secret)
    assert (load_or_create_node_secret(config), [*guessable_secret_warnings(config.node)]) == (new_key, [])

"""Tests for the warning about a `[node] secret` that others can guess."""

import re
from pathlib import Path

import pytest

from workers.cli.command_line import check_config_and_policy
from workers.settings.node import PUBLIC_EXAMPLE_SECRETS

ROOT = Path(__file__).parents[4]
NODE_SECRET = re.compile(r'^\[node\]\n(?:[^\[\n].*\n|\n)*?(?:# )?secret = "([^"]+)"', re.MULTILINE)


@pytest.mark.parametrize(
    ("secret", "warning"),
    [
        *((secret, "is a published example") for secret in PUBLIC_EXAMPLE_SECRETS),
        ("env:SIPHERD_NODE_SECRET", "is used as written"),
        ("9c1f0e7b52d84a36b0c5e2f19a7d4c83", None),
    ],
)
def test_check_warns_about_a_guessable_secret(tmp_path, capsys, secret, warning):
    (tmp_path / "policy.py").write_text("async def on_request(request): pass\n")
    config = tmp_path / "sipherd.toml"
    config.write_text(f'[node]\nsecret = "{secret}"\n[routing]\nscript = "policy.py"\n')
    check_config_and_policy(config)
    output = capsys.readouterr().out
    assert secret not in output
    assert re.findall(r"\[node\] secret (.*?),", output) == ([warning] if warning else [])


def test_every_secret_in_the_manual_and_the_examples_is_known_as_published():
    files = [*ROOT.glob("docs/**/*.md"), *ROOT.glob("conf/**/*.toml")]
    published = {secret for file in files for secret in NODE_SECRET.findall(file.read_text())}
    assert published == set(PUBLIC_EXAMPLE_SECRETS[:2])

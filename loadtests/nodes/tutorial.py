"""The configuration and the policy of docs/provider.md, for every test and load test that runs them."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).parents[2]


def read_code_blocks(language: str, page: str = "provider.md") -> list[str]:
    """Return the code blocks of a page of the manual."""
    return re.findall(rf"(?s)```{language}\n(.*?)```", (_ROOT / "docs" / page).read_text())


def tutorial_config() -> str:
    """Return the `sipherd.toml` of the tutorial's first server."""
    return read_code_blocks("toml")[0]


def tutorial_policy(source_root: Path = _ROOT) -> str:
    """Return the policy that the tutorial installs."""
    return (source_root / "conf" / "provider.py").read_text()


def basic_provider_policy() -> str:
    """Return a policy with the tutorial's routes but no subscriber features, which earlier releases can run too."""
    return (_ROOT / "loadtests" / "nodes" / "setups" / "provider.py").read_text()


def replace_patterns(text: str, *changes: tuple[str, str]) -> str:
    """Apply regular expressions with their replacements, each of which must match."""
    for pattern, replacement in changes:
        text, count = re.subn(pattern, replacement, text)
        assert count, f"the tutorial no longer has {pattern!r}"
    return text


def add_anchoring(policy: str) -> str:
    """Return a provider's policy with media anchoring, which the tutorial's own has had since release 1.4."""
    if "anchor_media" in policy:
        return policy
    return replace_patterns(policy, (r"( +)request.create_dialog.*\n", r"\g<0>\1request.anchor_media()\n"))


def lift_barring(policy: str) -> str:
    """Return the tutorial's policy without default barring or a spending cap, which would hide a toll fraud."""
    return replace_patterns(policy, (r'= \("premium", "satellite"\)', "= ()"), (r"Field\(2000,", "Field(10**9,"))


def insert_before_routing(policy: str, statements: str) -> str:
    """Return a provider's policy that runs `statements` for each request before it is routed by its `number`."""
    lines = textwrap.indent(textwrap.dedent(statements).strip("\n"), "    ") + "\n"
    return replace_patterns(policy, (r"(?m)^    request.screen_caller_id.*\n", r"\g<0>" + _escape(lines)))


def insert_route(policy: str, condition: str, statements: str) -> str:
    """Return the tutorial's policy with one more route, for the requests for which `condition` is true."""
    lines = f"    elif {condition}:\n{textwrap.indent(textwrap.dedent(statements).strip(), ' ' * 8)}\n"
    return replace_patterns(policy, (r"(?=    elif is_call and dialled in PARKING)", _escape(lines)))


def _escape(replacement: str) -> str:
    return replacement.replace("\\", r"\\")

"""Known differences between the old servers and a converted policy, from the TOML files here.

The manual prints all of them, and a conversion report those that concern its script. An entry has:

`old`, `new`: What the old server does and what sipherd does, in Markdown with links into docs/.

`names`: The functions, variables, transformations and parameters that the difference concerns, as
a script spells them, such as `t_reply $rU uri.user fr_timer ds_*`. If there are none, it concerns
every script.
"""

from __future__ import annotations

import tomllib
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from sipherd.converter.tables.mappings import split_words

TOPIC_FILE_STEMS: Final = split_words("routing responses headers nat transports access gateways dialogs values limits")


class KnownBehaviourDifference(NamedTuple):
    """One way in which a converted policy behaves differently from the original script."""

    names: str
    old: str
    new: str


@cache
def load_behaviour_differences() -> dict[str, list[KnownBehaviourDifference]]:
    """Return the known differences by the title of their topic."""
    paths = (Path(__file__).with_name(f"{topic}.toml") for topic in TOPIC_FILE_STEMS)
    documents = (tomllib.loads(path.read_text(encoding="utf-8")) for path in paths)
    return {
        document["title"]: [KnownBehaviourDifference(**entry) for entry in document["difference"]]
        for document in documents
    }

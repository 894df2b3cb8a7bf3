"""The configuration for a command that must work during an unfinished edit: the file's, or the last version's."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from proxy.errors import ConfigError, SipherdError
from workers.settings.file import load_config
from workers.settings.secret_values import NeededSecrets
from workers.settings.sections import Config
from workers.settings.text_files import decode_text_file
from workers.settings.toml_file import runtime_dir


class UsableConfig(NamedTuple):
    """A valid configuration. `stored_content` is None if it is that of the file, and otherwise a version's text."""

    config: Config
    stored_content: bytes | None


def load_usable_config(path: Path, secrets: NeededSecrets) -> UsableConfig:
    """Return the configuration. If an unfinished edit has made it invalid, warn and return that of the last version."""
    try:
        return UsableConfig(load_config(path, secrets), None)
    except ConfigError as error:
        with suppress(SipherdError, OSError):  # only root can read the versions
            if (stored := load_stored_config(path, secrets)) is not None:
                reason = error.errors[0].removesuffix(".")
                print(f"sipherd: warning: {reason}. The last applied version is used instead.", file=sys.stderr)
                return stored
        raise


def load_stored_config(path: Path, secrets: NeededSecrets) -> UsableConfig | None:
    """Return the configuration of the last version; None if there is no valid one."""
    from sipherd.cluster_admin.node_files import NodeFiles  # it takes longer to import than most commands run

    files = NodeFiles(path.absolute().parent, runtime_dir(path))
    log = files.read_state().log
    entries = log[-1].files if log else {}
    entry = entries.get(path.name)
    if entry is not None and entry.kind == "link":
        entry = entries.get(entry.target)
    for content in files.read_contents([entry.digest] if entry else []).values():
        with suppress(ConfigError, UnicodeDecodeError):
            return UsableConfig(load_config(path, secrets, decode_text_file(content)), content)
    return None

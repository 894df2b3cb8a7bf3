"""Finds the files that a configuration needs: the policy with its modules and data, certificates, keys and secrets."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

from proxy.errors import ConfigError
from sipherd.backup.directory_scan import DirectoryScan
from workers.policy.policy_code import compile_policy
from workers.settings.host_values import VARIABLE_REFERENCE
from workers.settings.secret_values import ENV_PREFIX, FILE_PREFIX
from workers.settings.sections import Config
from workers.settings.text_files import decode_text_file
from workers.settings.toml_file import iter_strings, parse_config_toml, read_config_text

_URL_PARAMETER_VALUE: Final = re.compile(r"[?&]\w+=([^&]+)")  # such as a database's CA file
_QUOTED_FILE_NAME: Final = re.compile(r"""(?<=["'])[\w./-]+\.\w+(?=["'])""")


def read_raw_settings(config: Config, content: bytes | None = None) -> dict[str, Any]:
    """Return the TOML of the configuration file, or of the `content` from which `config` was loaded instead."""
    text = read_config_text(config.path) if content is None else decode_text_file(content)
    return parse_config_toml(config.path, text)


def find_config_files(
    config: Config, settings: dict[str, Any], extra_files: Iterable[Path], scan: DirectoryScan
) -> dict[str, Path]:
    """Return the files by the path under which they are restored, which may be relative to the configuration file."""
    directory, script = config.path.parent, config.routing.script
    names = [text.removeprefix(FILE_PREFIX) for text in iter_strings(settings)]
    names += (_name_of(file, directory) for file in scan.find_files(directory))
    for value in (value for url in config.storage.urls for value in _URL_PARAMETER_VALUE.findall(url)):
        names.append(_name_of(Path(unquote(value)), directory))
    if script_name := settings.get("routing", {}).get("script"):
        policy_files = [*_find_policy_files(script)]
        if not script.is_relative_to(directory):
            policy_files += (_name_of(file, script.parent) for file in scan.find_files(script.parent))
        names += (os.path.join(os.path.dirname(script_name), name) for name in policy_files)
    paths = {os.path.normpath(name): Path(os.path.normpath(directory / name)) for name in names}
    paths = {
        name: path
        for name, path in paths.items()
        if os.path.isfile(path) and path not in (config.path, config.log.file, config.dialog.cdr_file)
    }
    for extra in (Path(os.path.abspath(each)) for each in extra_files):
        paths |= {_name_of(path, directory): path for path in (scan.find_files(extra) if extra.is_dir() else [extra])}
    return paths


def list_variables(settings: dict[str, Any]) -> list[str]:
    """Return the names of the environment variables that a configuration's TOML reads."""
    texts = iter_strings(settings)
    return sorted({found.removeprefix(ENV_PREFIX) for text in texts for found in VARIABLE_REFERENCE.findall(text)})


def _name_of(path: Path, directory: Path) -> str:
    return str(path.relative_to(directory) if path.is_relative_to(directory) else path)


def _find_policy_files(script: Path) -> Iterator[str]:
    """Yield a policy and its local modules, and the names in their code that may be files next to it."""
    directory = script.parent
    modules = {script}
    try:
        modules.update(Path(file) for file, _ in compile_policy(script).modules.values())
    except ConfigError:  # a policy that is being edited must not prevent the backup
        modules.update(directory.glob("*.py"))
    for module in sorted(modules):
        if module.is_file():
            yield str(module.relative_to(directory))
            for name in _QUOTED_FILE_NAME.findall(module.read_text(errors="replace")):
                if Path(os.path.normpath(directory / name)).is_relative_to(directory):
                    yield name

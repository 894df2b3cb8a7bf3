"""Connects the loader with `sipherd.service`, which lies above it and so cannot be imported here."""

from __future__ import annotations

import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

from workers.settings.service import SERVICE_POLICY, ServiceSettings

SETTINGS_GLOBAL_NAME: Final = "__sipherd_service_settings__"  # in the namespace of the routing script


class ServiceSettingError(ValueError):
    """A policy has found a mistake in `[service]`. `sipherd check` then names the line of the configuration file.

    Args:
        key: The setting's dotted name within the section, such as "defaults.call_limit".
        problem: What follows that name in the message.
    """

    def __init__(self, key: str, problem: str) -> None:
        super().__init__(f"[service] {key} {problem}")
        self.key_path = ("service", *key.split("."))


def service_settings() -> ServiceSettings:
    """Return the section `[service]` of the configuration. Call it while the policy is loaded, not in a handler.

    Each setting is an attribute. `home` is the provider's `Home`, and `zone` its time zone or None.

    Raises:
        ServiceSettingError: The configuration has no `[service]` with a country.

    Example:
        HOME = sipherd.service_settings().home
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and SETTINGS_GLOBAL_NAME not in frame.f_globals:
        frame = frame.f_back
    settings: ServiceSettings | None = None if frame is None else frame.f_globals[SETTINGS_GLOBAL_NAME]
    if settings is None or not settings.country:
        raise ServiceSettingError("country", 'is missing, but the policy needs it: set it, as in country = "US"')
    return settings


def list_service_files() -> list[Path]:
    """Return the source files of the service."""
    return sorted(SERVICE_POLICY.parent.glob("*.py"))


def load_service_code() -> list[CodeType]:
    """Return the code of the service's modules, which shows the parts of the policy API that it uses."""
    files = list_service_files()
    return [code for file in files if (code := SourceFileLoader(file.stem, str(file)).get_code(file.stem))]

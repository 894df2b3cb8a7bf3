"""Recognises a policy of the first API, which 1.4 was the last release to run, in order to reject it with advice."""

from __future__ import annotations

import inspect
from collections.abc import Collection
from pathlib import Path
from typing import Final

from proxy.errors import ConfigError
from workers.policy.policy_code import PolicyCode

_MODULES: Final = (
    "proxy.routing",
    "proxy.api.request",
    "proxy.api.server",
    "proxy.registrar.lookup",
    "workers.policy_kit",
)
_DECORATOR_BY_HANDLER_NAME: Final = {
    "on_request": "on_every_request",
    "on_reply": "on_reply",
    "find_password": "password_source",
}
_ADVICE: Final = 'Port the policy to `import sipherd`: see "Porting a policy of the first API" in docs/upgrade.md.'


def reject_first_api_imports(policy: PolicyCode, path: Path) -> None:
    """Raise ConfigError if the policy at `path`, or one of its local modules, imports a module of the first API."""
    for name in policy.find_libraries((), only_required=True):
        if any(f"{name}.".startswith(f"{module}.") for module in _MODULES):
            raise ConfigError([f"{path}: {name} belongs to the first policy API, which was removed. {_ADVICE}"])


def reject_undecorated_handlers(namespace: dict[str, object], handlers: Collection[object]) -> None:
    """Raise ConfigError if a script has a function with a handler's name that is not among its decorated `handlers`.

    A script with decorated handlers may import a function of such a name.
    """
    for name, decorator in _DECORATOR_BY_HANDLER_NAME.items():
        function = namespace.get(name)
        if not inspect.isfunction(function) or function in handlers:
            continue
        if function.__globals__ is namespace or not (handlers or function.__module__.startswith("proxy.")):
            location = f"{function.__code__.co_filename}:{function.__code__.co_firstlineno}"
            problem = f"{name} needs a decorator such as @sipherd.{decorator}, because the first policy API was removed"
            raise ConfigError([f"{location}: {problem}. {_ADVICE}"])

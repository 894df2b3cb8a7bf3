"""Recognises a policy of the first API, which 1.4 was the last release to run, in order to reject it with advice."""

from __future__ import annotations

import inspect
from collections.abc import Collection
from pathlib import Path
from typing import Final

from proxy.errors import ConfigError
from workers.policy.local_modules import find_instruction_line
from workers.policy.policy_code import PolicyCode

_MODULES: Final = (
    "proxy.routing",
    "proxy.api.request",
    "proxy.api.server",
    "proxy.registrar.lookup",
    "proxy.sip",  # its parsers return bytes, which never equal the API's text
    "workers.policy_kit",
)
_DECORATOR_BY_HANDLER_NAME: Final = {
    "on_request": "on_every_request",
    "on_reply": "on_reply",
    "find_password": "password_source",
}
# The attributes of each class and the parameters of each method that have another name now.
_FORMER_NAMES_BY_OWNER: Final = {
    "Request": (
        *("add_header", "description", "fetch", "follow", "hide", "is_from_colleague", "is_unsupported", "last_hop"),
        *("listener", "message", "on_hang_up", "other_side", "peer_names", "pipe", "remove_header", "replace_header"),
        *("stand_between", "take_report", "watch"),
    ),
    "Reply": ("add_header", "description", "message", "remove_header", "replace_header"),
    "Address": ("hostport",),
    "Dialog": ("did", "record"),
    "Response": ("named",),
    "Target": ("methods",),
    "Uri": ("is_sip", "param", "raw", "transport"),
    "anchor_media": ("engines",),
    "authorize": ("own",),
    "change_from": ("display",),
    "change_to": ("display",),
    "park": ("back_to", "seconds"),
    "relay": ("ring_on", "silence"),
    "relay_to": ("at_most", "try_next"),
    "send_request": ("caller",),
    "transfer": ("on_leave",),
}
_SEE_MANUAL: Final = 'see "Porting a policy of the first API" in docs/upgrade.md'
_ADVICE: Final = f"Port the policy to `import sipherd`: {_SEE_MANUAL}."


def advise_on_former_name(owner: str, name: str) -> str:
    """Return advice, after a colon, if `name` was an attribute of the class or a parameter of the method `owner`.

    Return "" for any other name.
    """
    is_former = name in _FORMER_NAMES_BY_OWNER.get(owner, ())
    return f": for this name of the first policy API, {_SEE_MANUAL}" if is_former else ""


def reject_first_api_imports(policy: PolicyCode, path: Path) -> None:
    """Raise ConfigError if the policy at `path`, or one of its local modules, imports a module of the first API."""
    for name in policy.find_libraries((), only_required=True):
        if any(f"{name}.".startswith(f"{module}.") for module in _MODULES):
            location = _locate_import(policy, path, name)
            raise ConfigError([f"{location}: {name} belongs to the first policy API, which was removed. {_ADVICE}"])


def _locate_import(policy: PolicyCode, path: Path, name: str) -> str:
    """Return "file:line" of a module's first import in the policy at `path`, or else in its local modules."""
    importer = next(importer for importer, imports in policy.imports.items() if (name, True) in imports)
    file, code = policy.modules.get(importer, (str(path), policy.script))
    return f"{file}:{1 if isinstance(code, str) else find_instruction_line(code, 'IMPORT_NAME', name)}"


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

"""The source text and the imports of all helpers that a converted policy may need."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from types import ModuleType
from typing import Final

from sipherd.converter.runtime import access, messages, routing, values


def functions_defined_in_module(module: ModuleType) -> dict[str, Callable[..., object]]:
    """Return a dict from name to function with the functions that `module` defines, without those
    that it imports.
    """
    members = inspect.getmembers(module, callable)
    return {name: member for name, member in members if member.__module__ == module.__name__}


SOURCE_BY_HELPER_FUNCTION: Final = {
    name: "\n" + re.sub(r"  # type: .*", "", inspect.getsource(function))
    for module in (routing, messages, access, values)
    for name, function in functions_defined_in_module(module).items()
}
_IMPORTABLE_STDLIB_MODULES: Final = (
    "base64 functools hashlib ipaddress json os random re time types urllib.parse uuid"
)
IMPORT_LINE_BY_NAME: Final = {
    name.partition(".")[0]: f"import {name}" for name in _IMPORTABLE_STDLIB_MODULES.split()
} | {"Any": "from typing import Any"}

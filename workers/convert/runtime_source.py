"""The source text and the imports of all helpers that a converted policy may need."""

from __future__ import annotations

import inspect
import re
from typing import Final

from workers.convert import policy_runtime, value_runtime

SOURCE_BY_HELPER_FUNCTION: Final = {
    name: "\n" + re.sub(r"  # type: .*", "", inspect.getsource(getattr(module, name)))
    for module in (policy_runtime, value_runtime)
    for name in module.__all__
}
_IMPORTABLE_STDLIB_MODULES: Final = (
    "base64 functools hashlib ipaddress json os random re time urllib.parse uuid"
)
IMPORT_LINE_BY_NAME: Final = {
    name.partition(".")[0]: f"import {name}" for name in _IMPORTABLE_STDLIB_MODULES.split()
} | {"Any": "from typing import Any"}

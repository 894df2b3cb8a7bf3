"""The source text and the imports of the value helpers, for copying into a policy."""

from __future__ import annotations

import inspect
import re
from typing import Final

from workers.convert import value_runtime

VALUE_HELPERS: Final = {
    name: "\n" + re.sub(r"  # type: .*", "", inspect.getsource(getattr(value_runtime, name)))
    for name in value_runtime.__all__
}
_MODULES: Final = "base64 functools hashlib ipaddress json os random re time urllib.parse uuid"
VALUE_IMPORTS: Final = {name.partition(".")[0]: f"import {name}" for name in _MODULES.split()} | {
    "Any": "from typing import Any"
}

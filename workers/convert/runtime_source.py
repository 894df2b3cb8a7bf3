"""The source text and the imports of all helpers that a converted policy may need."""

from __future__ import annotations

import inspect
import re
from typing import Final

from workers.convert import policy_runtime
from workers.convert.helper_source import VALUE_HELPERS, VALUE_IMPORTS

HELPERS: Final = VALUE_HELPERS | {
    name: "\n" + re.sub(r"  # type: .*", "", inspect.getsource(getattr(policy_runtime, name)))
    for name in policy_runtime.__all__
}
IMPORTS: Final = VALUE_IMPORTS

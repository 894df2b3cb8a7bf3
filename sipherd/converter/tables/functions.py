"""Table of the OpenSIPS and Kamailio functions, with their equivalents in sipherd.

Each row gives sipherd's equivalent (or why none is needed) and one of these conversion modes:

`done`: No code is generated for the function call. In a condition it counts as true.

`remark SEVERITY`: No code is generated; the conversion report lists the call with this severity.

`missing SEVERITY`: The call is reported, and a request that reaches it is rejected.

`bool`: The equivalent is Python code, which is emitted as a condition.

Any other mode is the name of the handler that generates the code (see language/calls.py).

The indented lines list the functions. Parentheses hold one regular expression per argument for the
values that are understood: `*` is any value, and `...` any further arguments. Every other argument
is reported. `$rc` marks functions whose return codes say more than sipherd can tell.

Functions that only compute values are in functions/value_functions.py. Any other function is
reported.
"""

from typing import Final

from sipherd.converter.tables import access, messages, routing
from sipherd.converter.tables.mappings import parse_conversion_rules

UNPARSED_FUNCTION_CONVERSIONS: Final = "".join(
    topic.FUNCTION_CONVERSION_TABLE.lstrip() for topic in (routing, messages, access)
)
CONVERSION_BY_FUNCTION_NAME: Final = parse_conversion_rules(UNPARSED_FUNCTION_CONVERSIONS)

"""Table of the OpenSIPS and Kamailio functions, with their equivalents in sipherd.

A row starts with sipherd's equivalent, or with the reason why none is needed, and a mode:

`done`: The call needs no code. In a condition it is true.

`remark SEVERITY`: The call gets no code, and is reported. SEVERITY says what it affects.

`missing SEVERITY`: The call is reported, and a request that reaches it is rejected.

`bool`, `act`: The equivalent is the code, as a condition or as a statement.

Any other mode is the name of the handler that generates the code (see language/calls.py).

The indented lines list the functions. Parentheses hold one regular expression per argument for the
values that are understood: `*` is any value, and `...` any further arguments. Every other argument
is reported. `$rc` marks functions whose return codes say more than sipherd can tell.

Functions that only compute values are in functions/value_functions.py. Any other function is
reported.
"""

from typing import Final

from workers.convert.tables import access, messages, routing
from workers.convert.tables.mappings import parse_table

FUNCTION_TABLE_TEXT: Final = "".join(
    topic.FUNCTION_ROWS.lstrip() for topic in (routing, messages, access)
)
FUNCTION_MAP: Final = parse_table(FUNCTION_TABLE_TEXT)

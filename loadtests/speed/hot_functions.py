"""Write `proxy/hot_functions.txt`, the list of compiled functions that run for every message.

`setup.py` places these functions next to each other, in the order of the list. An outdated list
costs only speed. Run this command after larger changes to the message path, and compile again.
Requires Debian's valgrind and binutils packages.

    python -m loadtests.speed.hot_functions
"""

from __future__ import annotations

import collections
import re
import subprocess
import tempfile
from collections.abc import Collection
from pathlib import Path

from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.nodes.single_messages import OPERATIONS
from loadtests.results.command import build_option_parser
from loadtests.speed.footprint import measure_footprints
from loadtests.speed.instructions import mangle_module_name, module_of_symbol, run_profiler

_HOT_FUNCTIONS_FILE = PROJECT_ROOT / "proxy/hot_functions.txt"
_OUTPUT_FILE_HEADER_COMMENT = (
    "# Module and linker pattern of each hot function. Written by loadtests.speed.hot_functions.\n"
)
# Each operation adds the functions that the earlier ones have not used.
_PROFILED_OPERATIONS = (
    *("register", "call@2", "yealink", "digest", "tracked", "trunk", "provider-carrier"),
    *("provider-phone", "media", "service-phone", "service-carrier", "hidden", "tcp-call", "tls-call"),
)
# Modules of which the profiled operations run only a part of what a real worker runs.
_MODULES_WITH_ALL_FUNCTIONS_HOT = (
    *("workers.udp.event_loop", "workers.udp.datagrams", "workers.udp.media", "proxy.sip.address"),
    *("proxy.registrar.nat_pings", "proxy.dialog.view", "workers.streams.event_loop"),
)
_CallersBySymbol = dict[str, set[str]]  # the symbols that have called each symbol


def _read_callers(profile: Path) -> _CallersBySymbol:
    """Return the call graph of a Callgrind profile."""
    callers: _CallersBySymbol = collections.defaultdict(set)
    caller = ""
    for line in profile.open():
        key, _, value = line.rstrip().partition("=")
        if key == "fn":
            caller = value.partition("'")[0]  # the suffix is the recursion depth
        elif key == "cfn":
            callers[value.partition("'")[0]].add(caller)
    return callers


def _count_symbol_definitions() -> collections.Counter[str]:
    """Return how many compiled modules define each function."""
    files = [*PROJECT_ROOT.glob("proxy/**/*.so"), *PROJECT_ROOT.glob("workers/**/*.so")]
    symbols = subprocess.check_output(["nm", "--defined-only", *files], text=True)
    return collections.Counter(re.findall(r"(?m) [tT] (\S+)$", symbols))


def _find_modules_that_ran_c_function(
    symbol: str, callers: _CallersBySymbol, definitions: collections.Counter[str], seen: Collection[str] = ()
) -> set[str]:
    """Return the compiled modules whose copy of the C function `symbol` ran in the profile.

    Each module has its own copy of Cython's helper functions, and calls only that copy. The modules
    are therefore found by following `callers` upwards. `definitions` counts the copies of each
    symbol, and `seen` holds the symbols already visited.
    """
    if symbol not in definitions or symbol in seen:
        return set()
    module = module_of_symbol(symbol)
    if module and definitions[symbol] == 1:
        return {module}
    module_sets = [
        _find_modules_that_ran_c_function(caller, callers, definitions, {*seen, symbol}) for caller in callers[symbol]
    ]
    return set().union(*module_sets) or {"proxy.shared_code"}


def linker_glob_for_symbol(module: str, symbol: str) -> str:
    """Return a linker glob pattern that matches a compiled function's symbol. The module's name and
    the serial numbers that Cython generates are replaced by `*`.
    """
    pattern = symbol.replace(mangle_module_name(module), "*")
    if re.match(r"__pyx_(?:pw|pf|gb|specialmethod)_", symbol) or "scope_struct" in symbol:
        pattern = re.sub(r"(?<=[_*])\d+|(?<=generator)\d*", "*", pattern)
    return re.sub(r"\*+", "*", pattern)


def main() -> None:
    build_option_parser(__doc__).parse_args()
    definitions = _count_symbol_definitions()
    lines = dict.fromkeys(f"{module} __pyx_f_*\n" for module in _MODULES_WITH_ALL_FUNCTIONS_HOT)
    with tempfile.TemporaryDirectory() as directory:
        profiles = [*run_profiler(_PROFILED_OPERATIONS, 1, Path(directory)).values()]
        profiles += [each.profile for each in measure_footprints(OPERATIONS, Path(directory)).values()]
        for profile in profiles:
            callers = _read_callers(profile)
            entries = [
                f"{module} {linker_glob_for_symbol(module, symbol)}\n"
                for symbol in list(callers)
                for module in _find_modules_that_ran_c_function(symbol, callers, definitions)
            ]
            lines |= dict.fromkeys(sorted(entries))
    _HOT_FUNCTIONS_FILE.write_text(_OUTPUT_FILE_HEADER_COMMENT + "".join(lines))
    print(f"{len(lines)} functions")


if __name__ == "__main__":
    main()

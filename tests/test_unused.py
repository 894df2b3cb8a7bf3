"""Every name in the source is used, either by the source itself or by policies.

An accidentally lost line often removes the last use of a name, such as a counter that is never
incremented or a setting that is never read.
"""

from __future__ import annotations

import re
from pathlib import Path

from vulture import Vulture

ROOT = Path(__file__).resolve().parent.parent
ENTRIES = ["@command", "@at_once", "@model_validator", "@compiles"]  # called via these decorators

# fmt: off
USED_ELSEWHERE = {
    "libraries and Python call them": {
        "_finalizer", "_warn_unawaited_coroutine", "cache_ok", "curve_publickey", "curve_secretkey",
        "curve_server", "curve_serverkey", "describe", "get_col_spec", "inherit_cache",
        "isolation_level", "linger", "model_config", "num_tickets", "field_title_should_be_set",
    },
    "parameters of OpenSIPS commands": {
        "partition_name",
    },
    "fields that are set by their names": {
        "last_reinvite", "return_reinvite_cseq", "target_reinvite_cseq", "transferor_hold_cseq",
        "sdp_origins", "timerec", "transferor_reinvite_cseq",
    },
    "fields of a tuple that is unpacked": {
        "expected_version",
    },
    "only tests use them": {
        "CALLEE", "COUNT", "check_table", "corruption_count", "end_position", "fingerprints",
        "from_sockaddr", "get_usage", "leaks_recovered", "name_of", "notify_status", "read_aor",
        "remaining_state", "retransmission_count", "secret_hash_count", "totals", "version_counter",
        "via_span", "written_at_ms",
    },
}
# fmt: on
# Statistics that are addressed by index, and tables for the compiled modules.
USED_BY_INDEX = re.compile(r"(SL|TM)_\dXX_\w+|REFUSALS_\w+|NAME_(SLOT|TEXT|CASE|COMPACT)")


def unused() -> set[str]:
    """Return the names that Vulture reports as unused or unreachable."""
    reader = Vulture(ignore_decorators=ENTRIES)
    reader.scavenge([str(ROOT / "proxy"), str(ROOT / "workers")])
    others = [*ROOT.glob("proxy/**/*.pyx"), *ROOT.glob("workers/**/*.pyx"), ROOT / "docs/policy.md"]
    words = set(re.findall(r"\w+", " ".join(path.read_text() for path in others)))
    found = {each.name for each in reader.get_unused_code()} - words
    return {name for name in found if not USED_BY_INDEX.fullmatch(name)}


def test_no_name_is_unused():
    assert unused() == set().union(*USED_ELSEWHERE.values())

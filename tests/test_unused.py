"""Every name in the source is used, either by the source itself or by policies.

An accidentally lost line often removes the last use of a name, such as a counter that is never
incremented or a setting that is never read.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import vulture

from sipherd.converter.runtime.source import SOURCE_BY_HELPER_FUNCTION

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent
# Functions with these decorators are called through them.
ENTRIES = [
    "@page",
    "@action",
    "@command",
    "@register_subcommand",
    "@model_validator",
    "@field_validator",
    "@sipherd.on_*",
    "@compiles",
]

# fmt: off
USED_ELSEWHERE = {
    "libraries and Python call them": {
        "_finalizer", "_warn_unawaited_coroutine", "cache_ok", "curve_publickey", "curve_secretkey",
        "curve_server", "curve_serverkey", "field_title_should_be_set", "get_col_spec",
        "inherit_cache", "isolation_level", "linger", "num_tickets",
        "__call__", "__getattr__", "create_module", "has_location", "persistent_id", "persistent_load",
        "eof_received",
        "mtime", "reducer_override", "submodule_search_locations",
    },
    "parameters of OpenSIPS commands": {
        "partition_name",
    },
    "dialog fields that are read in place, or only by tests": {
        "end_reason_text", "identity_headers", "media_summary", "topology_hiding",
        "caller_cseq_at_last_proxy_request", "callee_cseq_at_last_proxy_request",
        "previous_cseq_offset_to_caller", "previous_cseq_offset_to_callee",
        "address_changes", "unreachable_since", "caller_reason", "callee_reason", "end_requested",
        "ping_support", "media_node", "transfer_count",
    },
    "fields of the CDR type": {
        "invoice_numbers", "siprec",
    },
    "fields that are set by their names": {
        "last_reinvite", "sdp_origins",
    },
    "fields of a tuple that is unpacked or only built": {
        "all_processes_percent", "argparse_options", "expected_version", "is_preconfigured",
        "modparam_lines", "records_needing_full_write", "subscribe_cseq",
        "priority_and_row_index", "workers_percent",
        "has_no_gaps", "known_rows_after_write", "original_name",
    },
    "a template reads them": {"has_bars", "left_padding", "start_label", "view_box"},
    "pydantic calls it": {"handle_invalid_for_json_schema"},
    "only tests use them": {
        "rejected_lookup_count",
        "COUNTER_COUNT", "check_hash_table_consistency", "sum_over_all_nodes", "corruption_count",
        "counter_totals", "data_and_tombstone_checksums",
        "from_sockaddr", "SHM_COLUMN_AFTER_HISTOGRAMS", "highest_nonce_count",
        "json_text", "outstanding_query_count", "limiter_count", "read_aor",
        "reclaimed_leaked_slot_count", "sql_parameters_per_refresh", "transaction_and_timer_counts",
        "retransmission_count", "start_time",
        "hashes_computed_over_secrets", "set_content_hash", "used_nc_bitmap",
        "versions_by_aor", "via_span", "publish_rows",
    },
}
# fmt: on
# Statistics that are addressed by index, and tables for the compiled modules.
USED_BY_INDEX = re.compile(
    r"\w+_\dXX(_SENT)?|REJECTIONS_\w+|HEADER_(ID_BY_(COMPACT_NAME|HASH)"
    r"|NAME_LENGTHS)|LOWERCASE_HEADER_NAMES_BY_ID|MASKS_TO_LOWERCASE_HEADER_NAMES"
)


def emitted_helpers() -> set[str]:
    """Return the converter's run-time helpers that are named in the code that it generates."""
    sources = (ROOT / "sipherd/converter").glob("*/*.py")
    text = " ".join(path.read_text() for path in sources if path.parent.name != "runtime")
    return SOURCE_BY_HELPER_FUNCTION.keys() & re.findall(r"\w+", text)


def unused() -> set[str]:
    """Return the names that Vulture reports as unused or unreachable."""
    reader = vulture.Vulture(ignore_decorators=ENTRIES)
    reader.scavenge([str(ROOT / package) for package in ("proxy", "sipherd", "workers")])
    others = [*ROOT.glob("proxy/**/*.pyx"), *ROOT.glob("workers/**/*.pyx"), ROOT / "docs/policy.md"]
    others += [ROOT / "docs/reference/policy-api.md"]
    words = set(re.findall(r"\w+", " ".join(path.read_text() for path in others)))
    found = {each.name for each in reader.get_unused_code()} - words - emitted_helpers()
    return {name for name in found if not USED_BY_INDEX.fullmatch(name)}


def test_no_name_is_unused():
    assert sorted(unused()) == sorted(set().union(*USED_ELSEWHERE.values()))

"""Tests for dialogs as database rows: lossless round trips and rejection of unsafe rows."""

from __future__ import annotations

from base64 import b64encode
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from datetime import date
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.dialog.encoding import layout
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, decode_dialog_record, encode_dialog_record
from proxy.dialog.encoding.opensips_fields import (
    VARIABLE_NAME_FOR_OPENSIPS_DATA,
    encode_opensips_name_value_pairs,
    parse_opensips_dialog_variables,
    parse_opensips_list,
)
from proxy.dialog.encoding.rows import (
    COLUMN_WIDTHS,
    DIALOG_VAR_FOR_ENCODED_RECORD,
    MAX_VARS_COLUMN_BYTES,
    OPENSIPS_REQUIRED_FLAGS,
    ascii_only_row,
    dialog_record_from_row,
    dialog_record_to_sql_row,
    read_last_version_written_by_sipherd,
    read_row_version,
)
from proxy.dialog.states import DialogState
from proxy.errors import CorruptRecord
from proxy.limits import bounds
from proxy.shm.opensips_hash import opensips_hash
from proxy.storage.schema import dialog_table

LISTENER = b"192.0.2.9:5060"
TEXT = st.binary(max_size=30)
URI = st.text(st.characters(codec="utf-8", min_codepoint=32, exclude_characters="\x7f"), max_size=100).map(
    lambda text: text.encode()
)


def confirmed_record(**more: Any) -> DialogRecord:
    dialog_record = DialogRecord(
        key=b"call@host\0from",
        node=7,
        dialog_id_epoch=5,
        dialog_id_serial_number=2**40,
        state=DialogState.CONFIRMED,
        version=(1_700_000_000_000 << 16) + 3,
        owner_node=7,
        created_ms=1_699_999_990_001,
        answered_ms=1_699_999_995_002,
        timeout_at=1_700_040_000,
        lifetime_s=40_000,
        next_check_at=1_700_000_030,
        flags=layout.FLAG_BYE_ON_TIMEOUT | layout.FLAG_REINVITE_PING_CALLEE,
        user_flags=8,
        invite_cseq=9,
        from_uri=b"sip:alice@example.com",
        to_uri=b"sip:bob@example.com",
        variables={b"account": b"1#7|\\", b"": b"\0"},
        profiles=[(b"caller", b"alice"), (b"all", b"")],
        caller=LegRecord(b"from", b"sip:a@192.0.2.1", b"<sip:p1;lr>, <sip:p2;lr>", LISTENER),
        callees=[
            LegRecord(b"late", b"sip:c@192.0.2.3", b"", LISTENER, DialogState.DELETED),
            LegRecord(b"to", b"sip:b@192.0.2.2", b"", LISTENER, DialogState.CONFIRMED, 0, 3, 9, 11, 4),
        ],
    )
    dialog_record.caller.state = dialog_record.state
    dialog_record.caller.sdp = b"v=0\r\n"
    for name, value in more.items():
        setattr(dialog_record, name, value)
    return dialog_record


def round_trip(record: DialogRecord) -> DialogRecord:
    """Convert a record to a row and return the record read back from it."""
    return dialog_record_from_row(dialog_record_to_sql_row(record))


def test_columns_match_opensips_schema():
    row = dialog_record_to_sql_row(confirmed_record())
    assert set(row) == {column.name for column in dialog_table.columns}
    assert row["to_tag"] == "to", "the tag of the callee that answered"
    assert (row["caller_cseq"], row["callee_cseq"]) == ("3", "9")
    assert (row["callee_ping_cseq"], row["caller_ping_cseq"]) == (11, 4)
    assert row["caller_sock"] == "udp:192.0.2.9:5060"
    assert row["flags"] == OPENSIPS_REQUIRED_FLAGS | 1 << 3 | 1 << 12
    assert (row["timeout"], row["start_time"]) == (1_700_040_000, 1_699_999_995)
    assert row["profiles"] == "caller#1#alice|all#1#|"
    variables = b"|Cct#1#|cct#1#|account#1#1\\#7\\|\\\\|#1#\0|uCSDP#1#v=0\r\n|"
    assert row["vars"].endswith(variables), "includes the variables that OpenSIPS needs for pings"
    assert 0 < row["dlg_id"] < 2**63
    assert row["dlg_id"] == confirmed_record(version=1).db_id != confirmed_record(dialog_id_serial_number=1).db_id
    assert {confirmed_record(dialog_id_serial_number=n).db_id >> 32 for n in range(9)} == {
        opensips_hash(b"call@host") & 4_095
    }
    silent = confirmed_record(
        profiles=[], caller=LegRecord(b"from", socket=LISTENER), callees=[LegRecord(b"to", socket=LISTENER)]
    )
    assert "" not in dialog_record_to_sql_row(silent).values(), "missing values are NULL"
    ringing = confirmed_record(
        callees=[LegRecord(b"first", socket=b"192.0.2.8:5070"), LegRecord(b"second", socket=LISTENER)]
    )
    assert dialog_record_to_sql_row(ringing)["callee_sock"] == "udp:192.0.2.8:5070"


def test_long_text_is_truncated_to_column_width():
    record = confirmed_record(from_uri=b"\xff" + b"x" * 300)
    record.callees[1].sdp = b"v=1"
    row = dialog_record_to_sql_row(record)
    assert row["from_uri"] == "\ufffd" + "x" * 254
    assert dict(parse_opensips_list(row["vars"]))[b"ucSDP"] == b"v=1", "the SDP of the callee that answered"
    long = b"x" * 400
    sides = {"caller": LegRecord(long, long, long), "callees": [LegRecord(long, long, long)]}
    names = dict.fromkeys(("from_uri", "to_uri", "mangled_from_uri", "mangled_to_uri"), long)
    row = dialog_record_to_sql_row(
        confirmed_record(key=long + b"\0from", profiles=[(b"n", b"v" * 95)] * 4, **sides, **names)
    )
    for size, columns in (
        (64, ("from_tag", "to_tag")),
        (255, ("callid", "caller_contact", "callee_contact", *names)),
        (400, ("caller_route_set", "callee_route_set", "profiles")),
    ):
        assert {len(row[column]) for column in columns} == {size}


def test_policy_variable_cannot_spoof_version():
    row = dialog_record_to_sql_row(confirmed_record(variables={b"_v": b"0" * 16}))
    assert read_last_version_written_by_sipherd(row) == confirmed_record().version


def test_nul_is_replaced_and_trailing_blanks_may_be_stripped():
    assert dialog_record_to_sql_row(confirmed_record(profiles=[(b"n", b"a\0")]))["profiles"] == "n#1#a\ufffd|"
    record = confirmed_record(variables={})
    record.caller.route_set += b" "
    assert (
        dialog_record_from_row(
            dialog_record_to_sql_row(record) | {"caller_route_set": confirmed_record().caller.route_set}
        )
        == record
    )


def test_row_round_trip():
    record = confirmed_record(variables={b"account": b"1#7|\\"})
    dialog_record = round_trip(record)
    assert dialog_record == record
    assert encode_dialog_record(dialog_record) == encode_dialog_record(record)


@given(URI, URI, TEXT, st.binary(max_size=200), st.integers(0, 2**64 - 1))
def test_row_round_trip_with_arbitrary_content(contact, uri, name, value, v):
    record = confirmed_record(from_uri=uri, version=v, variables={b"x" + name: value})
    record.caller.contact = contact
    row = dialog_record_to_sql_row(record)
    assert all(len(row[column] or "") <= width for column, width in COLUMN_WIDTHS.items())
    for variant in (row, ascii_only_row(row), row | {"vars": memory(row["vars"])}):
        assert dialog_record_from_row(variant) == record
        assert read_row_version(variant) == v


def memory(blob: bytes) -> bytes:
    return bytes(bytearray(blob))


def test_column_changed_by_opensips_overrides_stored_record():
    changed = {
        "state": 5,
        "timeout": 1_800_000_000,
        "caller_cseq": "30",
        "callee_cseq": "90",
        "caller_ping_cseq": 31,
        "callee_ping_cseq": 91,
        "caller_contact": "sip:a@192.0.2.77",
        "callee_contact": "sip:b@192.0.2.77",
        "caller_route_set": "<sip:p8;lr>",
        "callee_route_set": "<sip:p9;lr>",
        "profiles": "caller/b#bob|",
        "flags": (1 << 5) | (1 << 17),
    }
    dialog_record = dialog_record_from_row(dialog_record_to_sql_row(confirmed_record(variables={})) | changed)
    assert dialog_record.variables.pop(VARIABLE_NAME_FOR_OPENSIPS_DATA), "keeps the OpenSIPS-specific data"
    record = confirmed_record(variables={}, version=0, state=5, timeout_at=1_800_000_000, lifetime_s=100_000_005)
    record.profiles, record.flags = (
        [(b"caller", b"bob")],
        layout.FLAG_OPTIONS_PING_CALLER | layout.FLAG_CANCEL_CROSSED_2XX,
    )
    caller, leg = record.caller, record.callees[1]
    caller.contact, caller.route_set = b"sip:a@192.0.2.77", b"<sip:p8;lr>"
    leg.contact, leg.route_set, leg.state = b"sip:b@192.0.2.77", b"<sip:p9;lr>", 5
    leg.cseq, leg.caller_cseq, leg.proxy_cseq_to_caller, leg.proxy_cseq_to_callee = 30, 90, 31, 91
    assert dialog_record == record


def test_row_written_only_by_opensips_is_read():
    row = dialog_record_to_sql_row(confirmed_record()) | {
        "vars": b"account#1#4711|end_headers#1#X: 1|big#1#%b|cut\\|off#x" % (b"x" * 4_083),
        "caller_contact": "<sip:a@h>;x",
        "callee_contact": "<sip:b@h>",
    }
    dialog_record = dialog_record_from_row(row)
    assert (dialog_record.dialog_id_epoch, dialog_record.version, read_row_version(row)) == (0, 0, 0)
    assert (dialog_record.call_id, dialog_record.caller.tag, dialog_record.callees[0].tag) == (
        b"call@host",
        b"from",
        b"to",
    )
    assert (dialog_record.caller.contact, dialog_record.callees[0].contact) == (b"sip:a@h", b"sip:b@h")
    assert dialog_record.variables == {b"account": b"4711"}
    assert dialog_record.callees[0].caller_cseq == dialog_record.invite_cseq == 9
    assert decode_dialog_record(dialog_record.key, encode_dialog_record(dialog_record)).timeout_at == 1_700_040_000


def test_all_fields_of_opensips_row_are_read():
    names = {"mangled_from_uri": b"sip:1@carrier", "mangled_to_uri": b"sip:2@carrier"}
    row = dialog_record_to_sql_row(confirmed_record(**names)) | {
        "vars": b"uCSDP#1#v=0 a|ucSDP#1#v=0 b|count#2#many|",
        "flags": 1 << 11,
        "timeout": 0,
    }
    dialog_record = dialog_record_from_row(row)
    started_ms = 1_699_999_995_000
    caller, callee = confirmed_record().caller, confirmed_record().callees[1]
    caller.sdp, callee.sdp, callee.answered_at_ms = b"v=0 a", b"v=0 b", started_ms
    caller.state = dialog_record.caller.state
    assert dialog_record == DialogRecord(
        confirmed_record().key,
        dialog_id_serial_number=layout.DIALOG_ID_OPENSIPS_FORMAT_BIT | row["dlg_id"],
        state=DialogState.CONFIRMED,
        created_ms=started_ms,
        answered_ms=started_ms,
        timeout_at=1,  # without a timeout the dialog would never expire
        lifetime_s=1,
        flags=layout.FLAG_REINVITE_PING_CALLER,
        invite_cseq=9,
        from_uri=confirmed_record().from_uri,
        to_uri=confirmed_record().to_uri,
        **names,
        variables={
            b"count": b"many",
            VARIABLE_NAME_FOR_OPENSIPS_DATA: dialog_record.variables[VARIABLE_NAME_FOR_OPENSIPS_DATA],
        },
        profiles=confirmed_record().profiles,
        caller=caller,
        callees=[callee],
    )
    again = {
        name: kind for name, kind, _ in parse_opensips_dialog_variables(dialog_record_to_sql_row(dialog_record)["vars"])
    }
    assert again[b"count"] == again[b"uCSDP"] == b"1", "stored as a string, even if it looks like a number"


def test_row_values_are_read_up_to_their_limits():
    longest = b"v" * bounds.MAX_DIALOG_SDP_BYTES
    row = dialog_record_to_sql_row(confirmed_record()) | {"flags": 1 << 12, "dlg_id": 2**64 - 1, "caller_cseq": "-1"}
    row |= {"vars": b"uCSDP#1#%b|ucSDP#1#%b0|" % (longest, longest), "callee_cseq": "9" * 10}
    parsed = dialog_record_from_row(row)
    (leg,) = parsed.callees
    assert (parsed.caller.sdp, leg.sdp) == (longest, b"")
    assert (parsed.dialog_id_serial_number, leg.cseq, leg.caller_cseq) == (
        2 * layout.DIALOG_ID_OPENSIPS_FORMAT_BIT - 1,
        0,
        bounds.MAX_CSEQ,
    )
    assert dialog_record_from_row(row | {"flags": 0}).caller.sdp == b"", (
        "without re-INVITE pings, the stored SDP may be outdated"
    )
    names = [b"n" * size for size in (255, 256)]
    row["vars"] = encode_opensips_name_value_pairs([(name, b"v") for name in names])
    assert [*dialog_record_from_row(row).variables] == names[:1]
    row["vars"] = encode_opensips_name_value_pairs(
        [(b"all", b"v" * (bounds.MAX_DIALOG_VARIABLES_BYTES - 3)), (b"n", b"")]
    )
    assert [*dialog_record_from_row(row).variables] == [b"all"]
    names = [b"%016d" % number for number in range(256)]
    row["vars"] = encode_opensips_name_value_pairs([(name, b"") for name in names])
    assert [*dialog_record_from_row(row).variables] == names[:255], "each variable has a size overhead"
    uris = "from_uri", "to_uri", "mangled_from_uri", "mangled_to_uri"
    numbers = dict.fromkeys(("caller_cseq", "caller_ping_cseq", "callee_ping_cseq"), 2**32 - 1)
    parsed = dialog_record_from_row(row | dict.fromkeys(uris, "u" * 999) | numbers | {"timeout": float("inf")})
    (leg,) = parsed.callees
    assert {len(getattr(parsed, name)) for name in uris} == {bounds.MAX_DIALOG_URI_BYTES}
    assert {leg.cseq, leg.proxy_cseq_to_caller, leg.proxy_cseq_to_callee} == {bounds.MAX_CSEQ}


def test_oversized_variable_does_not_displace_later_ones():
    variables = [(b"big", b"x" * 5_000), (b"n" * 256, b"x" * 3_835), (b"account", b"17")]
    dialog_record = dialog_record_from_row(
        dialog_record_to_sql_row(confirmed_record())
        | {"vars": encode_opensips_name_value_pairs(variables), "rt_on_hangup": "over"}
    )
    assert [*dialog_record.variables] == [b"account", VARIABLE_NAME_FOR_OPENSIPS_DATA]


def test_plain_row_contains_only_ascii():
    row = ascii_only_row(dialog_record_to_sql_row(confirmed_record(from_uri="sip:jörg@example.com".encode())))
    assert row["from_uri"] == "sip:j?rg@example.com"


def test_profiles_are_read_up_to_their_limits():
    pairs = [(b"n" * size, b"v") for size in (31, 32)] + [(b"n", b"v" * size) for size in (96, 97)]
    row = dialog_record_to_sql_row(confirmed_record()) | {
        "vars": None,
        "profiles": encode_opensips_name_value_pairs(pairs).decode(),
    }
    assert dialog_record_from_row(row).profiles == pairs[::2]
    row["profiles"] = encode_opensips_name_value_pairs([(b"n", b"%d" % number) for number in range(65)]).decode()
    assert len(dialog_record_from_row(row).profiles) == 64
    assert dialog_record_from_row(row | {"profiles": "n#1#v|n/s/x#1#v|"}).profiles == [(b"n", b"v")]


@pytest.mark.parametrize(
    "hostile",
    [
        {"callid": None},
        {"callid": "a\r\nb"},
        {"callid": "a\0b"},
        {"callid": "x" * 256},
        {"from_tag": ""},
        {"to_tag": ""},
        {"to_tag": "a\nb"},
        {"from_uri": "sip:a@b\r\nEvil: 1"},
        {"caller_contact": "sip:a@b>\r\nEvil: 1"},
        {"callee_contact": "sip:" + "x" * bounds.MAX_DIALOG_CONTACT_BYTES},
        {"callee_route_set": "<sip:p;lr>\r\nRoute: <sip:q;lr>"},
        {"caller_sock": "udp:\x01"},
        {"state": 0},
        {"state": None},
        {"state": 6},
        {"state": "four"},
        {"state": 256},
        {"state": 2**70},
    ],
)
def test_row_with_values_unsafe_for_sip_messages_is_rejected(hostile):
    row = dialog_record_to_sql_row(confirmed_record()) | {"vars": None}
    assert dialog_record_from_row(row).state == DialogState.CONFIRMED
    with pytest.raises(CorruptRecord):
        dialog_record_from_row(row | hostile)


def test_record_embedded_in_vars_is_validated_like_columns():
    record = confirmed_record()
    record.callees[0].route_set = b"<sip:p;lr>\r\nEvil: 1"
    with pytest.raises(CorruptRecord):
        round_trip(record)
    with pytest.raises(CorruptRecord):
        round_trip(confirmed_record(key=b"call\r\nEvil: 1\0from"))


@given(st.binary(max_size=300))
def test_arbitrary_bytes_in_vars_are_tolerated(blob):
    row = dialog_record_to_sql_row(confirmed_record())
    for vars_ in (
        blob,
        b"_v#" + blob,
        encode_opensips_name_value_pairs([(DIALOG_VAR_FOR_ENCODED_RECORD, b64encode(b"\0\0" + blob))]),
        b"_v#0000000000000001|" + DIALOG_VAR_FOR_ENCODED_RECORD + b"#" + blob,
        None,
        "text",
    ):
        dialog_record = dialog_record_from_row(row | {"vars": vars_})
        assert dialog_record.call_id == b"call@host"
        decode_dialog_record(dialog_record.key, encode_dialog_record(dialog_record))


@given(st.dictionaries(TEXT.filter(len), TEXT))
def test_opensips_list_format_round_trip(pairs):
    assert dict(parse_opensips_list(encode_opensips_name_value_pairs(pairs.items()))) == pairs


def test_entries_without_name_or_opensips_type_are_skipped():
    assert [*parse_opensips_dialog_variables(b"#x|#1#x|a#3#x|b#1#x#y|c|d#2#7|")] == [(b"d", b"2", b"7")]
    numbers = [(b"a", b"-7"), (b"b", b"7x"), (b"c", b"7")]
    assert encode_opensips_name_value_pairs(numbers, (b"a", b"b")) == b"a#2#-7|b#1#7x|c#1#7|"


@pytest.mark.parametrize("number", [b"-1", b"many"])
def test_preserved_opensips_values_may_be_malformed(number):
    preserved = [(b"flags", number), (b"module_flags", number), (b"rt_on_answer", b"\xff")]
    row = dialog_record_to_sql_row(
        confirmed_record(
            flags=0, variables={VARIABLE_NAME_FOR_OPENSIPS_DATA: encode_opensips_name_value_pairs(preserved)}
        )
    )
    assert (row["flags"], row["module_flags"], row["rt_on_answer"]) == (OPENSIPS_REQUIRED_FLAGS, 0, "\ufffd")
    assert (
        VARIABLE_NAME_FOR_OPENSIPS_DATA
        not in dialog_record_from_row(dialog_record_to_sql_row(confirmed_record()) | {"module_flags": "0"}).variables
    )


def test_vars_never_exceeds_column_size():
    record = confirmed_record(key=b"c" * 255 + b"\0from", variables={b"n": b"v" * 4_000})
    record.callees = [LegRecord(b"t%d" % n, sdp=b"s" * 4_096) for n in range(10)]
    record.flags, record.caller.sdp = 0, b"s" * 2_000
    for size in range(0, 4_096, 100):
        record.callees[0].sdp = b"s" * size
        assert len(dialog_record_to_sql_row(record)["vars"]) <= MAX_VARS_COLUMN_BYTES
    assert round_trip(record).callees == [LegRecord(b"t0")], "only the first early leg is kept"
    sizes = set()
    for size in range(40_500, 42_500, 20):  # size of a field that cannot be omitted
        record.transfer_state = b"p" * size
        with suppress(CorruptRecord):
            sizes.add(len(dialog_record_to_sql_row(record)["vars"]))
    assert MAX_VARS_COLUMN_BYTES - 50 < max(sizes) <= MAX_VARS_COLUMN_BYTES


def test_large_call_is_stored_without_sdp():
    record = confirmed_record()
    record.callees = [
        LegRecord(b"t%d" % n, b"sip:x", b"", b"", state=DialogState.CONFIRMED, sdp=b"s" * 4_096)
        for n in range(bounds.MAX_DIALOG_LEGS)
    ]
    record.callees[0].state = DialogState.EARLY
    row = dialog_record_to_sql_row(record)
    assert len(row["vars"]) <= MAX_VARS_COLUMN_BYTES
    dialog_record = dialog_record_from_row(row)
    expected = deepcopy(record)
    for side in (expected.caller, *expected.callees):
        side.sdp = b""
    assert dialog_record.caller == expected.caller
    assert dialog_record.callees == expected.callees[1:], "early legs are left out too"
    for leg in record.callees:
        leg.route_set = b"r" * 5_000
    with pytest.raises(CorruptRecord):
        dialog_record_to_sql_row(record)


def test_row_rewritten_by_opensips_counts_as_externally_changed():
    """OpenSIPS puts the newest variable first, so SQL no longer finds the version at the start."""
    record = confirmed_record(variables={b"account": b"17"})
    row = dialog_record_to_sql_row(record)
    rewritten = encode_opensips_name_value_pairs(list(parse_opensips_list(row["vars"]))[::-1])
    assert (read_row_version(row), read_row_version(row | {"vars": rewritten})) == (record.version, 0)
    assert read_last_version_written_by_sipherd(row | {"vars": rewritten}) == record.version
    for dropped in (None, b"_v#1#17|", b"_v#1#17", b"_v#1#%b|" % (b"x" * 16)):
        assert (
            read_last_version_written_by_sipherd(row | {"vars": dropped})
            == read_row_version(row | {"vars": dropped})
            == 0
        )
    assert read_last_version_written_by_sipherd(row | {"vars": b"_v#1#%b|" % (b"1" * 17)}) == 0
    assert dialog_record_from_row(row | {"vars": rewritten}) == record, "the rewritten row has no new data"
    changed = rewritten.replace(b"account#1#17", b"account#1#18")
    assert dialog_record_from_row(row | {"vars": changed}) == confirmed_record(variables={b"account": b"18"}, version=0)


def test_columns_cleared_by_opensips_are_restored_from_known_record():
    """OpenSIPS clears them on every update unless `db_flush_vals_profiles` is set."""
    record = confirmed_record(variables={b"account": b"17"})
    record.caller.contact = b"sip:" + b"x" * 300  # longer than its column
    row = dialog_record_to_sql_row(record) | {"vars": None, "profiles": None, "caller_cseq": "30", "flags": 1 << 5}
    dialog_record = dialog_record_from_row(row, deepcopy(record))
    assert dialog_record.flags == layout.FLAG_OPTIONS_PING_CALLER
    assert dialog_record.caller == record.caller
    assert (dialog_record.variables, dialog_record.profiles) == (record.variables, record.profiles)
    assert (dialog_record.did, dialog_record.version, dialog_record.callees[1].cseq) == (record.did, 0, 30)
    assert dialog_record_from_row(row).profiles == []


def test_opensips_only_values_are_written_back():
    opensips_values = {
        "dlg_id": 8436921820443,
        "vars": b"cct#1#|uCSDP#1#v=0|Cct#1#Contact: <sip:x>|units#2#42|plan#1#gold\\|x|n#2#7|",
        "profiles": "all#1#|caller/b#1#jörg|trunk/s#1#|",
        "script_flags": "PREPAID",
        "module_flags": 2,
        "flags": 24856 | 1 << 9 | 1 << 20,
        "rt_on_hangup": "over",
    }
    row = dialog_record_to_sql_row(confirmed_record()) | opensips_values
    dialog_record = dialog_record_from_row(row)
    assert dialog_record.did == "ca7.b156abf5"
    assert dialog_record.profiles == [(b"all", b""), (b"caller", "jörg".encode()), (b"trunk", b"")]
    variables = {
        name: value for name, value in dialog_record.variables.items() if name != VARIABLE_NAME_FOR_OPENSIPS_DATA
    }
    assert variables == {b"units": b"42", b"plan": b"gold|x", b"n": b"7"}
    dialog_record.node, dialog_record.version = 7, 9
    again = dialog_record_to_sql_row(decode_dialog_record(dialog_record.key, encode_dialog_record(dialog_record)))
    assert {name: again[name] for name in opensips_values} == opensips_values | {
        "flags": 24856 & ~(1 << 8) | 1 << 20,
        "vars": again["vars"],
    }
    assert dialog_record_to_sql_row(replace(dialog_record, profiles=[]))["profiles"] is None
    kinds = {name: (kind, value) for name, kind, value in parse_opensips_dialog_variables(again["vars"])}
    assert (kinds[b"units"], kinds[b"n"]) == ((b"2", b"42"), (b"2", b"7"))
    assert kinds[b"Cct"] == (b"1", b"Contact: <sip:x>")
    assert b"uCSDP" not in kinds


def test_row_written_by_0_1_0_is_read_completely():
    record = confirmed_record(variables={b"account": b"1#7|\\"})
    row = dialog_record_to_sql_row(record)
    text = dict(parse_opensips_list(row["vars"]))
    old_vars = b"_v#%016x|_sipherd#%b|account#1\\#7\\|\\\\|" % (record.version, text[DIALOG_VAR_FOR_ENCODED_RECORD])
    row |= {"vars": old_vars, "profiles": "caller#alice|all#|", "dlg_id": 5}
    assert read_row_version(row) == record.version
    assert dialog_record_from_row(row) == record
    assert record.db_id >> 32 < 4_096, "OpenSIPS crashes on an ID beyond its hash table"


def test_sockets_use_opensips_transport_names():
    record = confirmed_record()
    record.caller.socket = b"192.0.2.9:5060;transport=tcp"
    row = dialog_record_to_sql_row(record)
    assert row["caller_sock"] == "tcp:192.0.2.9:5060"
    assert dialog_record_from_row(row | {"vars": None}).caller.socket == record.caller.socket
    dialog_record = dialog_record_from_row(row | {"vars": None, "callee_sock": "udp:192.0.2.10:5070"})
    assert [leg.socket for leg in dialog_record.callees] == [b"192.0.2.10:5070"]


def test_text_columns_may_be_read_as_bytes():
    """Binary columns return bytes, which must not count as an external change."""
    row = dialog_record_to_sql_row(confirmed_record())
    row |= {name: value.encode() for name, value in row.items() if isinstance(value, str)}
    row["callee_contact"] += b"  "  # CHAR columns are padded with blanks
    assert dialog_record_from_row(row) == round_trip(confirmed_record())


def test_wrong_column_type_or_encoding_does_not_lose_call():
    dialog_record = dialog_record_from_row(
        dialog_record_to_sql_row(confirmed_record()) | {"caller_cseq": date.min, "caller_contact": "sip:\udcff@x"}
    )
    assert (dialog_record.callees[1].cseq, dialog_record.caller.contact) == (0, b"sip:?@x")

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date
from math import inf
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from sqlalchemy.dialects import mysql

from proxy.registrar.binding import Binding, encode_bindings
from proxy.registrar.commit import commit_bindings
from proxy.registrar.contact_id import INT63_MASK, compute_opensips_contact_ids, contact_id, tombstone_row_id
from proxy.registrar.layout import FLAG_BEHIND_NAT, TOMBSTONE_FLAG
from proxy.registrar.opensips_fields import NO_OPENSIPS_DATA, OpensipsColumnCache, extract_opensips_data
from proxy.registrar.row_differences import (
    COMMIT_OUTCOME_UNKNOWN_SENTINEL,
    CachedRowVersionsOfAor,
    RowChanges,
    compute_row_changes,
    make_cached_row_versions,
    merge_cached_row_versions,
    merge_database_bindings,
    tombstone_removes_binding,
)
from proxy.registrar.row_refreshes import hash_static_binding_fields, plan_location_writes
from proxy.registrar.rows import (
    BINDING_VERSION_TICKS_PER_SECOND,
    COLUMN_WIDTHS,
    LocationRowReader,
    ascii_only_row,
    binding_to_location_row,
    parse_binding_version,
    parse_kv_store,
    truncate_to_column_width,
)
from proxy.registrar.tombstones import make_binding_tombstone, make_bindings_for_wildcard_contact
from proxy.shm.location_table import LocationTable
from proxy.shm.opensips_hash import opensips_hash
from proxy.storage.queries import (
    QueryResultPart,
    StorageQuery,
    decode_query_result_chunk,
    decode_storage_query,
    encode_query_result_chunk,
    encode_storage_query,
)
from proxy.storage.schema import location_table
from proxy.storage.statements import select_user_contacts

TEXT = st.binary(max_size=400) | st.text(max_size=80).map(lambda text: text.encode())
AOR = b"alice@example.com"


@dataclass
class Fresh:
    """A factory for test bindings with version, expiry and q-value set."""

    @staticmethod
    def binding(contact: bytes = b"sip:a@b", version: int = 5) -> Binding:
        result = Binding(contact, b"call", 3)
        result.replication_version, result.modified_at, result.expires_at, result.q = (version, 100, 2_000, 500)
        return result


def as_time(seconds: int) -> str:
    return str(seconds)


def reader() -> LocationRowReader:
    return LocationRowReader(b"default.example", lambda value: int(value or 0))


@given(
    st.lists(TEXT, min_size=7, max_size=7),
    st.integers(-1, 1_000),
    st.integers(0, 2**32 - 1),
    st.integers(0, 0x7FFF),
    st.integers(0, 2**62),
)
@example([b"\0\xe9\0"] * 7, 5, 2**31 - 1, 2, 1)
@example([b"a"] * 7, 0, 0, 0, 1)
def test_binding_round_trips_through_its_row(texts, q, number, flags, version):
    binding = Fresh.binding(texts[0], version)
    binding.call_id = texts[1] or b"x"
    binding.path, binding.user_agent, binding.socket = texts[2], texts[3], b"h:1"
    binding.instance = texts[4].strip(b'"')
    binding.sharing_tag = texts[5]
    binding.received = b"192.0.2.1:5060"
    binding.q, binding.flags, binding.allowed_methods_mask = q, flags, 0x7FFF_FFFF & number
    binding.reg_id, binding.origin_node, binding.expires_at = number, flags, number
    binding.modified_at = min(version // BINDING_VERSION_TICKS_PER_SECOND or 100, 2**32 - 1)
    binding.optional_fields = {b"since": b"99", texts[5][:255]: texts[6]}
    row = binding_to_location_row(AOR, binding, 7, as_time)
    assert "\0" not in "".join(json.loads(row["kv_store"]).values()), "OpenSIPS rejects NUL"
    assert row["kv_store"].isascii()
    assert extract_opensips_data(row) == NO_OPENSIPS_DATA, "none of sipherd's keys is taken for OpenSIPS data"
    for column, width in COLUMN_WIDTHS.items():
        assert row[column] is None or len(row[column]) <= width
    row["q"] = row["q"] and round(row["q"], 2)  # the column's precision
    assert reader().read_binding(row) == (AOR, binding)
    plain = ascii_only_row(row)
    assert all(str(value).isascii() for value in plain.values())
    assert reader().read_binding(plain) == (AOR, binding)
    assert parse_binding_version(row["kv_store"]) == parse_binding_version(plain["kv_store"]) == version


def test_row_matches_the_opensips_format():
    binding = Fresh.binding()
    binding.received, binding.flags, binding.cseq = b"203.0.113.1:99", FLAG_BEHIND_NAT, 2**31
    binding.socket, binding.instance, binding.origin_node = b"192.0.2.1:5060", b"<urn:1>", 2
    assert binding_to_location_row(AOR, binding, 7, as_time) == {
        "contact_id": 7,
        "username": "alice",
        "domain": "example.com",
        "contact": "sip:a@b",
        "received": "sip:203.0.113.1:99",
        "path": None,
        "expires": 2_000,
        "q": 0.5,
        "callid": "call",
        "cseq": 2**31 - 1,
        "last_modified": "100",
        "flags": 0,
        "cflags": "NAT",
        "user_agent": "",
        "socket": "udp:192.0.2.1:5060",
        "methods": None,
        "sip_instance": "<urn:1>",
        "attr": None,
        "kv_store": '{"_v":"0000000000000005","_on":"2"}',
    }
    binding.allowed_methods_mask = 2**32 - 2
    assert binding_to_location_row(AOR, binding, 7, as_time)["methods"] == 2**31 - 2, "the column is signed"
    columns = {name: location_table.c[name].type.length for name in COLUMN_WIDTHS}
    assert columns == {**COLUMN_WIDTHS, "contact": None}


def test_row_without_a_domain():
    row = binding_to_location_row(b"alice", Fresh.binding(), 7, as_time)
    assert (row["domain"], reader().read_aor(row)) == (None, b"alice")
    without_domains = LocationRowReader(b"default.example", int, is_domain_column_used=False)
    assert without_domains.read_aor(row) == b"alice@default.example"
    assert reader().read_binding({**row, "callid": ""})[1].call_id == b"Default-Call-ID"


@pytest.mark.parametrize(("flags", "stored_flags"), [(0x3FFF, 0x7FFE), (0x4000, 0), (2**31 - 1, 0x7FFE)])
def test_row_flags_never_mark_a_contact_as_removed(flags, stored_flags):
    old_row = binding_to_location_row(AOR, Fresh.binding(), 7, as_time) | {"flags": flags}
    assert reader().read_binding(old_row)[1].flags == stored_flags
    binding = Fresh.binding()
    binding.flags = 2 * flags & 0xFFFF
    assert reader().read_binding(binding_to_location_row(AOR, binding, 7, as_time))[1].flags == stored_flags


def test_row_domain_ignores_case_and_a_trailing_dot():
    row = binding_to_location_row(AOR, Fresh.binding(), 7, as_time)
    user, _, domain = AOR.decode().partition("@")
    others = {"username": user, "domain": f"{domain.upper()}.", "kv_store": None}
    assert reader().read_aor({**row, **others}) == AOR


@pytest.mark.parametrize("key", [b"a@b@c", b"tel:+49", b"example.com", b"\xff\xfe@x", b"u" * 250])
def test_every_aor_round_trips(key):
    row = binding_to_location_row(key, Fresh.binding(), 7, as_time)
    assert reader().read_aor(row) == key
    assert "@" not in (row["domain"] or "")


ODD_TEXTS = ["{", '{"_v":"', f'{{"_v":"{"z" * 16}"}}', "[]", '{"_v":5}', '{"_v":"zz"}', '{"_q":"x"}']
ODD_TEXTS += [json.dumps({"_st": 5, "_la": later}) for later in ("{", '{"a":1}', "\5ab", "€")]


@given(st.lists(st.text(max_size=50), max_size=1))
@example(ODD_TEXTS)
def test_reader_tolerates_any_kv_store_content(texts):
    row = binding_to_location_row(AOR, Fresh.binding(), 7, as_time)
    row |= {"methods": "x", "q": None, "cseq": None, "expires": -5, "last_modified": "-5"}
    for row["kv_store"] in texts:
        _, binding = reader().read_binding(row)
        assert (binding.contact, binding.optional_fields, binding.modified_at) == (b"sip:a@b", {}, 0)
        assert isinstance(parse_kv_store(row["kv_store"]), dict)
        assert extract_opensips_data(row).attr_column is None


@pytest.mark.parametrize(
    ("column", "values"),
    [
        # A non-numeric value counts as expired, so that a typo cannot create a permanent binding.
        ("expires", [(None, 0), (-5, 0), ("7", 7), ("soon", 1), (2**40, 2**32 - 1)]),
        ("cseq", [(None, 0), (-5, 0), ("7", 7), ("soon", 0), (2**40, 2**31 - 1)]),
        ("methods", [(None, 2**32 - 1), (5, 5), (-1, 0)]),
        ("expires", [(inf, 1), (date(2030, 1, 1), 1)]),
        ("cseq", [(inf, 0), (date(2030, 1, 1), 0)]),
        ("q", [(inf, -1)]),
        ("q", [(None, -1), ("x", -1), (-1.0, -1), (0, 0), ("0.25", 250), (1, 1_000), (1.01, -1)]),
        ("user_agent", [(None, b""), (b"\xff", b"\xff"), ("Zoë", "Zoë".encode()), (5, b"5")]),
    ],
)
def test_any_column_content_is_converted_to_a_value(column, values):
    field = {"expires": "expires_at", "methods": "allowed_methods_mask"}.get(column, column)
    row = binding_to_location_row(AOR, Fresh.binding(), 7, as_time)
    converted = [getattr(reader().read_binding({**row, column: value})[1], field) for value, _ in values]
    assert converted == [expected for _, expected in values]


@pytest.mark.parametrize("user", ["", "alice@"])
def test_opensips_row_for_a_contact_behind_nat(user):
    row = binding_to_location_row(AOR, Fresh.binding(), 7, as_time)
    row |= {"kv_store": None, "domain": None, "flags": 4}  # flags that only OpenSIPS uses
    flagged = reader().read_binding({**row, "cflags": "OTHER NAT"})[1]
    assert flagged.flags == FLAG_BEHIND_NAT
    assert reader().read_binding({**row, "cflags": "NO_NAT"})[1].flags == 0
    row["received"] = f"sip:{user}203.0.113.1:99;transport=udp"
    row["sip_instance"] = '"<urn:uuid:1>"'
    key, binding = reader().read_binding(row)
    assert binding.instance == b"<urn:uuid:1>"
    assert key == b"alice@default.example"
    assert (binding.received, binding.flags & FLAG_BEHIND_NAT) == (b"203.0.113.1:99", FLAG_BEHIND_NAT)


def test_a_tombstone_removes_what_is_older():
    (wildcard,) = make_bindings_for_wildcard_contact()
    for binding in (make_binding_tombstone(Fresh.binding(), 1, 1), make_binding_tombstone(wildcard, 1, 1)):
        binding.replication_version = 5
        removed = [tombstone_removes_binding(binding, Fresh.binding(version=version)) for version in (4, 5, 6)]
        assert removed == [True, False, False]
        assert tombstone_removes_binding(binding, Fresh.binding(b"sip:other", 4)) == (binding.contact == b"*")


def test_contact_ids_are_unique_and_in_range():
    ids = set(compute_opensips_contact_ids(b"a@b", [(b"sip:%d" % n, b"") for n in range(1_000)]))
    ids |= {contact_id(b"a@b%d" % n, b"sip:1") for n in range(1_000)}
    ids |= {contact_id(b"a@", b"bsip:1"), contact_id(b"a@b", b"sip:1", b"call")}
    assert len(ids) == 2_002
    assert all(0 < row_id <= INT63_MASK for row_id in ids)
    assert len({row_id >> 14 for row_id in compute_opensips_contact_ids(b"a@b", [(b"sip:1", b""), (b"x", b"")])}) == 1


def test_colliding_contacts_get_distinct_ids():
    """Both contacts hash to the highest per-user contact number."""
    last, first = compute_opensips_contact_ids(b"a@b", [(b"sip:13085", b""), (b"sip:38488", b"")])
    assert (last & 0x3FFF, first & 0x3FFF) == (0x3FFF, 0)
    assert last >> 14 == first >> 14
    assert len(set(compute_opensips_contact_ids(b"a@b", [(b"sip:1", b"")] * 3))) == 3, "flows may share a contact"


@pytest.mark.parametrize(
    ("aor", "identity"),
    [
        (b"alice@example.com", 213146926114154367),
        (b"o'neil@example.com", 2500694061841648350),
        (b"desk@example.com", 3539970044601567928),
    ],
)
def test_contact_id_prefix_matches_opensips(aor, identity):
    assert contact_id(aor, b"sip:1") >> 46 == identity >> 46


def test_opensips_hash_treats_bytes_as_signed():
    assert opensips_hash(b"answered@example.com") & 4_095 == 8436921820443 >> 32
    assert opensips_hash("zoë@example.com".encode()) & 0xFFFF == 60292
    assert opensips_hash(b"") == 0


def test_optional_fields_written_by_earlier_versions_are_read():
    row = binding_to_location_row(AOR, Fresh.binding(), 7, as_time)
    row["kv_store"] = row["kv_store"][:-1] + r',"_la":"\u0005since\n\u00001790000000"}'
    assert reader().read_binding(row)[1].optional_fields == {b"since": b"1790000000"}
    binding = Fresh.binding()
    binding.optional_fields = {b"since": b"1790000000", b"name": "Jürgen".encode()}
    assert (
        reader().read_binding(binding_to_location_row(AOR, binding, 7, as_time))[1].optional_fields
        == binding.optional_fields
    )


def test_changes_made_by_opensips_take_precedence():
    """OpenSIPS rewrites kv_store in key order and puts its new values in the columns."""
    binding = Fresh.binding(b"sip:a@b", version=7 << 40)
    binding.q, binding.received, binding.user_agent = 333, b"192.0.2.1:5060", b"Desk\0"
    row = binding_to_location_row(AOR, binding, 7, as_time)
    assert reader().read_binding(row)[1].q == 333
    assert reader().read_binding(row | {"q": 0.35})[1].q == 350
    summer_time = {"last_modified": "3700"}
    assert reader().read_binding(row | summer_time)[1].modified_at == (7 << 40) // BINDING_VERSION_TICKS_PER_SECOND
    reordered = dict(sorted(json.loads(row["kv_store"]).items()))
    kv_store = json.dumps(reordered, separators=(",", ":"), ensure_ascii=False)
    row |= {"kv_store": kv_store, "q": 0.9, "last_modified": "900"}
    loaded = reader().read_binding(row)[1]
    assert (loaded.replication_version, loaded.q, loaded.modified_at, loaded.received) == (0, 900, 900, b"")
    assert loaded.user_agent == b"Desk\0"
    long = Fresh.binding(b"sip:" + b"a" * 20_000)
    row = binding_to_location_row(AOR, long, 7, as_time)
    assert reader().read_binding(row)[1].contact == long.contact
    assert reader().read_binding(row | {"contact": "sip:moved"})[1].contact == b"sip:moved"


def test_opensips_only_columns_are_preserved():
    cache = OpensipsColumnCache()
    row = binding_to_location_row(AOR, Fresh.binding(), 7, as_time)
    assert (row["q"], row["flags"], row["cflags"]) == (0.5, 0, None)
    opensips_values = {"attr": "floor=2", "cflags": "NAT PUSH", "flags": 4, "kv_store": '{"color":7}'}
    cache.cache_opensips_only_columns(AOR, row | opensips_values)
    binding = Fresh.binding()
    binding.flags = FLAG_BEHIND_NAT
    again = binding_to_location_row(AOR, binding, 7, as_time)
    cache.restore_rows(AOR, [again])
    assert {name: again[name] for name in ("attr", "cflags", "flags")} == {
        name: opensips_values[name] for name in ("attr", "cflags", "flags")
    }
    assert json.loads(again["kv_store"])["color"] == 7
    assert reader().read_binding(again)[1].flags == FLAG_BEHIND_NAT
    assert extract_opensips_data(again) == extract_opensips_data(row | opensips_values)
    assert extract_opensips_data(row | {"flags": 4}).flags_column == 0, "sipherd 0.1.0 used these flags itself"
    for forget in (lambda: cache.discard_aor(AOR), lambda: cache.cache_opensips_only_columns(AOR, row)):
        cache.cache_opensips_only_columns(AOR, row | opensips_values)
        forget()
        another = binding_to_location_row(AOR, binding, 7, as_time)
        cache.restore_rows(AOR, [another])
        assert another["attr"] is None


def test_each_contact_keeps_its_own_columns():
    cache = OpensipsColumnCache()
    rows = [binding_to_location_row(AOR, Fresh.binding(b"sip:%d" % n), n, as_time) for n in range(3)]
    for row in rows:
        cache.cache_opensips_only_columns(AOR, row | {"attr": row["contact"]})
    cache.cache_opensips_only_columns(AOR, rows[2] | {"attr": ""})
    cache.restore_rows(AOR, rows)
    assert [row["attr"] for row in rows] == ["sip:0", "sip:1", None]


@pytest.mark.parametrize(
    ("opensips_values", "flags", "end"),
    [
        ({"attr": "a"}, 0, '"_on":"0"}'),
        ({"attr": "a"}, 6, '"_fl":"6"}'),
        ({"flags": 4}, 0, '"_on":"0","_fl":"0"}'),
        ({"flags": 4, "kv_store": '{"ü":1,"b":2}'}, 6, '"_fl":"6","\\u00fc":1,"b":2}'),
    ],
)
def test_only_values_set_by_opensips_are_restored_to_a_row(opensips_values, flags, end):
    cache, binding = OpensipsColumnCache(), Fresh.binding()
    binding.flags = flags
    row = binding_to_location_row(AOR, binding, 7, as_time)
    cache.cache_opensips_only_columns(AOR, row | {"kv_store": None} | opensips_values)
    binding.flags = 0
    # an earlier write with other flags
    cache.restore_rows(AOR, [binding_to_location_row(AOR, binding, 7, as_time)])
    again = dict(row)
    cache.restore_rows(AOR, [again])
    assert again["kv_store"].endswith(end)
    assert again == row | opensips_values | {"kv_store": again["kv_store"]}
    assert reader().read_binding(again)[1].flags == flags


def test_foreign_kv_store_keys_are_distinguished_from_ours():
    opensips_values = {"color": 7, "_mood": "calm", "xcontact": "b"}
    row = binding_to_location_row(AOR, Fresh.binding(), 7, as_time)
    row["kv_store"] = json.dumps({"_on": "1", "_fl": "0", "_callid": "c", **opensips_values})
    assert extract_opensips_data(row).kv_store_entries == opensips_values


@pytest.mark.parametrize(
    ("value", "is_whole"),
    [
        (b"Desk", True),
        ("Zoë".encode(), True),
        (b"a" * 255, True),
        ("ë".encode() * 255, True),
        (b"Desk ", False),  # CHAR columns drop trailing spaces
        ("Zoë ".encode(), False),
        (b"De\0sk", False),  # PostgreSQL rejects the row
        ("Zoë\0".encode(), False),
        (b"a" * 256, False),
        ("ë".encode() * 256, False),
        (b"Zo\xeb", False),
        (b"Zo\xeb ", False),
    ],
)
def test_value_that_a_column_would_alter_is_also_stored_in_kv_store(value, is_whole):
    more: dict[str, str] = {}
    text = truncate_to_column_width("user_agent", value, more)
    assert len(text) <= 255
    assert "\0" not in text
    assert more == ({} if is_whole else {"_user_agent": value.decode("latin-1")})
    assert text.encode() == value or not is_whole
    binding = Fresh.binding()
    binding.user_agent = value
    row = binding_to_location_row(AOR, binding, 7, as_time)
    for column in (text, text.rstrip(" ")):
        assert reader().read_binding(row | {"user_agent": column})[1].user_agent == value
    assert "\\u0000" not in row["kv_store"]
    assert '", "' not in row["kv_store"], "OpenSIPS writes JSON without spaces"


def test_a_phone_without_q_has_none_in_its_row():
    binding = Fresh.binding()
    binding.q = -1
    row = binding_to_location_row(AOR, binding, 7, as_time)
    assert "_q" not in row["kv_store"]
    empty = ("methods", "sip_instance", "socket", "path", "received", "cflags")
    assert (row["q"], *(row[name] for name in empty)) == (-1.0, *[None] * 6)


def test_rows_that_are_about_to_change_are_locked():
    statements = [str(select_user_contacts(lock).compile(dialect=mysql.dialect())) for lock in (False, True)]
    assert ["FOR UPDATE" in statement for statement in statements] == [False, True]


FIELDS = st.lists(st.none() | st.binary(max_size=50), max_size=5)


@given(FIELDS, st.lists(FIELDS, max_size=5))
def test_storage_queries_and_results_round_trip(fields, rows):
    query = StorageQuery(10, 3, 2**32 - 1, fields)
    assert decode_storage_query(encode_storage_query(query)) == query
    part = QueryResultPart(7, 1, True, rows)
    assert decode_query_result_chunk(encode_query_result_chunk(part)) == part


@given(st.binary(max_size=60))
def test_random_bytes_raise_only_value_error(data):
    for decode in (decode_storage_query, decode_query_result_chunk):
        try:
            decode(data)
        except ValueError:
            continue


# -- row refreshes ------------------------------------------------------------


NODE = 7


@pytest.fixture
def table(tmp_path: Path) -> Iterator[LocationTable]:
    location_table = LocationTable.create(str(tmp_path / "location.table"), 10)
    yield location_table
    location_table.close()


def binding() -> Binding:
    result = Binding(b"sip:alice@192.0.2.1", b"call", 3)
    result.replication_version, result.modified_at, result.expires_at, result.origin_node = (5, 100, 2_000, NODE)
    result.received, result.path, result.socket = (b"192.0.2.1:5060", b"<sip:p;lr>", b"192.0.2.9:5060")
    result.instance, result.user_agent, result.sharing_tag = b"<urn:uuid:1>", b"Phone", b"vip"
    return result


def static_digest(source: Binding) -> int:
    return hash_static_binding_fields(encode_bindings([source]))


def store(table: LocationTable, *bindings: Binding, key: bytes = AOR) -> None:
    cas_token = table.read_with_cas_token(key)[1]
    stored = list(bindings)
    assert commit_bindings(table, key, cas_token, stored)


def test_digest_covers_every_field_that_a_refresh_leaves_unchanged():
    fresh = static_digest(binding())
    assert fresh
    for name in ("replication_version", "modified_at", "expires_at", "cseq"):
        changed = binding()
        setattr(changed, name, 77)
        assert static_digest(changed) == fresh, name
    seen = {fresh}
    numbers = {"allowed_methods_mask": 1, "reg_id": 1, "q": 500, "flags": 2, "origin_node": 8}
    texts = ("contact", "call_id", "received", "path", "socket", "instance", "user_agent", "sharing_tag")
    for name, value in {**numbers, **dict.fromkeys(texts, b"other")}.items():
        changed = binding()
        setattr(changed, name, value)
        seen.add(static_digest(changed))
    removed = binding()
    removed.flags |= TOMBSTONE_FLAG
    seen.add(static_digest(removed))
    assert len(seen) == 2 + len(numbers) + len(texts)
    assert hash_static_binding_fields(encode_bindings([binding(), binding()])) == 0, (
        "a record with two rows has no fast refresh"
    )
    assert hash_static_binding_fields(b"nonsense") == 0


def test_refresh_update_has_the_old_and_new_row_version(table):
    store(table, binding())
    known = {AOR: CachedRowVersionsOfAor((99, 5), static_digest(binding()))}
    assert plan_location_writes([AOR], table, known, NODE, str) == ([], {}, []), "nothing has changed"
    again = binding()
    again.replication_version, again.cseq, again.modified_at, again.expires_at = (6, 0xFFFF_FFFF, 200, 2_100)
    store(table, again)
    row = (99, '{"_v":"0000000000000005', 2_100, 0x7FFF_FFFF, "200", '{"_v":"0000000000000006')
    after = {AOR: CachedRowVersionsOfAor((99, 6), static_digest(binding()))}
    assert plan_location_writes([AOR], table, known, NODE, str) == ([row], after, [])


def test_refreshes_keep_their_own_time_and_the_recorded_removals(table):
    known = {}
    for number, (version, origin) in enumerate(((5, NODE), (6, 1), (6, NODE), (6, NODE)), -2):
        refreshed = binding()
        refreshed.replication_version, refreshed.origin_node, refreshed.modified_at = (version, origin, 200 + number)
        refreshed.cseq = 70_000
        store(table, refreshed, key=b"%d@x" % number)
        known[b"%d@x" % number] = CachedRowVersionsOfAor(
            (number + 2, 5), static_digest(refreshed), newest_tombstone_version=3
        )
    plan = plan_location_writes(known, table, known, NODE, str)
    assert [row[3:5] for row in plan.sql_parameters_per_refresh] == [(70_000, "200"), (70_000, "201")]
    assert {known_rows.newest_tombstone_version for known_rows in plan.known_rows_after_write.values()} == {3}


@pytest.mark.parametrize("case", ["unknown", "digest", "changed", "removed", "elsewhere", "second"])
def test_anything_but_a_plain_refresh_takes_the_slow_path(table, case):
    again = binding()
    again.replication_version = 6
    known = {AOR: CachedRowVersionsOfAor((99, 5), static_digest(binding()))}
    if case == "unknown":
        known = {}
    elif case == "digest":
        known = {AOR: CachedRowVersionsOfAor((99, 5))}
    elif case == "changed":
        again.user_agent = b"Phone 2"
    elif case == "elsewhere":
        again.origin_node = NODE + 1
        known = {AOR: CachedRowVersionsOfAor((99, 5), static_digest(again))}
    payload = encode_bindings([again, binding()] if case == "second" else [again])
    if case == "removed":
        assert plan_location_writes([AOR], table, known, NODE, str) == ([], {}, [(AOR, None)])
        return
    assert table.commit(AOR, 0, payload, 2_000, 1)
    assert plan_location_writes([AOR], table, known, NODE, str) == ([], {}, [(AOR, payload)])


# -- Rows written, deleted and loaded when the table and the database differ ----------------------


ONE, TWO = contact_id(AOR, b"sip:1"), contact_id(AOR, b"sip:2")


def bound(contact: bytes = b"sip:1", version: int = 5, expires: int = 2_000) -> Binding:
    binding = Binding(contact, b"call", 3)
    binding.replication_version, binding.expires_at = version, expires
    return binding


def removed(contact: bytes = b"sip:1", version: int = 5) -> Binding:
    binding = make_binding_tombstone(Binding(contact), 0, 1)
    binding.replication_version = version
    return binding


def changes_for(known: CachedRowVersionsOfAor | None, *bindings: Binding) -> RowChanges | None:
    return compute_row_changes(AOR, known, list(bindings), str, by_call_id=False)


def test_only_changed_bindings_are_written():
    first = changes_for(None, bound(b"sip:1", 5), bound(b"sip:2", 9))
    assert first is not None
    assert [row["contact"] for row in first.rows_to_write] == ["sip:1", "sip:2"]
    assert first.database_rows_after_write == CachedRowVersionsOfAor((ONE, 5, TWO, 9))
    assert changes_for(first.database_rows_after_write, bound(b"sip:1", 5), bound(b"sip:2", 9)) is None
    second = changes_for(first.database_rows_after_write, bound(b"sip:1", 8), bound(b"sip:2", 9))
    assert second is not None
    assert [row["contact"] for row in second.rows_to_write] == ["sip:1"], "written although another binding is newer"
    assert second.rows_to_delete == {}
    assert changes_for(CachedRowVersionsOfAor((TWO, 9, ONE, 5)), bound(b"sip:2", 9), bound(b"sip:1", 5)) is None


@pytest.mark.parametrize(
    ("default_domain", "domain", "name"),
    [(b"", "example.com", AOR), (b"example.com", None, b"alice"), (b"x", "example.com", b"alice")],
)
def test_rows_for_opensips_without_use_domain(default_domain, domain, name):
    row_changes = compute_row_changes(AOR, None, [bound()], str, by_call_id=False, default_domain=default_domain)
    assert row_changes is not None
    (row,) = row_changes.rows_to_write
    assert (row["domain"], row["contact_id"]) == (domain, contact_id(name, b"sip:1"))
    removal = compute_row_changes(AOR, None, [removed()], str, by_call_id=False, default_domain=default_domain)
    assert removal is not None
    assert removal.rows_to_delete == {row["contact_id"]: 5}


def test_call_id_is_part_of_the_contact_id_when_matching_by_call_id():
    row_changes = compute_row_changes(AOR, None, [bound()], str, by_call_id=True)
    assert row_changes is not None
    assert row_changes.database_rows_after_write == CachedRowVersionsOfAor((contact_id(AOR, b"sip:1", b"call"), 5))


KNOWN, KNOWN_TOMBSTONE = (
    CachedRowVersionsOfAor((ONE, 5, TWO, 9)),
    CachedRowVersionsOfAor((), newest_tombstone_version=7),
)
TOMBSTONE, WILDCARD_TOMBSTONE = removed(b"sip:1", 7), removed(b"*", 20)
REMOVED_ROWS = {ONE: 7}


@pytest.mark.parametrize(
    ("known", "bindings", "expected"),
    [
        (KNOWN, [bound(b"sip:2", 9)], ([], {ONE: 5}, [], CachedRowVersionsOfAor((TWO, 9)))),  # expired
        (KNOWN, [], ([], {ONE: 5, TWO: 9}, [], None)),
        (
            KNOWN,
            [WILDCARD_TOMBSTONE],
            ([], {ONE: 20, TWO: 20}, [WILDCARD_TOMBSTONE], CachedRowVersionsOfAor((), newest_tombstone_version=20)),
        ),
        (CachedRowVersionsOfAor((ONE, 5)), [TOMBSTONE], ([], REMOVED_ROWS, [TOMBSTONE], KNOWN_TOMBSTONE)),
        (None, [TOMBSTONE], ([], REMOVED_ROWS, [TOMBSTONE], KNOWN_TOMBSTONE)),  # other nodes may have written the row
        (KNOWN_TOMBSTONE, [TOMBSTONE], None),  # the removal is already recorded
        # a flow tombstone has no contact
        (None, [removed(b"", 7)], ([], {}, [removed(b"", 7)], KNOWN_TOMBSTONE)),
        (
            CachedRowVersionsOfAor((), newest_tombstone_version=3),
            [removed(b"sip:2", 3), TOMBSTONE],
            ([], REMOVED_ROWS, [TOMBSTONE], KNOWN_TOMBSTONE),
        ),
        (
            CachedRowVersionsOfAor((TWO, 9), newest_tombstone_version=7),
            [TOMBSTONE],
            ([], {TWO: 9}, [], KNOWN_TOMBSTONE),
        ),
        # Another flow of the phone still uses this contact.
        (
            CachedRowVersionsOfAor((ONE, 5)),
            [bound(), TOMBSTONE],
            ([], {}, [TOMBSTONE], CachedRowVersionsOfAor((ONE, 5), 0, 7)),
        ),
    ],
)
def test_removed_binding_is_deleted_unless_refreshed_later(known, bindings, expected):
    assert changes_for(known, *bindings) == expected


def test_rows_with_foreign_ids_are_kept_until_they_change():
    assert changes_for(CachedRowVersionsOfAor((77, 5)), bound()) is None
    changed = changes_for(CachedRowVersionsOfAor((77, 5)), bound(version=6))
    assert changed is not None
    assert (changed.rows_to_delete, changed.database_rows_after_write) == ({77: 5}, CachedRowVersionsOfAor((ONE, 6)))


def test_row_with_a_future_version_is_replaced():
    row_changes = changes_for(CachedRowVersionsOfAor((ONE, 99)), bound(version=6))
    assert row_changes is not None
    assert (len(row_changes.rows_to_write), row_changes.rows_to_delete) == (1, {ONE: 99})


def test_all_rows_are_rewritten_after_an_in_doubt_transaction():
    before, after = (
        CachedRowVersionsOfAor((ONE, 5, TWO, 5), static_fields_digest=3, newest_tombstone_version=2),
        CachedRowVersionsOfAor((TWO, 9, 7, 4), newest_tombstone_version=9),
    )
    combined = merge_cached_row_versions(before, after)
    assert combined.versions_by_row_id == {ONE: 5, TWO: 9, 7: 4}
    assert (combined.static_fields_digest, combined.newest_tombstone_version) == (COMMIT_OUTCOME_UNKNOWN_SENTINEL, 2)
    again = changes_for(make_cached_row_versions([(TWO, 9)], COMMIT_OUTCOME_UNKNOWN_SENTINEL), bound(b"sip:2", 9))
    assert again is not None
    assert [row["contact"] for row in again.rows_to_write] == ["sip:2"]
    assert merge_cached_row_versions(None, None) == CachedRowVersionsOfAor((), COMMIT_OUTCOME_UNKNOWN_SENTINEL)


# The table's bindings, the rows read, and the merged result (None if unchanged).
# fmt: off
MERGED = [
    ([bound(version=6)], [bound(version=5)], None),  # the later version wins on either side
    ([bound(version=5)], [bound(version=6)], [bound(version=6)]),
    ([], [bound()], [bound()]),
    ([bound()], [bound(b"sip:2")], [bound(), bound(b"sip:2")]),
    ([], [bound(expires=999)], None),  # expired
    ([bound(expires=5_000)], [bound(version=6, expires=999)], [bound(version=6, expires=999)]),
    ([removed(version=5)], [bound(version=5)], None),  # a removed binding is not resurrected
    # unless it was registered later
    ([removed(version=4)], [bound(version=5)], [bound(version=5)]),
    ([removed(version=9)], [bound(b"sip:2")], [removed(version=9), bound(b"sip:2")]),
    ([removed(b"*", 5)], [bound(version=5), bound(b"sip:2", 4)], None),
    ([removed(b"*", 5)], [bound(), bound(b"sip:2", 6)], [removed(b"*", 5), bound(b"sip:2", 6)]),
]
# fmt: on


@pytest.mark.parametrize(("stored", "rows", "merged"), MERGED)
def test_loaded_rows_are_merged_into_the_table(stored, rows, merged):
    assert merge_database_bindings(stored, rows, 1_000, lambda a, b: a.contact == b.contact) == merged


def test_tombstone_row_has_the_id_that_release_1_4_stores():
    assert tombstone_row_id(b"a@b", b"sip:1") == 7_879_348_250_675_714_054

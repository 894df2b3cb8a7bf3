"""Conversion between bindings and rows of OpenSIPS' `location` table.

Binding data that has no column of its own goes into the `kv_store` column, which is JSON in
OpenSIPS too. The binding's version comes first and has a fixed width, so that SQL can compare it.
The sharing tag is stored under the same JSON key as in OpenSIPS.

A string that is too long for its column or is not UTF-8 is stored in full in `kv_store`, and the
column gets an approximation.

When OpenSIPS rewrites a row, it reorders our JSON keys but keeps their values, and updates only the
columns. A value in `kv_store` is therefore used only while it still matches its column.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

import orjson

from proxy.errors import CorruptRecord
from proxy.registrar.binding import Binding
from proxy.registrar.contact_id import compute_opensips_contact_ids
from proxy.registrar.domains import normalize_domain
from proxy.registrar.key_migration import convert_aor_key
from proxy.registrar.layout import FIRST_USER_DEFINED_FLAG_BIT, FLAG_BEHIND_NAT, TOMBSTONE_FLAG
from proxy.registrar.opensips_fields import NAT_FLAG_NAME, SIPHERD_FLAGS_KV_KEY
from proxy.shm.named_values import decode_pairs
from proxy.sip.socket_names import convert_from_opensips_socket_name, to_opensips_socket

LocationRow = dict[str, Any]
DatetimeConverter = Callable[[int], Any]  # converts Unix time to the database's DATETIME value

_ALL_SIP_METHODS_MASK: Final = 0xFFFF_FFFF
KV_STORE_PREFIX: Final = '{"_v":"'  # prefix of kv_store in a row written by sipherd
HEX_DIGITS: Final = "0123456789abcdefABCDEF"
MAX_TIMESTAMP: Final = 0xFFFF_FFFF
BINDING_VERSION_TICKS_PER_SECOND: Final = 1_000 << 16  # ticks of the hybrid logical clock
_CALL_ID_FOR_ROWS_WITHOUT_ONE: Final = "Default-Call-ID"
COLUMN_WIDTHS: Final = {
    "username": 64,
    "domain": 64,
    "contact": 16_000,
    "received": 255,
    "path": 255,
    "callid": 255,
    "user_agent": 255,
    "socket": 64,
    "sip_instance": 255,
}
_NUL_PLACEHOLDER: Final = "\u2400"  # replaces a zero byte, which OpenSIPS treats as an error
_NUL_PLACEHOLDER_AS_JSON: Final = "\\u2400"
# kv_store key for each column's full value
_KV_STORE_KEY_BY_COLUMN: Final = {column: f"_{column}" for column in COLUMN_WIDTHS}
# Nearly all rows have the same few domains and sockets.
_normalize_domain = lru_cache(1_024)(normalize_domain)
_from_opensips_socket = lru_cache(1_024)(convert_from_opensips_socket_name)
_to_opensips_socket = lru_cache(1_024)(to_opensips_socket)


def split_aor(key: bytes) -> tuple[bytes, bytes]:
    """Split an address of record into user and domain; without an @, the domain is empty."""
    if b"@" not in key:
        return key, b""
    user, _, domain = key.rpartition(b"@")
    return user, domain


def name_columns(column_names: list[str], rows: Sequence[tuple[Any, ...]]) -> list[LocationRow]:
    """Convert rows from a database driver to dicts."""
    template, named_rows = dict.fromkeys(column_names), []
    for values in rows:
        row = template.copy()  # unlike a new dict, it need not grow
        for index in range(len(values)):
            row[column_names[index]] = values[index]
        named_rows.append(row)
    return named_rows


def binding_to_location_row(
    aor_key: bytes, binding: Binding, row_id: int, to_db_time: DatetimeConverter
) -> LocationRow:
    """Convert one binding of the AoR `aor_key` to a row of the `location` table. `row_id` is the
    value for the `contact_id` column, and `to_db_time` converts a Unix time to the database's
    format.
    """
    user, domain = split_aor(aor_key)
    behind_nat = binding.flags & FLAG_BEHIND_NAT
    kv_items: dict[str, str] = {}
    if not behind_nat and binding.received:
        kv_items["_rc"] = binding.received.decode("latin-1")
    if binding.q % 10 and binding.q > 0:  # the column is FLOAT(10,2)
        kv_items["_q"] = str(binding.q)
    if binding.reg_id:
        kv_items["_ri"] = str(binding.reg_id)
    # Always set. If OpenSIPS rewrites the row, it moves this key to the front, which
    # `parse_binding_version` detects.
    kv_items["_on"] = str(binding.origin_node)
    if binding.flags >> FIRST_USER_DEFINED_FLAG_BIT:
        kv_items[SIPHERD_FLAGS_KV_KEY] = str(binding.flags)
    row: LocationRow = {
        "contact_id": row_id,
        "username": truncate_to_column_width("username", user, kv_items),
        "domain": truncate_to_column_width("domain", domain, kv_items) if domain else None,
        "contact": truncate_to_column_width("contact", binding.contact, kv_items),
        "received": truncate_to_column_width("received", b"sip:" + binding.received, kv_items) if behind_nat else None,
        "path": truncate_to_column_width("path", binding.path, kv_items) if binding.path else None,
        "expires": binding.expires_at,
        "q": binding.q / 1_000 if binding.q >= 0 else -1.0,
        "callid": truncate_to_column_width("callid", binding.call_id, kv_items),
        "cseq": min(binding.cseq, 0x7FFF_FFFF),
        "last_modified": to_db_time(binding.modified_at),
        "flags": 0,
        "cflags": NAT_FLAG_NAME if behind_nat else None,
        "user_agent": truncate_to_column_width("user_agent", binding.user_agent, kv_items),
        "socket": truncate_to_column_width("socket", _to_opensips_socket(binding.socket), kv_items)
        if binding.socket
        else None,
        "methods": None
        if binding.allowed_methods_mask == _ALL_SIP_METHODS_MASK
        else binding.allowed_methods_mask & 0x7FFF_FFFF,
        "sip_instance": truncate_to_column_width("sip_instance", binding.instance, kv_items)
        if binding.instance
        else None,
        "attr": None,
    }
    if binding.optional_fields:
        texts = {}
        for name, value in sorted(binding.optional_fields.items()):
            texts[name.decode("latin-1")] = value.decode("latin-1")
        kv_items["_la"] = _encode_ascii_json(texts)
    if binding.sharing_tag:
        kv_items["_st"] = binding.sharing_tag.decode("latin-1")
    row["kv_store"] = _encode_kv_store(binding.replication_version, kv_items)
    return row


def _encode_kv_store(version: int, kv_items: Mapping[str, str]) -> str:
    """Return the JSON for a row's `kv_store` column: the binding's version, then `kv_items`.

    `kv_items` must not be empty.
    """
    texts = _encode_ascii_json(kv_items)
    if "\\u0000" in texts:
        texts = _encode_ascii_json({name: text.replace("\0", _NUL_PLACEHOLDER) for name, text in kv_items.items()})
    return f'{KV_STORE_PREFIX}{version:016x}",{texts[1:]}'


def _encode_ascii_json(items: Mapping[str, str]) -> str:
    """Return compact JSON in ASCII, because the column may accept nothing else."""
    text = orjson.dumps(items).decode()
    return text if text.isascii() else json.dumps(items, separators=(",", ":"))


def truncate_to_column_width(column: str, value: bytes, overflow_values: dict[str, str]) -> str:
    """Return `value` as text that fits a column of the `location` table.

    If the text had to be cut or altered, the full value is added to `overflow_values`, the dict
    that becomes the row's `kv_store` column.
    """
    text = value.decode("utf-8", "replace")
    is_storable = "\0" not in text and "\ufffd" not in text
    if is_storable and len(text) <= COLUMN_WIDTHS[column] and not text.endswith(" "):
        return text
    overflow_values[f"_{column}"] = value.decode("latin-1")
    return text.replace("\0", "\ufffd")[: COLUMN_WIDTHS[column]]


def ascii_only_row(row: LocationRow) -> LocationRow:
    """Return a copy of a `location` row that has only ASCII text, for databases that reject other
    characters. The original strings are preserved in the `kv_store` column.
    """
    kv_items = parse_kv_store(row["kv_store"])
    version = kv_items.pop("_v", "0")
    for column in COLUMN_WIDTHS:
        value = row[column]
        if isinstance(value, str) and not value.isascii() and f"_{column}" not in kv_items:
            kv_items[f"_{column}"] = value.encode().decode("latin-1")
    ascii_row = {
        name: value.encode("ascii", "replace").decode() if isinstance(value, str) else value
        for name, value in row.items()
    }
    ascii_row["kv_store"] = _encode_kv_store(int(version, 16), kv_items)
    return ascii_row


def parse_binding_version(kv_store_column: Any) -> int:
    """Return the binding version that sipherd stores at the start of the `kv_store_column` column
    of a `location` row. Return 0 if another program wrote the column.
    """
    if not isinstance(kv_store_column, str) or not kv_store_column.startswith(KV_STORE_PREFIX):
        return 0
    digits = kv_store_column[len(KV_STORE_PREFIX) : len(KV_STORE_PREFIX) + 16]
    return int(digits, 16) if len(digits) == 16 and not digits.strip(HEX_DIGITS) else 0


def parse_kv_store(kv_store: Any) -> dict[str, str]:
    """Parse the JSON in the `kv_store` column of a `location` row, and return its entries that have string values."""
    if not isinstance(kv_store, str):
        return {}
    try:
        parsed = orjson.loads(kv_store)
    except (ValueError, TypeError):
        return {}
    if not isinstance(parsed, dict):
        return {}
    items: dict[str, str] = parsed
    for value in items.values():
        if not isinstance(value, str):
            items = {name: text for name, text in items.items() if isinstance(text, str)}
            break
    if _NUL_PLACEHOLDER in kv_store or _NUL_PLACEHOLDER_AS_JSON in kv_store:
        items = {name: value.replace(_NUL_PLACEHOLDER, "\0") for name, value in items.items()}
    return items


class LocationRowReader:
    """Converts rows of the `location` table, written by sipherd or OpenSIPS, to bindings. It
    tolerates invalid column values.
    """

    def __init__(
        self, default_domain: bytes, db_to_unix_time_converter: Callable[[Any], int], is_domain_column_used: bool = True
    ) -> None:
        self.default_domain = default_domain
        # an empty domain in a row written by sipherd means no domain
        self.is_domain_column_used = is_domain_column_used
        self.db_to_unix_time_converter = db_to_unix_time_converter

    def read_aor(self, row: Mapping[str, Any]) -> bytes:
        """Return a row's AoR key. OpenSIPS leaves `domain` empty when it does not use domains."""
        return self._build_aor_key(row, parse_kv_store(row["kv_store"]))

    def _build_aor_key(self, row: Mapping[str, Any], kv_items: dict[str, str]) -> bytes:
        user = _bytes_from_column("username", row, kv_items)
        domain = _normalize_domain(_bytes_from_column("domain", row, kv_items))
        if not domain and not ("_v" in kv_items and self.is_domain_column_used):
            domain = self.default_domain
        key = user + b"@" + domain if domain else user
        return convert_aor_key(key) if "_v" in kv_items and (b":" in domain or b"%" in user) else key

    def read_binding(self, row: Mapping[str, Any]) -> tuple[bytes, Binding]:
        """Convert a row of the `location` table to a `Binding`, and return it with the key of its
        AoR, as (key, binding).
        """
        kv_items = parse_kv_store(row["kv_store"])
        binding = Binding(_bytes_from_column("contact", row, kv_items))
        binding.call_id = _bytes_from_column("callid", row, kv_items) or _CALL_ID_FOR_ROWS_WITHOUT_ONE.encode()
        binding.cseq = _int_from_column(row["cseq"], 0x7FFF_FFFF)
        binding.expires_at = _parse_expires(row["expires"])
        binding.path = _bytes_from_column("path", row, kv_items)
        binding.user_agent = _bytes_from_column("user_agent", row, kv_items)
        binding.instance = _bytes_from_column("sip_instance", row, kv_items).strip(b'"')
        binding.socket = _from_opensips_socket(_bytes_from_column("socket", row, kv_items))
        binding.allowed_methods_mask = (
            _ALL_SIP_METHODS_MASK if row["methods"] is None else _int_from_column(row["methods"])
        )
        binding.replication_version = parse_binding_version(row["kv_store"])
        # Prefer the version's timestamp: a DATETIME has no time zone and is affected by DST.
        modified_at = binding.replication_version // BINDING_VERSION_TICKS_PER_SECOND or self.db_to_unix_time_converter(
            row["last_modified"]
        )
        binding.modified_at = min(max(modified_at, 0), MAX_TIMESTAMP)
        binding.sharing_tag = _bytes_from_kv_store(kv_items, "_st")
        binding.optional_fields = _parse_binding_optional_fields(kv_items.get("_la", ""))
        binding.reg_id = _int_from_column(kv_items.get("_ri"), MAX_TIMESTAMP)
        binding.origin_node = _int_from_column(kv_items.get("_on"), 0xFFFF)
        binding.q = _parse_q(row["q"], kv_items)
        binding.flags = _int_from_column(kv_items.get(SIPHERD_FLAGS_KV_KEY), 0xFFFF)
        # version 0.1.0 stored our flags in OpenSIPS' column
        if "_v" in kv_items and SIPHERD_FLAGS_KV_KEY not in kv_items:
            binding.flags = _int_from_column(row["flags"], 0x7FFF) << FIRST_USER_DEFINED_FLAG_BIT
        binding.flags &= ~TOMBSTONE_FLAG  # a contact row is never a tombstone
        received = _bytes_from_column("received", row, kv_items)
        if received or (row["cflags"] and NAT_FLAG_NAME in str(row["cflags"]).split()):
            binding.flags |= FLAG_BEHIND_NAT
        binding.received = _received_address(received) if received else b""
        # no other program has rewritten the row
        if not received and str(row["kv_store"]).startswith(KV_STORE_PREFIX):
            binding.received = _bytes_from_kv_store(kv_items, "_rc")
        return self._build_aor_key(row, kv_items), binding


def _bytes_from_column(column: str, row: Mapping[str, Any], kv_items: dict[str, str]) -> bytes:
    value = row[column]
    full_value = kv_items.get(_KV_STORE_KEY_BY_COLUMN[column])
    if full_value is not None:
        encoded = full_value.encode("latin-1", "ignore")
        text = truncate_to_column_width(column, encoded, {}).rstrip(" ")
        if str(value or "").rstrip(" ") in (text, text.encode("ascii", "replace").decode()):
            return encoded
    if not value:
        return b""
    return value if isinstance(value, bytes) else str(value).encode("utf-8", "replace")


def _parse_binding_optional_fields(text: str) -> dict[bytes, bytes]:
    try:
        if not text.startswith("{"):  # earlier versions used the binary list format
            return dict(decode_pairs(text.encode("latin-1")))
        return {_to_latin1(name): _to_latin1(value) for name, value in orjson.loads(text).items()}
    except (AttributeError, TypeError, ValueError, CorruptRecord):
        return {}


def _to_latin1(text: str) -> bytes:
    return text.encode("latin-1")


def _bytes_from_kv_store(kv_items: dict[str, str], key: str) -> bytes:
    return kv_items[key].encode("latin-1", "ignore") if key in kv_items else b""


def _int_from_column(value: Any, maximum: int = _ALL_SIP_METHODS_MASK) -> int:
    if not value:
        return 0
    try:
        return min(max(int(value), 0), maximum)
    except (ValueError, OverflowError, TypeError):
        return 0


def _parse_expires(value: Any) -> int:
    """Parse the `expires` column; an invalid value counts as expired rather than permanent."""
    try:
        return min(max(int(value or 0), 0), MAX_TIMESTAMP)
    except (ValueError, OverflowError, TypeError):
        return 1


def _parse_q(value: Any, kv_items: dict[str, str]) -> int:
    if value == -1:
        return -1
    try:
        rounded = round(float(value) * 1_000)
        exact = int(kv_items.get("_q", rounded))
    except (ValueError, OverflowError, TypeError):
        return -1
    if abs(exact - rounded) > 5:  # the column has been changed since
        exact = rounded
    return exact if 0 <= exact <= 1_000 else -1


def _received_address(uri: bytes) -> bytes:
    """Convert the URI in a `location` row's `received` column to a binding's source address.

    For example, `sip:192.0.2.1:5060;transport=udp` becomes `192.0.2.1:5060`. Any other transport
    parameter is kept.
    """
    return uri.rpartition(b"@")[2].removeprefix(b"sip:").replace(b";transport=udp", b"")


def compute_contact_ids_for_bindings(aor: bytes, bindings: list[Binding], include_call_id: bool) -> list[int]:
    """Return the value of the `location` table's `contact_id` column for each binding of the AoR
    `aor`. If `include_call_id` is True, the value depends on the binding's Call-ID too.
    """
    return compute_opensips_contact_ids(
        aor, [(binding.contact, binding.call_id if include_call_id else b"") for binding in bindings]
    )

"""Each field of the dialog record is declared once, and keeps the name or position that released versions know."""

from __future__ import annotations

import ast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadtests.nodes.servers import PROJECT_ROOT
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.decoded import DIALOG_LAYOUT, DialogRecord, encode_dialog_record
from proxy.dialog.encoding.optional_fields import BYTES, INTEGER, MARK, TRANSFER_COUNT_FIELD, TYPE_BY_FIELD
from proxy.dialog.view import DialogView

RELEASED_NAMES = """
account forwarded_by transferred_by gateways number answered_by sos remote trunks attest origid verstat identity
refuser phrase cause details attempts caller_reason callee_reason retries seen start_step answer_step end_step
branches response any_did readdressed unreachable hidden call_id asked timers se origins solicited acks legs joined
plan plans parked media media_node move before_move early_move moved heard rtp_sources siprec recorder
forwards before_forward invoice called end_requested margin stray_bye cancels bye twice pingable gaps bye_cseqs
exchanges remedy
"""
# the position of the field's name among the arguments
ACCESSORS = dict.fromkeys(("read_optional_field_value", "copy_with_optional_field"), 1) | dict.fromkeys(
    (
        *("get_optional_field", "put_optional_field", "set_optional_field", "queue_optional_field_for_next_write"),
        *("get_entry", "put_entry", "_Optional", "declare_optional_field"),
    ),
    0,
)


def test_released_names_stay():
    assert {*RELEASED_NAMES.encode().split(), *DIALOG_LAYOUT.attribute_by_stored_key} <= TYPE_BY_FIELD.keys()


@pytest.mark.parametrize(
    ("sizes", "header_bytes", "undeclared"),
    [
        (layout.HEADER_SIZE_BY_OFFSET, layout.RECORD_HEADER_BYTES, [0, 30, 31, 86, 87]),
        (layout.LEG_SIZE_BY_OFFSET, layout.LEG_HEADER_BYTES, [6, 7, 76, 77, 78, 79]),
    ],
)
def test_fixed_fields_fill_their_header_without_overlap(sizes, header_bytes, undeclared):
    used = [byte for offset, size in sizes.items() for byte in range(offset, offset + size)]
    assert sorted(used + undeclared) == [*range(header_bytes)]


VALUES_BY_TYPE = {BYTES: st.binary(max_size=20), INTEGER: st.integers(0, 10**15 - 1), MARK: st.booleans()}


@given(st.data())
def test_field_needs_only_its_row_to_survive_decoding_and_encoding(data):
    fields = data.draw(st.lists(st.sampled_from(sorted(TYPE_BY_FIELD)), unique=True, max_size=8))
    values = {field: data.draw(VALUES_BY_TYPE[TYPE_BY_FIELD[field]]) for field in fields}
    call = DialogView(b"id\0tag", encode_dialog_record(DialogRecord(b"id\0tag")))
    assert not any(map(call.get, fields))
    for field, value in values.items():
        call.put(field, value)
    copy = DialogView(call.key, encode_dialog_record(call.record()))
    assert {field: copy.get(field) for field in fields} == values


@pytest.mark.parametrize("stored", [b"-1", b"1.5", b"\xff", b" 1"])
def test_invalid_integer_from_a_peer_reads_as_zero(stored):
    call = DialogView(b"", encode_dialog_record(DialogRecord(b"", transfer_count=stored)))
    assert call.get(TRANSFER_COUNT_FIELD) == 0


def name_of(node):
    return getattr(node, "attr", None) or getattr(node, "id", None)


def list_own_names(module):
    """Yield the field names that a module spells out, in a call or in a constant that it passes to an accessor."""
    constants = {}
    for statement in module.body:
        if isinstance(statement, ast.Assign | ast.AnnAssign) and isinstance(statement.value, ast.Constant):
            constants[name_of(getattr(statement, "target", None) or statement.targets[0])] = statement.value.value
    for call in (node for node in ast.walk(module) if isinstance(node, ast.Call)):
        words = [call.func, *call.args]  # an accessor may also be the first argument of `update`
        for index, word in enumerate(words[:2]):
            for argument in words[index + 1 + ACCESSORS[name_of(word)] :][:1] if name_of(word) in ACCESSORS else ():
                name = argument.value if isinstance(argument, ast.Constant) else constants.get(name_of(argument))
                if name:
                    yield name


def test_no_module_has_its_own_name_for_a_field():
    texts = {path: path.read_text() for top in ("proxy", "workers") for path in (PROJECT_ROOT / top).rglob("*.py")}
    users = {path: text for path, text in texts.items() if any(name in text for name in ACCESSORS)}
    found = {(path.name, name) for path, text in users.items() for name in list_own_names(ast.parse(text))}
    assert found == set()

"""Each optional field of the dialog record is declared once, and keeps the name that released versions know."""

from __future__ import annotations

import ast

from loadtests.nodes.servers import PROJECT_ROOT
from proxy.dialog.encoding.decoded import DIALOG_LAYOUT
from proxy.dialog.encoding.optional_fields import MERGE_RULE_BY_FIELD

RELEASED_NAMES = """
account forwarded_by transferred_by gateways number answered_by sos remote trunks attest origid verstat identity
refuser phrase cause details attempts caller_reason callee_reason retries seen start_step answer_step end_step
branches response any_did readdressed unreachable hidden call_id asked timers se origins solicited acks legs joined
plan plans parked media media_node move before_move early_move moved heard rtp_sources siprec recorder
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
    assert {*RELEASED_NAMES.encode().split(), *DIALOG_LAYOUT.attribute_by_stored_key} <= MERGE_RULE_BY_FIELD.keys()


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

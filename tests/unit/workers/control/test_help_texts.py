"""`help COMMAND` describes every parameter and every result field."""

import ast
import inspect
from pathlib import Path

import pytest

from proxy.cluster import status
from proxy.shm.history import HistoryEvent
from sipherd.cli.readable_values import humanize_command_result
from workers.control.commands import command_help, commands_by_topic, history
from workers.control.commands.declaration import Scope, command, get_declaration

COMMANDS = {name: method for each in commands_by_topic().values() for name, method in each.items()}
# Keys of dict literals that only wrap a list or another object, or that belong to no result.
NOT_FIELDS = """
    AORs, Buckets, CALLEES, Capabilities, Carriers, Clusters, Contacts, Destinations, Dialog,
    Dialogs, Domains, Failover, GW List, Gateways, Identifiers, Nodes, PARTITIONS, Partitions, Phones, Pipe,
    Pipes, Processes, Profile, Profiles, Records, Registrant, Replication Nodes, Reports, Resources,
    SET, SETS, Subscriptions, Tables, Tuples, URLS, context, events, peers, trace destinations,
    arguments, at, begin, capability, cluster, clusterer, collector, core, databases, end, ends_at,
    gateways, name, node, number, on, status
"""


def literal_keys(path):
    tree = ast.parse(Path(path).read_text())
    help_texts = {node.value for node in ast.walk(tree) if isinstance(node, ast.keyword) and node.arg == "parameters"}
    unpacked = {value.id for node in help_texts for value in getattr(node, "values", ()) if isinstance(value, ast.Name)}
    constants = (node for node in tree.body if isinstance(node, ast.AnnAssign))
    help_texts |= {node.value for node in constants if node.target.id in unpacked}
    keys = [
        key for node in ast.walk(tree) if isinstance(node, ast.Dict) and node not in help_texts for key in node.keys
    ]
    return {key.value for key in keys if isinstance(getattr(key, "value", None), str)}


@pytest.mark.parametrize(
    ("declaration", "error"),
    [
        ({"changes": True}, "must have a scope"),
        ({"changes": False, "scope": Scope.EVERY_NODE}, "must have a scope"),
        ({"changes": "level", "scope": Scope.THIS_NODE}, "no parameter level"),
        ({"changes": False, "secret": "pni"}, "no parameter pni"),
        ({"changes": False, "parameters": {"pin": "The PIN.", "puk": "The PUK."}}, "no parameter puk"),
        ({"changes": False}, "no help for pin"),
    ],
)
def test_incomplete_declaration_fails_on_import(declaration, error):
    with pytest.raises(TypeError, match=error):
        command(**declaration)(lambda self, pin: "OK")


@pytest.mark.parametrize("name", sorted(set(COMMANDS) - {"help", "which"}))
def test_command_that_returns_more_than_ok_describes_its_result(name):
    returns_text = inspect.signature(COMMANDS[name]).return_annotation == "str"
    assert (command_help(name)["Result"] == '"OK".') == returns_text


def test_every_field_that_a_command_module_writes_is_described():
    by_file = {}
    for method in COMMANDS.values():
        by_file.setdefault(inspect.getfile(method), set()).update(get_declaration(method).fields)
    del by_file[inspect.getfile(COMMANDS["help"])]
    by_file[status.__file__] = by_file[inspect.getfile(COMMANDS["cluster_status"])]
    ignored = {part.strip() for part in NOT_FIELDS.split(",")} | set(history.OUTPUT_NAME_BY_EVENT_FIELD)
    for path, documented in by_file.items():
        assert literal_keys(path) - documented - ignored == set(), path
    output_fields = {history.OUTPUT_NAME_BY_EVENT_FIELD.get(name, name) for name in HistoryEvent._fields}
    assert output_fields <= set(get_declaration(COMMANDS["history"]).fields)


def test_help_for_a_command_lists_its_parameters_and_fields():
    texts = command_help("table_get")
    assert texts["Parameters"] == "table key"
    assert [name for name in texts if name[0] == " "] == ["  table", "  key", "  .value", "  .seconds"]


def test_terminal_output_has_local_times_and_method_names():
    result = {
        "Contacts": [{"Methods": 1 | 8 | 16384}, {"Methods": 0xFFFF_FFFF}],
        "Dialog": {"callid": "a", "state": 2, "timestart": 7, "datestart": "then"},
        "since": None,
        "until": 86_400 * 180,
        "state": 4,
    }
    readable = humanize_command_result(result)
    assert readable["Contacts"] == [{"Methods": "INVITE, BYE, others"}, {"Methods": "all"}]
    assert readable["Dialog"] == {"callid": "a", "state": "2 (early)", "datestart": "then"}
    assert (readable["since"], readable["until"][:7], readable["state"]) == (None, "1970-06", 4)

"""Nodes notice what would make a failover fail, and accept what may differ."""

import pytest

from workers.clusterer.fingerprints import compute_fingerprints
from workers.clusterer.node_report import NodeReport, find_address_problems, find_report_problems
from workers.policy.policy_script import compile_script
from workers.settings.file import load_config

FILES = {
    "routing.py": "import blocked\ndef check(number):\n    return number in {'1', '2'}\n",
    "blocked.py": "PREFIX = '+49900'\n",
    "sipherd.toml": """node.id = 1
routing.script = "routing.py"
dialog = { enabled = true, cdr_file = "one.jsonl" }
gateways.out.members.north = { uri = "sip:192.0.2.1", username = "us", password = "secret" }
""",
}


def build_report(directory, old="", new=""):
    directory.mkdir()
    for name, text in FILES.items():
        (directory / name).write_text(text.replace(old, new))
    config = load_config(directory / "sipherd.toml")
    return NodeReport(fingerprints=compute_fingerprints(config, compile_script(config.routing.script), b"key"))


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("'2'", "'3'", ["the policy"]),
        ("not in any file", "", []),
        ("+49900", "+49137", ["the policy"]),
        ("def check", "# a comment\n\ndef check", []),
        ("node.id = 1", "node.id = 2\nworkers.udp = 4\nauth.enabled = false", []),
        ("one.jsonl", "two.jsonl", []),
        (', cdr_file = "one.jsonl"', "", ["[dialog] cdr_file"]),
        ("node.id = 1", 'node.domains = ["example.com"]', ["[node] domains"]),
        ("secret", "other", ["[gateways]"]),
    ],
)
def test_only_differences_that_matter_are_named(tmp_path, old, new, expected):
    reports = {1: build_report(tmp_path / "1"), 2: build_report(tmp_path / "2", old, new)}
    assert [each.text.partition(" differs")[0] for each in find_report_problems(1, reports)] == expected


def test_faults_count_only_within_a_site():
    reports = {
        1: NodeReport(runs_vrrp=True),
        2: NodeReport(faults=["it burns"], fault_kinds=["other"]),
        3: NodeReport(site="b", faults=["x"], fault_kinds=["other"]),
    }
    assert [*find_report_problems(1, reports)] == [
        ("other", 2, "on node 2, it burns"),
        ("service", 2, "keepalived is not running on node 2"),
    ]


@pytest.mark.parametrize(("holders", "expected"), [((), ["no reachable "]), ((2,), []), ((1, 2), ["nodes 1 and 2"])])
def test_virtual_ip_must_be_on_one_node(holders, expected):
    reports = {node: NodeReport(virtual_ips=["10.0.0.10"] * (node in holders)) for node in (1, 2)}
    assert [each.text[:13] for each in find_address_problems(["10.0.0.10"], reports)] == expected


@pytest.mark.parametrize(
    ("text", "kinds", "expected"),
    [
        ("in any words", ["maintenance"], "maintenance"),
        ("it burns", ["a kind of a later version"], "other"),
    ],
)
def test_fault_keeps_its_kind_between_versions(text, kinds, expected):
    report = NodeReport.model_validate_json(NodeReport(faults=[text], fault_kinds=kinds).model_dump_json())
    assert report.list_faults() == [(expected, text)]
    assert report.is_in_maintenance == (expected == "maintenance")

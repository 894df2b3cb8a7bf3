"""Which SIP address a node announces, and when two nodes share theirs."""

from __future__ import annotations

import pytest

from workers.clusterer.homes import list_sip_addresses, share_address
from workers.clusterer.node_report import NodeReport, find_report_problems
from workers.settings.sections import Config


@pytest.mark.parametrize(
    ("listeners", "tags", "home"),
    [
        (["127.0.0.1:5060", "192.0.2.7:5060"], {}, "192.0.2.7:5060"),
        (["192.0.2.7:5060", "10.0.0.1:5070"], {}, "10.0.0.1:5070"),
        (["10.0.0.1:5060=203.0.113.5:5060"], {}, "203.0.113.5:5060"),
        (["10.0.0.1:5060", "192.0.2.100:5060"], {"vip": {"address": "192.0.2.100"}}, "192.0.2.100:5060"),
    ],
)
def test_announced_home(listeners, tags, home):
    cluster = {"bind": "tcp://10.0.0.1:5555", "peers": {2: "tcp://10.0.0.2:5555"}, "insecure": True, "tags": tags}
    config = Config.model_validate({"node": {"secret": "s" * 32}, "listen": {"udp": listeners}, "cluster": cluster})
    assert list_sip_addresses(config)[0] == home


@pytest.mark.parametrize(
    ("one", "other", "is_shared"),
    [
        (["192.0.2.100:5060"], ["192.0.2.100:5060"], True),
        (["192.0.2.1:5060", "192.0.2.100:5060"], ["192.0.2.2:5060", "192.0.2.100:5060"], True),
        (["192.0.2.1:5060", "127.0.0.1:5060"], ["192.0.2.2:5060", "127.0.0.1:5060"], False),
        (["192.0.2.1:5060"], ["192.0.2.1:5062"], False),
    ],
)
def test_shared_address(one, other, is_shared):
    assert share_address(NodeReport(sip_addresses=one), NodeReport(sip_addresses=other)) == is_shared


@pytest.mark.parametrize(("has_ssh", "command"), [(True, "`sipherd cluster apply`"), (False, "`sipherd reload`")])
def test_advice_for_a_different_policy_needs_no_ssh_where_there_is_none(has_ssh, command):
    reports = {node: NodeReport(fingerprints={"the policy": str(node)}) for node in (1, 2)}
    (problem,) = find_report_problems(1, reports, has_ssh)
    assert command in problem.text

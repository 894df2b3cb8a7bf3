"""Tests for the registrar rules that are derived from the host and the configuration."""

import random
import socket
from types import SimpleNamespace

import pytest

from proxy.registrar.push import PushRules
from tests.support.calls.world import address
from tests.support.workers.changed_settings import with_setting
from workers.settings import registrar_rules
from workers.settings.hosts_file import read_hosts_file
from workers.settings.registrar_rules import (
    advertised_addresses,
    build_push_rules,
    build_registrar_rules,
    local_host_names,
    registrar_options,
)
from workers.settings.sections import Config


def test_registrar_serves_all_host_names_and_advertised_addresses(context, tmp_path, monkeypatch):
    hosts = tmp_path / "hosts"
    hosts.write_text(
        "192.0.2.6 Sip1.example.com sip1 # sip2\n\n192.0.2.7 SIP1 other.example.com\n"
        "203.0.113.5 no/name sip1 public.example.com\nnowhere sip3\n"
    )
    monkeypatch.setattr(registrar_rules, "HOSTS_FILE", str(hosts))
    monkeypatch.setattr(socket, "gethostname", lambda: "Node-1")
    udp = ["192.0.2.6", "192.0.2.5:5060=203.0.113.5:5080"]
    context.config = with_setting(context.config, "listen", "udp", udp)
    context.config = with_setting(context.config, "node", "domains", ["example.com", "b.example"])
    context.listeners = [address("192.0.2.5:5060"), address("192.0.2.6:5060")]
    streams = [SimpleNamespace(advertised_address=address(f"203.0.113.{n}:5061")) for n in (8, 7)]
    context.stream_tables = SimpleNamespace(listeners=streams)
    assert [each.port for each in advertised_addresses(context)] == [5080, 5060, 5061, 5061]
    assert local_host_names(context) == [b"node-1", b"sip1.example.com", b"sip1", b"public.example.com"]
    assert b"sip3" not in read_hosts_file(str(hosts))
    assert build_registrar_rules(context).random_float is random.random, (
        "jitter keeps phones from refreshing at the same time"
    )
    domains = build_registrar_rules(context).domains
    for host in (b"sip1", b"192.0.2.5", b"203.0.113.5", b"192.0.2.6", b"203.0.113.7"):
        assert domains.local_domain_for_host(host) == b"example.com"
    assert domains.local_domain_for_host(b"b.example") is not None
    assert domains.local_domain_for_host(b"203.0.113.6") is None


@pytest.mark.parametrize(
    ("settings", "replicated"),
    [
        ({}, False),
        ({"storage": {"mode": "single-instance-sql-write-through"}}, True),
        ({"cluster": {"bind": "tcp://127.0.0.1", "peers": {2: "tcp://127.0.0.2"}}}, True),
    ],
)
def test_tombstones_are_kept_when_bindings_are_shared(settings, replicated):
    tags = {"location": {"sharing_tag": "vip"}, "dialog": {"sharing_tag": "other"}}
    config = Config.model_validate({"node": {"id": 9}, **settings, **tags})
    options = registrar_options(config)
    others = {"use_domain": True, "tag": b"vip", "node": 9, "push": None, "hosts": []}
    passed_on = config.registrar.model_dump()
    assert options == passed_on | others | {"replicated": replicated}


def test_push_rules_follow_settings():
    push = {"url": "http://192.0.2.9/push", "services": ["fcm"], "seconds": 9, "max_expires": 7_000}
    config = Config.model_validate({"push": push})
    assert build_push_rules(config) == PushRules((b"fcm",), 7_000, 9.0)
    config = Config.model_validate({"push": push | {"services": ["a"], "google_account": "/dev/null"}})
    assert build_push_rules(config) == PushRules((b"fcm", b"a"), 7_000, 9.0)
    assert build_push_rules(Config()) is None

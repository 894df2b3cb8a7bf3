"""Prometheus scrapes two nodes during calls and has data for every query of the Grafana dashboard."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import PROJECT_ROOT, wait_for
from loadtests.phones.phone import SAMPLE_AUDIO_SDP, Phone, hang_up
from tests.support.servers.process_harness import frozen
from workers.storage.setup import create_tables

pytestmark = [pytest.mark.ours, pytest.mark.skipif(not shutil.which("prometheus"), reason="needs prometheus")]
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
    elif request.method == "OPTIONS":
        request.reply(200)
    elif request.method == "REGISTER":
        request.save()
    elif not request.join_profile("caller", "all", limit=1):
        request.reply(486, "Too many calls")
    else:
        await request.relay_to("carriers")
"""
SETTINGS = """
[metrics]
listen = "METRICS"
[routing]
script = "SCRIPT"
[storage]
urls = ["DATABASE"]
[dialog]
enabled = true
profiles = ["caller"]
[gateways.carriers]
order = "listed"
probe = 0
[gateways.carriers.members]
north = { uri = "sip:NORTH", calls = 20 }
"""
PROMETHEUS_CONFIG = """
global: {scrape_interval: 500ms, scrape_timeout: 500ms}
scrape_configs:
- {job_name: sipherd, static_configs: [{targets: [TARGETS]}]}
"""
VARIABLES = {"$instance": ".*", "$__rate_interval": "1m"}


class Prometheus:
    """A Prometheus server that scrapes the given targets."""

    def __init__(self, directory: Path, targets: list[str]) -> None:
        self.address = f"127.0.0.1:{find_free_port()}"
        file = directory / "prometheus.yml"
        file.write_text(PROMETHEUS_CONFIG.replace("TARGETS", json.dumps(targets)[1:-1]))
        arguments = (f"--config.file={file}", f"--storage.tsdb.path={directory / 'series'}")
        with (directory / "prometheus.log").open("wb") as log:
            self.process = subprocess.Popen(
                ["prometheus", *arguments, f"--web.listen-address={self.address}"], stderr=log
            )

    def query(self, expression: str, at: float = 0.0) -> list[dict[str, Any]]:
        """Run a query, now or at time `at`, and return each series' labels and value."""
        query = urlencode({"query": expression, "time": at or time.time()})
        url = f"http://{self.address}/api/v1/query?{query}"
        try:
            with urllib.request.urlopen(url, timeout=20) as response:
                series = json.load(response)["data"]["result"]
        except urllib.error.HTTPError as error:  # not ready yet
            error.close()
            return []
        except OSError:  # still starting
            return []
        return [item["metric"] | {"value": float(item["value"][1])} for item in series]

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(20)


class MonitoredCluster:
    """Two nodes, a carrier, a caller and a Prometheus server."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        script = directory / "policy.py"
        script.write_text(POLICY)
        self.carrier = stack.enter_context(Phone("carrier", ("127.0.0.1", 9)))
        targets = [f"127.0.0.1:{find_free_port()}" for _ in range(2)]
        settings = []
        for target in targets:
            database = f"sqlite:///{directory}/{len(settings)}.db"
            create_tables(database)
            text = SETTINGS.replace("SCRIPT", str(script)).replace("NORTH", self.carrier.address)
            settings.append(text.replace("METRICS", target).replace("DATABASE", database))
        self.nodes = make_cluster_pair(directory, 1_000, settings, ("location", "dialogs", "profiles"))
        for node in self.nodes:
            stack.enter_context(node)
        self.prometheus = Prometheus(directory, targets)
        stack.callback(self.prometheus.stop)
        self.caller = stack.enter_context(Phone("caller", (self.nodes[0].host, self.nodes[0].port)))
        self.carrier.server = self.caller.server

    def call(self, reject_status: int = 0) -> None:
        """Make a call that the carrier answers or rejects; a concurrent second call gets 486."""
        caller, carrier = self.caller, self.carrier
        invite = caller.build_invite("4930111")
        caller.send(invite)
        packet = carrier.expect(method="INVITE")
        if reject_status:
            carrier.respond(packet, reject_status, "No")
            caller.send_ack_for_failure(invite, caller.expect(reject_status, "INVITE"))
            carrier.expect(method="ACK")
            return
        carrier.respond(packet, 200, "OK", body=SAMPLE_AUDIO_SDP)
        response = caller.acknowledge(invite)
        carrier.expect(method="ACK")
        another = caller.build_invite("4930112")
        caller.send(another)
        caller.send_ack_for_failure(another, caller.expect(486, "INVITE"))
        hang_up(carrier, caller, carrier, (invite, packet, response))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MonitoredCluster]:
    with ExitStack() as stack:
        yield MonitoredCluster(tmp_path_factory.mktemp("place"), stack)


def panels() -> dict[str, list[str]]:
    """Return each panel's queries, with Grafana's variables substituted."""
    queries_by_title = {}
    for panel in json.loads((PROJECT_ROOT / "conf" / "grafana.json").read_text())["panels"]:
        queries = [target["expr"] for target in panel["targets"]]
        for name, value in VARIABLES.items():
            queries = [query.replace(name, value) for query in queries]
        queries_by_title[panel["title"]] = queries
    return queries_by_title


def test_every_grafana_query_has_data(cluster):
    ask = cluster.prometheus.query
    wait_for(lambda: len(ask("count_over_time(sipherd_peer_up[1m]) > 1")) == 2)
    for round in (1, 2):  # a new counter needs a second value to show an increase
        with frozen(cluster.prometheus.process.pid):  # a first value from between the calls would skew the ratios
            cluster.call()
            cluster.call(reject_status=403)
        wait_for(lambda: ask(f"sipherd_gateway_attempts_total == {2 * round}"))  # noqa: B023
    # A late scrape leaves a gap, so all panels are queried at one time without a gap.
    whole = "count(sipherd_gateway_attempts_total == 4) and sum(up) == 2 and sum(sipherd_failures_total) == 4"
    ask = partial(ask, at=wait_for(lambda: ask(whole, at := time.time() - 1) and at))
    series_by_title = {title: [ask(query) for query in queries] for title, queries in panels().items()}
    assert [title for title, series in series_by_title.items() if not all(series)] == []
    assert [sample["value"] for sample in series_by_title["Answer ratio"][0]] == [pytest.approx(1 / 3)]
    assert {sample["cause"] for sample in series_by_title["Failures by cause"][0]} == {"call_limit", "forbidden"}
    (ratio,) = series_by_title["Answer-seizure ratio"][0]
    assert (ratio["gateway"], ratio["value"]) == ("north", 0.5)
    (failures,) = series_by_title["Gateway failures by status code"][0]
    assert failures["code"] == "403"
    assert failures["value"] > 0
    for label in ("gateway", "limit"):
        assert ask(f"rate(sipherd_refusals_{label}_total[1m]) > 0"), label
    calls, capacity = series_by_title["Concurrent calls per gateway"]
    assert {sample["value"] for sample in capacity} == {20}
    assert len(calls) == 2

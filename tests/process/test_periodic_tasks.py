"""Periodic policy tasks run on one worker, and with a sharing tag on one node only."""

from __future__ import annotations

import os
import signal

import pytest

from tests.process.cluster_harness import start_both
from tests.support.servers.process_harness import SETTINGS, table_value, wait_for

pytestmark = pytest.mark.compiled

POLICY = """
import sipherd
import os

@sipherd.every(1, tag="vip")
async def tick(server):
    server.table("runs").increment(str(os.getpid()))
    server.table("runs").increment("all")
    await server.sleep(0.1)

@sipherd.on_every_request
async def route(request):
    request.reply(404)
"""


def test_periodic_task_runs_on_one_worker_and_survives_crash(make_server):
    server = make_server(SETTINGS + "[tables.runs]\n", "sip", POLICY).start()
    wait_for(lambda: (table_value(server, "runs", "all") or 0) >= 2)
    for pid in server.workers():
        before = table_value(server, "runs", "all")
        os.kill(pid, signal.SIGKILL)
        wait_for(lambda before=before: table_value(server, "runs", "all") > before + 1)
    uptime = server.ctl("uptime")["Up time"]
    assert table_value(server, "runs", "all") <= int(uptime.split()[0]) + 2


def test_tagged_task_runs_only_on_active_node(pair):
    more = 'insecure = true\n[tables.runs]\n[routing]\nscript = "policy.py"\n'
    nodes = pair.node(1, pair.url(2), more), pair.node(2, pair.url(1), more)
    for node in nodes:
        (node.config_path.parent / "policy.py").write_text(POLICY)
    one, other = start_both(*nodes)
    for active, backup in ((one, other), (other, one)):
        active.ctl("clusterer_shtag_set_active", "vip/1")
        wait_for(lambda backup=backup: backup.ctl("clusterer_list_shtags")[0]["State"] == "backup")
        before, many = runs(backup), runs(active)
        wait_for(lambda active=active, many=many: runs(active) >= many + 2)
        assert runs(backup) == before


def runs(server):
    return server.ctl("get_statistics", ["sipherd:timed_runs"])["sipherd:timed_runs"]

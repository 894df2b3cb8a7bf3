"""CDR copies on the tutorial's pair, with its default settings and with calls in progress."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import threading
import time
from contextlib import ExitStack, closing, suppress

from loadtests.machine import processes
from loadtests.machine.namespaces import PHONES_IP, VIRTUAL_IP
from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import wait_for
from loadtests.phones.credentials import Credentials
from loadtests.phones.party import AutoReplyUserAgent, SharedUdpTransport
from tests.support.servers.forked_starts import forked_starts
from tests.support.servers.tutorial_pair import CARRIERS, tutorial_pair

SERVER, USER = (VIRTUAL_IP, 5060), "+4930555100"
GAP_WARNING = "the CDR copies have a gap"


class Traffic:
    """A carrier that calls a registered phone several times a second."""

    def __init__(self, stack):
        def connect(host, port):
            return stack.enter_context(closing(SharedUdpTransport(SERVER, host, port)))

        self.carrier = AutoReplyUserAgent("", connect(CARRIERS["north"], 5060))
        self.phone = AutoReplyUserAgent(USER, connect(PHONES_IP, 5062), "example.com")
        self.phone.credentials = Credentials(USER, "secret-1")
        self.caller = AutoReplyUserAgent("+4940123456", self.carrier.shared_transport, "example.com")
        self.completed_calls = []
        self._is_stopped = threading.Event()
        self._thread = threading.Thread(target=self._place_calls)

    def start(self):
        self.phone.register()
        self._thread.start()

    def stop(self):
        if not self._is_stopped.is_set() and self._thread.is_alive():
            self._is_stopped.set()
            self._thread.join()

    def _place_calls(self):
        while not self._is_stopped.wait(0.1):
            leg = self.caller.new_leg(self.phone.aor)
            if self.caller.request(leg, "INVITE").status == 200:
                time.sleep(0.1)
                self.caller.request(leg, "BYE")
                self.completed_calls.append(leg.call_id)


def read_own_calls(node):
    """Return the Call-IDs that a billing script finds in the node's CDR file and its rotated files."""
    lines = [line for path in node.runtime_dir.glob("cdr.jsonl*") for line in path.read_text().split("\n")[:-1]]
    return [json.loads(line)["call_id"] for line in lines]


def export(node, options="", status=0):
    """Return the Call-IDs that `cdr export` prints, and its messages."""
    lines = node.sipherd(f"sipherd cdr export {options}", status=status).splitlines()
    cdrs = [json.loads(line) for line in lines if line.startswith("{")]
    return [cdr["call_id"] for cdr in cdrs], "\n".join(lines[len(cdrs) :])


def list_warnings(node):
    return str(node.ctl("warnings"))


def kill_processes_and_rotate(node):
    for role in ("archiver", "clusterer", "timekeeper"):
        count = len(read_own_calls(node))
        for pid in processes.child_pids_by_role(node.pid)[role]:
            os.kill(pid, signal.SIGKILL)
        wait_for(lambda count=count: len(read_own_calls(node)) > count)
        (node.runtime_dir / "cdr.jsonl").rename(node.runtime_dir / f"cdr.jsonl-{role}")
    node.sipherd("sipherd reload")


def read_status_if_ready(node):
    """Return what `cluster status` prints if it exits with 0. On a busy machine, the nodes are briefly out of step."""
    with suppress(AssertionError):
        return node.sipherd("sipherd cluster status")
    return ""


def destroy_and_replace_active_node(pair):
    lost, survivor = pair.active, pair.standby
    count = len(read_own_calls(lost))
    wait_for(lambda: len(read_own_calls(lost)) > count + 5)
    written = read_own_calls(lost)
    time.sleep(5)  # the promise is for CDRs of this age
    lost.kill_all_processes()
    shutil.rmtree(lost.runtime_dir)
    calls, messages = export(survivor, "--wait 0", status=1)
    assert set(written) <= set(calls)
    assert f"node {lost.number} " in messages
    wait_for(lambda: pair.network.virtual_ip_holder == survivor.number)
    lost.sipherd("sipherd db create")
    lost.start()
    pair.wait_until_ready()
    wait_for(lambda: all(GAP_WARNING in list_warnings(node) for node in pair.nodes))
    assert f"node {lost.number} has lost its disk" in lost.sipherd("sipherd cdr status", status=2)
    assert GAP_WARNING in wait_for(lambda: read_status_if_ready(survivor))
    assert "Accepted" in survivor.sipherd("sipherd cdr forget-gaps")
    wait_for(lambda: not any(GAP_WARNING in list_warnings(node) for node in pair.nodes))
    return written


def test_destroying_each_disk_in_turn_loses_no_cdr(tmp_path):
    with tutorial_pair(tmp_path) as pair, ExitStack() as stack:
        traffic = Traffic(stack)
        stack.callback(traffic.stop)
        pair.start()
        traffic.start()
        kill_processes_and_rotate(pair.active)
        calls, messages = export(pair.standby)
        assert "The list is complete" in messages
        assert len(calls) == len(set(calls)) > 5
        assert read_own_calls(pair.standby) == [], "scripts see no copies"
        assert not any("CDR" in list_warnings(node) for node in pair.nodes)
        written = destroy_and_replace_active_node(pair) + destroy_and_replace_active_node(pair)
        traffic.stop()
        until = f"--to {time.time():.3f}"
        (first, _), (second, _) = (export(node, until) for node in pair.nodes)
        assert first == second
        assert len(first) == len(set(first))
        assert set(written) <= set(first)
        assert set(traffic.completed_calls[-3:]) <= set(first), "the command waits for the last CDRs"
        assert not set(calls) & {call for node in pair.nodes for call in read_own_calls(node)}, "only copies are left"
        assert [node.count_tracebacks() for node in pair.nodes] == [0, 0]


def test_snapshot_that_lacks_uncopied_cdrs_is_a_gap_but_crashes_and_upgrades_are_none(tmp_path):
    with tutorial_pair(tmp_path) as pair, ExitStack() as stack:
        traffic = Traffic(stack)
        stack.callback(traffic.stop)
        pair.start()
        node, peer, snapshot = pair.active, pair.standby, tmp_path / "snapshot"
        subprocess.run(["cp", "-a", "--sparse=always", node.runtime_dir, snapshot], check=True)
        traffic.start()
        kill_processes_and_rotate(node)
        node.sipherd("sipherd upgrade")
        assert "The list is complete" in export(peer)[1]
        peer.kill_all_processes()
        count = len(read_own_calls(node))
        wait_for(lambda: len(read_own_calls(node)) > count)
        traffic.stop()
        node.kill_all_processes()
        shutil.rmtree(node.runtime_dir)
        snapshot.rename(node.runtime_dir)
        peer.start()
        node.start()
        wait_for(lambda: all(GAP_WARNING in list_warnings(each) for each in pair.nodes))
        for each in pair.nodes:
            assert "earlier state of its disk" in export(each, "--wait 0", status=1)[1]


def test_node_without_a_cdr_file_keeps_no_copies_and_is_not_waited_for(tmp_path):
    first, second = make_cluster_pair(tmp_path, 1_000, ('[dialog]\nenabled = true\ncdr_file = "cdr.jsonl"\n', ""))

    def run_export(node):
        return node.run_command("cdr", "export", "-c", str(node.config_path))

    with forked_starts(), first, second:
        wait_for(lambda: run_export(first).returncode == 0)
        assert "keeps no CDR copies" in run_export(second).stderr
        assert "archiver" not in processes.child_pids_by_role(second.pid)

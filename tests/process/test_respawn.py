"""When all workers are killed, their replacements handle the requests sent meanwhile."""

from __future__ import annotations

import os
import signal

import pytest

from tests.process.sip_phone import OptionsPhone
from tests.support.servers.process_harness import SETTINGS, WAIT_TIMEOUT_S, Server, wait_for
from workers.system import priority

pytestmark = pytest.mark.compiled


def nice_of(pid: int) -> int:
    return os.getpriority(os.PRIO_PROCESS, pid)


def test_requests_survive_killing_all_workers(make_server):
    server = make_server(SETTINGS.replace("udp = 3", "udp = 2"), "sip").start()
    with OptionsPhone(server) as phone:
        for iteration in range(30):
            for pid in wait_for(lambda: pids if len(pids := workers(server)) == 2 else None):
                os.kill(pid, signal.SIGKILL)
            names = [f"{iteration}-{number}" for number in range(8)]
            for name in names:
                phone.send_options("known", name)
            assert phone.are_answered(set(names), WAIT_TIMEOUT_S)
    assert server.ctl("get_statistics", "restarts") == {"sipherd:restarts": 60}


def workers(server: Server) -> list[int]:
    return [pid for title, pid in server.children().items() if "worker" in title]


def test_started_child_returns_to_normal_priority(server):
    normal_nice = priority.current_nice()
    wait_for(lambda: min(nice_of(pid) for pid in server.children().values()) == normal_nice)
    assert nice_of(server.pid) in {normal_nice, max(-20, normal_nice - priority.PRIORITY_BOOST_NICE_STEPS)}


# -- Kernel scheduling policy ---------------------------------------------------------------------


# The real worker requires the compiled modules.


def test_idle_workers_use_normal_scheduling(make_server):
    server = make_server(SETTINGS, "sip").start()
    policies = {title: os.sched_getscheduler(pid) for title, pid in server.children().items()}
    assert set(policies.values()) == {os.SCHED_OTHER}
    assert len([title for title in policies if "worker" in title]) == 3

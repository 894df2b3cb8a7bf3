"""A relay that opens no session is reported as impaired, a silent one as unchecked, and neither causes a failover."""

import shutil
import subprocess

import pytest

from loadtests.machine.ports import find_free_port
from tests.support.servers.process_harness import wait_for
from workers.runtime.health_problems import (
    HealthProblemSeverity,
    list_health_problems,
    list_unchecked_services,
    worst_severity,
)
from workers.timekeeper.relay_trial import RelayTrial, can_open_session


@pytest.mark.parametrize(
    ("results", "expected"), [([True, True], ".."), ([None, True], "?."), ([True, False, None, True], ".XX?.")]
)
def test_only_a_rejected_session_is_an_impairment(context, results, expected):
    conditions, remaining, reported = context.tables.periodic_task_runs, iter(results), ""
    trial = RelayTrial(conditions, lambda _: next(remaining))
    for minute in range(len(results)):
        trial.tick(60 * minute, lambda: "127.0.0.1:2223")
        trial.thread.join()
        trial.tick(60 * minute + 1, lambda: "127.0.0.1:2223")
        problems = list_health_problems({}, conditions)
        assert worst_severity(problems) is HealthProblemSeverity.NONE
        reported += "X" * len(problems) + "?" * len(list_unchecked_services(conditions)) or "."
    assert reported == expected


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("rtpengine"), reason="Debian's package rtpengine-daemon is missing")
@pytest.mark.parametrize(("interface", "can_open"), [("127.0.0.1", True), ("192.0.2.19", False)])
def test_real_relay_opens_a_session_only_at_an_address_of_the_machine(interface, can_open):
    control = f"127.0.0.1:{find_free_port()}"
    assert can_open_session(control) is None
    options = ["--config-file=none", "--table=-1", "--foreground", "--log-stderr", "--log-level=0", "--num-threads=1"]
    with subprocess.Popen(["rtpengine", *options, f"--interface={interface}", f"--listen-ng={control}"]) as relay:
        try:
            wait_for(lambda: can_open_session(control) is not None)
            assert can_open_session(control) is can_open
        finally:
            relay.kill()

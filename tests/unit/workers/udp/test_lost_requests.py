"""Credentials that the node did not process are not reported as missing."""

from contextlib import ExitStack

import pytest

from proxy.features.auth.required_tables import DatabaseReadinessGate
from proxy.limits import counters
from proxy.shm.changes import MAX_RING_READERS
from proxy.shm.worker_table import WorkerCommand
from tests.support.workers.udp_worker import Harness
from workers.runtime.log_levels import FIRST_WORKER_PROCESS_TABLE_ROW
from workers.settings.sections import Config


@pytest.fixture
def config(config):
    base = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    return Config.model_validate(base | {"auth": {"enabled": True}, "storage": {"urls": ["sqlite:///unused.db"]}})


@pytest.mark.parametrize(
    ("counter", "is_reported"),
    [
        (counters.SHED_OPTIONS, True),
        (counters.SHED_REGISTER_REFRESHES, False),
        (counters.SHED_INVITES, False),
        (counters.SHED_AFTER_LONG_QUEUEING, False),
        (counters.REJECTED_DURING_SHUTDOWN, False),
    ],
)
def test_challenge_is_forgotten_when_another_worker_sheds_requests(context, lines, counter, is_reported):
    with ExitStack() as stack:
        harness = Harness(context, stack)
        context.eventfds_of_change_readers = [context.stop_fd] * MAX_RING_READERS
        harness.command(WorkerCommand.SERVE)
        harness.worker_table.set_command(1, WorkerCommand.SERVE)
        harness.worker.worker_context.features[DatabaseReadinessGate] = None  # no storage process reads the tables
        assert [response.status for response in harness.send()] == [401]
        context.tables.process_table.counters(FIRST_WORKER_PROCESS_TABLE_ROW + 1).add(counter, 1)
        worker = harness.worker.worker_context
        for _ in range(6):
            worker.set_time(worker.now + 1.1, worker.wall_ms)
            harness.worker.loop.run_timers(worker.now)
    assert ("cause=no_credentials" in "".join(lines)) == is_reported

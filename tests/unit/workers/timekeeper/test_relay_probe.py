"""A node without a working media relay is impaired, but not for a stall or a restart of the relay."""

import socket
from contextlib import ExitStack, closing, suppress

import pytest

from proxy.shm.gateway_table import IS_DISABLED_FIELD, IS_DOWN_FIELD
from workers.runtime.health_problems import HealthProblemSeverity, list_health_problems, worst_severity
from workers.runtime.media_relays import build_media_relay_sets
from workers.settings.media import MediaSettings
from workers.timekeeper.relay_probe import MediaRelayProbe


class Bench:
    def __init__(self, context, stack):
        self.context, self._stack = context, stack
        self.relays = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)) for _ in "ab"]
        for relay in self.relays:
            relay.bind(("127.0.0.1", 0))
        self.a, self.b = ("{}:{}".format(*relay.getsockname()) for relay in self.relays)
        self.restart_timekeeper()

    def restart_timekeeper(self):
        self.probe = self._stack.enter_context(closing(MediaRelayProbe(self.context)))

    def run(self, addresses, seconds):
        """Return X for each impaired second. In a second with a plus in `seconds`, the first relay responds."""
        sets, result = build_media_relay_sets(MediaSettings(rtpengine=addresses), {}), ""
        for second in seconds:
            with suppress(BlockingIOError):
                while second == "+":
                    ping, source = self.relays[0].recvfrom(100)
                    self.relays[0].sendto(ping.split()[0] + b" d6:result4:ponge", source)
            self.probe.tick(sets)
            severity = worst_severity(list_health_problems({}, self.context.tables.periodic_task_runs))
            result += "X" if severity is HealthProblemSeverity.NO_SERVICE else "."
        return result

    def set_flag(self, address, field):
        table = self.context.tables.gateways
        table.write_u32(table.find_or_allocate_row(f"rtpengine {address}".encode(), 1), field, 1)


@pytest.fixture
def bench(context):
    with ExitStack() as stack:
        yield Bench(context, stack)


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [("++---+---+", ".........."), ("++-----++", ".....XX.."), ("-----+", "....X.")],
    ids=["stalls of three seconds", "outage", "dead from the start"],
)
def test_only_a_long_silence_impairs_the_node(bench, seconds, expected):
    assert bench.run([bench.a], seconds) == expected


def test_closed_port_impairs_the_node_also_after_a_restart_of_the_timekeeper(bench):
    bench.relays[1].close()
    assert bench.run([bench.b], "------") == "....XX"
    bench.restart_timekeeper()
    assert bench.run([bench.b], "-") + bench.run([], "-") == "X."


def test_each_set_needs_one_enabled_relay_that_responds(bench):
    assert bench.run([bench.a, bench.b], "+++++") == "....."
    assert bench.run([bench.a, f"1 == {bench.b}"], "+") == "X"
    bench.set_flag(bench.a, IS_DISABLED_FIELD)
    assert bench.run([bench.a, bench.b], "+") == "X"
    bench.set_flag(bench.b, IS_DISABLED_FIELD)
    assert bench.run([bench.a, bench.b], "+") == "."


def test_relay_with_a_host_name_is_judged_by_the_workers(bench):
    assert bench.run(["relay.example:2223"], "-----") == "....."
    bench.set_flag("relay.example:2223", IS_DOWN_FIELD)
    assert bench.run(["relay.example:2223"], "----") == "...X"

"""A slow cloud and a router that pauses harm no call. Each control shows the harm without the mechanism."""

import os
import subprocess
import sys

import pytest

from tests.support.sizes import sized

WITHOUT_WAIT = "from workers.clusterer.lease.tag_lease import TagLease; TagLease.awaits_traffic = lambda *_: False"
WITHOUT_POSTPONEMENT = """from proxy.features.dialog_tracking.failover.takeover import CallSetupFailover
CallSetupFailover.must_postpone_response_timeout = lambda *_: False"""
WITHOUT_RETRANSMISSION = """from proxy.features.dialog_tracking.failover import takeover
takeover._retransmit_pending_requests = lambda _: None"""
OUTLAST = "from proxy.cluster.lease.lease import Lease; Lease._may_outlast_outage = lambda *_: {}"


def simulate(module, arguments, before=""):
    code = f"from tests.simulation.nodes.{module} import main\n{before}\nraise SystemExit(main())"
    command = [sys.executable, "-c", code, *arguments]
    environment = os.environ | {"PYTHONHASHSEED": "0"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def test_audio_returns_with_sip_and_no_second_carrier_is_called_in_a_slow_cloud():
    result = simulate("slow_cloud", sized(["--seeds=2"], full=["--seeds=4", "--step=0.1"]))
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(
    ("module", "arguments", "before", "harm"),
    [
        ("slow_cloud", ["--faults=switchover"], WITHOUT_WAIT, "second carrier"),
        ("slow_cloud", ["--faults=power"], WITHOUT_POSTPONEMENT, "transfer to carrier: second carrier"),
        ("slow_cloud", ["--faults=power"], WITHOUT_RETRANSMISSION, "silent"),
        ("lease_cases", ["last_node_outlasts_a_pause_of_its_router"], OUTLAST.format(False), "something has changed"),
        ("lease_cases", ["last_node_goes_deaf"], OUTLAST.format(True), "] serve"),
    ],
    ids=["no wait", "no postponement", "no retransmission", "gives up at once", "never gives up"],
)
def test_control(module, arguments, before, harm):
    result = simulate(module, arguments, before)
    assert harm in result.stdout, result.stdout + result.stderr

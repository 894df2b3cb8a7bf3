"""The rotate-rtp-ports script keeps a restarted rtpengine off the ports of the calls that it has lost."""

import re
import shutil
import subprocess

import pytest

from loadtests.nodes.rtpengine import RotatingRtpengine
from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.phones.wire import SAMPLE_AUDIO_SDP

SCRIPT = PROJECT_ROOT / "conf/failover/rotate-rtp-ports"


def next_options(directory):
    environment = {"STATE_DIRECTORY": directory, "RTP_PORT_RANGES": " 10-19  20-29 30-39"}
    return subprocess.check_output([SCRIPT, "echo", "-f"], env=environment, text=True).split()


@pytest.mark.parametrize("state", [None, "", "\0\0\0", "1-2\n", "30-39\n"])
def test_ranges_are_used_in_turn(tmp_path, state):
    if state is not None:
        (tmp_path / "port-range").write_text(state)
    for first in (10, 20, 30, 10):
        assert next_options(tmp_path) == ["-f", f"--port-min={first}", f"--port-max={first + 9}"]


def test_relay_starts_although_the_state_cannot_be_written(tmp_path):
    assert next_options(tmp_path / "missing") == ["-f", "--port-min=10", "--port-max=19"]


@pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is not installed")
def test_restarted_relay_offers_other_ports_despite_its_configuration_file(tmp_path):
    config = tmp_path / "rtpengine.conf"
    config.write_text("[rtpengine]\nport-min = 30000\nport-max = 40000\n")
    offer = {"call-id": "1", "from-tag": "a", "sdp": SAMPLE_AUDIO_SDP}
    for first in (30_000, 40_000, 50_000):
        with RotatingRtpengine(tmp_path, options=(f"--config-file={config}",)) as relay:
            port = re.search(rb"m=audio (\d+)", relay.ng_command("offer", **offer)[b"sdp"])[1]
        assert first <= int(port) < first + 10_000

"""The fixtures of the recording tests."""

import shutil

import pytest

from loadtests.nodes.rtpengine import Rtpengine
from tests.support.media.recording import RecordingOffice


@pytest.fixture(scope="package")
def relay(tmp_path_factory):
    if not shutil.which("rtpengine"):
        pytest.skip("needs rtpengine")
    with Rtpengine(tmp_path_factory.mktemp("relay")) as running:
        yield running


@pytest.fixture
def office(request, tmp_path, relay):
    """A `RecordingOffice`. An indirect parameter has its options."""
    office = RecordingOffice(tmp_path, relay, **getattr(request, "param", {}))
    with office.sockets:
        yield office

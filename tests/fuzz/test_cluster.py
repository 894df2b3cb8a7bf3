"""Mutated frames against the codec and a whole node."""

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from proxy.cluster.messages import FrameKind
from tests.fuzz import cluster_targets, frames
from tests.support.sizes import sized

FUZZ_SETTINGS = settings(
    max_examples=sized(150, full=500), deadline=None, suppress_health_check=list(HealthCheck), derandomize=True
)


@FUZZ_SETTINGS
@given(mutation=frames.mutated())
def test_mutated_frames_round_trip_or_are_rejected(mutation):
    cluster_targets.frame(frames.make_frame(*mutation))


@FUZZ_SETTINGS
@given(mutation=frames.mutated())
def test_node_survives_mutated_frames(mutation):
    kind, body = mutation
    cluster_targets.peer(bytes([kind]) + body)


@FUZZ_SETTINGS
@given(edits=st.lists(st.tuples(st.integers(0, 300), st.integers(0, 255)), max_size=4))
def test_mutated_location_records_are_handled(edits):
    data = bytearray(frames.location())
    for at, value in edits:
        data[at % len(data)] = value
    cluster_targets.location_records(bytes(data))


@FUZZ_SETTINGS
@given(edits=st.lists(st.tuples(st.integers(0, 700), st.integers(0, 255)), max_size=4))
def test_mutated_dialog_records_are_handled(edits):
    data = bytearray(frames.dialog())
    for at, value in edits:
        data[at % len(data)] = value
    cluster_targets.dialog_records(bytes(data))


@pytest.mark.parametrize("data", frames.SEEDS)
def test_valid_frames_pass_the_targets(data):
    cluster_targets.frame(data)
    cluster_targets.peer(data)


@pytest.mark.parametrize("kind", sorted(frames.BODIES))
def test_valid_bodies_pass_the_peer_target(kind):
    cluster_targets.peer(bytes([kind]) + frames.BODIES[kind])


def test_fuzzed_node_accepts_valid_changes():
    cluster = cluster_targets.node()
    cluster.on_frame(frames.make_frame(FrameKind.DATA, frames.BODIES[FrameKind.DATA]), 10, frames.WALL + 10)
    store = cluster.replication.replicated_tables
    assert [store.read_record(table, key) for table, key, _ in frames.RECORDS] == [
        body for _, _, body in frames.RECORDS
    ]

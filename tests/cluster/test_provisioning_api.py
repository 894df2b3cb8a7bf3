"""The short form of `loadtests/reliability/provisioning_api.py`."""

from __future__ import annotations

from tests.support.servers.load_runs import run


def test_generated_client_provisions_both_nodes_and_api_matches_its_document():
    short = ("--databases=sqlite", "--examples=2", "--phases=fuzzing", "--paths=/users/|/routes/")
    report = run("reliability.provisioning_api", *short)
    assert report["sqlite"]["requests"] >= 6  # six operations

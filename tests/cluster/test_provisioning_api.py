"""The short form of `loadtests/reliability/provisioning_api.py`."""

from __future__ import annotations

import json


def test_generated_client_provisions_both_nodes_and_api_matches_its_document(run_load_test):
    short = ("--databases=sqlite", "--examples=2", "--phases=fuzzing", "--paths=/users/|/routes/")
    done = run_load_test("loadtests.reliability.provisioning_api", *short)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["sqlite"]["requests"] >= 6  # six operations

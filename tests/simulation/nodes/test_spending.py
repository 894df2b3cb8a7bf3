"""A dialler with a stolen password costs two simulated nodes no more than its cap, whatever fails."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from loadtests.nodes.warm_start import ForkServerClient
from tests.support.sizes import sized


@pytest.fixture(scope="module")
def simulate():
    def run(arguments, before=""):
        fork_server.preload_module(name := "tests.simulation.nodes.spending")
        return fork_server.run(
            ["-c", f"from {name} import main\n{before}\nraise SystemExit(main())", *arguments.split()]
        )

    with closing(ForkServerClient({"PYTHONHASHSEED": "0"})) as fork_server:
        yield run


@pytest.mark.parametrize("arguments", sized(["0-3 --faults kill worker reload move"], full=["0-39", "40-59 --anycast"]))
def test_carriers_bill_what_the_cdrs_state_and_no_more_than_the_cap(simulate, arguments):
    result = simulate(arguments)
    assert result.returncode == 0, result.stdout + result.stderr
    totals = json.loads(result.stdout)
    assert totals["calls"] >= 30 * totals["seeds"]


def test_ledger_notices_calls_that_outlast_their_reservations(simulate):
    before = "from proxy.features.uac import dialog_requests\ndialog_requests.renew_reservation = lambda *_: True"
    assert "cap exceeded" in simulate("0 --faults move", before).stdout

"""Two simulated nodes with the tutorial's policy bill each forwarded call to the right user, whatever fails."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from loadtests.nodes.warm_start import ForkServerClient
from tests.support.sizes import sized


@pytest.mark.parametrize(
    "arguments",
    [
        *(f"{seeds} --kinds=forwards" for seeds in sized(["0-3"], full=["0-49", "50-99"])),
        f"{sized('0-1', full='0-49')} --kinds=all --short",
        "21 --kinds=residential --short",  # a reconnected anycast node takes a call over that its peer has forwarded
        # One node forwards a call during a split, and the other receives the answer of the carrier or of voicemail.
        "66 68 82 --kinds=forwards",
        # Groups and mobiles in a second tenant. The ledger must also object to each other payer in a CDR.
        f"0-{sized(3, full=49)} --kinds=business --faults=kill,move,worker,restart --corrupt",
        "31 85 113 116 --kinds=business",  # a phone's 2xx arrives before the mobile's branch has been restored
    ],
)
def test_ledger_agrees_with_the_nodes(arguments):
    program = "from tests.simulation.nodes.__main__ import main\nraise SystemExit(main())"
    with closing(ForkServerClient({"PYTHONHASHSEED": "0"})) as fork_server:
        result = fork_server.run(["-c", program, *arguments.split()])
    assert result.returncode == 0, result.stdout + result.stderr
    totals = json.loads(result.stdout)
    assert totals["calls"] >= 4 * totals["seeds"]

"""Each call is billed once and for its real duration, whatever the operator does meanwhile."""

from __future__ import annotations

import pytest

from tests.simulation.billing.operations import OperatedSimulation
from tests.simulation.billing.pauses import PausedSimulation
from tests.simulation.billing.simulation import FEATURES, Scenario


@pytest.mark.parametrize(("seed", "feature"), list(enumerate(FEATURES)))
def test_ledger_agrees_with_acc_after_the_operators_actions(tmp_path, seed, feature):
    assert OperatedSimulation(Scenario.from_seed(seed)._replace(feature=feature), tmp_path).run() == []


@pytest.mark.parametrize("seed", [14, 43, 53, 203, 213])
def test_answer_retransmitted_after_a_restart_gives_no_second_cdr(tmp_path, seed):
    assert OperatedSimulation(Scenario.from_seed(seed), tmp_path).run() == []


def test_transfer_resumed_after_a_restart_keeps_the_branch_to_voicemail(tmp_path):
    assert OperatedSimulation(Scenario.from_seed(140276), tmp_path).run() == []


@pytest.mark.parametrize(("seed", "feature"), list(enumerate(FEATURES)))
def test_cdrs_agree_with_the_carriers_after_pauses_and_restarts(tmp_path, seed, feature):
    assert PausedSimulation(Scenario.from_seed(seed)._replace(feature=feature), tmp_path).run() == []

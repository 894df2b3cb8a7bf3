"""No CDR ends before a time up to which the server had already declared its CDRs complete."""

from __future__ import annotations

import orjson

from proxy.dialog.billing.outage import Outage
from proxy.dialog.billing.pending_cdrs import find_earliest_cdr_end_ms
from tests.simulation.billing import node
from tests.simulation.billing.simulation import Scenario, Simulation
from tests.support.sizes import sized

UNRECORDED_END_MS = 1_000  # as in the archiver


def test_no_cdr_ends_in_a_closed_period(tmp_path, monkeypatch):
    set_time, append_cdrs = node.Node.set_time, node._Sweep._append_cdrs
    late, inferred = [], []

    def close_period(self, seconds):
        set_time(self, seconds)
        now_ms, outage = self.worker.wall_ms, Outage(self.dialog_table)
        ends_ms = (find_earliest_cdr_end_ms(*each, outage, now_ms) for each in self.list_dialogs())
        self.closed_until_ms = max(self.closed_until_ms, min([now_ms - UNRECORDED_END_MS, *ends_ms]))

    def check_cdrs(self, lines):
        for cdr in map(orjson.loads, lines):
            inferred.extend(cdr.get("inferred", ()))
            if (early_ms := self._node.closed_until_ms - round(cdr["end"] * 1_000)) > 0:
                late.append((seed, early_ms, cdr["reason"], cdr.get("inferred")))
        return append_cdrs(self, lines)

    monkeypatch.setattr(node.Node, "closed_until_ms", 0, raising=False)
    monkeypatch.setattr(node.Node, "set_time", close_period)
    monkeypatch.setattr(node._Sweep, "_append_cdrs", check_cdrs)
    for seed in range(sized(60, full=1_000)):
        Simulation(Scenario.from_seed(seed), tmp_path).run()
    assert not late, str(late)
    assert "end" in inferred, "some ends were moved back"

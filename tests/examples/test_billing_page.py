"""The sample in docs/billing.md is the CDR that the tutorial's provider writes for such a call."""

import json
import re
from fractions import Fraction

from loadtests.reliability.ledger.tariffs import Tariff
from tests.support.features.billed_provider import BilledProvider
from tests.support.features.provider_kit import LANDLINE
from tests.support.published_policies import ROOT


def normalize(cdr: dict) -> dict:
    """Return a CDR without what differs between equal calls: identifiers become their types, and times start at 0."""
    identifiers = {name: type(cdr[name]) for name in ("did", "call_id", "caller_tag", "callee_tag")}
    return cdr | identifiers | {name: cdr[name] - cdr["start"] for name in ("start", "answer", "end")}


def test_sample_cdr_is_that_of_a_call_through_a_carrier(tmp_path):
    provider = BilledProvider(tmp_path)
    provider.set_tariff("north", Tariff(Fraction(12, 10), first_s=6, then_s=6))
    invite = provider.dial(LANDLINE)
    provider.respond(provider.answer(invite, 180))
    provider.run(4)
    provider.talk(invite, 75)
    (sample,) = re.findall(r"(?ms)^```json\n(.*?)^```", (ROOT / "docs/billing.md").read_text())
    assert [*map(normalize, provider.cdrs)] == [normalize(json.loads(sample))]

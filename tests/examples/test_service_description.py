"""The console's sentence about a call to a user, compared with what the service does with such a call."""

from __future__ import annotations

import random
import re
from datetime import UTC, datetime

import pytest

import sipherd
from sipherd.service import UserSettings
from sipherd.service.user_settings import configure_model
from sipherd.testing.fake_worker import START_UNIX_TIME_MS
from tests.support.features.service_site import ACME, GATEWAYS, ServiceSite
from tests.support.sizes import sized

NUMBER, OUTSIDE, PREMIUM, UNASSIGNED = "+13125550100", "+12025550142", "+19005550100", "+13125550199"
NAMES = ("100", "101", "102")  # the callee and two more users of its tenant
TARGETS = (OUTSIDE, PREMIUM, UNASSIGNED, "101", "109")
PROVIDER = {"numbers": ["+1312555"], "time_zone": "UTC"}
MODEL = configure_model(UserSettings, sipherd.ServiceSettings(country="US", **PROVIDER))
FORWARDS = ("forward_always", "forward_no_answer", "forward_unreachable", "forward_closed", "mobile")


def choose_settings(rng: random.Random, now: datetime) -> dict[str, object]:
    closed_hours = "00:00-01:00" if now.hour >= 2 else "12:00-13:00"
    choices = {name: rng.choice(TARGETS) for name in FORWARDS}
    choices |= {"do_not_disturb": True, "voicemail": False, "open_hours": closed_hours, "barred": ["national"]}
    choices |= {"members": ["101", "102"], "hunt": True}
    return {name: value for name, value in choices.items() if rng.random() < 0.25}


def predict(sentence: str) -> set[str]:
    """Return the parties that a sentence lets ring first; none if the call is rejected."""
    first = re.sub(r" \(the forward .*?\)", "", sentence).partition(", and then")[0].partition(", because")[0]
    first = first.replace("the phone", "100").replace("voicemail", "voicemail 100")
    first = re.split(", | and ", first)[0] if " in turn" in first else first
    parties = set(re.findall(r"voicemail 100|\+[0-9]+|\b10[0-9]\b", first))
    return {f"carriers {x}" if x[0] == "+" else x if " " in x else f"{x}@{ACME}" for x in parties}


@pytest.mark.parametrize("seed", range(sized(60, full=1_000)))
def test_sentence_names_the_parties_that_the_service_rings_first(seed):
    rng = random.Random(seed)
    gateways = GATEWAYS if rng.random() < 0.8 else {"carriers": GATEWAYS["carriers"]}
    site, is_suspended = ServiceSite("US", gateways=gateways, **PROVIDER), rng.random() < 0.15
    now = datetime.fromtimestamp(START_UNIX_TIME_MS // 1_000, UTC)
    settings = {"100": choose_settings(rng, now), "101": {}, "102": {"do_not_disturb": rng.random() < 0.3}}
    has_phone = {"100": not is_suspended and rng.random() < 0.6, "101": True, "102": rng.random() < 0.6}
    site.users.suspended = {f"100@{ACME}"} if is_suspended else set()
    for name in NAMES:
        site.add(f"{name}@{ACME}", *[NUMBER][: name == "100"], has_phone=has_phone[name], **settings[name])

    def find_user(name: str) -> sipherd.CalleeState | None:
        if name not in NAMES:
            return None
        state = MODEL.model_validate(settings[name]), frozenset(), is_suspended and name == "100", False
        return sipherd.CalleeState(
            name, ACME, NUMBER, *state, int(has_phone[name]), frozenset(gateways), now, find_user
        )

    callee = find_user("100")
    sentence = callee.settings.describe_incoming_call(callee)
    reached = site.reached(site.call_in(NUMBER))
    assert predict(sentence) == (set() if isinstance(reached, int) else set(reached.split(", "))), (sentence, settings)

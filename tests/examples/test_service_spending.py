"""The service's spending caps, costs and alerts, against carriers that write their own bill."""

import random
from datetime import datetime
from fractions import Fraction
from zoneinfo import ZoneInfo

import pytest

from loadtests.reliability.ledger.tariffs import Tariff
from proxy.errors import TableError
from proxy.features.spending.alerts import dismiss_alert, list_alerts
from proxy.limits.causes import remedy_for
from tests.support.features.billed_provider import BilledProvider, is_at_carrier
from tests.support.features.provider_kit import (
    ALICE,
    BOB,
    CAROL,
    EVE,
    LANDLINE,
    MOBILE,
    PHONES,
    PREMIUM,
    aor,
    where,
)
from tests.support.sizes import sized

CUBA, FRANCE, SOMALIA, LATVIA = "+5352345678", "+33123456789", "+252612345678", "+37163123456"
DAY_S = 86_400


@pytest.fixture
def provider(tmp_path):
    provider = BilledProvider(tmp_path)
    yield provider
    assert [event for event in provider.world.log.events if event[0] == "error"] == []


def use_tariff(provider, tariff):
    for carrier in ("north", "south"):
        provider.set_tariff(carrier, tariff)


def wait_until(provider, hour):
    now = datetime.fromtimestamp(provider.world.worker.wall, ZoneInfo("Europe/Berlin"))
    provider.run((3_600 * (hour - now.hour) - 60 * now.minute - now.second) % DAY_S or DAY_S)


def live_ordinary_day(provider, rng):
    """Let Alice make some calls at home, and now and then one to France."""
    wait_until(provider, 9)
    for _ in range(rng.randint(1, 4)):
        number = rng.choice([LANDLINE, LANDLINE, MOBILE, MOBILE, FRANCE])
        provider.talk(provider.dial(number), rng.uniform(5, 400))


def run_dialler(provider, hours):
    """Keep thirty channels of Alice busy with calls abroad. After the cap, it tries every ten minutes."""
    end = provider.world.now + 3_600 * hours
    while provider.world.now < end:
        while is_at_carrier(invite := provider.dial(CUBA)):
            provider.connect(invite)
        provider.run(20 if any(call.ended_at is None for call in provider.calls.values()) else 600)


@pytest.mark.parametrize("has_past", [False, True])
def test_night_with_a_stolen_password_costs_no_more_than_the_cap_and_raises_one_alert(provider, has_past):
    provider.set(ALICE, call_limit=30)
    for day in range(4 * has_past):
        live_ordinary_day(provider, random.Random(day))
    provider.run(DAY_S)
    provider.calls.clear()
    use_tariff(provider, Tariff(Fraction(23)))
    wait_until(provider, 23)
    run_dialler(provider, 9)
    assert len(provider.calls) >= 30
    assert 2000 - 23 < provider.bill().total() == provider.spent(aor(ALICE)) <= 2000
    (event,), (alert,) = provider.alerts, list_alerts(provider.table)
    assert (event.user.decode(), event.source.decode()) == (alert.account, alert.source) == (aor(ALICE), PHONES[ALICE])
    assert (event.phrase, alert.reason) == (b"unusual_spending" if has_past else b"cap_reached", "cap_reached")
    assert {cdr["cause"] for cdr in provider.cdrs if cdr.get("dialled") == CUBA} == {"spending_cap"}
    assert [where(provider.dial(number)) for number in ("112", "08001234567", MOBILE)] == [
        "north 112",
        "north +498001234567",
        403,
    ]
    wait_until(provider, 12)
    assert is_at_carrier(provider.dial(MOBILE))


@pytest.mark.parametrize("seed", range(sized(2, full=20)))
def test_ordinary_days_raise_no_alert(provider, seed):
    rng = random.Random(seed)
    for _ in range(8):
        live_ordinary_day(provider, rng)
    provider.talk(provider.dial(LATVIA), 600)
    assert (provider.alerts, {cdr["reason"] for cdr in provider.cdrs}) == ([], {"Downstream BYE"})


@pytest.mark.parametrize("calls", [[(CUBA, 5), (SOMALIA, 5), (LATVIA, 5)], [(CUBA, 1_800)]])
def test_new_countries_raise_an_alert_although_the_amount_is_usual(provider, calls):
    for _ in range(3):
        wait_until(provider, 9)
        provider.talk(provider.dial(FRANCE), 900)
    wait_until(provider, 9)
    for number, seconds in calls:
        assert provider.alerts == []
        provider.talk(provider.dial(number), seconds)
    assert [event.phrase for event in provider.alerts] == [b"unusual_destinations"]
    dismiss_alert(provider.table, aor(ALICE).encode())
    assert list_alerts(provider.table) == []


@pytest.mark.parametrize("seed", range(sized(6, full=200)))
def test_no_mix_of_calls_exceeds_a_cap_and_each_cdr_has_the_carriers_price(provider, seed):
    rng = random.Random(seed)
    for carrier in ("north", "south"):
        increments = rng.choice([(60, 60), (60, 1), (1, 1), (30, 6)])
        provider.set_tariff(carrier, Tariff(Fraction(6 * rng.randint(1, 99), 10), rng.choice([0, 3]), *increments))
    caps = {user: rng.randint(60, 400) for user in (ALICE, BOB)}
    tenant_cap = rng.choice([None, rng.randint(100, 500)])
    for user, cap in caps.items():
        provider.set(user, daily_cents=cap, tenant_daily_cents=tenant_cap, call_limit=30)
    provider.set(BOB, **{rng.choice(["forward_always", "mobile"]): MOBILE})
    wait_until(provider, rng.choice([9, 12]))
    provider.run(DAY_S - 100)  # so that some runs cross noon
    for _ in range(40):
        sent = rng.choice([provider.call_in, lambda: provider.dial(LANDLINE, rng.choice([ALICE, BOB]))])()
        if is_at_carrier(sent) and rng.random() < 0.3:
            sent = provider.answer(sent, rng.choice([503, 486]))[-1]
        if is_at_carrier(sent):
            call = provider.connect(sent)
            provider.run(rng.choice([0, 0.5, 7.3]))
            if rng.random() < 0.6:
                provider.end(rng.choice([call, *provider.calls.values()]))
        elif sent.line.startswith("INVITE"):
            provider.answer(sent, 486)
        provider.run(rng.choice([0, 0, 1, 21.7]))
    provider.run(4_000)
    for call in provider.calls.values():
        provider.end(call)
    provider.run(300)
    bill, cdrs = provider.bill(), [cdr for cdr in provider.cdrs if "cost" in cdr]
    assert {cdr["call_id"]: 100 * Fraction(cdr["cost"]) for cdr in cdrs} == bill != {}
    for user, cap in caps.items():
        billed = sum(bill[cdr["call_id"]] for cdr in cdrs if cdr["billed_to"] == aor(user))
        assert billed == provider.spent(aor(user)) <= cap
    assert tenant_cap is None or bill.total() == provider.spent("example.com") <= tenant_cap


def test_two_long_calls_share_a_small_cap_to_its_end(provider):
    provider.set(ALICE, daily_cents=50)
    calls = [provider.connect(provider.dial(MOBILE)) for _ in range(2)]
    provider.run(400)
    assert [round(call.seconds, -1) for call in calls] == [290, 290]
    assert [(cdr["cost"], cdr["billed_seconds"], cdr["cost_estimated"]) for cdr in provider.cdrs] == 2 * [
        ("0.25", 300, True)
    ]


def test_two_carrier_calls_that_a_transfer_has_joined_end_at_the_cap(provider):
    use_tariff(provider, Tariff(Fraction(20)))
    provider.set(ALICE, daily_cents=200)
    provider.transfer(provider.connect(provider.dial(CUBA)), LATVIA)
    provider.run(1_000)
    assert sorted((cdr["dialled"], cdr["billed_to"]) for cdr in provider.cdrs) == [
        (LATVIA, aor(ALICE)),
        (CUBA, aor(ALICE)),
    ]
    assert [*provider.bill().values()] == [100, 100] == [100 * Fraction(cdr["cost"]) for cdr in provider.cdrs]


def test_tenants_cap_is_shared_by_its_users_only(provider):
    for user in (ALICE, CAROL, EVE):
        provider.set(user, tenant_daily_cents=10)
    provider.talk(provider.dial(MOBILE), 100)
    assert [where(provider.dial(MOBILE, user)) for user in (CAROL, EVE)] == [403, f"south {MOBILE}"]
    assert [(alert.account, alert.source) for alert in list_alerts(provider.table)] == [("example.com", PHONES[CAROL])]
    assert provider.spent(aor(CAROL)) == 0


def test_late_answer_of_an_abandoned_attempt_is_charged_at_its_own_price(provider):
    provider.set_tariff("north", Tariff(Fraction(2)))
    provider.set_tariff("south", Tariff(Fraction(3)))
    first = provider.dial(LANDLINE)
    later = (each for _ in range(32) for each in provider.advance(1))
    second = next(each for each in later if each.to != first.to and is_at_carrier(each))
    call = provider.connect(second)
    provider.respond(provider.answer(first, 200))
    provider.end(call)
    provider.run(60)
    assert sorted((cdr["gateways"].split()[-1], cdr["cost"]) for cdr in provider.cdrs) == [
        ("north", "0.02"),
        ("south", "0.03"),
    ]
    assert provider.spent(aor(ALICE)) == 5


def test_carrier_above_the_maximum_price_is_skipped(provider):
    provider.set_tariff("north", Tariff(Fraction(100)))
    provider.set_tariff("south", Tariff(Fraction(100), fee=Fraction(1)))
    assert where(provider.answer(provider.dial(CUBA), 503)[-1]) == 500
    provider.set(ALICE, allowed=["premium"])
    provider.set_tariff("north", Tariff(Fraction(199)))
    assert [where(provider.dial(number)) for number in (CUBA, PREMIUM)] == [403, f"south {PREMIUM}"]


@pytest.mark.parametrize(
    ("settings", "number", "response", "cause"),
    [
        ({"daily_cents": 0}, MOBILE, "403 Spending cap reached", "spending_cap"),
        ({"max_cents_per_minute": 4}, MOBILE, "403 Price too high", "price_limit"),
        ({"call_limit": 0}, MOBILE, "486 Too many calls", "call_limit"),
        ({}, PREMIUM, "403 Number barred", "barred_number"),
        ({}, "+4930555999", "404 Not Found", "invalid_number"),
    ],
)
def test_each_rejection_has_its_own_cause(provider, settings, number, response, cause):
    provider.set(ALICE, **settings)
    rejection = provider.dial(number)
    cdr = provider.cdr(rejection)
    assert (rejection.line, cdr["cause"], "cost" in cdr, provider.alerts) == (response, cause, False, [])
    assert "default_timeout" not in remedy_for(cause.encode())


def test_free_number_has_its_cost_in_the_cdr_but_not_in_the_cap(provider):
    use_tariff(provider, Tariff(Fraction(1, 8), first_s=1, then_s=1))
    provider.set(ALICE, daily_cents=0)
    provider.talk(provider.dial("08001234567"), 600)
    (cdr,) = provider.cdrs
    assert (cdr["cost"], cdr["price_per_minute"], "cost_estimated" in cdr) == ("0.0125", "0.00125", False)
    assert provider.spent(aor(ALICE)) == 0


def test_international_freephone_is_capped_only_if_it_has_a_price(provider):
    provider.set(ALICE, daily_cents=0)
    assert provider.dial("0080012345678").line.startswith("INVITE")
    use_tariff(provider, Tariff(Fraction(30)))
    assert provider.dial("0080012345678").line == "403 Spending cap reached"


def test_full_table_stops_paid_calls_only(provider):
    with pytest.raises(TableError, match="is full"):
        all(provider.table.set(f"filler {number}", 1) for number in range(10**7))
    assert [where(provider.dial(number)) for number in (MOBILE, "112", BOB)] == [503, "north 112", BOB]

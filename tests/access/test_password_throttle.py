"""Password guessing is throttled, and neither a guesser nor an outdated phone locks anybody out."""

import pytest

from proxy.features.auth.throttle import PasswordThrottle
from tests.access.careless_policy import (
    ALICE,
    ALICES_PHONE,
    BOB,
    CARRIER,
    PASSWORD,
    STRANGER,
    TRUSTED,
    aor,
    make_kit,
    send_as_alice,
)

OFFICE = "198.51.100.7"


@pytest.fixture
def kit(tmp_path):
    return make_kit(
        tmp_path,
        'if request.method == "REGISTER":\n  request.save()\nelif await request.authorize():\n  request.reply(486)',
    )


def register(kit, source, password=PASSWORD, user=ALICE, client=""):
    headers = {"Contact": f"<sip:{user}@{client or source}>"} | (
        {"Via": f"SIP/2.0/UDP {client};branch=z9hG4bK1"} if client else {}
    )
    sent = send_as_alice(
        kit, "sip:example.com", headers, method="REGISTER", password=password, source=source, user=user
    )
    return sent[-1].message.status


@pytest.mark.parametrize(
    ("source", "user", "checked"),
    [
        (lambda n: f"{OFFICE}:5060", lambda n: ALICE, 10),
        (lambda n: f"{OFFICE}:{6000 + n}", lambda n: ALICE, 30),
        (lambda n: f"{OFFICE}:5060", lambda n: f"user{n}", 100),
    ],
    ids=["one port", "many ports", "many users"],
)
def test_guesser_is_throttled_and_the_user_is_not(kit, source, user, checked):
    assert register(kit, f"{OFFICE}:5070") == 200
    statuses = [register(kit, source(n), f"guess {n}", user(n)) for n in range(300)]
    assert statuses == [401] * checked + [503] * (300 - checked)
    assert register(kit, source(300)) == 503  # the right password is not checked either
    assert register(kit, ALICES_PHONE) == 200
    assert register(kit, f"{OFFICE}:5070") == 200  # this phone has authenticated
    assert send_as_alice(kit, aor("112"), source=source(300))[-1].message.status == 486
    kit.advance(30)
    assert register(kit, source(300)) == 200


def test_control_checks_every_guess(kit):
    kit.world.worker.features[PasswordThrottle] = None
    assert {register(kit, STRANGER, f"guess {n}") for n in range(50)} == {401}
    assert register(kit, STRANGER) == 200


def test_office_with_outdated_phones_keeps_working(kit):
    for _ in range(300):  # for ten minutes
        for user in (ALICE, *"abcdefghijklmnopqrst"):
            assert register(kit, f"{OFFICE}:5060", "last year's", user) in (401, 503)
        kit.advance(2)
    assert register(kit, f"{OFFICE}:5062", user=BOB) == 200
    assert register(kit, f"{OFFICE}:5064") == 200  # a new phone of the same user


def test_gateway_is_spared_but_not_a_guesser_behind_a_trusted_proxy(kit):
    assert {register(kit, CARRIER, "outdated") for _ in range(40)} == {401}
    assert [register(kit, TRUSTED, "guess", client=STRANGER) for _ in range(11)][-2:] == [401, 503]
    assert register(kit, TRUSTED, client=ALICES_PHONE) == 200


def test_forged_via_does_not_help(kit):
    assert [register(kit, STRANGER, "guess", client=f"10.0.0.{n}:5060") for n in range(11)][-2:] == [401, 503]

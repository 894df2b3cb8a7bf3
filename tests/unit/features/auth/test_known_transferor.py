"""A client that ignores the challenge to a REFER can transfer only where its source proves who it is."""

from __future__ import annotations

import pytest

from proxy.features.auth.authentication import Authentication
from proxy.features.auth.challenge_watch import ChallengeWatch
from proxy.features.auth.user_lookup import UserLookup
from tests.support.features.toll_fraud_agents import ALICE, DAVE, INNER_VIA, LANDLINE, PREMIUM, SERVER, Agent, Site

TO_PREMIUM = f"sip:{PREMIUM}@example.com"
SETTINGS = f'[listen]\nudp = ["{SERVER}:5060"]\ntcp = ["{SERVER}:5060"]\n[auth]\nenabled = true\n'
ROLES = pytest.mark.parametrize("role", ["caller", "callee"])


def establish(site, role, connection=0):
    """Return Dave's side of a call with the carrier. From then on, his client responds to no challenge."""
    site.dave.connection = connection
    assert site.dave.register() == 200
    if role == "caller":
        call = site.dave.dial(LANDLINE)
    else:
        site.carrier.dial(DAVE)
        call = site.dave.calls[0]
    assert call.status == 200
    site.dave.credentials = None
    return call


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path, settings=SETTINGS)


@ROLES
def test_refer_on_the_authenticated_connection_is_accepted_and_billed(site, role):
    assert establish(site, role, connection=7).refer(TO_PREMIUM) == 202
    assert site.billed(PREMIUM) == [f"{DAVE}@example.com"]


@ROLES
@pytest.mark.parametrize("connection", [0, 8], ids=["UDP", "another connection"])
def test_refer_from_the_same_address_and_port_is_challenged(site, role, connection):
    call = establish(site, role, connection=7)
    site.dave.connection = connection
    assert call.refer(TO_PREMIUM) == 407
    assert PREMIUM not in site.carrier.numbers()


@ROLES
def test_refer_through_a_proxy_on_that_connection_is_challenged(site, role):
    assert establish(site, role, connection=7).send("REFER", f"Refer-To: <{TO_PREMIUM}>", INNER_VIA) == 407


def test_party_cannot_transfer_in_the_name_of_another_user_on_its_connection(site):
    site.dave.connection = 7
    assert site.dave.register() == 200
    neighbour = Agent(site, site.dave.host, ALICE, "example.com")
    site.attach(site.dave)
    neighbour.connection = 7
    site.dave.receive = lambda data: [
        Agent.receive(each, data) for each in (site.dave, neighbour)[data.startswith(b"SIP/") :]
    ]
    site.dave.credentials = None
    neighbour.dial(DAVE)
    responses = len(site.sent)
    site.dave.calls[0].refer(TO_PREMIUM)
    assert [each.data[:11] for each in site.sent[responses:]] == [b"SIP/2.0 407"]


@ROLES
def test_deleted_user_cannot_transfer_on_its_connection(site, role):
    call = establish(site, role, connection=7)
    del site.kit.users.passwords[DAVE]
    site.kit.advance(601)  # [auth] cache_ttl
    assert call.refer(TO_PREMIUM) == 407


@ROLES
@pytest.mark.parametrize(
    ("users", "status"),
    [
        ([], 407),
        ([f"{ALICE}@example.com"], 407),
        (["*@example.net"], 407),
        ([f"{DAVE}@Example.com"], 202),
        (["*@*"], 202),
    ],
)
def test_refer_over_udp_is_accepted_only_for_listed_users(tmp_path, role, users, status):
    site = Site(tmp_path, settings=f"{SETTINGS}udp_refer_users = {users}")
    assert establish(site, role).refer(TO_PREMIUM) == status
    assert site.billed(PREMIUM) == [f"{DAVE}@example.com"] * (status == 202)


@ROLES
def test_listed_user_is_challenged_at_another_port(tmp_path, role):
    site = Site(tmp_path, settings=f"{SETTINGS}udp_refer_users = ['*@*']")
    call = establish(site, role)
    site.dave.hostport = f"{site.dave.host}:5062"
    site.attach(site.dave)
    assert call.refer(TO_PREMIUM) == 407


@pytest.mark.parametrize("responds", [False, True])
def test_challenge_that_gets_no_response_is_logged(site, responds):
    worker, auth = site.worker, site.worker.features[Authentication]
    watch = ChallengeWatch(worker, auth.used_nonces)
    worker.features[Authentication] = Authentication(
        auth.rules, auth.nonce_issuer, auth.used_nonces, worker.features[UserLookup], watch
    )
    credentials, call = site.dave.credentials, establish(site, "callee")
    site.dave.credentials = credentials if responds else None
    site.wait(7)
    assert call.refer(TO_PREMIUM) == (202 if responds else 407)
    site.wait(7)
    lines = [line for line in site.kit.log if "REFER challenge got no response" in line]
    assert len(lines) == (not responds)
    assert all(DAVE in line and "udp_refer_users" in line for line in lines)

"""The operator and the policy choose which digest algorithms are offered, and in which order."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from loadtests.phones.credentials import Credentials
from tests.support.features.toll_fraud_agents import DAVE, PASSWORD, Site

POLICY = """import sipherd
@sipherd.on_request("REGISTER")
async def register(request):
    if request.headers.get("X-Algorithms") is None:
        user = await request.authorize()
    elif "X-Challenge" in request.headers:
        return request.challenge(algorithms=request.headers["X-Algorithms"].split())
    else:
        user = await request.authorize(algorithms=request.headers["X-Algorithms"].split())
    if user:
        request.save()
"""


def make_site(directory: Path, order: str = "strongest") -> Site:
    settings = f'[auth]\nenabled = true\nalgorithms = ["MD5", "SHA-256"]\nalgorithm_order = "{order}"'
    return Site(directory, POLICY, settings=settings)


def list_offered(site: Site) -> list[str]:
    return re.findall(r"algorithm=([\w-]+)", site.dave.received[0].data.decode())


@pytest.mark.parametrize(("order", "offered"), [("strongest", ["SHA-256", "MD5"]), ("listed", ["MD5", "SHA-256"])])
@pytest.mark.parametrize("used", ["MD5", "SHA-256"])
def test_configured_order_is_kept_on_request(tmp_path, order, offered, used):
    site = make_site(tmp_path, order)
    site.dave.credentials = Credentials(DAVE, PASSWORD, (used,))
    assert site.dave.register() == 200
    assert list_offered(site) == offered


@pytest.mark.parametrize("offered", [["MD5"], ["SHA-256"], ["MD5", "SHA-256"], ["SHA-256", "MD5"]])
@pytest.mark.parametrize(("headers", "status"), [((), 200), (("X-Challenge: yes",), 401)])
def test_policy_chooses_the_algorithms(tmp_path, offered, headers, status):
    site = make_site(tmp_path)
    site.dave.credentials = Credentials(DAVE, PASSWORD)
    assert site.dave.register("", f"X-Algorithms: {' '.join(offered)}", *headers) == status
    assert list_offered(site) == offered


def test_algorithm_that_the_policy_has_not_chosen_is_not_accepted(tmp_path):
    site = make_site(tmp_path)
    assert site.dave.register() == 200
    site.dave.credentials.store_challenge = lambda _: True  # it keeps the nonce of the MD5 challenge
    assert site.dave.register() == 200
    assert site.dave.register("", "X-Algorithms: SHA-256") == 401


@pytest.mark.parametrize("names", ["SHA-512-256", "md5", ""])
def test_algorithm_must_be_configured(tmp_path, names):
    site = make_site(tmp_path)
    assert site.dave.register("", f"X-Algorithms: {names}") == 500
    assert "those in [auth] algorithms (SHA-256, MD5)" in "".join(site.kit.log)

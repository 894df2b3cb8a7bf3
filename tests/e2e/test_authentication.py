"""Digest authentication of softphones and SIPp, with forked workers and a real database."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from loadtests.machine import processes
from loadtests.nodes.servers import Server, Sipherd, wait_until
from loadtests.phones.baresip import Baresip, call_and_check_audio
from loadtests.reliability.guessing import PasswordGuesser
from tests.e2e.sipp_runner import Sipp
from tests.support.servers.subscribers import PASSWORD, SETTINGS, add_users

pytestmark = pytest.mark.ours

GuesserFactory = Callable[[str], PasswordGuesser]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """One server with two workers for the tests of this module."""
    server = Sipherd(tmp_path_factory.mktemp("server"), settings=SETTINGS)
    add_users(server)
    with server:
        yield server


@pytest.fixture
def guesser(sipherd: Sipherd) -> Iterator[GuesserFactory]:
    """A factory of password-guessing phones: `guesser("alice")`."""
    with ExitStack() as stack:

        def make(user: str) -> PasswordGuesser:
            return stack.enter_context(PasswordGuesser((sipherd.host, sipherd.port), user))

        yield make


def test_sipp_registers_only_with_correct_password(sipherd: Sipherd, sipp: Callable[..., Sipp]) -> None:
    right = ("-au", "alice", "-ap", PASSWORD, "-auth_uri", "example.com")
    sipp("register_auth", calls=20, rate=50, user="alice", options=right).wait().check(20)
    for user, password in (("alice", "wrong"), ("nobody", PASSWORD), ("bob", "x")):
        guess = ("-au", user, "-ap", password, "-auth_uri", "example.com")
        sipp("register_refused", calls=5, rate=50, user=user, options=guess).wait().check(5)
    assert set(sipherd.bindings()) == {"alice@example.com"}
    statistics = sipherd.statistics("sipherd:")
    assert statistics["sipherd:auth_wrong"] == 15
    assert statistics["sipherd:internal_errors"] == 0


def test_sipp_refreshes_and_unregisters_with_the_password(sipherd: Sipherd, sipp: Callable[..., Sipp]) -> None:
    auth_options = ("-au", "bob", "-ap", PASSWORD, "-auth_uri", "example.com", "-d", "20")
    sipp("register_digest", calls=5, rate=50, user="bob", options=auth_options).wait().check(5)
    assert not sipherd.bindings().get("bob@example.com")


def test_authenticated_softphones_complete_a_call(sipherd: Sipherd, baresip: Callable[..., Baresip]) -> None:
    alice = baresip("alice", tone=440.0, password=PASSWORD)
    bob = baresip("bob", tone=700.0, password=PASSWORD)
    alice.wait_registered()
    bob.wait_registered()
    before = sipherd.statistics("sipherd:")["sipherd:auth_accepted"]
    call_and_check_audio(alice, bob)
    assert sipherd.statistics("sipherd:")["sipherd:auth_accepted"] > before


def test_softphone_authenticates_when_sha_256_is_configured_too(tmp_path: Path) -> None:
    settings = SETTINGS.replace('["MD5"]', '["SHA-256", "MD5"]')
    (tmp_path / "server").mkdir()
    server = Sipherd(tmp_path / "server", settings=settings)
    add_users(server)
    with server, ExitStack() as stack:
        alice = Baresip(tmp_path / "alice", "alice", server.port, password=PASSWORD)
        stack.callback(alice.stop)
        alice.wait_registered()


def test_softphone_with_wrong_password_shows_the_reason(baresip: Callable[..., Baresip]) -> None:
    """baresip repeats a rejected REGISTER at once, until it is throttled."""
    mallory = baresip("alice", password="guess")
    assert wait_until(lambda: "503 Too Many Wrong Passwords" in mallory.output, 20)


def test_all_workers_together_check_only_ten_wrong_passwords(guesser: GuesserFactory) -> None:
    for user in ("bob", "nobody"):
        intruder = guesser(user)
        assert [intruder.guess(f"guess {n}", n) for n in range(50)] == [401] * 10 + [503] * 40
        assert intruder.guess(PASSWORD, 50) == 503
    assert guesser("bob").guess(PASSWORD, 0) == 200


def test_replayed_credentials_are_rejected_by_every_worker(sipherd: Sipherd, guesser: GuesserFactory) -> None:
    """The credentials are replayed with other Call-IDs, which other workers own."""
    alice = guesser("alice")
    assert alice.guess(PASSWORD, 0) == 200
    replays = [guesser("alice").send_credentials(alice.last_authorization) for _ in range(12)]
    assert replays == [401] * 12
    assert sipherd.statistics("sipherd:")["sipherd:auth_replays"] >= 12


def test_hung_database_serves_cached_users_and_gives_others_503(sipherd: Sipherd, guesser: GuesserFactory) -> None:
    cached_user, uncached_user = guesser("alice"), guesser("carol")
    assert cached_user.guess(PASSWORD, 0) == 200
    uncached_user.send_credentials()
    (storage,) = [pid for pid in processes.child_pids(sipherd.pid) if "storage" in processes.process_title(pid)]
    os.kill(storage, signal.SIGSTOP)
    try:
        assert uncached_user.guess(PASSWORD, 0) == 503
        for number in range(20):
            assert cached_user.guess(PASSWORD, number) == 200
    finally:
        os.kill(storage, signal.SIGCONT)
    assert wait_until(lambda: uncached_user.guess("guess", 0) == 401, 20, 0.2)

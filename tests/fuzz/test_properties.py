"""Runs the fuzz targets on mutated input, and compares compiled modules with their sources."""

from __future__ import annotations

from types import ModuleType

import pytest
from hypothesis import HealthCheck, given, settings

from proxy.sip import address
from tests.fuzz import corpus, targets
from tests.support.pure_twin import load_pure
from tests.support.sizes import sized

NAMES = [*targets.COMPILED, "address"]
FUZZ_SETTINGS = settings(
    max_examples=sized(200, full=600), deadline=None, suppress_health_check=list(HealthCheck), derandomize=True
)


@pytest.fixture(scope="module")
def pure() -> dict[str, ModuleType]:
    return load_pure("proxy.sip", NAMES)


@FUZZ_SETTINGS
@given(data=corpus.messages)
def test_mutated_messages_pass_the_targets(data):
    """The scanner agrees with the parser, and every parsed message can be rebuilt."""
    for target in (targets.scan, targets.parse, targets.rebuild):
        target(data)


@FUZZ_SETTINGS
@given(data=corpus.uris)
def test_mutated_uris_pass_the_target(data):
    targets.parse_uri(data)


@FUZZ_SETTINGS
@given(data=corpus.credentials)
def test_mutated_credentials_pass_the_target(data):
    targets.parse_credentials(data)


@pytest.mark.parametrize("data", corpus.SEEDS)
def test_seeds_pass_all_targets(data):
    for target in targets.TARGETS.values():
        target(data)


def compiled() -> dict[str, ModuleType]:
    return {**targets.COMPILED, "address": address}


@pytest.mark.compiled
def test_pure_build_is_python_and_compiled_build_is_not(pure):
    for name in NAMES:
        assert str(pure[name].__file__).endswith(".py")
        assert str(compiled()[name].__file__).endswith(".so")


@pytest.mark.compiled
@pytest.mark.parametrize("data", corpus.SEEDS)
def test_both_builds_parse_seeds_identically(pure, data):
    assert targets.parse_results(compiled(), data) == targets.parse_results(pure, data)


@pytest.mark.compiled
@FUZZ_SETTINGS
@given(data=corpus.messages)
def test_both_builds_parse_messages_identically(pure, data):
    assert targets.parse_results(compiled(), data) == targets.parse_results(pure, data)


@pytest.mark.compiled
@FUZZ_SETTINGS
@given(data=corpus.uris | corpus.values | corpus.credentials)
def test_both_builds_parse_header_values_identically(pure, data):
    assert targets.parse_results(compiled(), data) == targets.parse_results(pure, data)

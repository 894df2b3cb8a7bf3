"""Runs the scripts in kamailio_cases through Kamailio and through their conversion."""

from __future__ import annotations

import os

import pytest

from tests.support.convert.oracle.cases import load_cases
from tests.support.convert.oracle.converted import compare_case, convert_case, format_steps, list_decisions
from tests.support.convert.oracle.generator import compare_scripts, generate_script
from tests.support.convert.oracle.original import is_installed, is_kamailio_6, play_to_original

CASES = load_cases()
INSTALLED = [each for each in ("kamailio", "opensips") if is_installed(each)]

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a network namespace")


@pytest.fixture(scope="module")
def original_results(request, tmp_path_factory):
    """What the original server sends in each selected case."""
    items = [each for each in request.session.items if "original_results" in each.fixturenames]
    cases = [each.callspec.params["case"] for each in items]
    played = [each for each in cases if "reported" not in each.marks and each.program in INSTALLED]
    return play_to_original(played, tmp_path_factory.mktemp("kamailio"))


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_conversion_behaves_like_the_original(case, original_results, tmp_path):
    made = convert_case(case, tmp_path)
    decisions = list_decisions(made)
    if "reported" in case.marks:
        assert any(case.marks["reported"] in each for each in decisions), decisions
        return
    if case.program not in INSTALLED:
        pytest.skip(f"{case.program} or one of its modules is not installed")
    if "not Kamailio 6" in case.marks and is_kamailio_6():
        pytest.skip(f"Kamailio 6 differs: {case.marks['not Kamailio 6']}")
    expected = original_results[case.name]
    if isinstance(expected, str):
        pytest.fail(f"{case.program} fails: {expected}", pytrace=False)
    print(made.output_text_by_file_name["routing.py"], f"{case.program} sent:", format_steps(expected), sep="\n")
    differences = compare_case(case, tmp_path, expected)
    if "differs" in case.marks:
        assert differences, "the case no longer differs: remove its mark"
    elif differences or decisions:
        pytest.fail("\n".join([*differences, *decisions]), pytrace=False)


@pytest.mark.parametrize("program", ["kamailio", "opensips"])
def test_random_scripts_behave_like_the_original(program, tmp_path):
    if program not in INSTALLED:
        pytest.skip(f"{program} or one of its modules is not installed")
    scripts = [generate_script(seed, program) for seed in range(15)]
    results = dict(enumerate(compare_scripts(scripts, program, tmp_path)))
    assert {n: each for n, each in results.items() if each[0] not in ("same", "reported")} == {}
    assert sum(verdict == "same" for verdict, _ in results.values()) > 5


def test_case_names_are_unique():
    names = [each.name for each in CASES]
    assert [each for each in set(names) if names.count(each) > 1] == []

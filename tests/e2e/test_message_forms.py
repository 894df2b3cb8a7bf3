"""Compares the form of sipherd's messages with Kamailio's. proxy/sip/README.md explains each difference."""

from __future__ import annotations

import os
import re
import shutil
from functools import partial
from pathlib import Path

import pytest

from sipherd.converter.compare.scenarios import ScenarioPlayer
from tests.support.convert.oracle.cases import DOMAIN, parse_cases
from tests.support.convert.oracle.converted import KitNetwork, build_kit, convert_case
from tests.support.convert.oracle.original import call_label, is_kamailio_6, play_to_original

CASES = parse_cases(Path(__file__).with_name("message_forms.txt").read_text())
# Kamailio leaves Max-Forwards to the script.
VARYING_VALUES = re.compile(
    r'(?<=branch=)[^;\n]*(?:;i=\w+)?|(?<=;tag=)(?!calle).*|(?<=nonce=")[^"]*|(?:(?<=Forwards: )|(?<=expires=))\d+'
)

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("kamailio") or is_kamailio_6(),
    reason="needs root for a network namespace, and Kamailio 5",
)


def replace(pattern, replacement=""):
    return partial(re.compile(pattern, re.MULTILINE).sub, replacement)


def sort_headers(text):
    head, _, body = text.partition("\n\n")
    start, *lines = head.split("\n")
    return "\n".join([start, *sorted(lines, key=lambda line: line.partition(":")[0]), "", body])


def remove_own_parameters(text):
    def keep_standard_ones(entry):
        return entry[1] + "".join(sorted(re.findall(r";(?:lr|transport=\w+)(?=;|$)", entry[2]))) + ">"

    return re.sub(r"(<sip:192\.0\.2\.100[:\d]*)(;[^>]*)>", keep_standard_ones, text)


def split_routes_of_rsipstack(text):
    return re.sub(r"(?m)^(Record-Route: .*>), ", r"\1\nRecord-Route: ", text) if ";transport=TCP" in text else text


# By the first column of the table in the manual: a function that removes that difference from both servers' messages.
DIFFERENCES = {
    "Default port": replace(r"(?<=192\.0\.2\.100):5060"),
    "Own URI parameters": remove_own_parameters,
    "Position of `received`": replace(r"(;received=[\d.]+)(;branch=.*)", r"\2\1"),
    "Max-Breadth": replace(r"^Max-Breadth: \d+\n"),
    "Server": replace(r"^Server: kamailio.*\n"),
    "Reason phrase of own responses": replace(r"\A(SIP/2\.0 (?:100|200|500)) (?!Peer).*", r"\1"),
    "`algorithm` in an MD5 challenge": replace(r", algorithm=MD5$"),
    "Bindings in the 200 to a REGISTER": replace(r"(;expires=\*)\nContact:", r"\1,"),
    "Supported in the 200 to a REGISTER": replace(r"(\ASIP/2\.0 200[\s\S]*)^Supported: path\n", r"\1"),
    "Space in a list": replace(r"(?<=;lr>,) (?=<sip:192\.0\.2\.52)"),
    "Two Record-Route entries for a Contact that ends in `;transport=TCP`": split_routes_of_rsipstack,
    "Contact in a REGISTER at an edge proxy": replace(r";edge=[\w-]+"),
    "Order of different headers": sort_headers,
}


def list_messages(steps):
    messages = (each.data.decode().replace("\r\n", "\n") for _, sent in steps for each in sent)
    return [VARYING_VALUES.sub("*", text) for text in messages]


def normalize(text, except_for=""):
    for name, remove_difference in DIFFERENCES.items():
        text = text if name == except_for else remove_difference(text)
    return text


@pytest.fixture(scope="module")
def pairs(tmp_path_factory):
    """By case: each of Kamailio's messages with the corresponding one of sipherd."""
    original, found = play_to_original(CASES, tmp_path_factory.mktemp("kamailio")), {}
    for case in CASES:
        assert not isinstance(original[case.name], str), original[case.name]
        convert_case(case, directory := tmp_path_factory.mktemp("sipherd"))
        player = ScenarioPlayer(KitNetwork(build_kit(case, directory)), DOMAIN, call_label(case))
        theirs = [text for steps in original[case.name] for text in list_messages(steps)]
        ours = [text for scenario in case.scenarios for text in list_messages(player.play(scenario))]
        found[case.name] = [*zip(theirs, ours, strict=True)]
    return found


@pytest.mark.parametrize("case", [each.name for each in CASES])
def test_messages_have_the_form_of_kamailios(pairs, case):
    assert pairs[case]
    for theirs, ours in pairs[case]:
        assert normalize(ours) == normalize(theirs)
        assert len(re.findall(r"(?:\nVia: .*)+", ours)) == 1, f"the Via lines are not adjacent:\n{ours}"


@pytest.mark.parametrize("name", DIFFERENCES)
def test_listed_difference_exists(pairs, name):
    assert any(normalize(theirs, name) != normalize(ours, name) for each in pairs.values() for theirs, ours in each)


def test_manual_lists_the_differences():
    page = (Path(__file__).parents[2] / "proxy/sip/README.md").read_text()
    section = page.split("## Message forms")[1].split("\n## ")[0]
    assert {*re.findall(r"(?m)^\| (.*?) \|", section)} == {"Difference", *DIFFERENCES}

"""The manual's example in the test kit, and the mistakes that a policy can make."""

import re

import pytest

from loadtests.reliability.ledger.setup import read_code_blocks
from proxy.sip.sdp import extract_sdp
from sipherd.cli.command_line import run_command
from sipherd.testing import PolicyKit
from tests.support.features.fake_media_relay import sdp
from workers.policy.lint.errors import script_config_warnings
from workers.policy.policy_script import load_policy
from workers.settings.file import load_config

SDP_TYPE = {"Content-Type": "application/sdp"}
EXAMPLE = read_code_blocks("python", "recording.md")[0]
POLICY = EXAMPLE.replace("await request.authorize()", "request.from_uri")
POLICY = POLICY.replace("user.domain", "user.host").replace(
    "request.lookup())", "request.lookup(), authenticate=False)"
)
(INFO_HANDLER,) = (each for each in read_code_blocks("python", "recording.md") if "on_in_dialog" in each)


def write_files(directory, policy):
    (directory / "routing.py").write_text(policy)
    (directory / "sipherd.toml").write_text(read_code_blocks("toml", "recording.md")[0])
    return directory / "sipherd.toml"


def dial(kit):
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    return kit.request("INVITE", "sip:bob@example.com", headers=SDP_TYPE, body=sdp(4000))[-1]


def test_example_passes_the_check_without_warnings(tmp_path, capsys):
    config = str(write_files(tmp_path, EXAMPLE))
    run_command(["check", "-c", config])
    output = "".join(capsys.readouterr()).replace(config, "")
    assert "no errors" in output
    assert "warning" not in output.replace(str(tmp_path), "").lower()


def test_example_records_and_the_policy_can_pause(tmp_path):
    kit = PolicyKit(
        settings=write_files(tmp_path, POLICY + INFO_HANDLER.replace('request.headers.get("Record")', '"off"'))
    )
    answer = kit.answer(dial(kit), 200, headers=SDP_TYPE, body=sdp(5000))[0]
    (invite,) = kit.advance(0.1)
    assert (invite.destination, invite.header("X-Customer")) == ("192.0.2.30:5060", "example.com")
    kit.answer(invite, 200, headers=SDP_TYPE, body=extract_sdp(invite.message).replace(b"sendonly", b"recvonly"))
    kit.advance(0.1)
    reinvite, response = kit.follow_up(answer, "INFO") + kit.advance(0.2)
    assert (reinvite.body.count(b"a=inactive"), response.line) == (2, "200 OK")
    assert (kit.count("sipherd:recording_pauses"), kit.log) == (1, [])


def test_required_recording_lets_an_emergency_call_pass_that_is_not_tracked(tmp_path):
    policy = """import sipherd
@sipherd.on_request("INVITE")
async def call(request):
    if request.record_to("recorders", required=True):
        request.relay("sip:112@192.0.2.31", authenticate=False)
"""
    path = write_files(tmp_path, policy)
    settings = path.read_text().replace("[routing]", '[routing]\nemergency = ["112"]')
    path.write_text(re.sub(r"\[media]\n.*\n", "", settings))
    sent = PolicyKit(settings=path).request("INVITE", "sip:112@example.com", headers=SDP_TYPE, body=sdp(4000))
    assert sent[-1].line.startswith("INVITE sip:112@")


def test_policy_can_pause_a_recording_before_it_relays_the_call(tmp_path):
    relay = re.search(r"(?m)^ *(?=request.relay\(request.lookup)", POLICY)[0]
    policy = POLICY.replace(
        relay + "request.relay(", f"{relay}await request.dialog.pause_recording()\n{relay}request.relay("
    )
    kit = PolicyKit(settings=write_files(tmp_path, policy))
    kit.answer(dial(kit), 200, headers=SDP_TYPE, body=sdp(5000))
    assert (kit.advance(1), kit.count("sipherd:recording_pauses"), kit.log) == ([], 1, [])


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"recorders"', '"tapes"', "tapes"),
        ('"X-Customer"', '"Contact"', "cannot be set"),
        ("user.host", '"a\\r\\nb: c"', "line"),
        ("headers=", 'profile="dtls", headers=', "rtp or srtp"),
        ("headers=", 'network="in side", headers=', "network must be"),
        ("headers=", 'caller="Alice", headers=', "must be a URI"),
        ("headers=", "max_gap=0.5, headers=", "max_gap must be"),
    ],
)
def test_invalid_argument_is_named(tmp_path, old, new, message):
    kit = PolicyKit(settings=write_files(tmp_path, POLICY.replace(old, new)))
    assert dial(kit).line.startswith("500")
    assert message in kit.log[0]


def test_second_record_to_replaces_the_first_with_a_warning(tmp_path):
    policy = POLICY.replace("request.anchor_media()", 'request.anchor_media(); request.record_to("recorders")')
    kit = PolicyKit(settings=write_files(tmp_path, policy))
    kit.answer(dial(kit), 200, headers=SDP_TYPE, body=sdp(5000))
    assert kit.advance(0.1)[0].header("X-Customer") == "example.com"
    assert ["replaces an earlier one" in line for line in kit.log] == [True]


def test_check_warns_of_missing_anchoring(tmp_path):
    file, script = write_files(tmp_path, POLICY.replace("request.anchor_media()", "pass")), tmp_path / "routing.py"
    warnings = script_config_warnings(load_policy(script), script, load_config(file))
    assert "record_to() without anchor_media(): no call is recorded" in warnings


@pytest.mark.parametrize(
    ("arguments", "old", "new", "expected"),
    [
        ("required=True", "", "", ""),
        ("max_gap=0", "", "", ""),
        ("max_gap=2", "", "", "max_gap=2"),
        ("max_gap=10", "[media]", "[gateways.recorders]\nsilence = 20\n[media]", "max_gap=10"),
        ("max_gap=0", "[dialog]", "[dialog]\ndelete_delay = 0", "delete_delay"),
        ("required=True", 'rtpengine = ["127.0.0.1:2223"]', "", "are rejected"),
    ],
)
def test_check_warns_of_settings_that_harm_recorded_calls(tmp_path, arguments, old, new, expected):
    file = write_files(tmp_path, POLICY.replace('record_to("recorders",', f'record_to("recorders", {arguments},'))
    file.write_text(file.read_text().replace(old, new))
    script = tmp_path / "routing.py"
    warnings = script_config_warnings(load_policy(script), script, load_config(file))
    assert [expected in each for each in warnings if "record_to()" in each] == [True] * bool(expected)

"""The options of `select_gateways()`, and `mark_down()`."""

import pytest

from tests.support.decorated_policies import BOB, invite_handler, kit_for, logged

MEMBERS = {"a": {"uri": "sip:192.0.2.50", "weight": 2}, "b": {"uri": "sip:192.0.2.51"}}
BODY = """
        if request.uri.user == "relay":
            await request.relay_to(request.select_gateways("carriers", skip="none")[0])
            return
        if request.uri.user == "mark":
            request.mark_down(request.find_gateway("192.0.2.50"))
        found = request.select_gateways("carriers", {options})
        request.log("seen", names="".join(each.name for each in found))
        request.reply(404)
    """


def kit_with_options(directory, options):
    gateways = {"carriers": {"order": "listed", "members": MEMBERS}}
    return kit_for(directory, invite_handler(BODY.format(options=options)), gateways=gateways)


def selected(kit, uri=BOB):
    kit.request("INVITE", uri)
    return [fields["names"] for fields in logged(kit) if "names" in fields][-1]


def test_round_robin_follows_the_weights(tmp_path):
    kit = kit_with_options(tmp_path, "turn=int(request.uri.user)")
    orders = [selected(kit, f"sip:{turn}@example.com") for turn in range(4)]
    assert orders == ["ab", "ab", "ba", "ab"]


@pytest.mark.parametrize(
    ("weights", "first_gateways"),
    [((50, 50), "abababab"), ((9, 9, 9), "abcabcab"), ((20, 0, 60), "acccaccc"), ((30, 20), "aababaab")],
)
def test_round_robin_spreads_each_gateways_turns(tmp_path, weights, first_gateways):
    members = {
        name: {"uri": f"sip:192.0.2.{ord(name)}", "weight": weight}
        for name, weight in zip("abc", weights, strict=False)
    }
    handler = invite_handler(BODY.format(options="turn=int(request.uri.user)"))
    kit = kit_for(tmp_path, handler, gateways={"carriers": {"members": members}})
    firsts = [selected(kit, f"sip:{turn}@example.com")[0] for turn in range(8)]
    assert "".join(firsts) == first_gateways


@pytest.mark.parametrize(
    ("skip", "at_once", "when_trial_is_due"),
    [("unavailable", "b", "ab"), ("unresponsive", "b", "b"), ("none", "ba", "ab")],
)
def test_gateway_that_the_policy_marks_down(tmp_path, skip, at_once, when_trial_is_due):
    kit = kit_with_options(tmp_path, f"skip={skip!r}")
    assert selected(kit, "sip:mark@example.com") == at_once
    kit.advance(31)
    assert selected(kit) == when_trial_is_due


@pytest.mark.parametrize(("skip", "order"), [("unavailable", "b"), ("unresponsive", "ba")])
def test_gateway_that_responds_with_503(tmp_path, skip, order):
    kit = kit_with_options(tmp_path, f"skip={skip!r}")
    for _ in range(30):
        kit.answer(kit.answer(kit.request("INVITE", "sip:relay@example.com")[-1], 503)[-1], 404)
    assert selected(kit) == order

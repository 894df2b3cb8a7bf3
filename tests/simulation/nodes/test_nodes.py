"""Seeded faults on two whole nodes: no call and no CDR may be lost.

The simulation replaces the interpreter's clocks, so it runs in a process of its own.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from loadtests.nodes.warm_start import ForkServerClient
from loadtests.reliability.layouts.definitions import LAYOUTS
from loadtests.reliability.layouts.table import PAGE, format_table
from tests.simulation.nodes.faults import FAULTS
from tests.simulation.nodes.link_faults import LINK_FAULTS
from tests.simulation.nodes.relay_faults import RELAY_FAULTS
from tests.support.sizes import sized

ANYCAST_SPLITS = "--corrupt --layout=anycast --faults=unplug,flap,split,stranded"


@pytest.fixture(scope="module")
def simulate() -> Iterator[Callable[..., subprocess.CompletedProcess[str]]]:
    """A function that runs the simulation's command, after the Python statements in `before`."""

    def run(*arguments: str, before: str = "", module: str = "__main__") -> subprocess.CompletedProcess[str]:
        fork_server.preload_module(name := f"tests.simulation.nodes.{module}")
        return fork_server.run(["-c", f"from {name} import main\n{before}\nraise SystemExit(main())", *arguments])

    with closing(ForkServerClient({"PYTHONHASHSEED": "0"})) as fork_server:
        yield run


@pytest.mark.parametrize(
    "seeds",
    [
        f"0-{sized(2, full=19)}",
        *(f"{seeds} --short" for seeds in sized(["20-27"], full=["20-59", "60-99"])),
        f"0-{sized(2, full=49)} --short --faults=pause,restart",
        f"0-{sized(1, full=49)} --short --faults=relay-restart,relay-bounce --habits=all",
        *sized(["0-2 --faults=links --short"], full=[f"{x}-{x + 24} --faults=links" for x in range(0, 100, 25)]),
    ],
)
def test_ledger_agrees_with_the_nodes(simulate, seeds):
    result = simulate(*seeds.split())
    assert result.returncode == 0, result.stdout + result.stderr
    totals = json.loads(result.stdout)
    assert totals["calls"] >= 4 * totals["seeds"]
    assert totals["excused_calls"] < totals["calls"] / 20


@pytest.mark.parametrize(
    "arguments",
    [
        "20050 --faults=links",
        "30743 --faults=links --short",
        "31628 --faults=links --short",
        "31735 --faults=links --short",
        "31886 --faults=links --short",
        "31628",
        "200015 --faults=links",
        "310043 --faults=links",
        "310055 --faults=links",
        "320121",
        "320441",
        "320492",
        "320144 320601 320855 320879 321068",  # a restarted anycast node
        "320576",
        "121397871053 --corrupt",  # the second BYE of a transferred call is late
        "321149",
        "310345 --faults=links",
        "340439 --faults=links",
        "351530",
        "361394 7000118 --faults=links",
        "76851080078 236004892064 --corrupt",
        "7001238 9000811",
        "361887 --faults=links",  # a re-INVITE has not reached the callee when the node fails
        "121397871046 --corrupt --faults=links",
        "159360879191 121397871008 121397871069 --corrupt",  # the new node sees only a retransmitted 2xx
        "9000060 9000271 9000848",  # a trunk's challenge reaches the anycast node that lacks the call
        "350686",  # that challenge is retransmitted after the next carrier has answered
        "9000102 --faults=links",  # an outage swallows the carrier's failure response
        "6000483",  # a merge gives the leg that was hung up an earlier answer than the call's
        "6000250 7000948 7001197",  # in a split, the node without the record forwards the first 2xx of a hidden call
        "76851080162 --corrupt",  # the new holder repeats a transfer whose call has ended on the other node
        "9100406 9100944",  # a carrier's only 180 is lost in a restart or a split, so its spare gets the call
        "311064 361739 361302 7000138 7000300 9000638 --faults=links",  # a handover over a lossy link
        "9100670 --faults=links",  # a lossy standby is not better connected
        "360727 8000102 --faults=links",  # the switch returns during the standby's trial
        "350244 351723 7000880",  # the replaced holder keeps the virtual IP
        "9000380",  # a call began to ring while the clock was wrong
        "340232 360542 361324 900014 9000656 9100221 9100465 7000291 --faults=links",  # a party's re-INVITE is lost
        "121397871015 121397871062 --corrupt --faults=links",
        "9001007 --faults=links",  # the carrier takes that re-INVITE for a retransmission
        "7000687 --faults=links",  # both nodes forward one BYE
        "14 43 --faults=active-lossy --kinds=local",  # the new holder lacks the CSeq of a ping
        "9100972 9101101 9000793 --faults=relays",  # the relay stalls or restarts in the midst of a re-INVITE
        "7001062",  # an anycast split heals while a transfer's target answers
        "127 --faults=active-lossy,switch-reboot --kinds=local",  # a re-INVITE's 200 outlives the call's record
        "9000510",  # the transferee hangs up while the call's anycast node has missed the end of the transfer
        "236004892086 --corrupt",  # a flapping link loses each CANCEL that is passed to the call's anycast node
        "14000016 --corrupt --layout=anycast",  # the post-dial delay expires on an unplugged node
        f"14000173 14000206 {ANYCAST_SPLITS}",  # the peer forwards the 487 that follows a timeout's CANCEL
        f"14000187 {ANYCAST_SPLITS}",  # the phone has answered through the peer, and voicemail is called too
        "9001007 --faults=links --hidden=1 --b2bua",  # a BYE arrives before the new holder has repeated a lost ping
        "15000568 --corrupt --faults=links",  # after an outage, a BYE is the only sign that the first carrier answered
        "18000394 --corrupt --layout=vip --kinds=all",  # the new holder knows only a hunt group's first mobile
        "18000738 --corrupt --layout=vip --kinds=all",  # a mobile answers through a node that lacks the call
    ],
)
def test_seed_that_has_failed(simulate, arguments):
    result = simulate(*arguments.split())
    assert result.returncode == 0, result.stdout + result.stderr


def test_lost_reinvite_excuses_no_silence_after_its_retransmission(simulate):
    """This seed loses a re-INVITE only with the timing of a move that an ACK does not restart."""
    before = "from proxy.features.media_moves import audio_check, mover\n"
    before += "mover.MediaMover.on_ack_during_move = lambda *_: None\n"
    assert simulate("9001007", "--faults=links", before=before).returncode == 0
    before += "audio_check._choose_remedy = lambda *_: None"
    assert ": silent" in simulate("9001007", "--faults=links", before=before).stdout


def test_bye_is_repeated_for_a_call_that_the_new_holder_has_changed_after_its_end(simulate):
    """This seed meets its race only with the timing of a server that sends 100 Trying to every slow re-INVITE."""
    before = "from proxy.core import request; request._MAX_TIMES_TO_AWAIT_NEXT_HOP = 0"
    assert "left open" not in simulate("159360879120", "--corrupt", "--faults=links", before=before).stdout


def simulate_without_cdrs(simulate, listed, *options):
    """Run a seed in which no CDR is written. `listed` has the arguments of each known failure."""
    before = f"""import tests.support.known_failures as known, workers.timekeeper.dialogs
known.KNOWN_FAILURES = [known.KnownFailure(*each, '') for each in {listed}]
workers.timekeeper.dialogs.CdrFile.append = lambda *_: True"""
    return simulate("0", "--short", "--faults=kill", "--layout=vip", *options, before=before)


@pytest.fixture(scope="module")
def missing_cdr_count(simulate):
    return len(simulate_without_cdrs(simulate, []).stdout.splitlines()) - 1


@pytest.mark.parametrize(
    ("seed", "unlisted_count", "faults", "violation", "option", "status"),
    [
        (0, 0, "kill", "CDR missing", "--expect-known", 0),
        (0, 0, "kill", "CDR missing", "--verbose", 1),
        (1, 0, "kill", "CDR missing", "--expect-known", 1),
        (0, 1, "kill", "CDR missing", "--expect-known", 1),
        (0, 0, "links", "CDR missing", "--expect-known", 1),
        (0, 0, "kill", "no node serves", "--expect-known", 1),
    ],
)
def test_only_a_listed_failure_is_expected_and_it_is_still_reported(
    simulate, missing_cdr_count, seed, unlisted_count, faults, violation, option, status
):
    listed = ({seed: missing_cdr_count - unlisted_count}, f"nodes --faults={faults} --layout=vip", violation)
    result = simulate_without_cdrs(simulate, [listed], option)
    assert result.returncode == status, result.stdout + result.stderr
    assert ": CDR missing" in result.stdout
    assert json.loads(result.stdout.splitlines()[-1])["failed_seeds"] == 1


SERVES_AT_ONCE = "from workers.udp import cluster_wait; cluster_wait._MAX_ANYCAST_START_DELAY_S = -1"
FAILS_OVER_WITHOUT_TRAFFIC = """from proxy.features.dialog_tracking.failover import takeover
takeover.may_anycast_peer_have_all_traffic = lambda _: False"""


@pytest.mark.parametrize(
    ("seed", "before"),
    [
        pytest.param("320670", FAILS_OVER_WITHOUT_TRAFFIC, id="an INVITE is not retransmitted after its CANCEL"),
        pytest.param("320672", "", id="a node without traffic does not ping its peer's call"),
        pytest.param("321009", "", id="a challenge that the peer has seen does not end a transfer"),
    ],
)
def test_split_anycast_pair(simulate, seed, before):
    """These seeds meet their race only with the timing of nodes that serve as soon as they have started."""
    result = simulate(seed, before=f"{SERVES_AT_ONCE}\n{before}")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(
    ("before", "is_called"), [("", False), (FAILS_OVER_WITHOUT_TRAFFIC, True)], ids=["guard", "control"]
)
def test_anycast_node_without_traffic_does_not_call_the_next_carrier(simulate, before, is_called):
    result = simulate("320670", "--trace", before=f"{SERVES_AT_ONCE}\n{before}")
    assert result.returncode == 0, result.stdout + result.stderr
    assert ("node 2 | south gets INVITE" in result.stdout) == is_called


FAULTS_WITH_EXCUSES = ("kill", "split", "stranded", "active-lossy", "switch-reboot", "relay-stall")


@pytest.mark.parametrize("fault", sized(FAULTS_WITH_EXCUSES, full=(*FAULTS, *LINK_FAULTS, *RELAY_FAULTS)))
def test_ledger_notices_a_corrupted_cdr_under_any_fault(simulate, fault):
    result = simulate("1", "--short", "--corrupt", f"--faults={fault}")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_feature_works_in_layout(simulate, layout):
    faults = ["power cut", "none"] if len(LAYOUTS[layout].places) > 1 else ["power cut"]
    result = simulate("--quick", "--scenarios=features", "--layouts", layout, "--faults", *faults, module="layouts")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("layout", sized(["pair", "cold-standby", "anycast", "own-addresses"], full=LAYOUTS))
def test_call_that_repeats_the_identifiers_of_another_is_billed(simulate, layout):
    faults = sized([LAYOUTS[layout].faults[0]], full=["none", *LAYOUTS[layout].faults])
    result = simulate("--quick", "--scenarios=fraud", "--layouts", layout, "--faults", *faults, module="layouts")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("layout", sized(["sites", "own-addresses"], full=LAYOUTS))
def test_outage_is_not_billed(simulate, layout):
    cases = "--scenarios", "unseen-end", "unseen-end-no-pings", "--faults", "blackout", "blackout and wipe"
    result = simulate("--quick", "--layouts", layout, *cases, module="layouts")
    assert result.returncode == 0, result.stdout + result.stderr


def test_call_through_the_home_of_its_callee_stays_with_the_node_that_tracks_it(simulate):
    cases = "--scenarios", "call", "pinged", "lifetime", "blind", "--faults=none"
    result = simulate("--quick", "--layouts=own-addresses", *cases, module="layouts")
    assert result.returncode == 0, result.stdout + result.stderr


def test_bye_that_is_retransmitted_to_any_node_passes_while_a_third_is_down(simulate):
    layout = "--layouts=anycast", "--nodes=3", "--routing=random", "--faults=power cut"
    result = simulate("--quick", *layout, "--scenarios=pending-bye", "--repeat=100", "--seed=1", module="layouts")
    assert result.returncode == 0, result.stdout + result.stderr


def test_restarted_home_of_a_callee_does_not_take_over_its_ringing_calls(simulate):
    cases = "--scenarios", "302", "late-ringing", "--faults=restart"
    result = simulate("--quick", "--layouts=own-addresses", *cases, module="layouts")
    assert result.returncode == 0, result.stdout + result.stderr


def test_calls_survive_races_with_replication(simulate):
    result = simulate(module="races")
    assert result.returncode == 0, result.stdout + result.stderr


def test_call_that_is_being_changed_has_audio_as_soon_as_the_others(simulate):
    result = simulate(*sized(["--step=0.03"], full=["--step=0.004", "--seeds=3"]), module="mid_call")
    assert result.returncode == 0, result.stdout + result.stderr


def test_reload_harms_no_call_and_leaves_its_jobs_in_one_worker(simulate):
    result = simulate(*sized(["--faults", "during-move", "move-waits"], full=["--seeds=5"]), module="reloads")
    assert result.returncode == 0, result.stdout + result.stderr


def test_reload_simulation_notices_an_old_worker_that_keeps_its_jobs(simulate):
    before = """from workers.udp.job_handover import JobHandover
JobHandover.owns_call = JobHandover.publish_retained_calls = lambda *_: True"""
    assert "two workers have jobs" in simulate("--faults=move-waits", module="reloads", before=before).stdout


def test_new_node_continues_the_cseq_and_sdp_of_messages_that_were_not_replicated(simulate):
    """The seeds 30743 and 31628 once met such an answer, and 31735 and 31886 such a request."""
    result = simulate(*sized(["--step=0.004"], full=["--step=0.004", "--seeds=3"]), module="unreplicated")
    assert result.returncode == 0, result.stdout + result.stderr


def test_call_whose_bye_has_crossed_a_failover_is_billed_until_that_bye(simulate):
    result = simulate(*sized(["--faults", "move", "kill"], full=["--step=0.2", "--seeds=3"]), module="lost_bye")
    assert result.returncode == 0, result.stdout + result.stderr


def test_bye_that_is_retransmitted_after_a_quick_failover_keeps_its_cseq(simulate):
    """In seed 2, the standby gets the lease before it misses its peer's heartbeats."""
    result = simulate("--faults=kill", "--step=0.5", "--seeds=3", module="lost_bye")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("is_resumed", [True, False])
def test_b2bua_reinvite_that_has_got_100_trying_is_sent_again_by_the_new_node(simulate, is_resumed):
    control = "import workers.udp.request_recovery as r; r.RequestRecoveryAfterCrash._resume = lambda *_: None"
    faults = ("kill", "active-unplugged") if is_resumed else ("kill",)
    result = simulate("--faults", *faults, before="" if is_resumed else control, module="lost_reinvite")
    assert (json.loads(result.stdout.splitlines()[-1])["problems"] == 0) == is_resumed, result.stdout + result.stderr


def test_old_holder_leaves_the_offer_of_a_reinvite_that_the_new_node_continues(simulate):
    result = simulate("--faults=move", sized("--step=0.2", full="--step=0.05"), module="lost_reinvite")
    assert result.returncode == 0, result.stdout + result.stderr


def test_switch_reboot_drops_no_call_that_is_being_put_on_hold(simulate):
    result = simulate(*sized([], full=["--step=0.004", "--seeds=3"]), module="switch_reboot")
    assert result.returncode == 0, result.stdout + result.stderr


def test_failover_with_a_move_follows_its_documented_code_path(simulate):
    result = simulate(module="code_path")
    assert result.returncode == 0, result.stdout + result.stderr


def test_no_callee_is_left_ringing_when_a_link_fails(simulate):
    result = simulate(
        *sized(["--faults", "active-private", "active-unplugged", "router-silent"], full=[]), module="lost_cancel"
    )
    assert result.returncode == 0, result.stdout + result.stderr


def test_dead_call_ends_although_no_ping_outlasts_a_failover(simulate):
    result = simulate(module="repeated_failovers")
    assert result.returncode == 0, result.stdout + result.stderr


def test_invite_that_both_nodes_route_in_a_split_brain_has_one_cdr(simulate):
    result = simulate(*sized(["--faults=return-early"], full=[]), module="double_invite")
    assert result.returncode == 0, result.stdout + result.stderr


def test_invite_that_both_nodes_route_at_the_same_pace_has_one_cdr(simulate):
    result = simulate("--faults=stay", "--seeds=2", module="double_invite")
    assert result.returncode == 0, result.stdout + result.stderr


def test_call_that_the_other_node_has_moved_in_a_split_brain_ends_and_has_no_audio_cause(simulate):
    result = simulate(module="split_answer")
    assert result.returncode == 0, result.stdout + result.stderr


def test_call_whose_invite_both_nodes_have_forwarded_gets_audio_and_later_calls_are_left_alone(simulate):
    result = simulate(module="lost_setup")
    assert result.returncode == 0, result.stdout + result.stderr
    report = json.loads(result.stdout)
    assert report["longest_silence_s"] <= 2.5
    assert report["later_invites"] == [1] * 4


@pytest.mark.parametrize(("fault", "violation"), [("standby-deaf", "two nodes act"), ("active-deaf", "silent")])
def test_simulation_fails_if_the_address_is_the_right_to_act(simulate, fault, violation):
    without_votes = """from proxy.cluster.lease.lease import Lease
from proxy.cluster.lease.observations import Observations
Lease._find_reason = Lease._is_replaced = Observations.is_cut_off = lambda *_: None
Lease._is_elected = lambda lease, _: lease.seen.has_address"""
    result = simulate("0-1", "--short", f"--faults={fault}", before=without_votes)
    assert f": {violation}" in result.stdout, result.stdout + result.stderr


def test_the_right_node_holds_the_lease(simulate):
    result = simulate(*sized([], full=["--all"]), module="lease_cases")
    assert result.returncode == 0, result.stdout + result.stderr


def test_some_node_serves_on_ordinary_networks(simulate):
    former_failures = ("70068", "70300", "80075", "90222", "90235", "101185", "110472", "121266", "130204")
    result = simulate("--pairs", *former_failures, module="availability")
    assert result.returncode == 0, result.stdout + result.stderr


def test_standby_that_returns_during_its_trial_does_not_keep_the_traffic(simulate):
    result = simulate("--repairs", module="availability")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("seeds", sized(["0-1"], full=[f"{first}-{first + 99}" for first in range(0, 500, 100)]))
def test_some_node_serves_under_overlapping_faults(simulate, seeds):
    result = simulate(seeds, module="availability")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(
    ("sabotage", "trials", "violation"),
    [
        ("Observations.is_address_silent = False", "'active-power'", "no node serves"),
        ("Observations.is_cut_off = lambda *_: False", "'active-unplugged'", "two nodes act"),
        ("Observations.is_cut_off = Observations.is_alone", "'no-cluster-link'", "the holder has lost the address"),
    ],
)
def test_each_rule_of_the_lease_is_judged(simulate, sabotage, trials, violation):
    before = f"from proxy.cluster.lease.observations import Observations\n{sabotage}"
    result = simulate("--pairs", "--only", trials, "--only", "'plain'", before=before, module="availability")
    assert f": {violation}" in result.stdout, result.stdout + result.stderr


def test_manual_has_current_feature_table():
    assert format_table() in PAGE.read_text(), "run python -m loadtests.reliability.layouts.table"


def test_seed_gives_same_trace_regardless_of_earlier_seeds(simulate):
    alone, later = (simulate(*seeds, "--short", "--trace").stdout.splitlines()[:-1] for seeds in (["3"], ["0", "3"]))
    assert len(alone) > 50
    assert later[-len(alone) :] == alone


@pytest.mark.parametrize(
    ("sabotage", "violation"),
    [
        ("workers.timekeeper.dialogs.CdrFile.append = lambda *_: True", "CDR missing"),
        ("tests.simulation.nodes.network.Network.send_frame = lambda *_: None", "failed"),
    ],
)
def test_ledger_detects_a_broken_node(simulate, sabotage, violation):
    before = f"import workers.timekeeper.dialogs, tests\n{sabotage}"
    result = simulate("0-1", "--short", "--faults=kill", "--layout=vip", before=before)
    assert result.returncode == 1, result.stderr
    assert f": {violation}" in result.stdout

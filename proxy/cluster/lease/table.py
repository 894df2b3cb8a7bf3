"""The lease's states and transitions. README.md shows the same table, and a test compares the two."""

from __future__ import annotations

from collections.abc import Collection
from enum import StrEnum
from typing import Final, NamedTuple


class State(StrEnum):
    """A node's relation to one lease."""

    STANDBY = "standby"  # it must not have the virtual IP
    CANDIDATE = "candidate"  # it may take the virtual IP
    TRYING = "trying"  # it may take the virtual IP, but only to find out whether that gets it a response
    HOLDER = "holder"  # it has the virtual IP, and acts
    HANDING_OVER = "handing over"  # it acts until it has given the virtual IP to a peer
    CONFIRMING = "confirming"  # it was the holder before a pause, and acts again once no peer has replaced it


class Condition(StrEnum):
    """What a transition depends on."""

    MUST_WAIT = "must wait"  # there is a `Reason`
    FREE = "free"  # there is none, and the node is not cut off
    CUT_OFF = "cut off"  # its peers and the other machines that responded before have fallen silent
    ELECTED = "elected"  # it has the virtual IP, and each peer has agreed or is silent
    TRIAL_DUE = "trial due"  # it is cut off, and no node has seemed to serve for seconds
    TRIAL_PASSED = "trial passed"  # with the virtual IP, it gets responses or the phones' messages
    TRIAL_OVER = "trial over"
    NO_ADDRESS = "no address"
    REPLACED = "replaced"  # a peer or the witness names another holder that takes precedence
    PAUSED = "paused"  # this process has not run for so long that a peer may have taken over
    HANDOVER_DUE = "handover due"  # by command, for maintenance, or because a peer is better connected
    HANDOVER_FAILED = "handover failed"


class Transition(NamedTuple):
    """A row of the table."""

    sources: tuple[State, ...]
    condition: Condition
    target: State


ACTIVE_STATES: Final = (State.HOLDER, State.HANDING_OVER, State.CONFIRMING)  # those in which the sharing tag is active

# The first row that matches applies.
TRANSITIONS: Final = (
    Transition((State.STANDBY,), Condition.FREE, State.CANDIDATE),
    Transition((State.STANDBY,), Condition.TRIAL_DUE, State.TRYING),
    Transition((State.CANDIDATE,), Condition.MUST_WAIT, State.STANDBY),
    Transition((State.CANDIDATE, *ACTIVE_STATES), Condition.CUT_OFF, State.STANDBY),
    Transition(ACTIVE_STATES, Condition.NO_ADDRESS, State.STANDBY),
    Transition(ACTIVE_STATES, Condition.REPLACED, State.STANDBY),
    Transition((State.CANDIDATE, State.CONFIRMING), Condition.ELECTED, State.HOLDER),
    Transition((State.TRYING,), Condition.TRIAL_PASSED, State.HOLDER),
    Transition((State.TRYING,), Condition.TRIAL_OVER, State.STANDBY),
    Transition((State.HOLDER, State.HANDING_OVER), Condition.PAUSED, State.CONFIRMING),
    Transition((State.HOLDER,), Condition.HANDOVER_DUE, State.HANDING_OVER),
    Transition((State.HANDING_OVER,), Condition.HANDOVER_FAILED, State.HOLDER),
)


class Reason(StrEnum):
    """Why a node must not take the virtual IP now, in words for the operator."""

    MAINTENANCE = "this node is in maintenance"
    HELD_BY_PEER = "a peer holds the lease"
    ADDRESS_RESPONDS = "the peer is silent, but the virtual IP responds"
    WITNESS_NAMES_PEER = "the witness shows that a peer holds the lease"
    LEFT_TO_PEER = "a peer is about to take over"
    LISTENING = "this node is looking for its peers"


def find_transition(state: State, conditions: Collection[Condition]) -> Transition | None:
    """Return the row that applies, or None if the state stays."""
    return next((row for row in TRANSITIONS if state in row.sources and row.condition in conditions), None)

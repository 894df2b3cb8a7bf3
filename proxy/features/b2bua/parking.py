"""Call parking and retrieval: the implementation of `request.park()` and `request.fetch()`.

The parked party has called the server or was transferred to it (`OwnSide`). The retrieving party
calls the server too. The two calls are then bridged as in an attended transfer with the server as
transferor.

If both parties use the same codecs, the retrieving party gets the parked party's SDP at once and
only the parked party is re-INVITEd. Otherwise, or if the parked party's media address has changed,
both are.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.constants import BRANCH_COOKIE
from proxy.dialog.bridge import (
    ASKING,
    End,
    Parked,
    Plan,
    is_there,
    joint_in,
    keep_plan,
    parked_in,
    plan_in,
)
from proxy.dialog.deadlines import presume_ack
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.dialog import Dialog
from proxy.dialog.ended_call import account_of
from proxy.dialog.profiles import PARKED
from proxy.dialog.record import key_of
from proxy.dialog.rejection_sources import LIMIT
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.transitions import description_kept
from proxy.features.auth.sender import authenticate, needs_authentication
from proxy.features.b2bua.local_leg import note
from proxy.features.b2bua.offer_answer import is_answer, offer_of
from proxy.features.b2bua.refer import is_callable, plan_of
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.media.anchoring import is_anchored
from proxy.features.pickup.call_pickup import is_refused
from proxy.sip.uri import parse_uri, uri_with

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest
    from proxy.features.b2bua.bridges import Joints

BUSY: Final = 486
HANG_UP: Final = b"on_hang_up"  # recorded instead of the transferor
LONGEST_S: Final = 86_400
FOR_EVER_S: Final = 10 * 365 * LONGEST_S


def park(request: ProxyRequest, place: bytes, seconds: int, back_to: bytes, music: bytes) -> bool:
    """Park a caller in the slot `place`; return False if the slot is occupied."""
    if not 1 <= seconds <= LONGEST_S:
        raise ValueError(f"the parking time must be 1 to {LONGEST_S} seconds, not {seconds!r}")
    for each in filter(None, (back_to, music)):
        if not is_callable(each):
            raise ValueError(f"{each!r} is not a SIP URI that can be called")
    dialog = begun(request)
    if dialog is None:
        return True
    aor = named(request, place)
    if not dialog.join(PARKED, aor, 1):
        request.unplaced, request.refuser = BUSY, LIMIT + PARKED
        return False
    until = request.worker.wall + seconds
    parked = Parked(b"", aor, seconds, until, back_to)
    if music:
        dialog.change(partial(note, parked=parked))
        request.redirect(music)
        request.relay(request.lookup() if request.is_for_us else None)
    else:
        calls_of(request).joints.own_side.take(request, dialog, parked)
    return True


def go_on_with(request: ProxyRequest, uri: bytes) -> None:
    """Arrange to connect the caller to `uri` when the callee hangs up."""
    if not is_callable(uri):
        raise ValueError(f"{uri!r} is not a SIP URI that can be called")
    dialog = begun(request)
    if dialog is not None:
        parked = Parked(seconds=FOR_EVER_S, until=request.worker.wall + FOR_EVER_S, back_to=uri)
        dialog.change(partial(note, parked=parked))


async def fetch(request: ProxyRequest, place: bytes, strangers: bool) -> bool:
    """Connect the caller to the call parked in the slot `place`; False if the slot is empty."""
    taker = await authenticate(request) if needs_authentication(request) else None
    if is_refused(request, taker, strangers):
        return True
    joints: Joints = calls_of(request).joints
    waiting, message = waiting_at(joints, named(request, place)), request.message
    if waiting is None or waiting.key == key_of(message.call_id, message.from_tag):
        return False  # or it holds this very call, whose INVITE is being rerun after a worker crash
    dialog = begun(request)
    if dialog is None:
        return True
    wanted = Parked(until=request.worker.wall, wanted=waiting.key)
    offer, told = description_kept(message), last_said(waiting)
    if not is_anchored(dialog) and is_answer(told, offer):
        wanted.offer, wanted.told = offer, told
    joints.own_side.take(request, dialog, wanted)
    return True


def calls_of(request: ProxyRequest) -> CallTracker:
    """Return the worker's `CallTracker`; raise RuntimeError if dialog tracking is off."""
    calls: CallTracker | None = request.worker.features.get(CallTracker)
    if calls is None:
        raise RuntimeError("park(), fetch() and on_hang_up() need [dialog] enabled = true")
    return calls


def begun(request: ProxyRequest) -> Dialog | None:
    """Create the dialog of an initial INVITE; reply 503 and return None if the table is full."""
    calls, relay = calls_of(request), request.relaying
    if request.method != "INVITE" or request.in_dialog:
        raise ValueError(
            "only an initial INVITE can be parked; park an established call by a transfer"
        )
    request.stay()
    relay.record_route = True
    if not calls.begin(relay, 0, 0, b"") or relay.dialog is None:
        request.refuse(503)
    return relay.dialog


def named(request: ProxyRequest, place: bytes) -> bytes:
    """Return a parking slot's AoR in the called domain."""
    domains = request.worker.registrar.rules.domains
    return domains.aor(parse_uri(uri_with(request.uri, place, None, None)))


def waiting_at(joints: Joints, place: bytes) -> Dialog | None:
    """Return the call parked in a slot, unless it is being retrieved or is on another node."""
    store = joints.tracker.store
    key = store.profiles.key(PARKED, place)
    for hash32 in store.profiles.table.list_dialogs(key):
        for name, _, _ in store.table.alike(hash32):
            found = joints.open(name)
            if found is None or not found.is_live or not store.acts(found.payload):
                continue
            parked = parked_in(found.payload)
            if parked is None or parked.place != place:
                continue
            plan = plan_in(found.payload)
            if plan is not None and not plan.has_new_caller(name):
                continue
            # otherwise it is still ringing at the media server
            if callee_of(found.record(), parked):
                return found
    return None


def is_arriving(joints: Joints, dialog: Dialog) -> bool:
    """Return True while the transfer that parks a call is still in progress."""
    plan, joint = plan_in(dialog.payload), joint_in(dialog.payload)
    if plan is not None:
        return plan.has_new_caller(dialog.key)
    if joint is None:
        return False
    return joints.is_wanted(dialog.key, joint.asked_in) or joints.is_being_moved(dialog.key)


def last_said(waiting: Dialog) -> bytes:
    """Return the parked party's latest SDP, or empty bytes if it is not reusable."""
    parked = parked_in(waiting.payload) or Parked()
    tag = callee_of(waiting.record(), parked)
    return offer_of(waiting, End(waiting.key, waiting.did, tag, True))


def look_after(joints: Joints, dialog: Dialog, parked: Parked) -> None:
    """Run a waiting call's due action: assume a lost ACK, retrieve, or recall on timeout."""
    if joints.own_side.has_missed_ack(dialog, parked):
        dialog.change(take_for_up)
        joints.own_side.begin(dialog)
    elif parked.wanted:
        if dialog.state == DialogState.CONFIRMED:
            connect(joints, dialog, parked)
    elif parked.until > joints.worker.wall or is_arriving(joints, dialog):
        return
    elif not call_for(joints, dialog, parked):
        joints.own.end(dialog, EndReason.LIFETIME_TIMEOUT)


def take_for_up(record: DialogRecord) -> bool:
    """Mark a dialog as confirmed although its ACK was never seen."""
    presume_ack(record)
    return True


def call_for(joints: Joints, dialog: Dialog, parked: Parked) -> bool:
    """Transfer a waiting caller to its recall target; return False if there is none."""
    target, wall = parked.back_to or who_parked(dialog.record()), joints.worker.wall
    if not target:
        return False
    name = b"parked %b %d" % (dialog.key, parked.until)
    chance = joints.worker.signer.own_branch(name)[len(BRANCH_COOKIE) :]
    leaver = End(dialog.key, dialog.did, callee_of(dialog.record(), parked), False)
    plan = plan_of(leaver, target, chance, parked.place or HANG_UP)
    parked.until = wall + parked.seconds

    def call(record: DialogRecord) -> bool:
        if record.plan or not record.parked:
            return False
        record.parked, record.due = parked.encode(), wall
        keep_plan(record, plan)
        return True

    if dialog.change(call):
        joints.own.look(dialog.key)
    return True


def callee_of(record: DialogRecord, parked: Parked) -> bytes:
    """Return the tag of a waiting caller's callee: the server's own or the media server's."""
    return parked.tag or next((leg.tag for leg in record.callees if leg.is_confirmed), b"")


def who_parked(record: DialogRecord) -> bytes:
    """Return the URI of the user who parked a call; empty if unknown or parked by a command."""
    if record.transferred_by:
        return b"sip:" + record.transferred_by if b"@" in record.transferred_by else b""
    if is_there(record, True):
        return b""
    account = account_of(record)  # of an attended transfer's transferor, who called the slot first
    return b"sip:" + account if account else record.from_uri


def connect(joints: Joints, dialog: Dialog, parked: Parked) -> None:
    """Start bridging the parked call to the retrieving call, or end the latter if too late."""
    waiting = joints.open(parked.wanted)
    there = None if waiting is None else parked_in(waiting.payload)
    if waiting is not None and waiting.is_live and there is not None:
        if is_arriving(joints, waiting):
            return  # the retrieving call stays due and is retried
        tag = callee_of(waiting.record(), there)
        plan = Plan(ASKING, tag=tag, silent=1, is_known=1, new=dialog.key)
        plan.callee, plan.open_callee = parked.tag, 1
        plan.offer, plan.offered = parked.offer, parked.told

        def want(record: DialogRecord) -> bool:
            if record.plan:
                return Plan.decode(record.plan).new == dialog.key
            record.due = joints.worker.wall
            keep_plan(record, plan)
            return True

        if waiting.change(want):
            joints.tell(waiting.key)
            return
    joints.own.end(dialog, EndReason.UPSTREAM_BYE)

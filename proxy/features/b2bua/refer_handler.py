"""Acceptance of a REFER for a server-side transfer: the start of `request.transfer()`.

The resulting INVITE is routed by the policy as if the transferor had sent it. The policy coroutine
that handled the REFER continues with that INVITE as its request.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from proxy.constants import BRANCH_COOKIE
from proxy.core.context import WorkerContext
from proxy.core.pending import Pending
from proxy.core.request import ServerRequest
from proxy.core.user import User
from proxy.dialog.bridge import (
    ASKING,
    CALLING,
    FAILED,
    JOINED,
    End,
    Plan,
    joint_in,
    leave_open,
    plan_in,
)
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.ended_call import address_in
from proxy.dialog.layout import JOINT
from proxy.dialog.record import key_of
from proxy.dialog.states import DialogState
from proxy.dialog.topology_hiding import BETWEEN, USERS, Hidden, hidden_with
from proxy.features.auth.address_groups import source_group
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.sender import authenticate, needs_authentication
from proxy.features.b2bua.attended_transfer import called_anew, consulted, on_hold
from proxy.features.b2bua.bridged_calls import find_tag
from proxy.features.b2bua.bridged_media import address_at, is_carried
from proxy.features.b2bua.bridges import Joints
from proxy.features.b2bua.hold_music import Interlude
from proxy.features.b2bua.offer_answer import offer_of
from proxy.features.b2bua.refer import (
    Wish,
    invite_for,
    is_callable,
    moved_name,
    side_of,
    wants_no_news,
    wish_in,
)
from proxy.features.b2bua.transfer import LIMIT_S, Transfer, moved_end
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.gateways.failover import sending_gateway
from proxy.features.toll_fraud.payers import user_with
from proxy.features.toll_fraud.refer import UNKNOWN_SENDER, is_exempt, reject_refer
from proxy.limits.counters import TRANSFERS
from proxy.sip.address import Address, address_of
from proxy.sip.message import Message, parse
from proxy.sip.uri import parse_uri, unescape_user

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

BREATH_S: Final = 0.5
ON_LEAVE: Final = ("go on", "cancel")
NOTIFY: Final = ("progress", "result", "never")
HOLD: Final = b"hold"  # instead of a media server URI: put the transferee on hold
Policy = Callable[[Any], Coroutine[Any, Any, None]]


class Accepted:
    """An accepted transfer: the INVITE to the transfer target and the user it is billed to."""

    def __init__(
        self, transfer: Transfer, plan: Plan, invite: Message, user: User | None, to: Address
    ) -> None:
        self.transfer = transfer
        self.plan = plan
        self.invite = invite
        self.user = user
        self.receiver = to  # the transferee's address, for which responses are prepared

    def bring(self, refer: ServerRequest, call: ServerRequest) -> Pending:
        """Inject the INVITE; return an awaitable that moves the REFER's policy over to it."""
        self.begin(call)
        return Handover(refer, call)

    def begin(self, call: ServerRequest) -> None:
        """Inject the INVITE to the transfer target, track its dialog and start hold or music."""
        transfer = self.transfer
        transfer.call, transfer.invite = call, self.invite
        transfer.joints.home.receive(call, self.receiver, transfer.hear)
        begin_record(call, self.plan, self.user, transfer.key)
        if self.plan.music == HOLD:
            self.hold()
        elif self.plan.music:
            self.entertain(type(call))
        elif self.plan.held_as and not self.plan.held:  # the transferee's offer awaits an answer
            transfer.limit(LIMIT_S if self.plan.offered else 0.0)

    def hold(self) -> None:
        """Put the transferee on hold, if its SDP is known."""
        transfer, plan = self.transfer, self.plan
        dialog = transfer.dialog()
        if dialog is not None and plan.offered:
            waits = transfer.interlude = Interlude(transfer, moved_end(dialog, plan))
            waits.send_off(
                on_hold(plan.offered), lambda said, answer: None if answer else waits.do_without()
            )

    def entertain(self, kind: type[ServerRequest]) -> None:
        """Call the music-on-hold server for the transferee, unless that call is already over."""
        joints, plan, worker = self.transfer.joints, self.plan, self.transfer.worker
        key = key_of(self.invite.call_id, own_name(worker, b"music", parse(plan.refer)))
        dialog, known = joints.open(self.transfer.key), joints.open(key)
        moved = None if dialog is None else moved_end(dialog, plan)
        other = None if moved is None else joints.open(moved.key)
        if moved is None or other is None or plan.held or plan.step != CALLING:
            return
        waits = Interlude(self.transfer, moved, key)
        if known is not None and known.state > DialogState.CONFIRMED_NA:
            # the server rejected the call, and the worker crashed before handling that
            if not plan.brought_as:
                waits.do_without()
            return
        self.transfer.note(waits=key)
        record = other.record()
        self.transfer.interlude = waits

        def invite(offer: bytes) -> None:
            made = invite_from(worker, plan, moved, record, key, Wish(plan.music), offer)
            call = waits.call = kind(worker, made, self.receiver, plan.listener)
            joints.home.receive(call, self.receiver, waits.hear)
            begin_record(call, plan, self.user, self.transfer.key)
            call.relaying.hiding = hidden_likewise(record, moved)
            call.run(send_on)

        if plan.asks or plan.held_as:
            waits.ask(invite)
        else:
            invite(b"")


async def accept(
    request: ProxyRequest, on_leave: str, notify: str, music: bytes, renegotiate: bool
) -> Accepted | None:
    """Validate and accept a REFER; return None if it was rejected or needs no new INVITE."""
    if on_leave not in ON_LEAVE:
        raise ValueError(f"on_leave must be {' or '.join(ON_LEAVE)}, not {on_leave!r}")
    if notify not in NOTIFY:
        raise ValueError(f"notify must be {' or '.join(NOTIFY)}, not {notify!r}")
    if music not in (b"", HOLD) and not is_callable(music):
        raise ValueError(f"music must be a SIP URI or 'hold', not {music!r}")
    worker = request.worker
    if CallTracker not in worker.features:
        raise RuntimeError("transfer() needs [dialog] enabled = true")
    joints: Joints = worker.features[CallTracker].joints
    if request.method != "REFER" or not request.came_by_our_route:
        raise ValueError("transfer() needs an in-dialog REFER")
    wish = wish_in(request.message, worker.registrar.rules.domains)
    if wish is None:
        request.reply(400, "Bad Refer-To")
        return None
    known = plan_of(request.dialog)
    # retransmission after a worker crash
    if known is not None and known.refer == request.message.data:
        user = user_in(known.user)
    else:
        user = await payer(request)
        if request.answered:
            return None
    if not request.hold():
        return None
    plan = Plan(cancels=int(on_leave == "cancel"), brief=int(notify == "result"))
    plan.asks = int(renegotiate)
    plan.dismisses, plan.music = int(notify == "never"), music
    found = consulted(joints, wish.replaces, request.message)
    if found is None:
        return begin(request, joints, wish, user, plan)
    end, record = found
    if record.state != DialogState.EARLY:
        return begin(request, joints, wish, user, plan, end)
    wish = Wish(called_anew(joints, end, record))
    await request.pause(BREATH_S)  # let the target's phone process the CANCEL first
    return begin(request, joints, wish, user, plan)


async def payer(request: ProxyRequest) -> User | None:
    """Return the local user who pays for the new call, authenticated if [auth] is enabled.

    None for a gateway or a trusted address, which is judged by its address as for any call. With
    [auth] any other sender is rejected.
    """
    if sending_gateway(request) is not None or source_group(request) >= 0:
        return None
    if needs_authentication(request):
        return await authenticate(request, own=False)
    if request.relaying.account:  # the dialog knows the user, although From does not name one
        return await authorize_party(request)
    if not request.is_from_us:
        if not is_exempt(request.relaying):
            reject_refer(request, UNKNOWN_SENDER)
        return None
    uri = parse_uri(request.message.from_uri)
    home = request.worker.registrar.rules.domains.home_of(uri.host) or uri.host
    return User(unescape_user(uri.user), home, home)


async def authorize_party(request: ProxyRequest) -> User | None:
    """Authenticate the sender of a REFER in the realm of the user at that end of the dialog.

    The source address alone must not authorise a charge, because it can be forged over UDP.
    """
    auth = request.worker.features.get(Authentication)
    assert auth is not None
    realm = user_with(request.worker, request.relaying.account).realm
    return await authenticate(request, None if auth.rules.realm else realm, own=False)


def begin(
    request: ProxyRequest,
    joints: Joints,
    wish: Wish,
    user: User | None,
    wanted: Plan,
    end: End | None = None,
) -> Accepted | None:
    """Store the transfer plan, reply 202 and build the INVITE to the transfer target.

    `end` is the transferor's side of an existing consultation call; then no INVITE is needed.
    """
    refer, worker = request.message, request.worker
    dialog = worker.dialogs.find(refer) if worker.dialogs is not None else None
    if dialog is None or not dialog.is_live:
        request.reply(481)
        return None
    joint = joint_in(dialog.payload)
    if joint is not None and bool(joint.is_caller) == dialog.from_caller:
        request.reply(202)  # already done, but the worker crashed before replying
        return None
    plan = plan_in(dialog.payload)
    if plan is not None and plan.refer != refer.data:
        request.reply(491)
        return None
    if plan is None:
        plan = wanted
        fill(plan, request, dialog, wish, user, end)
        if not dialog.change(partial(joints.keep, plan=plan)):
            request.reply(503)
            return None
        worker.counters.add(TRANSFERS, 1)
    has_to_call = joints.has_to_call(plan)
    accepted = make_call(joints, dialog, plan, user) if has_to_call else None
    if accepted is None and has_to_call:
        request.reply(481)
        return None
    request.reply(202, headers=b"Refer-Sub: false\r\n" if wants_no_news(refer) else b"")
    if plan.dismisses:
        joints.transfer(dialog.key).dismiss()
    elif plan.step not in (JOINED, FAILED):
        joints.transfer(dialog.key).tell(plan.told or b"100 Trying")
    if not has_to_call:
        joints.own.look(dialog.key)
    return accepted


def fill(
    plan: Plan,
    request: ProxyRequest,
    dialog: Dialog,
    wish: Wish,
    user: User | None,
    end: End | None,
) -> None:
    """Add the details of a REFER to a plan that already holds the policy's options."""
    refer = request.message
    plan.step, plan.refer, plan.number = CALLING, refer.data, refer.cseq
    plan.source, plan.listener = request.source.sockaddr, request.listener
    plan.tag, plan.is_caller = find_tag(dialog), int(dialog.from_caller)
    plan.user = b"" if user is None else b"\0".join([user.name, user.realm, user.domain])
    plan.silent = int(wants_no_news(refer))
    plan.left = plan.dismisses  # the transferor is about to get a BYE
    plan.new = key_of(refer.call_id, own_name(request.worker, b"tag", refer))
    plan.target, plan.replaces = wish
    if end is not None:
        plan.step, plan.is_known, plan.new = ASKING, 1, end.key
        plan.callee, plan.open_callee = end.tag, int(not end.is_caller)


def make_call(joints: Joints, dialog: Dialog, plan: Plan, user: User | None) -> Accepted | None:
    """Build the INVITE to the transfer target; it is identical when rebuilt after a crash."""
    moved = moved_end(dialog, plan)
    other = joints.open(moved.key)
    record = None if other is None else other.record()
    side = None if record is None else side_of(record, moved)
    if other is None or record is None or side is None:
        return None
    if plan.held:
        joints.acknowledge(moved, plan.held_as, plan.held)
    transfer = Transfer(joints, dialog.key)
    transfer.take_up()
    # otherwise the INVITE may already have been sent
    if not plan.offered and joints.open(plan.new) is None:
        plan.offered = offer_of(other, moved)
        transfer.note(offered=plan.offered)
    wish = Wish(plan.target, plan.replaces)
    invite = invite_from(joints.worker, plan, moved, record, plan.new, wish, plan.offered)
    seen = record.source if moved.is_caller else side.destination
    # with a media relay, the relay receives the SDP instead
    receiver = None if is_carried(other) else address_at(seen)
    return Accepted(transfer, plan, invite, user, receiver or address_of(b"127.0.0.1", 0))


def invite_from(
    worker: WorkerContext,
    plan: Plan,
    moved: End,
    record: DialogRecord,
    key: bytes,
    wish: Wish,
    offer: bytes = b"",
) -> Message:
    """Build an INVITE on behalf of the transferee; `key` is the new dialog's key."""
    refer, tag = parse(plan.refer), key.split(b"\0")[1]
    here = worker.identity.named(plan.listener, b"").partition(b";")[0]
    branch = own_branch(worker, refer, b"transfer " if key == plan.new else b"music ")
    via = b"Via: SIP/2.0/UDP %b;branch=%b\r\n" % (here, branch)
    side = side_of(record, moved) or Leg()
    name = moved_name(refer, record, moved)
    return parse(invite_for(wish, refer, name, tag, side.contact, via, offer))


def hidden_likewise(record: DialogRecord, end: End) -> Hidden | None:
    """Return the topology hiding settings that a party's new call inherits, or None."""
    hidden = hidden_with(record, record.callee(end.tag) or Leg())
    if hidden is None:
        return None
    return Hidden(bytes(each for each in hidden.flags if each in USERS + BETWEEN), hidden.prefix)


async def send_on(call: ProxyRequest) -> None:
    """Route a call to an operator-configured URI, bypassing the routing policy."""
    call.relay(call.lookup() if call.is_for_us else None)


def own_branch(worker: WorkerContext, refer: Message, what: bytes) -> bytes:
    """Return the Via branch for an INVITE that results from a REFER."""
    return worker.signer.own_branch(what + refer.branch + refer.call_id + refer.from_tag)


def own_name(worker: WorkerContext, what: bytes, refer: Message) -> bytes:
    """Return a local tag that is derived from a REFER."""
    said = b"%b %b %b %d" % (what, refer.call_id, refer.from_tag, refer.cseq)
    return worker.signer.own_branch(said)[len(BRANCH_COOKIE) :]


def begin_record(call: ServerRequest, plan: Plan, user: User | None, key: bytes) -> bool:
    """Create the dialog record for a transfer's new call; return False if the table is full.

    `key` identifies the dialog that holds the transfer plan.
    """
    calls, relay = call.worker.features.get(CallTracker), call.relaying
    relay.record_route = True
    if calls is None or not calls.begin(relay, JOINT, 0, b""):
        return False
    dialog = relay.dialog
    if dialog is None:
        return False
    asked_by = plan.command or (user.aor if user else address_in(parse(plan.refer).from_uri))

    def name(record: DialogRecord) -> bool:
        leave_open(record, End(record.key, dialog.did, b"", True), asked_in=key)
        record.transferred_by = asked_by
        record.forwarded_by = b"" if user is None else user.aor
        return True

    return dialog.change(name)


def plan_of(dialog: Dialog | None) -> Plan | None:
    """Return the plan of the transfer in progress in a dialog, or None."""
    return None if dialog is None else plan_in(dialog.payload)


def user_in(text: bytes) -> User | None:
    """Decode the billed user stored in a transfer plan; None if there is none."""
    return User(*text.split(b"\0")) if text else None


class Handover(Pending):
    """Awaitable that moves a policy coroutine from a REFER to the resulting INVITE."""

    def __init__(self, refer: ServerRequest, call: ServerRequest) -> None:
        super().__init__()
        self.refer: ServerRequest | None = refer
        self.call: ServerRequest | None = call
        self.under_way = True
        worker = refer.worker
        worker.layer.timers.start(worker.now, 0.0, self, 0)

    def fire(self, timer: int, now: float) -> None:
        """Move the suspended coroutine to the INVITE and resume it there."""
        refer, call = self.refer, self.call
        self.refer = self.call = self.waiter = None
        if refer is None or call is None or refer.coroutine is None:
            return
        coroutine, refer.coroutine, refer.awaited = refer.coroutine, None, None
        self.done = True
        refer.ended()
        call.run(Onward(coroutine, refer.policy))


class Onward:
    """Policy for a transfer's INVITE: first the REFER's suspended coroutine, then the usual."""

    def __init__(self, rest: Coroutine[Any, Any, None], policy: Policy | None) -> None:
        self.rest: Coroutine[Any, Any, None] | None = rest
        self.policy = policy

    def __call__(self, request: ServerRequest) -> Coroutine[Any, Any, None]:
        """Return the suspended coroutine the first time, and a new policy run afterwards."""
        rest, self.rest = self.rest, None
        if rest is not None:
            return rest
        assert self.policy is not None
        return self.policy(request)

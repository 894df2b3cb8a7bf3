"""Logins at gateways that ask who sends a request (RFC 3261 §22).

The request goes there again with our credentials, under a higher CSeq that later requests of its
call follow (dialogs/cseq.py). Whoever has sent it to us has no part in that: neither the challenge
nor the refusal of a login is for them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from proxy.core.branch import Branch, set_aside
from proxy.core.context import WorkerContext
from proxy.core.cseq import raise_number
from proxy.core.fork import Fork, ForkUser
from proxy.core.policy_errors import is_told
from proxy.core.relay import Relay
from proxy.core.targets import target_within
from proxy.dialog.cseq_shift import take_number
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import LEG_TAG
from proxy.dialog.profiles import GATEWAY
from proxy.dialog.record import leg_string
from proxy.dialog.validation import Validity, remote_target, validate
from proxy.gateways.gateway import Gateway
from proxy.registrar.lookup import Target
from proxy.shm.named_values import Pairs
from proxy.sip.address import Address
from proxy.sip.digest_client import CHALLENGED, Login

OPENING = ("INVITE", "SUBSCRIBE", "REFER")  # more follows under the next numbers


class GatewayLogin:
    """What is said to one gateway about one request."""

    def __init__(self, gateways: Any, relay: Relay, gateway: Gateway, target: Target) -> None:
        self.gateways = gateways
        self.relay = relay
        self.gateway = gateway
        self.target = target
        self.headers = target.headers  # without our credentials: those are for this target alone
        self.login = Login(gateway.username, gateway.password)

    def is_asked(self, branch: Branch) -> bool:
        """Whether a branch has ended with a question for our login."""
        return (
            self.gateway.username != b""
            and branch.status in CHALLENGED
            and branch.response is not None
        )

    def answers(self, branch: Branch) -> bool:
        """Make the request ready to go there again; False when the login is refused."""
        response = branch.response
        if response is None or not self.login.learn(response):
            return False
        set_aside(branch)
        relay, gateways = self.relay, self.gateways
        message = relay.message
        method, body = message.method.encode(), message.body
        cnonce = new_cnonce(gateways.uniform)
        lines = self.login.lines(method, self.target.uri, cnonce, body)
        self.target.headers = self.headers + lines
        number = self._number()
        if number != message.cseq or relay.number:
            raise_number(relay, number - message.cseq)
        return True

    def withdraw(self) -> None:
        """The request may go elsewhere: under its own number, for whoever has had no other."""
        if self.relay.number:
            raise_number(self.relay, 0)

    def _number(self) -> int:
        """The CSeq to go on with (§22.2): the one it has where nobody would remember another."""
        relay, message = self.relay, self.relay.message
        dialog = relay.dialog
        if dialog is not None and dialog.leg >= 0:
            return number_within(dialog, message.cseq) or message.cseq
        is_last = message.to_tag and message.method == "BYE"
        is_alone = not message.to_tag and message.method not in OPENING
        is_followed = dialog is not None
        return message.cseq + self.login.answers * bool(is_last or is_alone or is_followed)


class WithinCall(ForkUser):
    """Stands between a request within a call and its fork, once a gateway there has asked."""

    def __init__(self, user: ForkUser, login: GatewayLogin) -> None:
        self.user = user
        self.login = login

    def settled(self, context: Fork, now: float) -> None:
        """It has failed, or a gateway wants to know more."""
        branch = context.branches[-1]
        login = self.login
        if login.is_asked(branch):
            if context.cancelled:
                set_aside(branch)
            elif login.answers(branch):
                context.start_one(login.target, now)
                return
            else:
                worker, status = context.worker, branch.status
                login.gateways.table.add_code(login.gateway.row, status)
                refuse(worker, login.gateways, login.gateway, branch)
        context.user = self.user
        self.user.settled(context, now)

    def succeeded(self, context: Fork, now: float) -> None:
        """It has a 2xx."""
        self.user.succeeded(context, now)


def logs_in(gateways: Any, user: ForkUser, context: Fork, now: float) -> bool:
    """Whether a request within a call goes on to a gateway with the login that this wants."""
    branch: Branch = context.branches[-1]
    worker, client = context.worker, branch.client
    if branch.status not in CHALLENGED or branch.response is None:
        return False
    if client is None:
        return False
    dialog = context.relay.dialog
    listener: Address = worker.identity.listeners[client.listener]
    profiles: Pairs = []
    if dialog is not None and dialog.from_caller and is_on_its_way(context.relay, branch.target):
        profiles = dialog.profiles()
    gateway = gateway_on(gateways, profiles, client.address, listener.hostport)
    if gateway is None or not gateway.username:
        return False
    context.user = WithinCall(user, GatewayLogin(gateways, context.relay, gateway, branch.target))
    context.user.settled(context, now)
    return True


def is_on_its_way(relay: Relay, target: Target) -> bool:
    """Whether a request goes where its call has gone, and not where policy or caller has led it."""
    dialog = relay.dialog
    if dialog is None or not remote_target(dialog):
        return False
    validity = validate(dialog, relay.message, target.uri, relay.routes())
    usual = target_within(relay)
    ways = [(each.received, each.path, each.next_hop) for each in (target, usual)]
    return validity in (Validity.VALID, Validity.BAD_CSEQ) and ways[0] == ways[1]


def gateway_on(gateways: Any, profiles: Pairs, address: Address, socket: bytes) -> Gateway | None:
    """The gateway on one side of a call; `gateways` are the worker's.

    The one that a call was brought to stands in its `profiles`; any other is known by its address.
    """
    brought_to = dict(profiles).get(GATEWAY, b"").decode()
    found: Gateway | None = gateways.gateway(brought_to) or gateways.sources.find(address, socket)
    return found


def number_within(dialog: Dialog, number: int) -> int:
    """The CSeq for a request of a dialog that came with `number` and is sent once more; 0: none."""
    taken = 0
    tag, to_caller = leg_string(dialog.payload, dialog.leg, LEG_TAG), not dialog.from_caller

    def take(record: DialogRecord) -> bool:
        nonlocal taken
        leg = record.callee(tag)
        taken = 0 if leg is None else take_number(leg, to_caller, number)
        return taken > 0

    return taken if dialog.change(take) else 0


def refuse(worker: WorkerContext, gateways: Any, gateway: Gateway, branch: Branch) -> None:
    """A gateway does not take our login: it has failed, and the operator is told."""
    times = gateways.table.codes(gateway.row).get(branch.status, 1)
    if is_told(times):
        worker.log.warning(
            "gateway refuses our login", gateway=gateway.name, status=branch.status, times=times
        )
    set_aside(branch)


def new_cnonce(uniform: Callable[[], float]) -> bytes:
    """A nonce of ours."""
    return b"%016x" % int(uniform() * 2**64)

"""A Route that names this server in a way that only the DNS knows: an outbound proxy by its name.

Phones put it before all others, in later requests too. Before a policy sees the request, such
entries are taken off as our own are. Names of the configuration need no question (identity.py).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from proxy.core.next_hop.locate import Located, NextHop, next_hop
from proxy.core.pending import Pending
from proxy.errors import LocateError
from proxy.registrar.domains import is_address
from proxy.sip.headers import parse_name_addr
from proxy.sip.uri import parse_uri

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from proxy.core.request import ServerRequest

PATIENCE_S: Final = 2.0
MOST_OPEN: Final = 32  # questions: strangers may name what they like


class Question(Pending):
    """Where a name leads."""

    open = 0

    def ask(self, request: ServerRequest, hop: NextHop) -> None:
        """Ask the resolver, which may know it at once."""
        Question.open += 1
        request.worker.resolve(hop.host, hop.port, hop.transport, self.located)

    def located(self, located: Located) -> None:
        """The resolver's answer."""
        Question.open -= 1
        self.finish(located)


def named_first(request: ServerRequest) -> NextHop | None:
    """The name in the topmost Route that is left; None for an address, a user, or none."""
    routes = request.relaying.routes()
    if not routes or Question.open >= MOST_OPEN:
        return None
    uri = parse_uri(parse_name_addr(routes[0]).uri)
    if uri.user or is_address(uri.host):
        return None
    try:
        return next_hop(uri, request.worker.identity.transports)
    except LocateError:
        return None


def take_off(request: ServerRequest, located: Any) -> bool:
    """Take the topmost Route off if it leads to one of our listeners."""
    identity = request.worker.identity
    if not located or not any(identity.is_listener(at.host, at.port) for at in located.targets):
        return False
    relay = request.relaying
    relay.drop_routes += 1
    relay.left, relay.loop = None, -1
    request.prepare()
    return True


def take_off_known(request: ServerRequest) -> Question | None:
    """Take off all that is known to lead here; the question that somebody has to wait for."""
    while (hop := named_first(request)) is not None:
        question = Question()
        question.ask(request, hop)
        if not question.done:
            return question
        if not take_off(request, question.result):
            break
    return None


async def after_names(
    policy: Callable[[Any], Coroutine[Any, Any, None]], request: ServerRequest
) -> None:
    """The policy, once it is known whether a Route names us."""
    worker = request.worker
    while (question := take_off_known(request)) is not None:
        worker.pendings.begin(question, PATIENCE_S, worker.now)
        if not take_off(request, await question):
            break
    await policy(request)

"""The policy's view of a request: what `conf/routing.py` asks and does, and nothing else.

What needs no message is in `proxy/core/runner.py`; a request's state, and what the core does
with it, in `proxy/core/request.py`.

The policy is `async def on_request(request)`. It answers (`reply`, `save`), sends the request on
(`relay`), or drops it. Awaiting `relay` gives the outcome: after a failure the policy may relay
again or answer itself; if it does neither, the best response goes upstream.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator
from typing import Any

import cython

from proxy.api.server import Server
from proxy.constants import TRANSPORTS
from proxy.core.header_changes import change_body, check_value
from proxy.core.policy_usage import FORGOTTEN, Asked, taking_text
from proxy.core.privacy import IDENTITY, is_nobody
from proxy.core.proxy_request import ProxyRequest, call_from
from proxy.core.request import Outcome
from proxy.core.runner import Text
from proxy.core.user import User
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import MEDIA
from proxy.dialog.rejection_sources import PIPE, REQUEST
from proxy.dialog.topology_hiding import BETWEEN, NAMED, USERS, Hidden
from proxy.dialog.validation import Validity
from proxy.errors import BadMessage
from proxy.features.auth.address_groups import AddressGroups, AddressRow, source_group
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.sender import authenticate, needs_authentication
from proxy.features.auth.user_lookup import UserLookup, behind_alias
from proxy.features.b2bua.parking import fetch, go_on_with, park
from proxy.features.b2bua.refer_handler import accept
from proxy.features.b2bua.remote_party import OtherSide
from proxy.features.blf.subscribe import watch
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.profiles import add_to_profile, remove_from_profile, track_call
from proxy.features.gateways.failover import TRY_NEXT, Tried, find_routes, relay_to, sending_gateway
from proxy.features.media.anchor_options import Networks, anchor
from proxy.features.media.quality_reports import take_report
from proxy.features.path.edge_proxy import add_path
from proxy.features.pickup.call_pickup import pick_up
from proxy.features.policy_tools.auto_answer import remove_auto_answer
from proxy.features.redirect.call_forwarding import follow
from proxy.features.topology_hiding.b2bua_tags import PREFIX
from proxy.features.topology_hiding.external_headers import CALL_ID_PREFIX, IS_WORD
from proxy.features.topology_hiding.session_timers import check_interval
from proxy.gateways.gateway import Gateway
from proxy.gateways.routes import Routes
from proxy.limits.counters import REGISTRAR_ACCEPTED_REGS, REGISTRAR_REJECTED_REGS
from proxy.registrar.registration import is_behind_nat
from proxy.sip.address import Address
from proxy.sip.grammar import as_bytes, as_text
from proxy.sip.header_ids import (
    CONTACT,
    FROM,
    P_ASSERTED_IDENTITY,
    P_PREFERRED_IDENTITY,
    REMOTE_PARTY_ID,
    TO,
)
from proxy.sip.headers import NameAddr, parse_contacts, parse_name_addr, renamed
from proxy.sip.message import Message
from proxy.sip.sdp import Description, read_description
from proxy.sip.uri import Uri, parse_uri, uri_with

if cython.compiled:
    from proxy.api.slots import put_method  # which makes attributes quick as well
else:

    def put_method(owner: type, name: str, method: object) -> None:
        """Give a class another method."""
        setattr(owner, name, method)

    def usual_user(request: Request, auth: Any) -> User | None:
        """Compiled, the short way of usual_digest.pyx; here the general code decides alone."""
        return None

    def known(value: object) -> Generator[Any, Any, Any]:
        """What an `await` gives at once."""
        yield from ()
        return value


Policy = Callable[["Request"], Coroutine[Any, Any, None]]

for owner, name in (
    (Dialog, "set_variable"),
    (Dialog, "variable"),
    (Message, "named"),
    (NameAddr, "param"),
    (Uri, "param"),
):
    put_method(owner, name, taking_text(getattr(owner, name)))


class Request(ProxyRequest, Server):
    """One new request, as a policy sees it."""

    # -- what a policy asks -------------------------------------------------------------------

    @property
    def is_anonymous(self) -> bool:
        """Whether the From withholds who calls."""
        return is_nobody(parse_uri(self.message.from_uri))

    @property
    def has_identity(self) -> bool:
        """Whether identity headers say who calls (P-Asserted-Identity and its like)."""
        message = self.message
        return (
            message.has(P_ASSERTED_IDENTITY)
            or message.has(P_PREFERRED_IDENTITY)
            or message.has(REMOTE_PARTY_ID)
        )

    @property
    def is_registered(self) -> bool:
        """Whether the Request-URI has registered phones that take this method.

        `lookup()` finds none of them while their connections are closed.
        """
        worker = self.worker
        return len(worker.registrar.phones_of(self.uri, self.method, worker.wall)) > 0

    @property
    def is_unsupported(self) -> bool:
        """Whether the Request-URI has registered phones, none of which takes this method (405)."""
        worker = self.worker
        phones = worker.registrar.phones_of(self.uri, "", worker.wall)
        return len(phones) > 0 and not self.is_registered

    @property
    def behind_nat(self) -> bool:
        """Whether the sender believes itself elsewhere than its datagrams come from."""
        contacts = parse_contacts(self.message.headers(CONTACT))
        return is_behind_nat(self.message, self.source, contacts)

    @property
    def description(self) -> Description:
        """What the sender says of its media."""
        if self._description is None:
            self._description = read_description(self.message)
        return self._description

    @property
    def must_authenticate(self) -> bool:
        """Whether [auth] wants the sender to show who it is: our users, and who registers."""
        return needs_authentication(self)

    @property
    def transport(self) -> str:
        """By what the request came: "udp", "tcp", "tls", "ws" or "wss"."""
        return TRANSPORTS[self.source.transport].decode()

    @property
    def peer_names(self) -> tuple[str, ...]:
        """The names in the sender's certificate, which `[tls] client_ca` has verified."""
        return tuple(self.source.name.decode().split(",")) if self.source.name else ()

    def check_source_address(self, group: int, pattern: str | bytes = "") -> AddressRow | None:
        """The row of `address` in a group (0: any) that the source matches."""
        if self.forwarder is not None:
            return None
        host, port, way = self.source.host.decode(), self.source.port, self.transport
        return self.worker.features[AddressGroups].check(group, host, port, way, as_text(pattern))

    @property
    def source_group(self) -> int:
        """The group of `address` that the source is in, by the longest prefix; -1: in none."""
        return source_group(self)

    @property
    def gateway(self) -> Gateway | None:
        """The gateway that sent this, by its address; None when it is no member of any set."""
        return sending_gateway(self)

    @property
    def values(self) -> dict[Any, Any]:
        """What the policy wants to remember while this request is under way."""
        if self._values is None:
            self._values = {}
        return self._values

    def validate_dialog(self) -> Validity:
        """Whether CSeq, Request-URI and Route are what the sender may send in its dialog."""
        calls = self.worker.features.get(CallTracker)
        return Validity.NO_DIALOG if calls is None else calls.validity(self.relaying)

    def pipe(self, name: Text, limit: int | None = None, algorithm: str | None = None) -> bool:
        """Whether one more may pass this pipe now; asking counts what is let pass.

        Emergency calls always may.
        """
        passes = Server.pipe(self, name, limit, algorithm)
        if passes or self.is_emergency:
            return True
        self.refuser = PIPE + as_bytes(name)
        return False

    # -- what a policy does -------------------------------------------------------------------

    def hide(
        self, call_id: Text | bool = False, user: bool = False, did_in_user: bool = False
    ) -> None:
        """Let either side of what this sets up see this server alone; before `relay`.

        With `call_id` who is called gets another Call-ID, which begins with that text if it is one.
        With `user` each Contact keeps its user. With `did_in_user` that has the dialog id, for who
        loses the parameters of a Contact.
        """
        prefix = CALL_ID_PREFIX if call_id is True else as_bytes(call_id or b"")
        if not IS_WORD(prefix):
            raise ValueError(f"no Call-ID begins with {prefix!r}")
        if not self.in_dialog and self.method != "REGISTER":  # which says where a phone is
            self.record_route()
            flags = (USERS if user else b"") + (NAMED if did_in_user else b"")
            self.relaying.hiding = Hidden(flags, prefix)

    def stand_between(self, user: bool = False) -> None:
        """The same as a telephone does it that has two calls, for who wants no proxy; see `hide`.

        Either side gets Call-ID, tags, numbers and session timers of ours.
        """
        check_interval(self.message)
        self.hide(PREFIX, user)
        hiding = self.relaying.hiding
        if hiding is not None and not hiding.stands_between:
            self.relaying.hiding = Hidden(hiding.flags + BETWEEN, hiding.prefix)

    def create_dialog(self, flags: str = "", timeout: int = 0, tag: Text = "") -> bool:
        """Track the calls that this INVITE sets up, with OpenSIPS' flags; False: there is no room.

        `timeout` is how long they may last, in seconds, instead of `[dialog] default_timeout`, and
        `tag` says which node acts for them, instead of `[dialog] sharing_tag`.
        """
        return track_call(self, flags, timeout, tag)

    def anchor_media(
        self,
        caller: str = "",
        callee: str = "",
        networks: Networks = None,
        record: bool = False,
        engines: int = 0,
        codecs: Collection[str] = (),
    ) -> bool:
        """Have a media engine of [media] carry the call's media; False: that set has none.

        The callee is offered only these `codecs`, if any are given; the engine converts.
        """
        if self.forwarder is not None and self.been is not None:  # it does already, or not
            dialog = self._dialog()
            return dialog is not None and dialog.record().flags & MEDIA > 0
        return anchor(self, caller, callee, networks, record, engines, codecs)

    def join_profile(self, name: Text, value: Text = "", limit: int | None = None) -> bool:
        """Put the dialog into a profile, unless `limit` dialogs are in it already.

        Asking and entering are one step for all workers. Without a dialog yet, it makes one.
        Emergency calls have no limit.
        """
        return add_to_profile(self, name, value, limit)

    def leave_profile(self, name: Text, value: Text = "") -> bool:
        """Take the dialog out of a profile before it ends."""
        return remove_from_profile(self, name, value)

    def watch(self, strangers: bool = False) -> Awaitable[bool]:
        """Answer a SUBSCRIBE to the calls of one of our users; False: it is something else.

        Users of the same domain may watch him, with `strangers` anybody.
        """
        return Asked("watch", watch(self, strangers))

    def pick_up(self, user: Text, strangers: bool = False) -> Awaitable[bool]:
        """Bring an INVITE to who calls `user`, in place of that; False: nothing rings there.

        Users of the same domain may pick up, with `strangers` anybody.
        """
        return Asked("pick_up", pick_up(self, as_bytes(user), strangers))

    def park(
        self, place: Text, seconds: int = 120, back_to: Text | None = None, music: Text = ""
    ) -> bool:
        """Let the caller wait at a place for who fetches him; False: somebody else waits there.

        After so many seconds `back_to` is called and gets him, or who has parked him. `music` is
        the URI of a media server that plays to him.
        """
        return park(self, as_bytes(place), seconds, as_bytes(back_to or b""), as_bytes(music))

    def on_hang_up(self, uri: Text) -> None:
        """Let the caller talk to somebody else once who is called hangs up; before `relay`."""
        go_on_with(self, as_bytes(uri))

    def fetch(self, place: Text, strangers: bool = False) -> Awaitable[bool]:
        """Let the caller talk to who is parked at a place; False: nobody is.

        Users of the same domain may fetch, with `strangers` anybody.
        """
        return Asked("fetch", fetch(self, as_bytes(place), strangers))

    def add_path(self) -> None:
        """Have the registrar that the REGISTER goes on to send this phone's calls by way of us.

        `relay()` then brings them to the phone's own connection, or through its NAT (RFC 3327).
        """
        if self.method != "REGISTER":
            raise ValueError("only a REGISTER has a Path")
        add_path(self.relaying)

    @property
    def other_side(self) -> OtherSide:
        """Who gets what the sender says within their call."""
        return OtherSide(self.worker, self._dialog(), self.relaying)

    @property
    def transferred_by(self) -> User | None:
        """The user who has asked for this call, by a transfer or a 3xx, and pays for it."""
        return self.forwarder

    def transfer(
        self,
        on_leave: str = "go on",
        notify: str = "progress",
        music: Text = "",
        renegotiate: bool = False,
    ) -> Awaitable[Request | None]:
        """Carry out a REFER within a call; awaited, it is the INVITE that comes of it.

        That needs no password, and is at the expense of who transfers. None: the REFER has been
        answered, for it made no sense. With `on_leave="cancel"` the new call ends when who
        transfers hangs up before it is answered.

        `notify`: who transfers hears of the "progress"; or of the "result" alone, for phones that
        take ringing for the end; or "never", and gets a BYE at once.

        `music` is the URI of a media server where who is transferred waits meanwhile, or "hold".
        With `renegotiate` he makes a new offer once the new party has answered, or at once if he
        waits at a media server.
        """
        return Asked("transfer", self._transfer(on_leave, notify, as_bytes(music), renegotiate))

    async def _transfer(
        self, on_leave: str, notify: str, music: bytes, renegotiate: bool
    ) -> Request | None:
        accepted = await accept(self, on_leave, notify, music, renegotiate)
        if accepted is None:
            return None
        at = self.source, self.listener
        call = call_from(self.worker, accepted.invite, *at, accepted.user)
        if accepted.user is not None:
            call.relaying.referred_uri = accepted.invite.request_uri
        await accepted.bring(self, call)
        assert isinstance(call, Request)
        return call

    def take_report(self) -> bool:
        """Answer a PUBLISH of how a call sounded (vq-rtcpxr); False: it is something else."""
        return take_report(self)

    def fix_route(self) -> bool:
        """Give the request the Request-URI and Route that its dialog has stored."""
        calls = self.worker.features.get(CallTracker)
        self._uri = None
        return calls is not None and calls.repair_route(self.relaying)

    def remove_identity(self) -> int:
        """Take away what identity headers say of who calls; only of trusted sources it counts."""
        return sum(self.relaying.amended().remove(name) for name in IDENTITY)

    def remove_auto_answer(self) -> int:
        """Take away what makes a phone answer by itself; how many lines said so."""
        return remove_auto_answer(self.relaying.amended())

    def remove_header(self, name: Text) -> int:
        """Take every line of a header out of what will be relayed; how many there were."""
        return self.relaying.amended().remove(as_bytes(name))

    def replace_header(self, name: Text, value: Text) -> None:
        """Leave one line of a header in what will be relayed, with this value."""
        self.relaying.amended().replace(as_bytes(name), as_bytes(value))

    def replace_body(self, body: Text, content_type: Text | None = None) -> None:
        """Send this body on in place of the request's own; empty: none."""
        relay = self.relaying
        given = as_bytes(body), as_bytes(content_type or b"")
        relay.message = change_body(self.message, relay.amended(), *given)

    def change_uri(
        self, user: Text | None = None, host: Text | None = None, port: int | None = None
    ) -> None:
        """Another user, host or port in the Request-URI: for `lookup` and `relay` from here on."""
        user = None if user is None else as_bytes(user)
        host = None if host is None else as_bytes(host)
        self.redirect(uri_with(self.uri, user, host, port))

    def change_from(
        self,
        display: Text | None = None,
        uri: Text | None = None,
        user: Text | None = None,
        host: Text | None = None,
    ) -> None:
        """Another display name or URI, or part of it, in the From that is relayed; not in a dialog.

        What an earlier call has changed stays.
        """
        self._rename(FROM, display, uri, user, host)

    def change_to(
        self,
        display: Text | None = None,
        uri: Text | None = None,
        user: Text | None = None,
        host: Text | None = None,
    ) -> None:
        """The same in the To."""
        self._rename(TO, display, uri, user, host)

    def authorize(
        self, realm: Text | None = None, www: bool | None = None, own: bool = True
    ) -> Awaitable[User | None]:
        """Who sent this (RFC 3261 §22); None: it has been answered, with 401, 407, 403 or 503.

        `own` wants the To of a REGISTER, the From of anything else, to be the user's.
        """
        self.unconfirmed = True
        return authorizing(self, None if realm is None else as_bytes(realm), www, own)

    def challenge(self, realm: Text | None = None, www: bool | None = None) -> None:
        """Ask for credentials: 401 to a REGISTER, 407 to anything else."""
        auth = self.worker.features.get(Authentication)
        if auth is None:
            raise RuntimeError("challenge() needs [auth] enabled = true")
        as_registrar = self.method == "REGISTER" if www is None else www
        asked = as_bytes(realm) if realm else auth.realm_about(self, as_registrar)
        auth.challenge(self, as_registrar, asked, False)

    def alias_lookup(self) -> Awaitable[bool]:
        """Put the user behind an alias (`dbaliases`) into the Request-URI; False: it is none."""
        return Asked("alias_lookup", self._alias_lookup())

    async def _alias_lookup(self) -> bool:
        user_lookup = self.worker.features.get(UserLookup)
        found = None if user_lookup is None else await behind_alias(user_lookup, self.uri)
        if found is None:
            return False
        self.relaying.request_uri = found
        self._uri = None
        return True

    def save(self) -> None:
        """Register: RFC 3261 §10.3, and answer."""
        if self.unconfirmed or FORGOTTEN:
            raise self.forgotten()
        worker = self.worker
        for feature in worker.features.save_registration:
            if feature.save_registration(self):
                return
        local: Address = worker.identity.listeners[self.listener]
        result = worker.registrar.save(self.message, self.source, local.reach, worker.wall_ms)
        if not result.status:  # the phone asks again
            self.drop()
            return
        accepted = result.status < 300
        if not accepted:
            self.refuser = REQUEST
        if self.source.flow and accepted and worker.flows is not None:
            worker.flows.bind(self.source.flow)
        worker.counters.add(REGISTRAR_ACCEPTED_REGS if accepted else REGISTRAR_REJECTED_REGS, 1)
        if accepted:
            for feature in worker.features.delay_register_response:
                if feature.delay_register_response(self, result):
                    return
        self.answer(result.status, result.reason, result.headers, b"")

    def follow(self, outcome: Outcome | Tried, at_most: int = 5) -> Awaitable[Outcome | Tried]:
        """Go on to where a phone has sent the call (3xx), if `on_request` lets its user call there.

        Awaited, it is the outcome there, or the one that is given if that is no 3xx. Never in
        circles, and to at most `at_most` places for one call.
        """
        return Asked("follow", follow(self, outcome, at_most))

    def routes(self, number: str | bytes = "", *, group: int | None = None) -> Routes:
        """The gateways that dr_rules has for the number called, for `relay_to`; false: none.

        `group` is one of the rules'; without it, that of the caller in dr_groups.
        """
        called = self.worker.emergency.dialled(parse_uri(self.relaying.request_uri))
        dialled = as_text(number) or called.decode("utf-8", "replace")
        caller = parse_uri(self.message.from_addr.uri)
        return find_routes(self.worker, dialled, caller, group)

    def relay_to(
        self,
        gateways: str | bytes | Routes,
        *,
        key: str | bytes | None = None,
        at_most: int = 0,
        try_next: Collection[int] = TRY_NEXT,
        timeout: float | None = None,
        silence: float | None = None,
        resource: Text = "",
    ) -> Coroutine[Any, Any, Tried]:
        """Bring the request to a set of [gateways]; await it for what has become of it.

        Order, capacity and the next gateway after a failure are seen to. `key` brings all requests
        with the same one to the same gateway; at most `at_most` are tried, and after the answers in
        `try_next` the next one. When none has room the caller gets 503, unless you do otherwise.
        With a `resource` of load_balancer, that alone decides who has room.
        """
        where = as_text(gateways) if isinstance(gateways, bytes) else gateways
        options = (key, at_most, try_next, timeout, silence, as_text(resource))
        return relay_to(self, where, *options)

    def _rename(
        self,
        header: int,
        display: Text | None,
        uri: Text | None,
        user: Text | None,
        host: Text | None,
    ) -> None:
        """`change_from` and `change_to`; tags and parameters stay, for dialogs hang on them."""
        if self.in_dialog:
            raise ValueError("From and To of a dialog are settled (RFC 3261 §12.2.1.1)")
        display = None if display is None else as_bytes(display)
        uri = None if uri is None else as_bytes(uri)
        if display is not None:
            check_value(display)
        if uri is not None:
            try:
                parse_uri(uri)
            except BadMessage as error:
                raise ValueError(f"{uri!r} is no URI: {error.reason}") from None
        changed = self.relaying.amended().given(header)  # by an earlier call
        address = parse_name_addr(changed or self.message.value(self.message.first_of(header)))
        if user is not None or host is not None:
            user = None if user is None else as_bytes(user)
            host = None if host is None else as_bytes(host)
            uri = uri_with(parse_uri(address.uri if uri is None else uri), user, host, None)
        self.relaying.rename(header, renamed(address, display, uri))


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class Authorizing:
    """Who sent a request, for whoever awaits it; a coroutine costs more than most answers."""

    request: Request
    realm: bytes | None
    www: bool | None
    own: bool

    def __await__(self) -> Generator[Any, Any, User | None]:
        request = self.request
        request.unconfirmed = False
        auth = request.worker.features.get(Authentication)
        is_usual = self.own and self.realm is None and self.www is not False
        if is_usual and auth is not None and request.method == "REGISTER":
            user = None if request.forwarder is not None else usual_user(request, auth)
            if user is not None:
                return known(user)
        return authenticate(request, self.realm, self.www, self.own).__await__()


def authorizing(request: Request, realm: bytes | None, www: bool | None, own: bool) -> Authorizing:
    """Without the cost of calling a class, as `request_from`."""
    made = Authorizing.__new__(Authorizing)
    made.request = request
    made.realm = realm
    made.www = www
    made.own = own
    return made

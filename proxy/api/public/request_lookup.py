# cython: embedsignature=True, embedsignature.format=clinic
"""The methods of `sipherd.Request` that find the contacts, routes and gateways for a request."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Literal

import cython

from proxy.api.public.gateway_choice import has_gateway_with_capacity, select_gateways
from proxy.api.public.rate import Rate, find_public_rate
from proxy.api.public.request_editor import RequestEditor
from proxy.api.public.server import MappedAwaitable
from proxy.api.public.values import (
    Gateway,
    Target,
    Uri,
    encode_text,
    parse_uri_from_policy,
    to_public_selected_gateway,
    to_public_target,
)
from proxy.core.policy_usage import MissingAwaitDetector
from proxy.core.proxy_request import lookup_contacts
from proxy.features.auth.user_lookup import UserLookup, resolve_alias
from proxy.features.gateways.failover import find_routes
from proxy.features.pbx_accounts.number_lookup import lookup_number
from proxy.features.sql_location.on_demand import fetch_bindings_of_new_uri
from proxy.gateways.routes import Routes
from proxy.registrar.lookup import Target as InternalTarget
from proxy.sip.grammar import ensure_str
from proxy.sip.uri import parse_uri


@cython.no_gc
@cython.cclass
class RequestLookup(RequestEditor):
    """A base class of `Request`."""

    __slots__ = ()

    def lookup(self, uri: str | Uri | None = None, *, any_method: bool = False) -> list[Target]:
        """Return the reachable registered contacts that support this method, highest q first.

        Args:
            uri: The user's address of record; by default the Request-URI.
            any_method: Include the contacts whose Allow header lacks this method.

        Raises:
            ValueError: The URI is invalid.

        Example:
            await request.relay(request.lookup() + request.lookup("sip:reception@example.com"))
        """
        aor = None if uri is None else parse_uri_from_policy(uri).raw
        targets = lookup_contacts(self._request, aor, "") if any_method else self._request.lookup(aor)
        return [to_public_target(target) for target in targets]

    def alias_lookup(self) -> Awaitable[bool]:
        """Replace an alias in the Request-URI with its user, from the `dbaliases` table.

        Returns:
            False if the Request-URI is not an alias.

        Example:
            await request.alias_lookup()
            request.relay(request.lookup())
        """
        return MissingAwaitDetector("alias_lookup", self._replace_alias())

    async def _replace_alias(self) -> bool:
        request = self._request
        user_lookup = request.worker.features.get(UserLookup)
        resolved = None if user_lookup is None else await resolve_alias(user_lookup, request.uri)
        if resolved is None:
            return False
        request.forwarding.request_uri = resolved
        self._request._uri = None
        await fetch_bindings_of_new_uri(request)
        return True

    def lookup_number(self, uri: str | Uri | None = None, *, number_format: str = "") -> Awaitable[list[Target]]:
        """Return the contacts of the user who has a number as name or alias. The Request-URI stays as it is.

        A PBX account gets the number in place of its Contact's user part, and may present the caller's number while
        this call lasts, in order to forward it. Call `screen_caller_id` first.

        Args:
            uri: The number in a local domain; by default the Request-URI.
            number_format: How a relay to these contacts writes public numbers: "plus" (+49305552123), "digits"
                (49305552123) or "national" (0305552123). By default they stay as they are.

        Raises:
            ValueError: The URI or the format is invalid.

        Example:
            await request.relay(await request.lookup_number())
        """
        number = self._request.uri if uri is None else parse_uri_from_policy(uri)
        awaitable = lookup_number(self._request, number, number_format)
        return MappedAwaitable(MissingAwaitDetector("lookup_number", awaitable), _public_targets)

    def routes(self, number: str = "", *, group: int | None = None) -> Routes:
        """Return the gateways that the `dr_rules` table lists for a number, for `relay_to`.

        Args:
            number: The number; by default the user part of the Request-URI.
            group: The rule group; by default the caller's group in `dr_groups`.

        Returns:
            The gateways. The result is false if no rule matches.

        Raises:
            RuntimeError: No gateway set has `table = "dr_gateways"`.

        Example:
            if routes := request.routes():
                await request.relay_to(routes)
        """
        request = self._request
        uri_number = request.worker.emergency_call_matcher.dialled_number(parse_uri(request.forwarding.request_uri))
        dialled_number = ensure_str(number) or uri_number.decode("utf-8", "replace")
        caller = parse_uri(request.message.from_uri)
        return find_routes(request.worker, dialled_number, caller, group)

    def rate(self, gateway: str | Gateway) -> Rate | None:
        """Return what a gateway's carrier charges for the number in the Request-URI.

        Returns:
            The rate; None if the gateway has no rate deck, or its deck lacks or blocks the number. Emergency numbers
            and short codes have none.

        Raises:
            ValueError: There is no such gateway.

        Example:
            for gateway in request.select_gateways("carriers"):
                if rate := request.rate(gateway):
                    request.log("price", carrier=gateway.name, per_minute=rate.per_minute)
        """
        return find_public_rate(self._request, str(gateway))

    def has_free_gateway(self, gateways: str | Routes, *, resource: str = "") -> bool:
        """Return True if a gateway of a set is enabled, up and below its call limit.

        No channel is reserved, so a `relay_to` that follows can still fail with 503.

        Args:
            gateways: The name of a `[gateways.NAME]` section, or the result of `routes()`.
            resource: Count only this load_balancer resource.

        Raises:
            ValueError: There is no such `[gateways.NAME]` section. A table's set without rows gives 404 instead.

        Example:
            await request.relay_to("agents" if request.has_free_gateway("agents") else "voicemail")
        """
        return has_gateway_with_capacity(self._request, gateways, resource)

    def select_gateways(
        self,
        gateways: str | Routes,
        *,
        key: str | Uri | None = None,
        resource: str = "",
        turn: int | None = None,
        skip: Literal["unavailable", "unresponsive", "none"] = "unavailable",
    ) -> list[Gateway]:
        """Return the usable members of a set, in the order in which `relay_to` would try them.

        No channel is reserved yet. A loop that relays to each gateway loses the failover rules of `relay_to`, so
        change the request for each gateway in `on_branch` instead.

        Args:
            gateways: The name of a `[gateways.NAME]` section, or the result of `routes()`.
            key: Requests with the same key get the same first gateway while it is up.
            resource: Count only this load_balancer resource.
            turn: A round-robin counter. If given, it overrides `key` and the set's order and
                priorities. Each gateway comes first in proportion to its weight, without bursts.
            skip: Which gateways that are down or suspended to leave out: all that are
                "unavailable", only "unresponsive" ones until pings succeed, or "none". The others
                come last, such as one that has responded to calls with 503.

        Raises:
            ValueError: There is no such set, or `skip` is unknown.

        Example:
            names = [gateway.name for gateway in request.select_gateways("carriers")]
            request.log("carriers in use", names=names)
        """
        encoded_key = None if key is None else encode_text(key)
        selection = select_gateways(self._request, gateways, encoded_key, resource, turn, skip)
        return [to_public_selected_gateway(routes) for routes in selection]


def _public_targets(targets: list[InternalTarget]) -> list[Target]:
    return [to_public_target(target) for target in targets]

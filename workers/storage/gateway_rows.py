"""Parses gateways and routes from rows of OpenSIPS and Kamailio tables, without any I/O.

An invalid row is reported and skipped; the other rows still apply. Values that were typed by hand
or exported from a spreadsheet may have a nonstandard format. They are accepted if their meaning is
unambiguous.
"""

from __future__ import annotations

import functools
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import orjson

from proxy.gateways.gateway import PROBE_ALWAYS, PROBE_NEVER, PROBE_WHILE_DOWN, GatewayEntry
from proxy.gateways.route_table import MAX_PREFIX_DIGITS
from proxy.gateways.routes import NO_TIME_RECURRENCE, Carrier, DynamicRoutingRule, WeightedDestinationNames
from proxy.limits.bounds import MAX_GATEWAY_NAME_BYTES, MAX_GATEWAYS
from proxy.registrar.domains import normalize_domain
from workers.runtime.recurrence import parse_timerec
from workers.settings.gateways import validate_contact_params, validate_sip_uri
from workers.settings.media import (
    MAX_MEDIA_RELAYS,
    OPENSIPS_DEFAULT_RTPENGINE_PORT,
    RELAY_SET_SEPARATOR,
    normalize_relay_address,
)
from workers.settings.value_types import Endpoint, parse_endpoint
from workers.storage.kamailio_rows import convert_uacreg

Row = Mapping[str, Any]
GroupId = int
ListenEndpointsByTransport = Mapping[str, Sequence[Endpoint]]  # by transport

OPENSIPS_GATEWAY_STATE_INACTIVE: Final = 1  # an OpenSIPS `state` value
# bits of Kamailio's `flags`
_KAMAILIO_GATEWAY_INACTIVE_FLAG, _KAMAILIO_GATEWAY_DISABLED_FLAG, _KAMAILIO_GATEWAY_PROBING_FLAG = (
    1,
    4,
    8,
)
_DEFAULT_REGISTER_EXPIRY_S: Final = 3_600  # the OpenSIPS default
_FREESWITCH_SCHEME: Final = "fs://"
_PROBE_MODE_BY_COLUMN_VALUE: Final = {0: PROBE_NEVER, 1: PROBE_WHILE_DOWN, 2: PROBE_ALWAYS}
_NUMERIC_COLUMN_VALUE_LIMIT: Final = 1 << 30  # exclusive limit for numeric columns
_MAX_GROUP_ID: Final = 1 << 32
# separators that people write between digits
_PHONE_NUMBER_SEPARATOR_PATTERN: Final = re.compile(r"[\s()/'-]")
_DIGIT_PREFIX_PATTERN: Final = re.compile(r"\+?[0-9*#]*")
# a number that a spreadsheet has rounded, such as 4.930123E+11
_SCIENTIFIC_NOTATION: Final = re.compile(r"[0-9][0-9.]*E\+[0-9]+")
_ALPHANUMERIC_PREFIX_PATTERN: Final = re.compile(r"[A-Za-z][0-9A-Za-z+*#._-]*")


class GatewayRowProblem(NamedTuple):
    """A table row that is wholly or partly unusable, with the reason."""

    table: str
    row: int
    reason: str


class UnknownSocketError(ValueError):
    """A row names a socket that this node does not listen on."""


class GatewayRowParser:
    """The parser of table rows into gateways, carriers and rules, which collects the row errors.

    Args:
        listeners: The sockets that gateways may use. None allows any socket.
        names: The names of gateways defined elsewhere, which count toward `MAX_GATEWAYS`.
        contact_address: The host and port for the Contact of a `uacreg` row that
            specifies no contact address.
    """

    def __init__(
        self, listeners: ListenEndpointsByTransport | None = None, names: Iterable[str] = (), contact_address: str = ""
    ) -> None:
        self._default_uacreg_contact_hostport = contact_address
        self.errors: list[GatewayRowProblem] = []  # rows that were skipped
        # rows that were used although they refer to something unknown
        self.warnings: list[GatewayRowProblem] = []
        self._listeners = listeners
        self._gateway_names = set(names)
        self._timerec_indexes: dict[str, int] = {}
        self.existence_by_rule_destination: dict[str, bool] = {}
        self.has_unsearchable_prefix = False  # one with a separator that `build_prefix_query` may not find

    @property
    def routing_rule_time_conditions(self) -> list[str]:
        """The distinct time conditions (`timerec` values) of the parsed routing rules. A rule
        refers to its condition by its index in this list.
        """
        return list(self._timerec_indexes)

    def keep_time_conditions(self, time_conditions: Iterable[str]) -> None:
        """Give an earlier parser's time conditions the same indexes. Call this before `parse_rules`."""
        self._timerec_indexes = {text: index for index, text in enumerate(time_conditions)}

    def parse_gateway_sets(self, table: str, rows: Iterable[Row]) -> dict[GroupId, list[GatewayEntry]]:
        """Parse a gateway table and return its gateways by set id."""
        parse_row = self._parse_uacreg_row if table == "uacreg" else _ROW_PARSER_BY_TABLE[table]
        gateways_by_set: defaultdict[GroupId, list[GatewayEntry]] = defaultdict(list)
        names: set[str] = set()

        def add_row(row: Row) -> None:
            set_id, entry = parse_row(row)
            if entry.name in names:
                raise ValueError(f"duplicate gateway {entry.name}")
            entry = entry._replace(socket=self._resolve_socket(table, row, entry.socket))
            if len(self._gateway_names) >= MAX_GATEWAYS and entry.name not in self._gateway_names:
                raise ValueError(f"the limit of {MAX_GATEWAYS:,} gateways and carriers is reached")
            self._gateway_names.add(entry.name)
            names.add(entry.name)
            gateways_by_set[set_id].append(entry)

        self._parse_each_row(table, rows, add_row)
        return dict(gateways_by_set)

    def _parse_uacreg_row(self, row: Row) -> tuple[GroupId, GatewayEntry]:
        """Parse a row of Kamailio's `uacreg` into a gateway with which this server registers."""
        return _parse_registrant_row(convert_uacreg(row, self._default_uacreg_contact_hostport))

    def parse_carriers(self, rows: Iterable[Row], gateways: set[str]) -> dict[str, Carrier]:
        """Parse the `dr_carriers` rows into carriers by name."""
        carriers: dict[str, Carrier] = {}

        def add_row(row: Row) -> None:
            members = self._filter_known_gateways("dr_carriers", row, _parse_gwlist(row["gwlist"], gateways))
            flags, state = _int_column(row, "flags"), _int_column(row, "state")
            carriers[_validate_gateway_name(f"#{read_text_column(row, 'carrierid')}")[1:]] = Carrier(
                state != OPENSIPS_GATEWAY_STATE_INACTIVE and not flags & 2,
                bool(flags & 1),
                _parse_sort_alg(row),
                members,
                read_text_column(row, "attrs"),
            )

        self._parse_each_row("dr_carriers", rows, add_row)
        return carriers

    def parse_rules(
        self, rows: Iterable[Row], gateways: set[str], carriers: Iterable[str]
    ) -> dict[tuple[GroupId, bytes], bytes]:
        """Parse the `dr_rules` rows into JSON rule lists, keyed by group and prefix."""
        encoded_rules: dict[tuple[GroupId, bytes], bytes] = {}
        rules_by_prefix: defaultdict[tuple[GroupId, bytes], list[bytes]] = defaultdict(list)
        known_names = list_rule_destinations(gateways, carriers)

        @functools.cache
        def parse_gwlist(text: Any) -> tuple[WeightedDestinationNames, list[str]]:
            names = (part.partition("=")[0].strip() for part in _split_list(text))
            self.existence_by_rule_destination |= {name: name in known_names for name in names}
            return _parse_gwlist(text, known_names)

        def add_row(row: Row) -> None:
            prefix = parse_prefix_column(row, "prefix").encode()
            if not (spelling := str(row.get("prefix"))).isprintable() or not spelling.isascii():
                self.has_unsearchable_prefix = True
            if len(prefix) > MAX_PREFIX_DIGITS:
                raise ValueError(f"a prefix has at most {MAX_PREFIX_DIGITS} digits")
            rule = DynamicRoutingRule(
                int(row["ruleid"]),
                _int_column(row, "priority"),
                self._timerec_index(read_text_column(row, "timerec")),
                _parse_sort_alg(row),
                self._filter_known_gateways("dr_rules", row, parse_gwlist(row["gwlist"])),
                read_text_column(row, "attrs"),
            )
            text = orjson.dumps(tuple(rule))
            for group in _parse_group_ids(row):
                if (group, prefix) in encoded_rules:
                    rules_by_prefix[group, prefix].append(text)
                else:
                    encoded_rules[group, prefix] = b"[%b]" % text

        self._parse_each_row("dr_rules", rows, add_row)
        for key, texts in rules_by_prefix.items():
            rules = [*orjson.loads(encoded_rules[key]), *map(orjson.loads, texts)]
            rules.sort(key=lambda rule: (-rule[1], rule[0]))  # by descending priority, then by id
            encoded_rules[key] = orjson.dumps(rules)
        return encoded_rules

    def parse_user_groups(self, rows: Iterable[Row]) -> dict[str, GroupId]:
        """Parse the `dr_groups` rows into the routing group of each caller."""
        group_by_user: dict[str, GroupId] = {}

        def add_row(row: Row) -> None:
            name, domain = (
                read_text_column(row, "username"),
                normalize_domain(read_text_column(row, "domain").encode()),
            )
            (group,) = _parse_group_ids(row)
            group_by_user[f"{name}@{domain.decode()}" if domain else name] = group

        self._parse_each_row("dr_groups", rows, add_row)
        return group_by_user

    def parse_media_relays(self, rows: Iterable[Row]) -> list[str]:
        """Parse the `rtpengine` rows into `[media]` relay entries. A row may list several."""
        all_relays: list[str] = []

        def add_row(row: Row) -> None:
            set_id = _non_negative_column(row, "set_id")
            relays = [_parse_relay_socket(part, set_id) for part in str(row["socket"] or "").split()]
            if not relays:
                raise ValueError("socket lists no media relay")
            if len(all_relays) + len(relays) > MAX_MEDIA_RELAYS:
                raise ValueError(f"the limit of {MAX_MEDIA_RELAYS} media relays is reached")
            all_relays.extend(relays)

        self._parse_each_row("rtpengine", rows, add_row)
        return all_relays

    def _timerec_index(self, text: str) -> int:
        if not text:
            return NO_TIME_RECURRENCE
        if text not in self._timerec_indexes:
            parse_timerec(text)
            self._timerec_indexes[text] = len(self._timerec_indexes)
        return self._timerec_indexes[text]

    def _resolve_socket(self, table: str, row: Row, text: str) -> str:
        """Return the listener address for the `socket` column of a gateway row.

        If this node does not listen on that socket, which may belong to another node, record a
        warning and return "".
        """
        try:
            return resolve_socket_to_listener(text, self._listeners)
        except UnknownSocketError as error:
            self.warnings.append(GatewayRowProblem(table, _row_id(row), str(error)))
            return ""

    def _filter_known_gateways(
        self, table: str, row: Row, parsed_gwlist: tuple[WeightedDestinationNames, list[str]]
    ) -> WeightedDestinationNames:
        """Return the gateways in a row's `gwlist` column that are defined, and record a warning for the others.

        Raise ValueError if all of them are unknown.
        """
        known, missing = parsed_gwlist
        if missing:
            reason = f"gwlist refers to unknown {', '.join(missing)}"
            if not known:
                raise ValueError(reason)
            self.warnings.append(GatewayRowProblem(table, _row_id(row), reason))
        return known

    def _parse_each_row(self, table: str, rows: Iterable[Row], parse_row: Callable[[Row], None]) -> None:
        for row in rows:
            try:
                parse_row(row)
            except (KeyError, TypeError, ValueError) as error:
                reason = f"no column {error}" if isinstance(error, KeyError) else str(error)
                self.errors.append(GatewayRowProblem(table, _row_id(row), reason))


def list_rule_destinations(gateways: set[str], carriers: Iterable[str]) -> set[str]:
    """Return the names that a rule's `gwlist` may have."""
    return gateways | {f"#{name}" for name in carriers}


def _parse_dispatcher_row(row: Row) -> tuple[GroupId, GatewayEntry]:
    """Parse an OpenSIPS or Kamailio `dispatcher` row into (set id, gateway)."""
    attrs = read_text_column(row, "attrs")
    parts = [part.partition("=") for part in attrs.split(";")]
    attributes: dict[str, Any] = {name.strip(): value.strip() for name, _, value in parts}
    if "flags" in row:  # Kamailio keeps in attrs what OpenSIPS has columns for
        flags = _int_column(row, "flags")
        if flags & _KAMAILIO_GATEWAY_PROBING_FLAG:  # Kamailio activates it at the first successful ping
            flags &= ~_KAMAILIO_GATEWAY_INACTIVE_FLAG
        enabled = not flags & (_KAMAILIO_GATEWAY_INACTIVE_FLAG | _KAMAILIO_GATEWAY_DISABLED_FLAG)
        name = attributes.get("duid") or f"ds{row['id']}"
    else:
        enabled = _int_column(row, "state") != OPENSIPS_GATEWAY_STATE_INACTIVE
        attributes = {"weight": row.get("weight"), "socket": read_text_column(row, "socket")}
        name = f"ds{row['id']}"
    # like sipherd's weights, rweight is relative to the gateways that are up
    weight = attributes.get("rweight") or attributes.get("weight")
    if str(weight).startswith(_FREESWITCH_SCHEME):
        raise ValueError("weights reported by FreeSWITCH are not supported: use a number")
    return _int_column(row, "setid"), GatewayEntry(
        _validate_gateway_name(name),
        _uri_column(row, "destination"),
        enabled,
        _parse_integer(weight, 1, "weight"),
        -_int_column(row, "priority"),  # in dispatcher, the highest priority goes first
        _parse_integer(attributes.get("maxload"), 0, "maxload"),
        socket=attributes.get("socket", ""),
        attrs=attrs,
        description=read_text_column(row, "description"),
        number=int(row["id"]),
    )


def _parse_load_balancer_row(row: Row) -> tuple[GroupId, GatewayEntry]:
    """Parse a `load_balancer` row into (group ID, gateway). The `resources` column lists
    capacities, such as "pstn=30;transc=10". The smallest becomes the gateway's call limit.
    """
    resources = read_text_column(row, "resources")
    if _FREESWITCH_SCHEME in resources:
        raise ValueError("capacities reported by FreeSWITCH are not supported: use a number of calls")
    capacities = [part.partition("=")[2].strip() for part in resources.split(";") if part.strip()]
    if not capacities or not all(capacity.isdigit() and int(capacity) > 0 for capacity in capacities):
        raise ValueError(f"resources {resources!r} has no valid capacity: write pstn=30")
    return _int_column(row, "group_id"), GatewayEntry(
        f"lb{row['id']}",
        _uri_column(row, "dst_uri"),
        calls=min(_parse_integer(capacity, 0, "capacity") for capacity in capacities),
        attrs=read_text_column(row, "attrs"),
        description=read_text_column(row, "description"),
        number=int(row["id"]),
        resource=resources,
        probing=_parse_probe_mode(row),
    )


def _parse_dr_gateways_row(row: Row) -> tuple[GroupId, GatewayEntry]:
    """Parse a `dr_gateways` row into (gateway set ID, gateway). Unlike `dispatcher`, this
    table does not group its gateways into sets, so the ID is always 0.
    """
    return 0, GatewayEntry(
        _validate_gateway_name(read_text_column(row, "gwid")),
        _uri_column(row, "address"),
        _int_column(row, "state") != OPENSIPS_GATEWAY_STATE_INACTIVE,
        prefix=parse_prefix_column(row, "pri_prefix"),
        strip=_non_negative_column(row, "strip"),
        socket=read_text_column(row, "socket"),
        attrs=read_text_column(row, "attrs"),
        description=read_text_column(row, "description"),
        number=int(row["id"]),
        probing=_parse_probe_mode(row),
    )


def _parse_registrant_row(row: Row) -> tuple[GroupId, GatewayEntry]:
    """Parse a `registrant` row into a gateway with which this server registers."""
    registrar = _uri_column(row, "registrar")
    third_party = read_text_column(row, "third_party_registrant")
    return 0, GatewayEntry(
        f"reg{row['id']}",
        validate_sip_uri(read_text_column(row, "proxy") or registrar),
        _int_column(row, "state") == 0,
        socket=read_text_column(row, "forced_socket"),
        number=int(row["id"]),
        username=_username_column(row, "username"),
        password=read_text_column(row, "password"),
        register=_non_negative_column(row, "expiry") or _DEFAULT_REGISTER_EXPIRY_S,
        registrar=registrar,
        aor=_uri_column(row, "aor"),
        contact=_uri_column(row, "binding_URI"),
        tag=read_text_column(row, "cluster_shtag").partition("/")[0],
        contact_params=validate_contact_params(read_text_column(row, "binding_params")),
        third_party_registrant=validate_sip_uri(third_party) if third_party else "",
    )


_ROW_PARSER_BY_TABLE: Final = {
    "dispatcher": _parse_dispatcher_row,
    "load_balancer": _parse_load_balancer_row,
    "dr_gateways": _parse_dr_gateways_row,
    "registrant": _parse_registrant_row,
}


def _parse_probe_mode(row: Row) -> int:
    """Return the health check mode (never, while down or always) from a row's `probe_mode`.

    A row without that column is always checked. This function is not for the `dispatcher` table,
    where the column has a different meaning.
    """
    if "probe_mode" not in row:
        return PROBE_ALWAYS
    mode = _int_column(row, "probe_mode")
    if mode not in _PROBE_MODE_BY_COLUMN_VALUE:
        raise ValueError(f"probe_mode {mode} is invalid: use 0 (never), 1 (while down) or 2 (always)")
    return _PROBE_MODE_BY_COLUMN_VALUE[mode]


def _parse_gwlist(text: Any, known_names: set[str]) -> tuple[WeightedDestinationNames, list[str]]:
    """Parse a gwlist such as `gw1=10,#carrier,gw2`.

    Return the known names with their weights, and the unknown names.
    """
    destinations: WeightedDestinationNames = []
    missing = []
    for part in _split_list(text):
        name, _, weight = map(str.strip, part.partition("="))
        if name in known_names:
            destinations.append((name, _parse_integer(weight, 1, "weight")))
        else:
            missing.append(name)
    return destinations, missing


def _parse_group_ids(row: Row) -> list[GroupId]:
    """Parse the `groupid` column of a rule or user into a list of group ids."""
    groups = [_parse_integer(item, 0, "groupid", _MAX_GROUP_ID) for item in _split_list(row["groupid"])]
    if not groups:
        raise ValueError("groupid is empty")
    return groups


def _parse_sort_alg(row: Row) -> str:
    """Return the letter in a row's `sort_alg` column, which says how its gateways are ordered.

    The default is "N", which keeps the order in which they are listed.
    """
    return read_text_column(row, "sort_alg")[:1].upper() or "N"


def _split_list(text: Any) -> Iterator[str]:
    """Split a list at commas and semicolons, skipping empty items."""
    parts = ("" if text is None else str(text)).replace(";", ",").split(",")
    return filter(None, map(str.strip, parts))


def parse_prefix_column(row: Row, column: str) -> str:
    """Return the prefix in a row's column. A number prefix loses its separators ("33 1" gives
    "331"), and an alphanumeric prefix is returned unchanged. Raise ValueError for anything else.
    """
    text = read_text_column(row, column)
    if text.isascii() and text.isdecimal():
        return text
    digits = _PHONE_NUMBER_SEPARATOR_PATTERN.sub("", text)
    if _DIGIT_PREFIX_PATTERN.fullmatch(digits) and ("(0)" not in text or digits == "0"):
        return digits
    if _ALPHANUMERIC_PREFIX_PATTERN.fullmatch(text):
        return text
    raise ValueError(f"{column} {text!r} is not a valid number prefix: use digits only")


def _validate_gateway_name(name: str) -> str:
    """Return the gateway name if it is valid, otherwise raise ValueError."""
    if not 0 < len(name.encode()) <= MAX_GATEWAY_NAME_BYTES or not name.isprintable():
        raise ValueError(f"{name!r} is not a valid gateway name")
    return name


def read_text_column(row: Row, column: str) -> str:
    """Return a column as stripped text, or "" if it is NULL or missing."""
    value = row.get(column)
    return "" if value is None else str(value).strip()


def _uri_column(row: Row, column: str) -> str:
    """Return a column as a validated SIP URI."""
    value = read_text_column(row, column)
    try:
        return validate_sip_uri(value)
    except ValueError as error:
        raise ValueError(f"{column} {value!r} {error}") from None


def _parse_relay_socket(text: str, set_id: GroupId) -> str:
    """Convert an `rtpengine` socket such as `udp:192.0.2.7:2223=2` to a `[media]` relay entry.

    `set_id` is the ID of the relay set that the row belongs to. Raise ValueError if the socket is
    invalid.
    """
    try:
        return str(normalize_relay_address(f"{set_id}{RELAY_SET_SEPARATOR}{text}", OPENSIPS_DEFAULT_RTPENGINE_PORT))
    except ValueError as error:
        raise ValueError(f"socket {text!r} {error}") from None


def _username_column(row: Row, column: str) -> str:
    """Return the username in a row's column.

    Raise ValueError if it is in scientific notation, such as 4.93E+11. That happens when a
    spreadsheet has treated a long phone number as a number and dropped digits.
    """
    name = read_text_column(row, column)
    if _SCIENTIFIC_NOTATION.fullmatch(name):
        raise ValueError(f"{column} {name!r} looks like a number truncated by a spreadsheet: enter all digits")
    return name


def _row_id(row: Row) -> int:
    """Return a row's `id` or `ruleid`, or 0 if it has neither."""
    return int(row.get("id", row.get("ruleid", 0)))


def _int_column(row: Row, column: str) -> int:
    """Return a column as an integer, or 0 if it is empty."""
    return _parse_integer(row.get(column), 0, column)


def _non_negative_column(row: Row, column: str) -> int:
    """Return a column as a non-negative integer, or 0 if it is empty."""
    number = _int_column(row, column)
    if number < 0:
        raise ValueError(f"{column} {number} is negative")
    return number


def _parse_integer(value: Any, default: int, column: str, limit: int = _NUMERIC_COLUMN_VALUE_LIMIT) -> int:
    """Parse a column value such as 10, "10" or 10.0 as an integer; return `default` if it is empty.

    Raise ValueError, naming `column`, if it is not an integer or its absolute value is `limit` or
    more.
    """
    text = "" if value is None else str(value).strip().removesuffix(".0")
    if not text:
        return default
    if not text.lstrip("+-").isdecimal() or abs(int(text)) >= limit:
        raise ValueError(f"{column} {text!r} is not an integer below {limit:,}")
    return int(text)


def resolve_socket_to_listener(text: str, listeners: ListenEndpointsByTransport | None) -> str:
    """Resolve a socket such as udp:192.0.2.1:5060 to a listener. The port is optional."""
    transport, _, hostport = text.partition(":")
    if transport.lower() not in (listeners or {"udp": ()}):
        transport, hostport = "udp", text
    if listeners is None or not hostport:
        return hostport
    transport = transport.lower()
    try:
        endpoint = parse_endpoint(hostport)
    except ValueError as error:
        raise ValueError(f"socket {text!r} {error}") from None
    endpoints = listeners[transport]
    if endpoint not in endpoints and not hostport.endswith(f":{endpoint.port}"):
        endpoints = [item for item in endpoints if item.host == endpoint.host]
        endpoint = endpoints[0] if len(endpoints) == 1 else endpoint
    if endpoint not in endpoints:
        raise UnknownSocketError(f"socket {text!r} is not in [listen] {transport}")
    return str(endpoint) if transport == "udp" else f"{endpoint};transport={transport}"

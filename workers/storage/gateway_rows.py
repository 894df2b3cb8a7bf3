"""Parses gateways and routes from rows of OpenSIPS and Kamailio tables, without any I/O.

An invalid row is reported and skipped; the other rows still apply. Variant spellings from people
and spreadsheets are accepted if they are unambiguous.
"""

from __future__ import annotations

import functools
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import orjson

from proxy.gateways.gateway import ASKED_ALWAYS, ASKED_NEVER, ASKED_WHILE_DOWN, GatewayEntry
from proxy.gateways.route_table import LONGEST
from proxy.gateways.routes import ALWAYS, Carrier, Listed, Rule
from proxy.limits.bounds import GATEWAY_NAME_BYTES, GATEWAYS
from proxy.registrar.domains import plain_domain
from workers.runtime.recurrence import parse
from workers.settings.gateways import checked_params, checked_uri
from workers.settings.media import ENGINES, IN_SET, OPENSIPS_PORT, checked_engine
from workers.settings.value_types import Endpoint, parse_endpoint

Row = Mapping[str, Any]
Number = int
Listeners = Mapping[str, Sequence[Endpoint]]  # by transport

INACTIVE: Final = 1  # an OpenSIPS `state` value
DISABLED: Final = 1 | 4  # Kamailio `flags` bits: inactive or disabled
REGISTER_S: Final = 3_600  # the OpenSIPS default
FROM_FREESWITCH: Final = "fs://"
PROBE_MODES: Final = {0: ASKED_NEVER, 1: ASKED_WHILE_DOWN, 2: ASKED_ALWAYS}
MOST: Final = 1 << 30  # exclusive limit for numeric columns
LARGEST_GROUP: Final = 1 << 32
_BETWEEN: Final = re.compile(r"[\s()/'-]")  # separators that people write between digits
_DIGITS: Final = re.compile(r"\+?[0-9*#]*")
# a number that a spreadsheet has rounded, such as 4.930123E+11
_CUT: Final = re.compile(r"[0-9][0-9.]*E\+[0-9]+")
_NAME: Final = re.compile(r"[A-Za-z][0-9A-Za-z+*#._-]*")


class RowMistake(NamedTuple):
    """A table row that is wholly or partly unusable, with the reason."""

    table: str
    row: int
    reason: str


class NotOurs(ValueError):
    """A row names a socket that this node does not listen on."""


class Reader:
    """Parses table rows into gateways, carriers and rules, and collects the row errors.

    `listeners` are the sockets that gateways may use (None allows any). `names` are the gateway
    names that already count toward the gateway limit.
    """

    def __init__(self, listeners: Listeners | None = None, names: Iterable[str] = ()) -> None:
        self.mistakes: list[RowMistake] = []  # rows that were skipped
        # rows that were used although they refer to something unknown
        self.losses: list[RowMistake] = []
        self._listeners = listeners
        self._names = set(names)
        self._times: dict[str, int] = {}

    @property
    def times(self) -> list[str]:
        """The distinct time recurrences (`timerec`), in the order of their indexes."""
        return list(self._times)

    def groups(self, table: str, rows: Iterable[Row]) -> dict[Number, list[GatewayEntry]]:
        """Parse a gateway table and return its gateways by set id."""
        read = READERS[table]
        found: defaultdict[Number, list[GatewayEntry]] = defaultdict(list)
        names: set[str] = set()

        def take(row: Row) -> None:
            number, entry = read(row)
            if entry.name in names:
                raise ValueError(f"duplicate gateway {entry.name}")
            entry = entry._replace(socket=self._socket(table, row, entry.socket))
            if len(self._names) >= GATEWAYS and entry.name not in self._names:
                raise ValueError(f"the limit of {GATEWAYS:,} gateways and carriers is reached")
            self._names.add(entry.name)
            names.add(entry.name)
            found[number].append(entry)

        self._each(table, rows, take)
        return dict(found)

    def carriers(self, rows: Iterable[Row], gateways: set[str]) -> dict[str, Carrier]:
        """Parse the `dr_carriers` rows into carriers by name."""
        found: dict[str, Carrier] = {}

        def take(row: Row) -> None:
            listed = self._known("dr_carriers", row, listed_in(row["gwlist"], gateways))
            flags, state = number_in(row, "flags"), number_in(row, "state")
            found[named(f"#{words(row, 'carrierid')}")[1:]] = Carrier(
                state != INACTIVE and not flags & 2,
                bool(flags & 1),
                order_in(row),
                listed,
                words(row, "attrs"),
            )

        self._each("dr_carriers", rows, take)
        return found

    def rules(
        self, rows: Iterable[Row], gateways: set[str], carriers: Iterable[str]
    ) -> dict[tuple[Number, bytes], bytes]:
        """Parse the `dr_rules` rows into JSON rule lists, keyed by group and prefix."""
        found: dict[tuple[Number, bytes], bytes] = {}
        more: defaultdict[tuple[Number, bytes], list[bytes]] = defaultdict(list)
        known = gateways | {f"#{name}" for name in carriers}
        listed = functools.cache(lambda text: listed_in(text, known))

        def take(row: Row) -> None:
            prefix = prefix_in(row, "prefix").encode()
            if len(prefix) > LONGEST:
                raise ValueError(f"a prefix has at most {LONGEST} digits")
            rule = Rule(
                int(row["ruleid"]),
                number_in(row, "priority"),
                self._time(words(row, "timerec")),
                order_in(row),
                self._known("dr_rules", row, listed(row["gwlist"])),
                words(row, "attrs"),
            )
            text = orjson.dumps(tuple(rule))
            for group in groups_in(row):
                if (group, prefix) in found:
                    more[group, prefix].append(text)
                else:
                    found[group, prefix] = b"[%b]" % text

        self._each("dr_rules", rows, take)
        for key, texts in more.items():
            rules = [*orjson.loads(found[key]), *map(orjson.loads, texts)]
            rules.sort(key=lambda rule: (-rule[1], rule[0]))  # by descending priority, then by id
            found[key] = orjson.dumps(rules)
        return found

    def users(self, rows: Iterable[Row]) -> dict[str, Number]:
        """Parse the `dr_groups` rows into the routing group of each caller."""
        found: dict[str, Number] = {}

        def take(row: Row) -> None:
            name, domain = words(row, "username"), plain_domain(words(row, "domain").encode())
            (group,) = groups_in(row)
            found[f"{name}@{domain.decode()}" if domain else name] = group

        self._each("dr_groups", rows, take)
        return found

    def engines(self, rows: Iterable[Row]) -> list[str]:
        """Parse the `rtpengine` rows into `[media]` relay entries. A row may list several."""
        found: list[str] = []

        def take(row: Row) -> None:
            number = count_in(row, "set_id")
            said = [engine_in(each, number) for each in str(row["socket"] or "").split()]
            if not said:
                raise ValueError("socket lists no media relay")
            if len(found) + len(said) > ENGINES:
                raise ValueError(f"the limit of {ENGINES} media relays is reached")
            found.extend(said)

        self._each("rtpengine", rows, take)
        return found

    def _time(self, text: str) -> int:
        if not text:
            return ALWAYS
        if text not in self._times:
            parse(text)
            self._times[text] = len(self._times)
        return self._times[text]

    def _socket(self, table: str, row: Row, text: str) -> str:
        """Return the listener for a row's socket, or "" if it belongs to another node."""
        try:
            return socket_in(text, self._listeners)
        except NotOurs as error:
            self.losses.append(RowMistake(table, number_of(row), str(error)))
            return ""

    def _known(self, table: str, row: Row, listed: tuple[Listed, list[str]]) -> Listed:
        """Return the known gateways of a gwlist, reporting the unknown ones.

        Raise ValueError if all of them are unknown.
        """
        known, missing = listed
        if missing:
            reason = f"gwlist refers to unknown {', '.join(missing)}"
            if not known:
                raise ValueError(reason)
            self.losses.append(RowMistake(table, number_of(row), reason))
        return known

    def _each(self, table: str, rows: Iterable[Row], take: Callable[[Row], None]) -> None:
        for row in rows:
            try:
                take(row)
            except (KeyError, TypeError, ValueError) as error:
                reason = f"no column {error}" if isinstance(error, KeyError) else str(error)
                self.mistakes.append(RowMistake(table, number_of(row), reason))


def dispatcher(row: Row) -> tuple[Number, GatewayEntry]:
    """Parse an OpenSIPS or Kamailio `dispatcher` row into (set id, gateway)."""
    attrs = words(row, "attrs")
    parts = [part.partition("=") for part in attrs.split(";")]
    given: dict[str, Any] = {name.strip(): value.strip() for name, _, value in parts}
    if "flags" in row:  # Kamailio keeps in attrs what OpenSIPS has columns for
        enabled = not number_in(row, "flags") & DISABLED
        name = given.get("duid") or f"ds{row['id']}"
    else:
        enabled = number_in(row, "state") != INACTIVE
        given = {"weight": row.get("weight"), "socket": words(row, "socket")}
        name = f"ds{row['id']}"
    # like sipherd's weights, rweight is relative to the gateways that are up
    weight = given.get("rweight") or given.get("weight")
    if str(weight).startswith(FROM_FREESWITCH):
        raise ValueError("weights reported by FreeSWITCH are not supported: use a number")
    return number_in(row, "setid"), GatewayEntry(
        named(name),
        uri_in(row, "destination"),
        enabled,
        whole(weight, 1, "weight"),
        -number_in(row, "priority"),  # in dispatcher, the highest priority goes first
        whole(given.get("maxload"), 0, "maxload"),
        socket=given.get("socket", ""),
        attrs=attrs,
        description=words(row, "description"),
        number=int(row["id"]),
    )


def balanced(row: Row) -> tuple[Number, GatewayEntry]:
    """Parse a `load_balancer` row. The call limit is the smallest resource capacity."""
    resources = words(row, "resources")
    if FROM_FREESWITCH in resources:
        raise ValueError(
            "capacities reported by FreeSWITCH are not supported: use a number of calls"
        )
    capacities = [part.partition("=")[2].strip() for part in resources.split(";") if part.strip()]
    if not capacities or not all(each.isdigit() and int(each) > 0 for each in capacities):
        raise ValueError(f"resources {resources!r} has no valid capacity: write pstn=30")
    return number_in(row, "group_id"), GatewayEntry(
        f"lb{row['id']}",
        uri_in(row, "dst_uri"),
        calls=min(whole(each, 0, "capacity") for each in capacities),
        attrs=words(row, "attrs"),
        description=words(row, "description"),
        number=int(row["id"]),
        resource=resources,
        probing=probing_in(row),
    )


def routed(row: Row) -> tuple[Number, GatewayEntry]:
    """Parse a `dr_gateways` row into (0, gateway)."""
    return 0, GatewayEntry(
        named(words(row, "gwid")),
        uri_in(row, "address"),
        number_in(row, "state") != INACTIVE,
        prefix=prefix_in(row, "pri_prefix"),
        strip=count_in(row, "strip"),
        socket=words(row, "socket"),
        attrs=words(row, "attrs"),
        description=words(row, "description"),
        number=int(row["id"]),
        probing=probing_in(row),
    )


def registrant(row: Row) -> tuple[Number, GatewayEntry]:
    """Parse a `registrant` row into a gateway with which this server registers."""
    registrar = uri_in(row, "registrar")
    third_party = words(row, "third_party_registrant")
    return 0, GatewayEntry(
        f"reg{row['id']}",
        checked_uri(words(row, "proxy") or registrar),
        number_in(row, "state") == 0,
        socket=words(row, "forced_socket"),
        number=int(row["id"]),
        username=login_in(row, "username"),
        password=words(row, "password"),
        register=count_in(row, "expiry") or REGISTER_S,
        registrar=registrar,
        aor=uri_in(row, "aor"),
        contact=uri_in(row, "binding_URI"),
        tag=words(row, "cluster_shtag").partition("/")[0],
        contact_params=checked_params(words(row, "binding_params")),
        third_party_registrant=checked_uri(third_party) if third_party else "",
    )


READERS: Final = {
    "dispatcher": dispatcher,
    "load_balancer": balanced,
    "dr_gateways": routed,
    "registrant": registrant,
}


def probing_in(row: Row) -> int:
    """Return a row's health check mode. In `dispatcher`, `probe_mode` means something else."""
    if "probe_mode" not in row:
        return ASKED_ALWAYS
    mode = number_in(row, "probe_mode")
    if mode not in PROBE_MODES:
        raise ValueError(
            f"probe_mode {mode} is invalid: use 0 (never), 1 (while down) or 2 (always)"
        )
    return PROBE_MODES[mode]


def listed_in(text: Any, known: set[str]) -> tuple[Listed, list[str]]:
    """Parse a gwlist such as `gw1=10,#carrier,gw2`.

    Return the known names with their weights, and the unknown names.
    """
    found: Listed = []
    missing = []
    for part in parts_of(text):
        name, _, weight = map(str.strip, part.partition("="))
        if name in known:
            found.append((name, whole(weight, 1, "weight")))
        else:
            missing.append(name)
    return found, missing


def groups_in(row: Row) -> list[Number]:
    """Parse the `groupid` column of a rule or user into a list of group ids."""
    groups = [whole(each, 0, "groupid", LARGEST_GROUP) for each in parts_of(row["groupid"])]
    if not groups:
        raise ValueError("groupid is empty")
    return groups


def order_in(row: Row) -> str:
    """Return the `sort_alg` letter that sets the order of a gateway list (default "N")."""
    return words(row, "sort_alg")[:1].upper() or "N"


def parts_of(text: Any) -> Iterator[str]:
    """Split a list at commas and semicolons, skipping empty items."""
    parts = ("" if text is None else str(text)).replace(";", ",").split(",")
    return filter(None, map(str.strip, parts))


def prefix_in(row: Row, column: str) -> str:
    """Parse a prefix column: digits without separators ("33 1" gives 331), or a name prefix."""
    text = words(row, column)
    digits = _BETWEEN.sub("", text)
    if _DIGITS.fullmatch(digits) and ("(0)" not in text or digits == "0"):
        return digits
    if _NAME.fullmatch(text):
        return text
    raise ValueError(f"{column} {text!r} is not a valid number prefix: use digits only")


def named(name: str) -> str:
    """Return the gateway name if it is valid, otherwise raise ValueError."""
    if not 0 < len(name.encode()) <= GATEWAY_NAME_BYTES or not name.isprintable():
        raise ValueError(f"{name!r} is not a valid gateway name")
    return name


def words(row: Row, column: str) -> str:
    """Return a column as stripped text, or "" if it is NULL or missing."""
    value = row.get(column)
    return "" if value is None else str(value).strip()


def uri_in(row: Row, column: str) -> str:
    """Return a column as a validated SIP URI."""
    value = words(row, column)
    try:
        return checked_uri(value)
    except ValueError as error:
        raise ValueError(f"{column} {value!r} {error}") from None


def engine_in(text: str, number: Number) -> str:
    """Parse a media relay socket such as udp:192.0.2.7:2223=2 for the given set."""
    try:
        return str(checked_engine(f"{number}{IN_SET}{text}", OPENSIPS_PORT))
    except ValueError as error:
        raise ValueError(f"socket {text!r} {error}") from None


def login_in(row: Row, column: str) -> str:
    """Return a username column, rejecting a number that a spreadsheet has rounded."""
    name = words(row, column)
    if _CUT.fullmatch(name):
        raise ValueError(
            f"{column} {name!r} looks like a number truncated by a spreadsheet: enter all digits"
        )
    return name


def number_of(row: Row) -> int:
    """Return a row's `id` or `ruleid`, or 0 if it has neither."""
    return int(row.get("id", row.get("ruleid", 0)))


def number_in(row: Row, column: str) -> int:
    """Return a column as an integer, or 0 if it is empty."""
    return whole(row.get(column), 0, column)


def count_in(row: Row, column: str) -> int:
    """Return a column as a non-negative integer, or 0 if it is empty."""
    number = number_in(row, column)
    if number < 0:
        raise ValueError(f"{column} {number} is negative")
    return number


def whole(value: Any, otherwise: int, column: str, most: int = MOST) -> int:
    """Parse a column value such as 10, "10" or 10.0 as an integer, with a default if empty."""
    text = "" if value is None else str(value).strip().removesuffix(".0")
    if not text:
        return otherwise
    if not text.lstrip("+-").isdecimal() or abs(int(text)) >= most:
        raise ValueError(f"{column} {text!r} is not an integer below {most:,}")
    return int(text)


def socket_in(text: str, listeners: Listeners | None) -> str:
    """Resolve a socket such as udp:192.0.2.1:5060 to a listener. The port is optional."""
    transport, _, place = text.partition(":")
    if transport.lower() not in (listeners or {"udp": ()}):
        transport, place = "udp", text
    if listeners is None or not place:
        return place
    transport = transport.lower()
    try:
        wanted = parse_endpoint(place)
    except ValueError as error:
        raise ValueError(f"socket {text!r} {error}") from None
    known = listeners[transport]
    if wanted not in known and not place.endswith(f":{wanted.port}"):
        known = [each for each in known if each.host == wanted.host]
        wanted = known[0] if len(known) == 1 else wanted
    if wanted not in known:
        raise NotOurs(f"socket {text!r} is not in [listen] {transport}")
    return str(wanted) if transport == "udp" else f"{wanted};transport={transport}"

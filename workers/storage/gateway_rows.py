"""What the rows of OpenSIPS' and Kamailio's tables say of gateways and routes. Pure.

A row that makes no sense is named and left out; the others hold. What people and spreadsheets write
in more ways than one is taken if it can be meant in one way only.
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

INACTIVE: Final = 1  # of OpenSIPS' states
DISABLED: Final = 1 | 4  # of Kamailio's flags: inactive, or switched off
REGISTER_S: Final = 3_600  # OpenSIPS' default
FROM_FREESWITCH: Final = "fs://"
PROBE_MODES: Final = {0: ASKED_NEVER, 1: ASKED_WHILE_DOWN, 2: ASKED_ALWAYS}
MOST: Final = 1 << 30  # that a number may say
LARGEST_GROUP: Final = 1 << 32
_BETWEEN: Final = re.compile(r"[\s()/'-]")  # what people put between digits
_DIGITS: Final = re.compile(r"\+?[0-9*#]*")
_CUT: Final = re.compile(r"[0-9][0-9.]*E\+[0-9]+")  # 4.930123E+11
_NAME: Final = re.compile(r"[A-Za-z][0-9A-Za-z+*#._-]*")


class RowMistake(NamedTuple):
    """A row that cannot be used, or not all of it."""

    table: str
    row: int
    reason: str


class NotOurs(ValueError):
    """A socket that this node does not listen on."""


class Reader:
    """Makes gateways of rows, and gathers what is wrong with some.

    `listeners` are those that gateways may be called from (None: any), and `names` have a place
    among all gateways already.
    """

    def __init__(self, listeners: Listeners | None = None, names: Iterable[str] = ()) -> None:
        self.mistakes: list[RowMistake] = []  # rows that are left out
        self.losses: list[RowMistake] = []  # rows that name something which there is not
        self._listeners = listeners
        self._names = set(names)
        self._times: dict[str, int] = {}

    @property
    def times(self) -> list[str]:
        """The distinct time recurrences, by their numbers."""
        return list(self._times)

    def groups(self, table: str, rows: Iterable[Row]) -> dict[Number, list[GatewayEntry]]:
        """The gateways of a table by the numbers of their sets."""
        read = READERS[table]
        found: defaultdict[Number, list[GatewayEntry]] = defaultdict(list)
        names: set[str] = set()

        def take(row: Row) -> None:
            number, entry = read(row)
            if entry.name in names:
                raise ValueError(f"there is another gateway {entry.name}")
            entry = entry._replace(socket=self._socket(table, row, entry.socket))
            if len(self._names) >= GATEWAYS and entry.name not in self._names:
                raise ValueError(f"there is room for {GATEWAYS:,} gateways and carriers")
            self._names.add(entry.name)
            names.add(entry.name)
            found[number].append(entry)

        self._each(table, rows, take)
        return dict(found)

    def carriers(self, rows: Iterable[Row], gateways: set[str]) -> dict[str, Carrier]:
        """The rows of dr_carriers."""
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
        """The rows of dr_rules by group and prefix, as they stand in the book of routes."""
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
            rules.sort(key=lambda rule: (-rule[1], rule[0]))  # as in Rule: priority and id
            found[key] = orjson.dumps(rules)
        return found

    def users(self, rows: Iterable[Row]) -> dict[str, Number]:
        """The rows of dr_groups: the group of each caller."""
        found: dict[str, Number] = {}

        def take(row: Row) -> None:
            name, domain = words(row, "username"), plain_domain(words(row, "domain").encode())
            (group,) = groups_in(row)
            found[f"{name}@{domain.decode()}" if domain else name] = group

        self._each("dr_groups", rows, take)
        return found

    def engines(self, rows: Iterable[Row]) -> list[str]:
        """The rows of rtpengine as [media] names engines; one row may have several."""
        found: list[str] = []

        def take(row: Row) -> None:
            number = count_in(row, "set_id")
            said = [engine_in(each, number) for each in str(row["socket"] or "").split()]
            if not said:
                raise ValueError("socket names no engine")
            if len(found) + len(said) > ENGINES:
                raise ValueError(f"there is room for {ENGINES} media engines")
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
        """The listener to send by; none where it is another node's, as in a table of several."""
        try:
            return socket_in(text, self._listeners)
        except NotOurs as error:
            self.losses.append(RowMistake(table, number_of(row), str(error)))
            return ""

    def _known(self, table: str, row: Row, listed: tuple[Listed, list[str]]) -> Listed:
        """The gateways of a list without those that there are not; ValueError if none is left."""
        known, missing = listed
        if missing:
            reason = f"gwlist names {', '.join(missing)}, which there is not"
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
    """A row of `dispatcher`, as OpenSIPS or as Kamailio writes it."""
    attrs = words(row, "attrs")
    parts = [part.partition("=") for part in attrs.split(";")]
    given: dict[str, Any] = {name.strip(): value.strip() for name, _, value in parts}
    if "flags" in row:  # Kamailio's: what OpenSIPS has columns for stands in attrs
        enabled = not number_in(row, "flags") & DISABLED
        name = given.get("duid") or f"ds{row['id']}"
    else:
        enabled = number_in(row, "state") != INACTIVE
        given = {"weight": row.get("weight"), "socket": words(row, "socket")}
        name = f"ds{row['id']}"
    weight = given.get("rweight") or given.get("weight")  # shares of what is up, as ours are
    if str(weight).startswith(FROM_FREESWITCH):
        raise ValueError("a weight that FreeSWITCH tells is not read: give a number")
    return number_in(row, "setid"), GatewayEntry(
        named(name),
        uri_in(row, "destination"),
        enabled,
        whole(weight, 1, "weight"),
        -number_in(row, "priority"),  # there the highest goes first
        whole(given.get("maxload"), 0, "maxload"),
        socket=given.get("socket", ""),
        attrs=attrs,
        description=words(row, "description"),
        number=int(row["id"]),
    )


def balanced(row: Row) -> tuple[Number, GatewayEntry]:
    """A row of `load_balancer`; of several resources the scarcest is what it can carry."""
    resources = words(row, "resources")
    if FROM_FREESWITCH in resources:
        raise ValueError("a capacity that FreeSWITCH tells is not read: give a number of calls")
    capacities = [part.partition("=")[2].strip() for part in resources.split(";") if part.strip()]
    if not capacities or not all(each.isdigit() and int(each) > 0 for each in capacities):
        raise ValueError(f"resources {resources!r} name no capacity: write pstn=30")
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
    """A row of `dr_gateways`."""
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
    """A row of `registrant`: a carrier at which we register."""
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
    """When the gateway is asked: dispatcher has another column of this name."""
    if "probe_mode" not in row:
        return ASKED_ALWAYS
    mode = number_in(row, "probe_mode")
    if mode not in PROBE_MODES:
        raise ValueError(f"probe_mode {mode} is none: 0 never, 1 while it is down, 2 always")
    return PROBE_MODES[mode]


def listed_in(text: Any, known: set[str]) -> tuple[Listed, list[str]]:
    """The names of a gwlist with their weights, `gw1=10,#carrier,gw2`; and those not known."""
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
    """The groups of a rule or user."""
    groups = [whole(each, 0, "groupid", LARGEST_GROUP) for each in parts_of(row["groupid"])]
    if not groups:
        raise ValueError("groupid names no group")
    return groups


def order_in(row: Row) -> str:
    """The letter that says how the gateways of a list take turns."""
    return words(row, "sort_alg")[:1].upper() or "N"


def parts_of(text: Any) -> Iterator[str]:
    """What stands between commas."""
    parts = ("" if text is None else str(text)).replace(";", ",").split(",")
    return filter(None, map(str.strip, parts))


def prefix_in(row: Row, column: str) -> str:
    """Digits as numbers begin with them: 331 of "33 1", 3902 of "39-02"; or the begin of a name."""
    text = words(row, column)
    digits = _BETWEEN.sub("", text)
    if _DIGITS.fullmatch(digits) and ("(0)" not in text or digits == "0"):
        return digits
    if _NAME.fullmatch(text):
        return text
    raise ValueError(f"{column} {text!r} can be no begin of a number: write digits alone")


def named(name: str) -> str:
    """The name of a gateway."""
    if not 0 < len(name.encode()) <= GATEWAY_NAME_BYTES or not name.isprintable():
        raise ValueError(f"{name!r} is no name of a gateway")
    return name


def words(row: Row, column: str) -> str:
    """A text, empty where there is none."""
    value = row.get(column)
    return "" if value is None else str(value).strip()


def uri_in(row: Row, column: str) -> str:
    """A SIP URI."""
    value = words(row, column)
    try:
        return checked_uri(value)
    except ValueError as error:
        raise ValueError(f"{column} {value!r} {error}") from None


def engine_in(text: str, number: Number) -> str:
    """A media engine of a set, such as udp:192.0.2.7:2223=2."""
    try:
        return str(checked_engine(f"{number}{IN_SET}{text}", OPENSIPS_PORT))
    except ValueError as error:
        raise ValueError(f"socket {text!r} {error}") from None


def login_in(row: Row, column: str) -> str:
    """A name for a login, which is often a number that a spreadsheet makes shorter."""
    name = words(row, column)
    if _CUT.fullmatch(name):
        raise ValueError(f"{column} {name!r} is a number without its last digits: write all")
    return name


def number_of(row: Row) -> int:
    """Which row it is."""
    return int(row.get("id", row.get("ruleid", 0)))


def number_in(row: Row, column: str) -> int:
    """A whole number, 0 where there is none."""
    return whole(row.get(column), 0, column)


def count_in(row: Row, column: str) -> int:
    """The same where less than 0 makes no sense."""
    number = number_in(row, column)
    if number < 0:
        raise ValueError(f"{column} {number} is less than 0")
    return number


def whole(value: Any, otherwise: int, column: str, most: int = MOST) -> int:
    """A whole number out of what a column may hold: 10, "10", 10.0."""
    text = "" if value is None else str(value).strip().removesuffix(".0")
    if not text:
        return otherwise
    if not text.lstrip("+-").isdecimal() or abs(int(text)) >= most:
        raise ValueError(f"{column} {text!r} is no whole number below {most:,}")
    return int(text)


def socket_in(text: str, listeners: Listeners | None) -> str:
    """The listener that a socket such as udp:192.0.2.1:5060 means; the port may be left out."""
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
        raise NotOurs(f"socket {text!r} is none of [listen] {transport}")
    return str(wanted) if transport == "udp" else f"{wanted};transport={transport}"

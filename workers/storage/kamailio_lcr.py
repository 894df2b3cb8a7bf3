"""Converts the tables of Kamailio's `lcr` module to dynamic routing rows, without any I/O.

Kamailio tries the gateways of all matching prefixes, ordered by longest prefix, then by priority
and weight. Dynamic routing uses only the gateways of one rule. Each converted rule therefore also
lists the gateways of the shorter prefixes that match its own prefix.

Gateways with equal priority become one carrier, whose gateways are ordered by weight.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final

from proxy.gateways.routes import SORT_ALGORITHM_BY_WEIGHT
from workers.storage.gateway_rows import GatewayRowProblem, Row, read_text_column

LCR_TABLE_NAMES: Final = ("lcr_gw", "lcr_rule", "lcr_rule_target")
_SIPS_SCHEME: Final = 2
_TRANSPORT_BY_LCR_CODE: Final = {1: "udp", 2: "tcp", 3: "tls", 4: "sctp"}
_RULE_CONDITION_COLUMNS: Final = ("from_uri", "request_uri", "mt_tvalue")


class LcrTables:
    """Kamailio's least-cost routing tables (`lcr_*`), converted to rows of OpenSIPS' dynamic
    routing tables (`dr_*`). Each `lcr_id` becomes a routing group.

    `converted_rows_by_table` holds the converted rows by table name, and `errors` the rules that
    cannot be converted.
    """

    def __init__(self, gateways: Iterable[Row], rules: Iterable[Row], targets: Iterable[Row], now: int) -> None:
        self.errors: list[GatewayRowProblem] = []
        self._carriers: dict[str, str] = {}  # name by gateway list
        self._targets_by_rule_id: dict[int, list[Row]] = defaultdict(list)  # by rule ID
        for target in sorted(targets, key=lambda item: (item["priority"], item["gw_id"])):
            self._targets_by_rule_id[target["rule_id"]].append(target)
        converted_rules = [*self._convert_rules(rules)]
        self.converted_rows_by_table: dict[str, list[Row]] = {
            "dr_gateways": [_convert_gateway(row, now) for row in gateways],
            "dr_rules": converted_rules,
            "dr_carriers": [
                {"carrierid": name, "gwlist": members, "sort_alg": SORT_ALGORITHM_BY_WEIGHT}
                for members, name in self._carriers.items()
            ],
            "dr_groups": [],
        }

    def _convert_rules(self, rules: Iterable[Row]) -> Iterator[Row]:
        by_prefix: dict[tuple[int, str], list[Row]] = defaultdict(list)
        for rule in rules:
            conditions = [name for name in _RULE_CONDITION_COLUMNS if read_text_column(rule, name)]
            if rule["enabled"] and conditions:
                reason = f"{conditions[0]} is not supported: test it in the policy"
                self.errors.append(GatewayRowProblem("lcr_rule", rule["id"], reason))
            elif rule["enabled"]:
                by_prefix[rule["lcr_id"], read_text_column(rule, "prefix")].append(rule)
        own_lists = {key: self._gateways_in_failover_order(prefix_rules) for key, prefix_rules in by_prefix.items()}
        for (group, prefix), prefix_rules in by_prefix.items():
            destinations: list[str] = []
            for length in range(len(prefix), -1, -1):
                destinations += own_lists.get((group, prefix[:length]), ())
                if any(item["stopper"] for item in by_prefix.get((group, prefix[:length]), ())):
                    break
            gwlist = ",".join(destinations)
            yield {"ruleid": prefix_rules[0]["id"], "groupid": group, "prefix": prefix, "gwlist": gwlist}

    def _gateways_in_failover_order(self, rules: list[Row]) -> list[str]:
        """Return the names of the gateways that the `lcr` rules of one prefix route to, in failover
        order. Gateways with equal priority are combined into one carrier, listed as "#NAME".
        """
        targets = [target for rule in rules for target in self._targets_by_rule_id[rule["id"]]]
        targets.sort(key=lambda item: item["priority"])
        names = []
        for _, group in groupby(targets, key=lambda item: item["priority"]):
            same_priority = list(group)
            if len(same_priority) == 1:
                names.append(_gateway_name(same_priority[0]["gw_id"]))
                continue
            members = ",".join(f"{_gateway_name(item['gw_id'])}={item['weight']}" for item in same_priority)
            names.append("#" + self._carriers.setdefault(members, f"lcr{len(self._carriers) + 1}"))
        return names


def _gateway_name(gateway_id: int) -> str:
    return f"lcr{gateway_id}"


def _convert_gateway(row: Row, now: int) -> Row:
    """Convert a row of Kamailio's `lcr_gw` table to a `dr_gateways` row. The gateway is
    disabled if Kamailio has marked it as defunct (out of service) until after the Unix time `now`.
    """
    host = read_text_column(row, "ip_addr") or read_text_column(row, "hostname")
    if ":" in host and not host.startswith("["):
        host = f"[{host}]"
    uri = ("sips:" if row["uri_scheme"] == _SIPS_SCHEME else "sip:") + host
    if row["port"]:
        uri += f":{row['port']}"
    if row["transport"] in _TRANSPORT_BY_LCR_CODE:
        uri += f";transport={_TRANSPORT_BY_LCR_CODE[row['transport']]}"
    return {
        "id": row["id"],
        "gwid": _gateway_name(row["id"]),
        "address": uri + read_text_column(row, "params"),
        "state": int((row["defunct"] or 0) > now),
        "strip": row["strip"],
        "pri_prefix": row["prefix"],
        "attrs": row["tag"],
        "description": row["gw_name"],
    }

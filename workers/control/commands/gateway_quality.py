"""The command that compares gateways by ASR, ACD, PDD and failures."""

from __future__ import annotations

import time
from collections import Counter
from typing import Any, Final

from proxy.dialog.billing.rate import format_amount
from workers.control.commands.command import INVALID_PARAMS, NOT_FOUND, CommandError, bytes_to_json_safe_str
from workers.control.commands.declaration import command
from workers.control.commands.gateways import GatewayTableCommands
from workers.runtime import gateway_quality as quality
from workers.runtime.metric_samples import DAY_S, HOUR_S

_MAX_HOURS: Final = DAY_S // HOUR_S
_LISTED_FAILURES: Final = 3


class GatewayQualityCommands(GatewayTableCommands):
    """Management commands that read the call totals per gateway and hour."""

    @command(
        changes=False,
        parameters={
            "gateway": "Show only this gateway, and its hours.",
            "hours": "The number of hours, including the current one; at most 24.",
            "hourly": "Show the hours of all gateways.",
        },
        fields={
            "Gateways": "The totals of each gateway that has had calls.",
            "Hours": "The same for each hour with calls, newest first.",
            "since": "The start of the period or hour, as a Unix time.",
            "name": "The gateway's name.",
            "attempts": "Calls that were sent to it.",
            "answered": "Calls that it answered.",
            "asr_percent": "The answer-seizure ratio (ASR).",
            "acd_seconds": "The average duration of the calls that have ended (ACD).",
            "pdd_ms": "The average time from INVITE to ringing or answer (PDD).",
            "cost": "The cost of the calls that have ended, as a decimal; null if they have cost nothing.",
            "failures": "The three commonest status codes with their counts; timeout means no final response.",
        },
    )
    def gateway_quality(self, gateway: str = "", hours: int = _MAX_HOURS, hourly: bool = False) -> dict[str, Any]:
        """Show attempts, ASR, ACD, PDD, cost and the commonest failures of the gateways, for the whole cluster."""
        if not 1 <= hours <= _MAX_HOURS:
            raise CommandError(INVALID_PARAMS, f"hours must be between 1 and {_MAX_HOURS}")
        now = int(time.time())
        since = quality.hour_of(now) - (hours - 1) * HOUR_S
        totals = quality.read_cluster_totals(self._cluster_wide_gateway_states, now)
        if gateway:
            if gateway.encode() not in totals and self.find_gateway(gateway) is None:
                raise CommandError(NOT_FOUND, f"There is no gateway {gateway}")
            totals = {gateway.encode(): totals.get(gateway.encode(), {})}
        gateway_rows, hour_rows = [], []
        for name, by_hour in sorted(totals.items()):
            row = {"name": bytes_to_json_safe_str(name)}
            recent = {hour: by_hour[hour] for hour in sorted(by_hour, reverse=True) if hour >= since}
            gateway_rows.append(row | _summarize(sum(recent.values(), Counter())))
            if gateway or hourly:
                hour_rows += [{**row, "since": hour, **_summarize(each)} for hour, each in recent.items()]
        return {"since": since, "Gateways": gateway_rows, **({"Hours": hour_rows} if gateway or hourly else {})}


def _summarize(totals: quality.CallTotals) -> dict[str, Any]:
    attempts, answered = totals[quality.ATTEMPTS], totals[quality.ANSWERED]
    rang, ended = totals[quality.RANG], totals[quality.ENDED]
    failures = Counter({code: count for code, count in totals.items() if code.isdigit()})
    failures["timeout"] = attempts - answered - failures.total()
    return {
        "attempts": attempts,
        "answered": answered,
        "asr_percent": round(100 * answered / attempts, 1) if attempts else None,
        "acd_seconds": round(totals[quality.DURATION_MS] / ended / 1_000, 1) if ended else None,
        "pdd_ms": round(totals[quality.PDD_MS] / rang) if rang else None,
        "cost": format_amount(totals[quality.COST]) if totals[quality.COST] else None,
        "failures": ", ".join(f"{code} ({count})" for code, count in (+failures).most_common(_LISTED_FAILURES)),
    }

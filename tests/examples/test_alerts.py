"""Each shipped alert fires for its own fault and for no other, as judged by promtool."""

from __future__ import annotations

import json
import re
import shutil
import subprocess

import pytest

from loadtests.nodes.servers import PROJECT_ROOT

RULES = PROJECT_ROOT / "conf/prometheus-alerts.yml"
# A series without `sipherd_`, its healthy value, and optionally a faulty value with the alerts that it causes.
# "5+2" starts at 5 and rises by 2 per minute.
SERIES = """
serving                                          1     0     NotServing
virtual_ips_unserved                             0     1     NoNodeServes
handing_over                                     0     1     HandingOver
impaired{cause="tables"}                         0     1     TablesMissing
impaired{cause="cdr_file"}                       0     1     CannotWriteCdrs
impaired{cause="cdr_tables"}                     0     1     CannotWriteCdrs
cdr_copy_lag_seconds                             2     31    CdrCopiesBehind
cdr_copy_failures_total                          0     0+9   CdrCopiesBehind
cdr_copy_gaps                                    0     1     CdrCopiesIncomplete
cdr_space_problems                               0     1     CdrSpaceLow
cdr_copies_deleted_early_total                   0     0+1   CdrCopiesFull
impaired{cause="provisioning"}                   0     1     ProvisioningOutdated
database_up{database="0"}                        1     0     DatabaseDown
cluster_synced                                   1     0     ClusterDegraded
peer_up{peer="2"}                                1     0     ClusterDegraded
failover_ready                                   1     0     FailoverNotReady
certificates                                     1
certificate_days_left                            14    13    CertificateExpiring
certificate_days_left                            14    0     CertificateExpiring CertificateExpired
warnings                                         0     1     NeedsAttention
spending_alert{account="a@b",source="192.0.2.1"} 0     1     SpendingAlert
gateway_enabled{gateway="north"}                 1
gateway_up{gateway="north"}                      1     0     GatewayDown
gateway_enabled{gateway="south"}                 0
gateway_up{gateway="south"}                      0
table_fill_ratio{table="location"}               0.89  0.91  LocationTableAlmostFull
table_fill_ratio{table="dialogs"}                0.89  0.91  DialogTableAlmostFull
table_fill_ratio{table="subscriptions"}          0.89  0.91  DialogTableAlmostFull
table_fill_ratio{table="table-rates"}            0.89  0.91  TableAlmostFull
table_fill_ratio{table="dns"}                    1
dialogs_untracked_total                          5     5+1   DialogTableFull
unconfirmed_ends_total                           5     5+1   CallEndUnconfirmed
table_rejected_records_total{table="location"}   5     5+1   RejectingRecords
table_rejected_records_total{table="answers"}    5+1
pipes_full_total                                 5     5+1   RejectingRecords
tables_full_total                                5     5+1   EvictingRecords
nonces_evicted_total                             5     5+1   EvictingRecords
process_memory_capacity_bytes{process="udp"}     100
process_memory_bytes{process="udp"}              79    81    MemoryAlmostExhausted
dns_queries_total                                0+10
dns_failures_total                               0+4   0+6   DnsFailing
receive_drops_total                              5     5+1   LosingMessages
inbox_full_total                                 5     5+1   LosingMessages
shed_answered_total                              5     5+1   Overloaded
shed_late_total                                  5     5+1   Overloaded
queue_delay_seconds_bucket{le="+Inf"}            0+100
queue_delay_seconds_bucket{le="0.1"}             0+100
queue_delay_seconds_bucket{le="0.01"}            0+100 0+90  Slow
restarts_total                                   5     5+1   Crashing
internal_errors_total                            5     5+1   Crashing
policy_errors_total                              5     5+1   PolicyFailing
policy_errors_total                              5     5+3   PolicyFailing PolicyFailingOften
task_seconds_count{task="enum"}                  0+100
task_failures_total{task="enum",reason="crash"}  0+9   0+11  TaskFailing
task_restarts_total{task="enum"}                 5     5+1   TaskRestarting
"""
ROWS = [line.split() for line in SERIES.strip().splitlines()]


def build_case(faults: dict[str, str], alerts: list[str]) -> dict:
    values = {row[0]: row[1] for row in ROWS} | faults
    series = [{"series": f"sipherd_{name}", "values": f"{value}x16"} for name, value in values.items()]
    firing = [{"labels": f'{{alertname="Sipherd{name}"}}', "value": 1} for name in alerts]
    check = {"expr": 'count by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "16m", "exp_samples": firing}
    return {"name": str(faults), "interval": "1m", "input_series": series, "promql_expr_test": [check]}


def test_every_alert_has_a_fault():
    assert {name for row in ROWS for name in row[3:]} == set(re.findall(r"alert: Sipherd(\w+)", RULES.read_text()))


@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")
def test_alerts_fire_for_their_faults_only(tmp_path):
    cases = [build_case({}, []), *(build_case({row[0]: row[2]}, row[3:]) for row in ROWS if row[2:])]
    (file := tmp_path / "cases.yml").write_text(
        json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "4m", "tests": cases})
    )
    result = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")
def test_new_metrics_follow_the_naming_conventions():
    """Three released names lack base units. They stay, because an alert on a renamed metric would never fire again."""
    page = (PROJECT_ROOT / "docs/reference/metrics.md").read_text()
    kinds = dict(re.findall(r"`(sipherd_\w+)` \| (counter|gauge) \|", page))
    text = "".join(f"# HELP {name} Text.\n# TYPE {name} {kind}\n{name} 0\n" for name, kind in kinds.items())
    result = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, text=True, check=False)
    assert {line.split()[0] for line in (result.stdout + result.stderr).splitlines()} == {
        "sipherd_certificate_days_left",
        "sipherd_media_outage_ms_total",
        "sipherd_ms_unrecorded_total",
    }

"""A running server logs a warning when it appears, once a day, and when it is cleared."""

from __future__ import annotations

import time

from proxy.limits.counters import CURRENT_WARNINGS
from tests.support.streams.pki import certificate
from workers.control.warning_monitor import WarningMonitor
from workers.settings.certificates import DAY_S
from workers.settings.streams import TlsSettings


def test_certificate_is_reported_from_two_weeks_before_expiry_until_renewal(context, lines, tmp_path):
    path, key = certificate(tmp_path, "sip.example.com", days=30)
    context.config = context.config.model_copy(update={"tls": TlsSettings(certificate=path, key=key)})
    monitor, start = WarningMonitor(context), time.time()

    def logged_on(day: float) -> str:
        lines.clear()
        monitor.check(start + day * DAY_S)
        gauge = context.tables.process_table.counters(context.process_table_row).get(CURRENT_WARNINGS)
        assert gauge == len(monitor.warnings)
        return "".join(line for line in lines if "TLS certificate" in line)

    assert logged_on(15) == ""
    assert " expires on " in logged_on(17)
    assert logged_on(17.5) == ""
    assert " expires on " in logged_on(18.1)
    assert " expired on " in logged_on(31)
    key.write_text("")
    assert "a restart would fail" in logged_on(31)
    certificate(tmp_path, "sip.example.com", days=90)
    assert "warning cleared" in logged_on(31)
    assert logged_on(33) == ""

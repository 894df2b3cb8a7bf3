"""A running server logs a warning when it appears, once a day, and when it is cleared."""

from __future__ import annotations

import time

from proxy.features.gateways.registration import STATE_REGISTERED, STATE_REGISTERING, STATE_WRONG_CREDENTIALS
from proxy.features.media.relay_audio import _SUSPECTED_UNTIL
from proxy.limits.counters import CURRENT_WARNINGS
from proxy.shm.gateway_table import IS_DISABLED_FIELD, IS_DOWN_FIELD, REGISTRATION_STATE_FIELD
from tests.support.streams.pki import certificate
from workers.control.warning_monitor import WarningMonitor
from workers.runtime.media_relays import build_media_relay_sets, wrap_media_relays_as_gateways
from workers.runtime.reload_outcome import ReloadOutcome
from workers.settings.certificates import DAY_S
from workers.settings.file import load_config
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


def test_lasting_conditions_are_reported_until_resolved_or_ignored(context, tmp_path):
    trunk = '[gateways.out.members.north]\nuri = "sip:a.test"\naor = "sip:u@a.test"\nregister_seconds = 60\n'
    (path := tmp_path / "trunk.toml").write_text(trunk)
    context.config, gateways = load_config(path), context.tables.gateways
    monitor = WarningMonitor(context)

    def current() -> list[str]:
        monitor.check(0)
        return [text.partition(": ")[2] for text in monitor.warnings]

    assert current() == []
    row = gateways.find_or_allocate_row(b"north", 0)
    states = STATE_REGISTERING, STATE_WRONG_CREDENTIALS, STATE_REGISTERING, STATE_REGISTERED, STATE_REGISTERING
    for state, has_failed in zip(states, (False, True, True, False, False), strict=True):
        gateways.write_u32(row, REGISTRATION_STATE_FIELD, state)
        assert current() == ["it rejects username or password"] * has_failed
    gateways.write_u32(row, REGISTRATION_STATE_FIELD, STATE_WRONG_CREDENTIALS)
    path.write_text(trunk + '[control]\nignored_warnings = ["gateway north"]')
    ReloadOutcome(1, 1, 1, refused=("a typo.",)).write(context.tables.reload_outcome)
    assert current() == ["a typo", "it rejects username or password", "run `sipherd reload`"]
    context.config_reload_state.ask_processes_to_prepare_reload()
    context.config_reload_state.commit_or_abort_reload(should_commit=True)
    context.config = load_config(path)
    monitor.on_reload()
    assert current() == []


def test_media_relay_is_reported_while_down_and_enabled(context, tmp_path):
    (path := tmp_path / "media.toml").write_text(
        '[dialog]\nenabled = true\n[media]\nrtpengine = ["127.0.0.7:2223", "127.0.0.8:2223=2"]'
    )
    context.config, table = load_config(path), context.tables.gateways
    monitor = WarningMonitor(context)
    _, relay = wrap_media_relays_as_gateways(build_media_relay_sets(context.config.media, {}), table)[0]
    for is_down, is_disabled, expected in [(1, 0, ["media relay 127.0.0.8:2223 is down"]), (1, 1, []), (0, 0, [])]:
        table.write_u32(relay.state_table_row, IS_DOWN_FIELD, is_down)
        table.write_u32(relay.state_table_row, IS_DISABLED_FIELD, is_disabled)
        monitor.check(0)
        assert [text.partition(": ")[0] for text in monitor.warnings] == expected
    table.write_u64(relay.state_table_row, _SUSPECTED_UNTIL, 1 << 62), monitor.check(0)
    assert [text.partition(": ")[0] for text in monitor.warnings] == ["media relay 127.0.0.8:2223 receives no audio"]

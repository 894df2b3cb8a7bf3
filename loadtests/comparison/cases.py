"""The benchmark cases. Each has a server set-up, a load, and a goal for the ratio of
sipherd's CPU time to Kamailio's.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from loadtests.nodes.servers import PASSWORD
from loadtests.nodes.setups.settings import SUBSCRIBER_NUMBER_PREFIX

GeneratorOptions = tuple[object, ...]  # options of loadtests/phones/generator.c

PHONE_COUNT: Final = 10_000
NATIONAL_PREFIX: Final = "089123"  # followed by the number of a phone
E164_PREFIX: Final = "+4989123"


@dataclass(frozen=True)
class BenchmarkCase:
    """One benchmark case: a server set-up and its load."""

    title: str
    server_setup: str  # see `Deployment`
    server_setup_variant: str  # a variant of the set-up, or ""
    load_generator_mode: str  # mode of the load generator, or of `run_tcp_tls_benchmark`
    generator_options: GeneratorOptions
    goal: float  # the ratio to Kamailio that we aim for; missing it is only reported
    phone_count: int = PHONE_COUNT

    @property
    def uses_tcp_or_tls(self) -> bool:
        """True if the phones use TCP or TLS."""
        return self.server_setup_variant == "streams"

    @property
    def uses_python_phones(self) -> bool:
        """True if the load comes from `run_tcp_tls_benchmark` instead of generator.c."""
        return self.uses_tcp_or_tls and self.server_setup == "minimal"

    @property
    def needs_registrations(self) -> bool:
        """True if the phones must register before the measurement starts. They need not for
        OPTIONS, or for unauthenticated calls to a gateway.
        """
        return self.load_generator_mode != "options" and (
            "-n" not in self.generator_options or "-a" in self.generator_options
        )


_CLOSED_LOOP_CALL_OPTIONS: Final = ("-w", 64)  # calls in flight
_REGISTER_GENERATOR_OPTIONS: Final = ("-w", 128)
_FIXED_RATE_GENERATOR_OPTIONS: Final = ("-r", 500, "-H", 0.1)
_MEDIA_RELAY_OPTIONS: Final = ("-r", 300)  # rtpengine cannot take the full rate
_SUBSCRIBER_GENERATOR_OPTIONS: Final = ("-U", SUBSCRIBER_NUMBER_PREFIX, "-a", PASSWORD, "-N")
_CARRIER_CALL_OPTIONS: Final = (*_SUBSCRIBER_GENERATOR_OPTIONS, "-n", E164_PREFIX)
_PBX_CALL_OPTIONS: Final = ("-n", NATIONAL_PREFIX)

VOIP_PROVIDER_BENCHMARKS: Final = {
    "provider-register": BenchmarkCase(
        "Provider: REGISTER",
        "provider",
        "",
        "refresh",
        (*_REGISTER_GENERATOR_OPTIONS, *_SUBSCRIBER_GENERATOR_OPTIONS, "-C"),
        0.5,
    ),
    "provider-phone": BenchmarkCase(
        "Provider: call to a phone",
        "provider",
        "",
        "call",
        (*_CLOSED_LOOP_CALL_OPTIONS, *_SUBSCRIBER_GENERATOR_OPTIONS),
        0.5,
    ),
    "provider-carrier": BenchmarkCase(
        "Provider: call to a carrier", "provider", "", "call", (*_CLOSED_LOOP_CALL_OPTIONS, *_CARRIER_CALL_OPTIONS), 0.5
    ),
    "provider-300": BenchmarkCase(
        "Provider: call to a carrier, 300 CPS",
        "provider",
        "",
        "call",
        (*_MEDIA_RELAY_OPTIONS, *_CARRIER_CALL_OPTIONS),
        0.9,
    ),
    "hidden": BenchmarkCase(
        "Provider: topology hiding",
        "provider",
        "hiding",
        "call",
        (*_CLOSED_LOOP_CALL_OPTIONS, *_CARRIER_CALL_OPTIONS),
        0.5,
    ),
    "media": BenchmarkCase(
        "Provider: rtpengine, 300 CPS",
        "provider",
        "media",
        "call",
        (*_MEDIA_RELAY_OPTIONS, *_CARRIER_CALL_OPTIONS),
        0.9,
    ),
    "service-phone": BenchmarkCase(
        "Service: call to a phone",
        "provider",
        "service",
        "call",
        (*_CLOSED_LOOP_CALL_OPTIONS, *_SUBSCRIBER_GENERATOR_OPTIONS),
        0.5,
    ),
    "service-carrier": BenchmarkCase(
        "Service: call to a carrier",
        "provider",
        "service",
        "call",
        (*_CLOSED_LOOP_CALL_OPTIONS, *_SUBSCRIBER_GENERATOR_OPTIONS, "-n", NATIONAL_PREFIX),
        0.5,
    ),
    "trunk": BenchmarkCase("Trunk", "trunk", "", "call", (*_CLOSED_LOOP_CALL_OPTIONS, *_PBX_CALL_OPTIONS), 0.5),
    "trunk-500": BenchmarkCase(
        "Trunk, 500 CPS", "trunk", "", "call", (*_FIXED_RATE_GENERATOR_OPTIONS, *_PBX_CALL_OPTIONS), 0.8
    ),
    "cluster": BenchmarkCase(
        "Trunk on two nodes", "trunk", "cluster", "call", (*_CLOSED_LOOP_CALL_OPTIONS, *_PBX_CALL_OPTIONS), 0.7
    ),
    "sql": BenchmarkCase(
        "Call with an SQL query", "lookup", "sql", "call", (*_CLOSED_LOOP_CALL_OPTIONS, *_PBX_CALL_OPTIONS), 0.5
    ),
    "http": BenchmarkCase(
        "Call with an HTTP request", "lookup", "http", "call", (*_CLOSED_LOOP_CALL_OPTIONS, *_PBX_CALL_OPTIONS), 0.9
    ),
    "redis": BenchmarkCase(
        "Call with a Redis GET", "lookup", "redis", "call", (*_CLOSED_LOOP_CALL_OPTIONS, *_PBX_CALL_OPTIONS), 1.0
    ),
    "table": BenchmarkCase(
        "Call with a counter", "lookup", "table", "call", (*_CLOSED_LOOP_CALL_OPTIONS, *_PBX_CALL_OPTIONS), 0.7
    ),
    "debian-register": BenchmarkCase(
        "Debian's script: REGISTER", "debian", "nat", "refresh", (*_REGISTER_GENERATOR_OPTIONS, "-N"), 0.5
    ),
    "debian-call": BenchmarkCase("Debian's script: call", "debian", "", "call", _CLOSED_LOOP_CALL_OPTIONS, 0.7),
    "debian-nat-call": BenchmarkCase(
        "Debian's script: rtpengine, 300 CPS", "debian", "nat", "call", (*_MEDIA_RELAY_OPTIONS, "-N"), 0.9
    ),
    "plain": BenchmarkCase("Default policy: call", "plain", "", "call", _CLOSED_LOOP_CALL_OPTIONS, 0.5),
    "plain-500": BenchmarkCase(
        "Default policy: call, 500 CPS", "plain", "", "call", _FIXED_RATE_GENERATOR_OPTIONS, 0.8
    ),
}
MINIMAL_CONFIG_CASES: Final = {
    "options": BenchmarkCase("OPTIONS", "minimal", "", "options", _REGISTER_GENERATOR_OPTIONS, 0.4),
    "refresh": BenchmarkCase("REGISTER refresh", "minimal", "", "refresh", _REGISTER_GENERATOR_OPTIONS, 0.4),
    "call": BenchmarkCase("Call, 64 in flight", "minimal", "", "call", _CLOSED_LOOP_CALL_OPTIONS, 0.52, 1_000),
    "call-16": BenchmarkCase("Call, 16 in flight", "minimal", "", "call", ("-w", 16), 1.0, 1_000),
    "call-256": BenchmarkCase("Call, 256 in flight", "minimal", "", "call", ("-w", 256), 0.52, 1_000),
    "tracked": BenchmarkCase(
        "Call with dialog tracking", "minimal", "dialogs", "call", _CLOSED_LOOP_CALL_OPTIONS, 0.52, 1_000
    ),
    "digest": BenchmarkCase(
        "REGISTER refresh, SHA-256", "minimal", "auth", "refresh", (*_REGISTER_GENERATOR_OPTIONS, "-a", PASSWORD), 0.45
    ),
}
STREAM_TRANSPORT_CASES: Final = {
    mode.replace(" ", "-"): BenchmarkCase(title, "minimal", "streams", mode, (), goal)
    for mode, title, goal in (
        ("tls memory", "Idle TLS connection, in kB", 0.5),
        ("tcp refresh", "REGISTER refresh over TCP", 0.75),
        ("tls refresh", "REGISTER refresh over TLS", 0.75),
        ("tcp call", "Call over TCP", 0.75),
        ("tls call", "Call over TLS", 0.75),
        ("tls connect", "New TLS connection", 1.0),
        ("tls return", "TLS 1.2 session resumption", 1.0),
    )
}
PROVIDER_TLS_CASES: Final = {
    f"provider-tls-{name}": BenchmarkCase(
        f"Provider over TLS: {title}", "provider", "streams", mode, (*load, *_SUBSCRIBER_GENERATOR_OPTIONS, "-C"), ratio
    )
    for name, title, mode, load, ratio in (
        ("register", "REGISTER", "refresh", _REGISTER_GENERATOR_OPTIONS, 0.7),
        ("call", "call to a phone", "call", _CLOSED_LOOP_CALL_OPTIONS, 0.7),
        ("storm", "reconnection storm", "storm", ("-w", 200), 1.0),  # 1,000 overflow a queue in Kamailio
    )
}
ALL_CASES: Final = {**VOIP_PROVIDER_BENCHMARKS, **PROVIDER_TLS_CASES, **MINIMAL_CONFIG_CASES, **STREAM_TRANSPORT_CASES}

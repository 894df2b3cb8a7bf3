"""Builds a worker's routing state from the configuration."""

from __future__ import annotations

from collections.abc import Mapping

from proxy.core.context import WorkerContext
from proxy.core.emergency import EmergencyNames
from proxy.features.auth.authentication import AuthenticationRules
from proxy.features.policy_tools.ratelimit import Declared, Ratelimit
from proxy.limits.algorithms import number_of
from proxy.script_tables.table import ScriptTable, Writer
from proxy.shm.pipes import Pipes
from proxy.shm.process_table import Counters
from proxy.shm.script_records import ScriptRecords
from proxy.sip.digest_algorithms import NAMES
from workers.settings.sections import Config


def use_limits(config: Config, worker: WorkerContext) -> None:
    """Apply the configured timers, transaction limit and emergency numbers to a worker."""
    worker.emergency = emergency_names(config)
    worker.timer_c = float(config.limits.timer_c_seconds)
    worker.failover = config.resolver.failover_seconds
    worker.answer_time = float(config.routing.answer_seconds)
    worker.layer.capacity = config.limits.transactions


def emergency_names(config: Config) -> EmergencyNames:
    """Return the matcher for the emergency numbers and URNs in `[routing] emergency`."""
    return EmergencyNames([name.encode() for name in config.routing.emergency])


def pipes_of(config: Config, pipes: Pipes, counters: Counters) -> Ratelimit:
    """Build the rate limiter from the shared pipes and the `[ratelimit]` settings."""
    settings = config.ratelimit
    declared = {
        pipe.name: Declared(pipe.limit, number_of(pipe.algorithm or settings.default_algorithm))
        for pipe in settings.pipes
    }
    return Ratelimit(pipes, declared, settings.default_algorithm, counters)


def tables_of(
    config: Config, files: Mapping[str, ScriptRecords], worker: WorkerContext
) -> dict[str, ScriptTable]:
    """Build the policy's key-value tables, by name."""
    writer = Writer(config.node.id, worker.clock, lambda: worker.wall_ms, worker.counters)
    return {
        name: ScriptTable(name, files[name], each.seconds, writer)
        for name, each in config.tables.items()
    }


def authentication_rules_of(config: Config, host: bytes) -> AuthenticationRules:
    """Build the digest authentication rules. `host` is the realm if there are no domains."""
    domains, settings = config.node.domains, config.auth
    numbers = {name.decode(): number for number, name in NAMES.items()}
    return AuthenticationRules(
        algorithms=tuple(numbers[name] for name in settings.algorithms),
        realm=settings.realm.encode(),
        default_realm=domains[0].encode() if domains else host,
        qop=settings.qop.encode(),
        use_domain=settings.use_domain,
        calculate_ha1=settings.calculate_ha1,
        check_uri=settings.check_uri,
        allow_rfc2069=settings.allow_rfc2069,
    )

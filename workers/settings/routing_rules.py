"""Builds the objects that a worker needs for routing from the settings: script tables, rate limits,
authentication rules and the matcher for emergency numbers.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache, partial

from proxy.core.context import WorkerContext
from proxy.core.emergency import EmergencyMatcher
from proxy.core.ring_timeout_restart import RingTimeoutRestartRule
from proxy.features.auth.authentication import AuthenticationRules
from proxy.features.policy_tools.ratelimit import Ratelimit, RateLimitPipeConfig
from proxy.limits.algorithms import rate_limit_algorithm_id
from proxy.numbers.home import Home
from proxy.script_tables.table import KeyValueTableContext, ScriptTable
from proxy.shm.process_table import Counters
from proxy.shm.rate_limit_table import RateLimitTable
from proxy.shm.script_records import SharedKeyValueStore
from proxy.sip.digest_algorithms import ALGORITHM_NAME_BY_ID
from workers.settings.sections import Config


def apply_worker_limits(config: Config, worker: WorkerContext) -> None:
    """Apply the settings for timers, the transaction limit and 503 responses."""
    worker.timer_c_s = float(config.limits.timer_c_seconds)
    worker.dns_failover_timeout_s = config.resolver.failover_seconds
    worker.invite_timeout_s = float(config.routing.answer_seconds)
    worker.forwards_503 = config.routing.forward_503
    restart = config.routing.ring_timeout_restart
    worker.features[RingTimeoutRestartRule] = (
        None if restart == "never" else RingTimeoutRestartRule(at_every_1xx=restart == "every_1xx")
    )
    worker.transaction_layer.capacity = config.limits.transactions


@lru_cache(4)
def build_emergency_matcher(listed: tuple[str, ...], country: str) -> EmergencyMatcher:
    """Return the matcher for a country's emergency numbers, and for what `[routing] emergency` has `listed`."""
    national = Home(country).emergency_numbers
    return EmergencyMatcher([name.encode() for name in dict.fromkeys((*national, *listed))])


def build_rate_limiter(config: Config, pipes: RateLimitTable, counters: Counters) -> Ratelimit:
    """Build the object that enforces the `[ratelimit]` limits for the policy. `pipes` is the
    shared-memory table that counts the requests for each named limit.
    """
    settings = config.ratelimit
    pipe_configs = {
        pipe.name: RateLimitPipeConfig(
            pipe.limit, rate_limit_algorithm_id(pipe.algorithm or settings.default_algorithm)
        )
        for pipe in settings.pipes
    }
    return Ratelimit(pipes, pipe_configs, settings.default_algorithm, counters)


def build_script_tables(
    config: Config, files: Mapping[str, SharedKeyValueStore], worker: WorkerContext
) -> dict[str, ScriptTable]:
    """Return the policy's key-value tables by name, one for each `[tables.NAME]` section.

    `files` maps each table's name to the shared-memory store that holds its records.
    """
    read_wall_ms = partial(getattr, worker, "wall_ms")  # unlike a lambda, this needs no interpreter
    table_context = KeyValueTableContext(config.node.id, worker.record_version_clock, read_wall_ms, worker.counters)
    return {
        name: ScriptTable(name, files[name], table_settings.seconds, table_context, table_settings.cache)
        for name, table_settings in config.tables.items()
    }


def build_auth_rules(config: Config, host: bytes) -> AuthenticationRules:
    """Convert the `[auth]` settings to `AuthenticationRules` for digest authentication. `host` is
    the default realm if `[node] domains` is empty.
    """
    domains, settings = config.node.domains, config.auth
    algorithm_ids = {name.decode(): number for number, name in ALGORITHM_NAME_BY_ID.items()}
    return AuthenticationRules(
        algorithms=tuple(algorithm_ids[name] for name in settings.algorithms),
        realm=settings.realm.encode(),
        default_realm=domains[0].encode() if domains else host,
        qop=settings.qop.encode(),
        use_domain=settings.use_domain,
        calculate_ha1=settings.calculate_ha1,
        check_uri=settings.check_uri,
        allow_rfc2069=settings.allow_rfc2069,
        keeps_order=settings.algorithm_order == "listed",
    )

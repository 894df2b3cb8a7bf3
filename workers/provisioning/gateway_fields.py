"""Validates the fields with which the API makes a gateway a carrier: its set, its credentials and its limits."""

from __future__ import annotations

from workers.provisioning.models import Gateway
from workers.provisioning.problems import make_http_409_error, make_invalid_value_error
from workers.provisioning.store import ApiWriteOperation
from workers.runtime.gateways import DR_GATEWAYS_TABLE
from workers.settings.sections import Config
from workers.settings.service import SERVICE_CARRIERS
from workers.storage.gateway_accounts import NO_ACCOUNT, GatewayAccount


def choose_set(body: Gateway, config: Config) -> str:
    """Return the set that a gateway joins, or "". Where routing rules select the gateways, the default is none."""
    if "set" in body.model_fields_set or not config.service.country or _has_routing_rules(config):
        return body.set
    return "" if config.gateways[SERVICE_CARRIERS].table else SERVICE_CARRIERS


def build_account(entry: ApiWriteOperation[Gateway], stored: GatewayAccount, config: Config) -> GatewayAccount:
    """Return the account that a request gives a gateway. Raise ApiProblem if it could not take effect."""
    body, location = entry.body, entry.location_in_batch
    account = GatewayAccount(
        set=choose_set(body, config),
        password=body.password or (stored.password if body.username else ""),
        sources=tuple(body.sources),
        **body.model_dump(include={"username", "register_seconds", "calls", "priority", "weight"}),
    )
    for field in ("password", "register_seconds"):
        if getattr(account, field) and not account.username:
            raise make_invalid_value_error((*location, field), "needs a username")
    if account.username and not account.password:
        raise make_invalid_value_error((*location, "password"), "is required with a username")
    for field in ("calls", "username"):
        if getattr(account, field) and not config.dialog.enabled:
            raise make_http_409_error((*location, field), "needs [dialog] enabled")
    sets = [name for name, each in config.gateways.items() if not each.table]
    if account.set and account.set not in sets:
        reason = f"the configuration has no [gateways.{account.set}] with members; it has: {', '.join(sets) or 'none'}"
        raise make_http_409_error((*location, "set"), reason)
    # With routing rules, a member of the same name is the documented way to give a row its credentials.
    section = next((name for name, each in config.gateways.items() if entry.id in each.members), "")
    if section and (account != NO_ACCOUNT or not _has_routing_rules(config)):
        reason = f"{entry.id} is defined in [gateways.{section}.members]: change it there, or choose another name"
        raise make_http_409_error((*location, "id"), reason)
    return account


def _has_routing_rules(config: Config) -> bool:
    return any(each.table == DR_GATEWAYS_TABLE for each in config.gateways.values())

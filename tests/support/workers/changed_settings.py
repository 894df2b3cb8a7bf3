"""Configurations with one changed setting, and an idle event loop."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from workers.settings.sections import Config

IDLE_LOOP: Any = SimpleNamespace(  # a loop that reads nothing
    set_flood_guard=lambda guard: None,
    once_per_second_tasks=[],
    call_dispatcher=SimpleNamespace(owns_call_id=lambda call_id: True),
    proxy_core=SimpleNamespace(set_pass_unmatched_acks_to_policy=lambda is_enabled: None),
    sockets=[SimpleNamespace(anycast_router=None)],
)


def with_setting(config: Config, section: str, name: str, value: object) -> Config:
    """Return a copy of `config` with one setting changed."""
    settings = getattr(config, section)
    changed = type(settings).model_validate({**settings.model_dump(exclude_none=True), name: value})
    return config.model_copy(update={section: changed})

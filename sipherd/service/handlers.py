"""Registers a service's steps as the handlers of the policy that is being loaded."""

from __future__ import annotations

from typing import TypeVar

import sipherd
from sipherd.service.base import EMERGENCY_PROFILE
from sipherd.service.dial_plan import Service
from sipherd.service.user_settings import configure_model

AnyService = TypeVar("AnyService", bound=type[Service])


def install(service_class: AnyService) -> AnyService:
    """Make `Service`, or the subclass that this decorates, handle REGISTER, INVITE, MESSAGE, SUBSCRIBE and NOTIFY."""
    service = service_class(sipherd.service_settings())
    sipherd.user_settings(configure_model(service.user_settings, service.settings))

    @sipherd.on_request("REGISTER")
    async def register(request: sipherd.Request) -> None:
        await service.register(request)

    @sipherd.on_request("INVITE", "MESSAGE")
    async def call(request: sipherd.Request) -> None:
        await service.accept(request)

    @sipherd.on_request("SUBSCRIBE")
    async def subscribe(request: sipherd.Request) -> None:
        await service.subscribe(request)

    @sipherd.on_request("NOTIFY")
    async def notify(request: sipherd.Request) -> None:
        await service.notify(request)

    @sipherd.on_event("call_ended", profile=EMERGENCY_PROFILE)
    async def on_emergency_call_ended(server: sipherd.Server, event: sipherd.Event) -> None:
        service.renew_callback_period(server, event.data)

    return service_class

"""A complete telephone service, which the section `[service]` configures. docs/service.md describes it.

It uses only the public policy API. A policy of your own holds only what differs:

    from sipherd.service import Service, install


    @install
    class Provider(Service):
        def select_carriers(self, request, payer, number):
            return request.routes() or "carriers"
"""

from sipherd.service.dial_plan import Service
from sipherd.service.handlers import install
from sipherd.service.user_settings import UserSettings

__all__ = ["Service", "UserSettings", "install"]

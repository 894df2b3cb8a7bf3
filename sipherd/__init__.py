"""The routing policy API of sipherd, a SIP registrar and proxy.

A policy is a Python file that registers handlers with decorators:

    import sipherd


    @sipherd.on_request("REGISTER")
    async def register(request: sipherd.Request) -> None:
        if await request.authorize():
            request.save()


    @sipherd.on_request("INVITE")
    async def call(request: sipherd.Request) -> None:
        if await request.authorize():
            await request.relay(request.lookup())

The server handles in-dialog requests, Record-Route, preloaded routes, OPTIONS pings and transfers
by itself. Text is `str`, and bodies are `bytes`. `sipherd.testing` runs a policy without a network.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from typing import TYPE_CHECKING


def _import_sibling_package(name: str) -> None:
    """Import one of sipherd's other packages from beside this one, whatever else of that name is on `sys.path`.

    pytest and `python -m` search the current directory first, where a policy may be named proxy.py.
    """
    spec = PathFinder.find_spec(name, [os.path.dirname(os.path.dirname(__file__))])
    if name not in sys.modules and spec is not None and spec.loader is not None:
        sys.modules[name] = module_from_spec(spec)
        spec.loader.exec_module(sys.modules[name])


_import_sibling_package("proxy")
_import_sibling_package("workers")

if TYPE_CHECKING:
    from sipherd.policy_api import *  # noqa: F403
else:

    def __getattr__(name: str) -> object:
        """Load the policy API on first use. The command line and the supervisor must start without the SIP core."""
        if not find_spec(f"{__name__}.{name}"):
            api = import_module("sipherd.policy_api")
            globals().update({public: getattr(api, public) for public in api.__all__}, __all__=api.__all__)
        if name not in globals():
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals()[name]

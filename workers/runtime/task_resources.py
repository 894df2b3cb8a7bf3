"""`sipherd.resource`: an asyncio client that is opened on first use and closed when its task's process ends."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, Generic, TypeVar

if TYPE_CHECKING:  # workers load the policy too, and need no asyncio
    import asyncio

Client = TypeVar("Client")


def resource(function: Callable[[], AsyncIterator[Client]]) -> Callable[[], Awaitable[Client]]:
    """Share an asyncio client, such as a connection pool, between the calls of a task.

    The function opens the client, yields it once, and closes it. It starts when a task first awaits its call, and
    continues when the task's process ends. If opening fails, the waiting calls get the exception and the next one
    tries again.

    Raises:
        TypeError: The function is not an `async def` with `yield`.

    Example:
        @sipherd.resource
        async def database():
            async with asyncpg.create_pool("postgresql:///routes") as pool:
                yield pool
    """
    if not inspect.isasyncgenfunction(function):
        raise TypeError("write @sipherd.resource above an `async def` that opens a client and passes it to `yield`")
    return AsyncResource(function)


class AsyncResource(Generic[Client]):
    """A function with `@sipherd.resource`.

    One asyncio task both opens and closes the client, as libraries with cancel scopes require.
    """

    def __init__(self, function: Callable[[], AsyncIterator[Client]]) -> None:
        update_wrapper(self, function, updated=())
        self.holder: asyncio.Task[None] | None = None  # cancelling it closes the client
        self.opened_at = 0.0
        self._open = asynccontextmanager(function)
        self._client: asyncio.Future[Client] | None = None

    async def __call__(self) -> Client:
        """Return the client, opening it if necessary."""
        import asyncio

        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise RuntimeError("a resource can be used only in an `async def` with @sipherd.task") from None
        if self._client is None or self.holder is None or self.holder.done() or self.holder.get_loop() is not loop:
            self._client = loop.create_future()
            self.holder = loop.create_task(self._hold(self._client))
        return await asyncio.shield(self._client)  # one call's timeout must not fail the others

    async def _hold(self, result: asyncio.Future[Client]) -> None:
        import asyncio

        try:
            async with self._open() as client:
                self.opened_at = result.get_loop().time()
                result.set_result(client)
                with suppress(asyncio.CancelledError):  # so that the code after `yield` needs no `finally`
                    await result.get_loop().create_future()
        except Exception as error:
            if result.done():
                raise
            result.set_exception(error)


def collect_resources(namespaces: Iterable[Mapping[str, Any]]) -> set[AsyncResource[Any]]:
    """Return the resources that these modules define or import."""
    return {value for namespace in namespaces for value in namespace.values() if type(value) is AsyncResource}

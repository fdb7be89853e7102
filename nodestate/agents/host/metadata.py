"""The node's metadata: the agent's `-meta` flags, and the changes made by `node meta apply`."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import msgspec

from nodestate.agents.host.machine import Store
from nodestate.errors import ConfigError, RpcError, system_reason
from nodestate.model.node_meta import TOO_LARGE, is_too_large, merged, why_bad_keys
from nodestate.wire.agent_proxy import NodeMetadata

FILE: Final = "meta.json"

_Changes = dict[str, str | None]


class Metadata:
    """Holds the node's metadata, and saves changes to it so that they outlast the agent.

    `current` is what the node registers with.
    """

    def __init__(self, static: dict[str, str], store: Store) -> None:
        self._store = store
        self._static = static
        self._writing = asyncio.Lock()
        self.changed = asyncio.Event()
        try:
            kept = store.read(FILE)
            self.current = self._merged(
                {} if kept is None else msgspec.json.decode(kept, type=_Changes)
            )
        except OSError as error:
            raise ConfigError(
                f"the data directory's {FILE}: {system_reason(error)}"
            ) from error
        except msgspec.DecodeError, UnicodeError:
            raise ConfigError(
                f"the data directory's {FILE} is damaged: restore it, or remove it to go by -meta alone"
            ) from None

    async def apply(self, changes: Mapping[str, str | None]) -> NodeMetadata:
        """Set keys, or remove those whose value is `None`; return once the change is on disk.

        Raises `RpcError` if the change is refused or cannot be saved.
        """
        if why := why_bad_keys(changes):
            raise RpcError(why)
        # Shielded, so that a cancelled caller cannot leave the file and `current` different.
        return await asyncio.shield(self._apply(changes))

    async def wait_for_change(self, wait_s_max: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s_max):
                await self.changed.wait()
        self.changed.clear()

    async def _apply(self, changes: Mapping[str, str | None]) -> NodeMetadata:
        async with self._writing:
            new = self._merged({**(self.current.dynamic or {}), **changes})
            if is_too_large(new.meta or {}):
                raise RpcError(TOO_LARGE)
            kept = msgspec.json.encode(new.dynamic)
            try:
                await self._store.replace(FILE, kept)
            except OSError as error:
                raise RpcError(f"metadata not saved: {system_reason(error)}") from None
            self.current = new
            self.changed.set()
            return new

    def _merged(self, changes: _Changes) -> NodeMetadata:
        """Return the flags' metadata with `changes` applied.

        A removal is remembered only while it hides a key that the flags set.
        """
        return NodeMetadata(
            meta=merged(self._static, changes),
            dynamic={
                key: text
                for key, text in changes.items()
                if text is not None or key in self._static
            },
            static=self._static,
        )

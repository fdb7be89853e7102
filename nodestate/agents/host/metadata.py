"""The node's metadata: that of the agent's flags, and what `node meta apply` has changed."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import msgspec

from nodestate.agents.host.machine import Store
from nodestate.calls.sizes import ENTRIES_MAX, RECORD_BYTES_MAX
from nodestate.errors import BAD_META_KEY, ConfigError, RpcError, system_reason
from nodestate.wire.agent_proxy import NodeMetadata

FILE: Final = "meta.json"
METADATA_BYTES_MAX: Final = RECORD_BYTES_MAX // 2
"""Servers refuse a node that is too large, and its agent could then not start."""
SHOWN_MAX: Final = 128

_Changes = dict[str, str | None]


class Metadata:
    """`current` is what the node registers with. Changes outlast the agent."""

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
        except (msgspec.DecodeError, UnicodeError):
            raise ConfigError(
                f"the data directory's {FILE} is damaged: restore it, or remove it to go by -meta alone"
            ) from None

    async def apply(self, changes: Mapping[str, str | None]) -> NodeMetadata:
        """Set keys, or with `None` remove them; on disk when it returns. Raises `RpcError`."""
        for key in changes:
            if not all(map(_is_identifier, key.split("."))):
                raise RpcError(f'"{key[:SHOWN_MAX]}" is invalid; {BAD_META_KEY}')
        # A caller that goes away must not leave the file and `current` apart.
        return await asyncio.shield(self._apply(changes))

    async def wait_for_change(self, wait_s_max: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s_max):
                await self.changed.wait()
        self.changed.clear()

    async def _apply(self, changes: Mapping[str, str | None]) -> NodeMetadata:
        async with self._writing:
            new = self._merged({**(self.current.dynamic or {}), **changes})
            meta = new.meta or {}
            size = len(msgspec.json.encode(meta))
            if len(meta) > ENTRIES_MAX or size > METADATA_BYTES_MAX:
                raise RpcError(
                    f"metadata has at most {ENTRIES_MAX} keys (ENTRIES_MAX) and "
                    f"{METADATA_BYTES_MAX} bytes (METADATA_BYTES_MAX)"
                )
            kept = msgspec.json.encode(new.dynamic)
            try:
                await self._store.replace(FILE, kept)
            except OSError as error:
                raise RpcError(f"metadata not saved: {system_reason(error)}") from None
            self.current = new
            self.changed.set()
            return new

    def _merged(self, changes: _Changes) -> NodeMetadata:
        """Remember a removal only while it hides a key of the flags."""
        merged = self._static | changes
        return NodeMetadata(
            meta={key: text for key, text in merged.items() if text is not None},
            dynamic={
                key: text
                for key, text in changes.items()
                if text is not None or key in self._static
            },
            static=self._static,
        )


def _is_identifier(text: str) -> bool:
    """As in HCL, so that a constraint can name the key."""
    return (text[:1] + text[1:].replace("-", "_")).isidentifier()

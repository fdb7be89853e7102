"""A server's checkup: the facts for `doctor` that are kept out of the public metrics."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from nodestate.config.settings import ServerConfig
from nodestate.config.sources import advice_if_open, is_rpc_open, warning_about_agents
from nodestate.ports import Disk
from nodestate.tls.contexts import authorities_expire_at_s, warnings_about_names

DISK_S_MAX: Final = 1.0
SEGMENTS_SPARE: Final = 4
"""A server whose disk has room for fewer journal segments than this is about to stop."""


class Checkup(msgspec.Struct, frozen=True, kw_only=True):
    """One server's facts for `doctor`.

    Every field has a default, because servers of different releases exchange checkups.

    `free_bytes` is `None` if the data directory's disk could not be measured in time. Below
    `free_bytes_wanted` the history stops growing, and below `free_bytes_needed` the server is
    about to stop. `seals_keys` says whether backups include the encrypted root keys.
    """

    free_bytes: int | None = None
    free_bytes_wanted: int = 0
    free_bytes_needed: int = 0
    name_warnings: tuple[str, ...] = ()
    authority_expires_at_s: float = 0.0
    advice_if_open: str = ""
    warning_about_agents: str = ""
    backup_error: str = ""
    seals_keys: bool = False
    journal_loss: str = ""
    role: str = ""


class Checkups:
    """Makes this server's checkup, and asks peers for theirs."""

    def __init__(
        self,
        config: ServerConfig,
        *,
        disk: Disk,
        ask_peer: Callable[[str, float], Awaitable[bytes]],
        backup_error: Callable[[], str],
        journal_loss: Callable[[], str] = lambda: "",
        role: Callable[[], str] = lambda: "",
    ) -> None:
        self._config = config
        self._disk = disk
        self._ask_peer = ask_peer
        self._backup_error = backup_error
        self._journal_loss = journal_loss
        self._role = role
        self._measuring: asyncio.Task[int | None] | None = None
        self.read_certificates()

    def read_certificates(self) -> None:
        """Record the certificates' warnings and expiry; call whenever the server has loaded them.

        The files are not read at each checkup, because a new file fixes nothing until it is
        loaded.
        """
        self._name_warnings = tuple(warnings_about_names(self._config))
        self._authority_expires_at_s = authorities_expire_at_s(self._config)

    async def ask(self, server_id: str, deadline_s: float) -> Checkup:
        """Return the checkup of this server or of a peer.

        Raises the errors of `LeaderCalls.ask_leader`, or `msgspec.DecodeError`.
        """
        if server_id == self._config.name:
            return await self._own()
        encoded = await self._ask_peer(server_id, deadline_s)
        return msgspec.msgpack.decode(encoded, type=Checkup)

    async def answer(self, _: bytes) -> bytes:
        return msgspec.msgpack.encode(await self._own())

    async def _own(self) -> Checkup:
        config = self._config
        # Start one measurement at a time, or they would pile up while the disk hangs.
        if self._measuring is None or self._measuring.done():
            measuring = self._disk.compute(self._disk.free_bytes)
            self._measuring = asyncio.create_task(measuring)
        done, _ = await asyncio.wait([self._measuring], timeout=DISK_S_MAX)
        return Checkup(
            free_bytes=done.pop().result() if done else None,
            free_bytes_wanted=config.history_free_bytes_min,
            free_bytes_needed=SEGMENTS_SPARE * config.segment_bytes,
            name_warnings=self._name_warnings,
            authority_expires_at_s=self._authority_expires_at_s,
            advice_if_open=advice_if_open(config),
            warning_about_agents=warning_about_agents(config)
            if is_rpc_open(config)
            else "",
            backup_error=self._backup_error(),
            seals_keys=bool(config.backup_public_keys),
            journal_loss=self._journal_loss(),
            role=self._role(),
        )

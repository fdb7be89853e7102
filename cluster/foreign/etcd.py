"""The example adapter: lets the lab use keys of etcd 3.4 or later as registers, over JSON.

Every adapter is a class `Adapter(http, address, **options)`. The lab makes one instance for each
server, with an aiohttp session, the server's `${client}` address and the `--option` flags. An
adapter has these coroutines:

- `read(key)` returns the value as a string, or `None`;
- `write(key, value)` returns nothing;
- `swap(key, old, new)`, optional, says whether the key had `old`, and so was set to `new`;
- `role()`, optional, returns "leader" or "follower", and the term. It is used to aim faults.

An `OSError`, an `aiohttp.ClientError` or a second without an answer means that the outcome is
unknown. Any other exception stops the run.

Never retry a write in an adapter: the write could be applied twice, which looks like a violation.
aiohttp repeats a `PUT` or `DELETE` by itself when a kept connection breaks, so send those with
`Connection: close`.
"""

from base64 import b64decode, b64encode
from typing import Any

import aiohttp


class Adapter:
    """Reads and writes keys on one etcd server, through etcd's JSON gateway.

    With `reads="serializable"` the server answers from its own state, which may be out of date.
    """

    def __init__(
        self, http: aiohttp.ClientSession, address: str, reads: str = "linearizable"
    ) -> None:
        if reads not in {"linearizable", "serializable"}:
            raise ValueError("reads: must be linearizable or serializable")
        self._http = http
        self._url = f"http://{address}/v3"
        self._is_serializable = reads == "serializable"

    async def read(self, key: str) -> str | None:
        found = await self._ask(
            "kv/range", **_encoded(key=key), serializable=self._is_serializable
        )
        return b64decode(found["kvs"][0]["value"]).decode() if "kvs" in found else None

    async def write(self, key: str, value: str) -> None:
        await self._ask("kv/put", **_encoded(key=key, value=value))

    async def swap(self, key: str, old: str, new: str) -> bool:
        answer = await self._ask(
            "kv/txn",
            compare=[{"target": "VALUE", **_encoded(key=key, value=old)}],
            success=[{"request_put": _encoded(key=key, value=new)}],
        )
        return bool(answer.get("succeeded"))

    async def role(self) -> tuple[str, int]:
        status = await self._ask("maintenance/status")
        leads = status.get("leader") == status["header"]["member_id"]
        return "leader" if leads else "follower", int(status.get("raftTerm", 0))

    async def _ask(self, path: str, **body: object) -> Any:
        async with self._http.post(f"{self._url}/{path}", json=body) as answer:
            answer.raise_for_status()
            return await answer.json()


def _encoded(**texts: str) -> dict[str, str]:
    return {name: b64encode(text.encode()).decode() for name, text in texts.items()}

"""Implements `nodestate test -port`, which also serves the cluster at a fixed port on loopback.

The flag is for a tool that has the address of its agent in its code.
"""

import errno
import socket
from typing import Final

from nodestate.config.settings import split_address
from nodestate.errors import system_reason
from nodestate.testing.programs import CannotJudgeError
from nodestate.testing.proxy import Exchange, Proxy

CONNECT_S_MAX: Final = 1.0
_LOOPBACKS: Final = {socket.AF_INET: "127.0.0.1", socket.AF_INET6: "::1"}
_NO_SUCH_ADDRESS: Final = (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)


class FixedPort:
    """A fixed port on loopback, which forwards to a server's proxy, where the faults are injected.

    The port stays open while that server is dead, or another program could take it. The constructor
    raises `CannotJudgeError` if anything listens at the port.
    """

    def __init__(self, port: int) -> None:
        self._proxies = []
        for family, host in _LOOPBACKS.items():
            try:
                _check_free(family, host, port)
            except OSError as error:
                if family is socket.AF_INET6 and error.errno in _NO_SUCH_ADDRESS:
                    continue
                reason = system_reason(error)
                if error.errno == errno.EADDRINUSE:
                    reason = "another program listens there, and might get the command's requests"
                raise CannotJudgeError(
                    f"-port {port}: {reason}. Nothing was run"
                ) from None
            front = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            self._proxies.append(Proxy(front, front, _no_fault))

    def lead_to(self, url: str) -> None:
        """Forward new connections to `url`. The first call must come before `listen`."""
        for proxy in self._proxies:
            proxy.back = split_address(url.removeprefix("http://"))

    async def listen(self) -> None:
        for proxy in self._proxies:
            await proxy.listen()

    async def close(self) -> None:
        for proxy in self._proxies:
            await proxy.close()


def _check_free(family: socket.AddressFamily, loopback: str, port: int) -> None:
    # Binding to all addresses also finds a listener at the address of this machine's name.
    for host in "", loopback:
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
    # The kernel may forward a container's port without any socket here.
    with socket.socket(family) as probe:
        probe.settimeout(CONNECT_S_MAX)
        if probe.connect_ex((loopback, port)) == 0:
            raise OSError(errno.EADDRINUSE, "a connection was accepted")


async def _no_fault(_: Exchange) -> None:
    return None

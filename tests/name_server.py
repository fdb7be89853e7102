"""Replaces the system's resolver in a test, to make name lookups wait or fail."""

import socket

LOOPBACK = "127.0.0.1"
WAIT_S_MAX = 60.0


def answer_after(monkeypatch, wait):
    """Resolve every name to loopback once `wait` returns; return the list of names asked."""
    real = socket.getaddrinfo
    asked = []

    def resolve(host, port, family=0, kind=0, proto=0, flags=0):
        if not flags & socket.AI_NUMERICHOST:
            asked.append(host)
            wait()
            host = LOOPBACK
        return real(host, port, family, kind, proto, flags)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return asked

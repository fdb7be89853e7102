"""Limits how long a connection between a reader and a server stays silent."""

from typing import Final

WATCH_WAIT_S: Final = 25.0
"""The default wait of a blocking query, and the time between heartbeats of the event stream.

Proxies give up on a silent server after 30 to 60 s, and nginx then refuses other requests for that
server too. A server adds up to a sixteenth to a wait, and even then this stays under 30 s.
"""

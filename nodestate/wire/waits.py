"""How long a connection between a reader and a server stays silent."""

from typing import Final

WATCH_WAIT_S: Final = 25.0
"""The wait of a blocking query whose caller names none, and between heartbeats of events.

Proxies give up on a silent server after 30 to 60 s, and nginx then refuses other requests
for that server too. With the sixteenth that a server adds, this stays under 30 s.
"""

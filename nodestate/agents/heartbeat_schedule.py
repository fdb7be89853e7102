"""Computes when an agent's next heartbeat is due. All times are seconds of the monotonic clock."""

from typing import Final

from nodestate.model.liveness import WITHOUT_SOCKET_S

BEAT_PART: Final = 0.75
"""A heartbeat is due after this share of the TTL, which leaves time to try a second server."""
NEW_SOCKET_S: Final = 2.0
"""How long the agent's WebSocket may take to open before a heartbeat is sent in place of its
pings."""
TTL_S_MIN: Final = 0.1
UNHEARD_S_MAX: Final = 2 * WITHOUT_SOCKET_S
"""The time without a sign of life after which the servers may have marked the node down, however
long its TTL is."""


class HeartbeatSchedule:
    """Tracks a node's TTL, and decides when its agent must send the next heartbeat.

    A heartbeat is due after `BEAT_PART` of the TTL. For an agent that announces `SIGNS_OF_LIFE`,
    the servers also count its answers to pings on its WebSocket. Each counted ping restarts the
    TTL, and so postpones the heartbeat, but only until the check-in: the time by which the servers
    want a real heartbeat anyway. The servers suspect such a node if it gives no signs of life, so
    while the agent has no socket its heartbeats are due every `WITHOUT_SOCKET_S`.
    """

    def __init__(self, now_s: float) -> None:
        self.ttl_s = TTL_S_MIN
        self._heard_s = now_s
        """When the current TTL began: at a server's answer, or at a ping that the leader
        counted."""
        self._returned_s = now_s
        """When the last long silence ended. The agent's start counts as such an end, because the
        node may have been silent before."""
        self._answered_s = now_s
        """When a registration or a heartbeat was last answered."""
        self._check_in_s: float | None = None
        """For how long after an answer pings can replace heartbeats; `None` if the servers count no
        pings."""
        self._socketless_due_s: float | None = now_s
        """When a heartbeat is due because the agent has no socket; `None` while a socket is
        open."""

    @property
    def ttl_end_s(self) -> float:
        return self._heard_s + self.ttl_s

    @property
    def interval_s(self) -> float:
        return self.ttl_s * BEAT_PART

    @property
    def answered_s(self) -> float:
        return self._answered_s

    @property
    def are_signs_expected(self) -> bool:
        return self._check_in_s is not None

    @property
    def has_counted_ping(self) -> bool:
        """Say whether a counted ping has restarted the TTL since a server's last answer."""
        return self._heard_s > self._answered_s

    @property
    def has_socket(self) -> bool:
        return self._socketless_due_s is None

    def returned_s(self, now_s: float) -> float:
        """Return the end of the last silence that was long enough for the node to be marked down.

        During such a silence this returns `now_s`, because the answer to a blocking query may
        arrive before any heartbeat is answered.
        """
        limit_s = self.ttl_s
        if self.are_signs_expected:
            limit_s = min(limit_s, UNHEARD_S_MAX)
        return now_s if now_s - self._heard_s > limit_s else self._returned_s

    # What the servers say

    def assume_ttl(self, ttl_s: float, now_s: float) -> None:
        """Begin a TTL of an assumed length, for a node that is taken over without registering."""
        self.ttl_s = ttl_s
        self._heard_s = now_s

    def note_answer(self, ttl_s: float, now_s: float) -> None:
        """Begin a new TTL, whose length came in the answer to a registration or a heartbeat."""
        self._returned_s = self.returned_s(now_s)
        self.ttl_s = max(ttl_s, TTL_S_MIN)
        self._heard_s = now_s
        self._answered_s = now_s

    def note_check_in(self, check_in_ttl_s: float | None) -> None:
        """Record how long the servers accept pings in place of heartbeats, if they do."""
        self._check_in_s = check_in_ttl_s * BEAT_PART if check_in_ttl_s else None

    def expect_signs(self) -> None:
        """Assume that the servers expect signs of life, until a heartbeat's answer settles it."""
        if self._check_in_s is None:
            self._check_in_s = TTL_S_MIN

    def note_counted_ping(self, answered_s: float) -> None:
        self._returned_s = self.returned_s(answered_s)
        self._heard_s = max(self._heard_s, answered_s)

    # The socket

    def note_socket_opening(self, now_s: float) -> None:
        """Allow the first socket `NEW_SOCKET_S` to open, at the start or after a silence."""
        self._socketless_due_s = now_s + NEW_SOCKET_S

    def note_socket_open(self) -> None:
        self._socketless_due_s = None

    def note_socket_closed(self, now_s: float) -> None:
        """Allow the next socket `NEW_SOCKET_S` to open.

        A heartbeat that is due sooner stays due, so failed attempts to connect do not postpone it.
        """
        due_s = now_s + NEW_SOCKET_S
        if self._socketless_due_s is None or due_s < self._socketless_due_s:
            self._socketless_due_s = due_s

    def note_heartbeat_sent(self, now_s: float) -> None:
        if self._socketless_due_s is not None:
            self._socketless_due_s = now_s + WITHOUT_SOCKET_S

    # The next heartbeat

    def replanned_s(self, planned_s: float, known_answer_s: float) -> float:
        """Return the new time for a heartbeat that was planned for `planned_s`.

        `known_answer_s` is what `answered_s` was when the heartbeat was planned. A later answer
        from a server can only bring the heartbeat forward. A counted ping postpones it until the
        servers require a real heartbeat (the check-in), but not beyond `interval_s` after that
        ping.
        """
        if self._answered_s > known_answer_s:
            # The answer to a registration may have given a shorter TTL.
            planned_s = min(planned_s, self._answered_s + self.interval_s)
        if not self.has_counted_ping:
            return planned_s
        check_in_s = self._answered_s + (self._check_in_s or 0.0)
        return min(self._heard_s + self.interval_s, max(planned_s, check_in_s))

    def due_s(self, planned_s: float) -> float:
        """Return `planned_s`, or an earlier time if a heartbeat must replace a missing socket."""
        if self._socketless_due_s is None or not self.are_signs_expected:
            return planned_s
        return min(planned_s, self._socketless_due_s)

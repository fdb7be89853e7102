"""When an agent's next heartbeat is due. All times are seconds of the monotonic clock."""

from typing import Final

from nodestate.model.liveness import WITHOUT_SOCKET_S

BEAT_PART: Final = 0.75
"""Heartbeat after this share of the TTL, which leaves time to try a second server."""
NEW_SOCKET_S: Final = 2.0
"""How long a socket may take to open before a heartbeat has to stand in."""
TTL_S_MIN: Final = 0.1
UNHEARD_S_MAX: Final = 2 * WITHOUT_SOCKET_S
"""After so long without a sign of life the node may be down, however long its TTL is."""


class HeartbeatSchedule:
    """A node's TTL, and the rules that move its next heartbeat.

    A heartbeat is due after `BEAT_PART` of the TTL. Newer servers also count pings on the
    agent's socket as signs of life. Each such ping begins the TTL anew, and so puts the heartbeat
    off, but only until the next check-in. Those servers suspect a node that gives no signs, so
    while the agent has no socket its heartbeats are due every `WITHOUT_SOCKET_S`.
    """

    def __init__(self, now_s: float) -> None:
        self.ttl_s = TTL_S_MIN
        self._heard_s = now_s
        """When the TTL began: at an answer, or at a ping that was counted."""
        self._returned_s = now_s
        """When the last long silence ended. Before an agent's start there may have been one."""
        self._answered_s = now_s
        """When a registration or a heartbeat was last answered."""
        self._check_in_s: float | None = None
        """For how long after an answer pings can stand in; `None` if the servers count none."""
        self._socketless_due_s: float | None = now_s
        """When a heartbeat is due for want of a socket; `None` while a socket is open."""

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
        """Say whether a ping has begun the TTL anew since the last answer."""
        return self._heard_s > self._answered_s

    @property
    def tells_of_socket(self) -> bool:
        """Say whether a heartbeat is to say that the agent has a socket.

        Older servers would warn of that key. They neither count signs nor ask for them.
        """
        has_socket = self._socketless_due_s is None
        return has_socket and (self.are_signs_expected or self.has_counted_ping)

    def returned_s(self, now_s: float) -> float:
        """Return when the last silence ended in which the node may have been down.

        That is `now_s` during such a silence: a blocking query may be the first to be answered.
        """
        limit_s = self.ttl_s
        if self.are_signs_expected:
            limit_s = min(limit_s, UNHEARD_S_MAX)
        return now_s if now_s - self._heard_s > limit_s else self._returned_s

    # What the servers say

    def assume_ttl(self, ttl_s: float, now_s: float) -> None:
        """Begin a TTL that no answer has told, for a node that is taken over."""
        self.ttl_s = ttl_s
        self._heard_s = now_s

    def note_answer(self, ttl_s: float, now_s: float) -> None:
        """Begin the TTL that the answer to a registration or a heartbeat has told."""
        self._returned_s = self.returned_s(now_s)
        self.ttl_s = max(ttl_s, TTL_S_MIN)
        self._heard_s = now_s
        self._answered_s = now_s

    def note_check_in(self, check_in_ttl_s: float | None) -> None:
        """Record how long the servers accept pings in place of heartbeats, if they do."""
        self._check_in_s = check_in_ttl_s * BEAT_PART if check_in_ttl_s else None

    def expect_signs(self) -> None:
        """Assume that the servers expect signs of life, until a heartbeat's answer says."""
        if self._check_in_s is None:
            self._check_in_s = TTL_S_MIN

    def note_counted_ping(self, answered_s: float) -> None:
        self._returned_s = self.returned_s(answered_s)
        self._heard_s = max(self._heard_s, answered_s)

    # The socket

    def note_socket_opening(self, now_s: float) -> None:
        """Give the first socket its time to open, at a start or after a silence."""
        self._socketless_due_s = now_s + NEW_SOCKET_S

    def note_socket_open(self) -> None:
        self._socketless_due_s = None

    def note_socket_closed(self, now_s: float) -> None:
        """Give the next socket its time to open; attempts that fail put no heartbeat off."""
        due_s = now_s + NEW_SOCKET_S
        if self._socketless_due_s is None or due_s < self._socketless_due_s:
            self._socketless_due_s = due_s

    def note_heartbeat_sent(self, now_s: float) -> None:
        if self._socketless_due_s is not None:
            self._socketless_due_s = now_s + WITHOUT_SOCKET_S

    # The next heartbeat

    def replanned_s(self, planned_s: float, known_answer_s: float) -> float:
        """Return the time for a heartbeat that was planned for `planned_s`.

        A later answer can only bring it forward. A counted ping puts it off to the check-in, but
        not beyond `interval_s` after that ping.

        `known_answer_s` is what `answered_s` was when the heartbeat was planned.
        """
        if self._answered_s > known_answer_s:
            # A registration may have told a shorter TTL.
            planned_s = min(planned_s, self._answered_s + self.interval_s)
        if not self.has_counted_ping:
            return planned_s
        check_in_s = self._answered_s + (self._check_in_s or 0.0)
        return min(self._heard_s + self.interval_s, max(planned_s, check_in_s))

    def due_s(self, planned_s: float) -> float:
        """Return `planned_s`, or an earlier time if a heartbeat has to stand in for the socket."""
        if self._socketless_due_s is None or not self.are_signs_expected:
            return planned_s
        return min(planned_s, self._socketless_due_s)

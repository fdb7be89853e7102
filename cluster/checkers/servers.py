"""Checks the servers' own status reports, and the effect of the faults.

Everything is observed from outside: roles and terms, state digests at equal indexes,
and whether clients were served after the last fault.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from cluster.checkers.load import Load
from cluster.checkers.verdicts import (
    NEVER_HEALED,
    Verdict,
    Wrong,
    held,
    inconclusive,
    judge,
    not_judged,
)
from cluster.history import Answer, Fault, History, ServerState, Verb

ALIKE: Final = "all servers are in one state"
ELECTION: Final = "one leader a term"
MEMORY: Final = "no server forgets its term"
PROGRESS: Final = "progress after healing"
RENEWED: Final = "a member can be replaced, and the new one gets its vote"
EFFECT: Final = "faults took effect"
SAMPLES_MIN: Final = 10
SETTLE_NS: Final = 5_000_000_000
"""How long after the last fault clients may still be turned away."""
REMEDIES: Final = ("start", "heal")
LEADER: Final = "leader"


def check_replicas(history: History) -> list[Verdict]:
    """Check the roles, terms and digests that the servers reported."""
    servers = history.servers
    if not servers:
        return []
    digests = [one for one in servers if one.digest]
    has_peers = len(history.run.servers) != 1
    verdicts = []
    if has_peers and digests:
        verdicts.append(_check_digests(digests))
    elif has_peers and history.run.engine == "real":
        # The simulation compares whole states instead of digests.
        verdicts.append(not_judged(ALIKE, "no server has reported a digest"))
    for promise, find in ((ELECTION, _rivals), (MEMORY, _forgotten_terms)):
        found = list(find(servers))
        verdicts.append(judge(promise, found, len(servers), "looks", least=SAMPLES_MIN))
    return verdicts


def _check_digests(servers: Sequence[ServerState]) -> Verdict:
    """Compare digests at equal indexes; only comparisons between two servers are counted."""
    first: dict[int, ServerState] = {}
    compared: set[tuple[int, str]] = set()
    found = []
    for state in servers:
        known = first.setdefault(state.digest_index, state)
        if known.server != state.server:
            compared.add((state.digest_index, state.server))
        if known.digest != state.digest:
            what = (
                f"{state.server} and {known.server} are in different states after"
                f" entry {state.digest_index}"
            )
            found.append(_wrong(state, what, known.server))
    return judge(ALIKE, found, len(compared), "comparisons")


def _wrong(state: ServerState, what: str, *contradicts: str) -> Wrong:
    return Wrong(what=what, op=state.server, contradicts=contradicts, at_ns=state.at_ns)


def _rivals(servers: Sequence[ServerState]) -> Iterator[Wrong]:
    leaders: dict[int, str] = {}
    for state in servers:
        if state.role != LEADER:
            continue
        known = leaders.setdefault(state.term, state.server)
        if known != state.server:
            what = f"{state.server} and {known} both lead in term {state.term}"
            yield _wrong(state, what, known)


def _forgotten_terms(servers: Sequence[ServerState]) -> Iterator[Wrong]:
    """Yield servers whose term is lower than one in which they were leader.

    A term that no peer has seen may be forgotten, and a wiped disk forgets all terms.
    """
    led: dict[tuple[str, int], int] = {}
    for state in servers:
        known = led.get((state.server, state.life), 0)
        if 0 < state.term < known:
            yield _wrong(
                state, f"{state.server} led in {known}, and is in {state.term}"
            )
        elif state.role == LEADER:
            led[state.server, state.life] = state.term


def check_progress(history: History) -> Verdict:
    """Check that clients are served from `SETTLE_NS` after the last fault on."""
    healed_ns = history.run.healed_ns
    if not healed_ns:
        return inconclusive(PROGRESS, NEVER_HEALED)
    since_ns = healed_ns + SETTLE_NS
    after = [one for one in history.operations if one.called_ns > since_ns]
    failed = [one for one in after if one.answer in {Answer.FAILED, Answer.UNKNOWN}]
    found = [
        Wrong(
            what=f"{one.op}: {one.verb} on {one.server} {one.answer}, though all was healed"
            f" {(one.called_ns - healed_ns) / 1e9:.1f} s before",
            op=one.op,
            at_ns=one.called_ns,
            waited=(one.called_ns, one.returned_ns),
        )
        for one in failed
    ]
    load = Load(history.servers)
    if found:
        return load.judge(PROGRESS, found, len(after))
    healed = [one for one in history.operations if one.called_ns > healed_ns]
    done = [one for one in healed if one.verb is not Verb.READ and one.index]
    verdict = judge(PROGRESS, [], len(done), "writes")
    whole_run = (0, history.run.duration_ns)
    return replace(verdict, reason=verdict.reason or load.describe(whole_run))


def check_replacements(history: History) -> list[Verdict]:
    """Check the replacements of members; no verdict if the run had none and required none."""
    replacements, least = history.replacements, history.run.replacements_min
    if not (replacements or least):
        return []
    found = [
        Wrong(
            what=f"{one.server} {one.failure}",
            op=one.server,
            at_ns=one.at_ns,
            waited=one.waited,
        )
        for one in replacements
        if one.failure
    ]
    load = Load(history.servers)
    return [load.judge(RENEWED, found, len(replacements), "members", least=least)]


def check_faults(faults: Sequence[Fault], kinds_min: int = 0) -> Verdict:
    """Count the faults with an observed effect; a run without any is inconclusive.

    Kinds of fault that had no effect are listed in the verdict, and are not counted.
    """
    done = [one for one in faults if not one.skipped and one.kind not in REMEDIES]
    seen = [one for one in done if one.observed]
    unseen = sorted({one.kind for one in done} - {one.kind for one in seen})
    reason = f"nothing showed these: {', '.join(unseen)}" if unseen else ""
    kind_count = len({one.kind for one in seen})
    if kind_count < kinds_min:
        reason = f"only {kind_count} kinds did, and {kinds_min} are needed: run longer"
        return inconclusive(EFFECT, reason, len(seen), "faults")
    if done and not seen:
        reason += "; let each fault last longer, while clients write"
        return inconclusive(EFFECT, reason, 0, "faults")
    if not done:
        return not_judged(EFFECT, "no fault was injected")
    return replace(held(EFFECT, len(seen), "faults"), reason=reason)

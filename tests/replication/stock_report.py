"""The wording of the report that `stock_schedules.py` prints.

The wording is apart from the schedules, so that tests can import it: importing the schedules stops
PySyncObj's clock for the whole process.
"""

LINES = {
    "F1": [
        (
            "a batch is sent again, then the leader is killed"
            " -> {cut} stored entries cut; {acknowledged} writes acknowledged, {lost} lost"
        ),
    ],
    "F2": [
        (
            "a cut-off leader takes a write, then is sent its successor's snapshot"
            " -> {acknowledged} write acknowledged, {lost} lost"
        ),
    ],
    "F3": [
        (
            "a reply of an earlier term arrives late, then the leader is killed"
            " -> {acknowledged} writes acknowledged, {lost} lost"
        ),
    ],
    "F4": [
        "a single server is killed after a dump -> {acknowledged} writes acknowledged, {lost} lost",
        "it is killed while it rewrites its journal -> {kept} of {needed} entries kept",
    ],
    "F5": [
        "a single server takes writes -> {acknowledged} writes acknowledged after {syncs} syncs",
        "bytes of its journal are changed -> {written!r} is read back as {read!r}",
    ],
    "F6": [
        (
            "a server votes, and restarts with an empty vote file"
            " -> {leaders} leaders, of terms {term} and {other_term}"
        ),
    ],
    "F7": [
        (
            "a follower with stale entries cannot load a snapshot"
            " -> it acknowledges the log up to entry {match_index}, and has {applied} of {acknowledged} writes"
        ),
    ],
    "F8": [
        (
            "a server restarts with half of its dump"
            " -> it becomes {role} with {applied} of {acknowledged} writes"
        ),
        (
            "a server without a dump file compacts and restarts"
            " -> it becomes {dumpless_role} with {dumpless_applied} writes"
        ),
    ],
    "F9": [
        (
            "a write's callback raises"
            " -> applied {on_leader} times on the leader, {on_follower} on a follower"
        ),
        "writes follow an unknown code version -> the last is applied {last_applied} times",
    ],
    "F10": [
        (
            "a peer sends entries with a pickle that calls a function"
            " -> {sent} pickles sent, {ran} run"
        ),
    ],
    "F11": [
        (
            "all servers restart"
            " -> the {role} says isReady() is {is_ready} with {applied} of {acknowledged} writes"
        ),
        "a leader is cut off -> it leads on for {led_s} s",
    ],
    "F12": [
        "among {servers} servers, the only vote arrives twice -> the candidate becomes {role}",
        "a stranger votes for a cut-off server -> it becomes {lone_role}",
        "a reply is forged -> entry {match_index} counts as stored, in a log of {last_index}",
    ],
    "F13": [
        (
            "the leader changes after a forwarded write is committed"
            " -> the caller hears {outcome}, retries, and the write is applied {applied} times"
        ),
        "a link drops a forwarded write -> the caller gets {answers} answers",
    ],
    "F14": [
        (
            "applying an entry raises"
            " -> {failed} of {ticks} ticks raise, and {failed_after} of {ticks_after} after a restart; {applied} later writes applied"
        ),
    ],
    "F15": [
        (
            "a follower with stale entries returns, several batches behind a new leader"
            " -> it has {applied} of {acknowledged} writes after {heartbeats} heartbeats"
        ),
    ],
    "F16": [
        "the journal's end is set to {offset_gib} GiB -> that {outcome}",
        "its file grows to {file_mib} MiB -> the disk space is {space}",
    ],
    "F17": [
        "an asynchronous serializer is still writing -> the last good dump now holds {dump!r}",
        "each dump fails -> {tries} tries in {ticks} ticks",
    ],
    "F18": [
        (
            "a follower campaigns after a partition"
            " -> it gets {votes} votes, and the leader becomes {role}"
        ),
        (
            "a follower that cannot reach the leader campaigns"
            " -> the deposed leader is not told, and stays {old_role}"
        ),
    ],
    "F19": [
        (
            "the journals lose their ends, and a follower keeps its stored commit index"
            " -> it applies up to entry {applied_index}; the leader has committed up to {commit_index}"
        ),
    ],
    "F20": [
        (
            "the leader compacts while a follower lacks {lacking} entries"
            " -> it sends a whole snapshot; {messages} messages get {answers} answers"
        ),
    ],
    "F21": [
        (
            "an entry of {entry_bytes} bytes is sent"
            " -> {last_pieces} pieces are marked as the last, and {errors} raises"
        ),
    ],
    "F22": [
        (
            "an absent server is added while a follower is cut off"
            " -> {acknowledged} writes acknowledged"
        ),
        (
            "the leader restarts before that is committed"
            " -> it knows {members_after} of {members} members"
        ),
    ],
    "F23": [
        "many entries are committed at once -> {applied} applied in a single tick",
    ],
}
"""By fault, the cases of its schedule: what was done -> what came of it. Each field is a fact that
the schedule returns."""


def line_of(fault, facts):
    """Return the report's line for a fault, given the facts that its schedule returned."""
    cases = " | ".join(LINES[fault]).format(**facts)
    return f"{fault:<4}{cases}"

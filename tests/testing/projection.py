"""A sample tool for the fault `new_cluster`: it keeps the names of all nodes in a file.

Its arguments are `script`, `daemon` or `check`, and a file that names the bug to have, if any. With
a bug, it trusts the index that it has stored. Without one, it lists the nodes at each start.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from nodestate.client import Query, SyncClient

STORE = Path(os.environ.get("NODESTATE_TEST_DIR", ""), "nodes.json")


def store(index, names):
    STORE.with_suffix(".new").write_text(json.dumps([index, names]))
    STORE.with_suffix(".new").replace(STORE)


def listed(client):
    answer = client.nodes.list.answer(Query(consistent=True))
    return answer.index + 1, {one.id: one.name for one in answer.value}


def main(client, kind, bug):
    if kind == "check":
        names = json.loads(STORE.read_text())[1]
        sys.exit(0 if names == listed(client)[1] else f"has {sorted(names.values())}")
    if bug and STORE.exists():
        index, names = json.loads(STORE.read_text())
    else:
        index, names = listed(client)
        store(index, names)
        for name in names.values():
            subprocess.run(["announce", name], check=True)
    if kind == "script" and listed(client)[0] <= index:
        return
    for entry in client.events.stream("Node", index=index):
        if entry.gap:
            _, names = listed(client)
        for event in entry.events:
            names[event.key] = client.nodes.read(event.key).name
        store(entry.index + 1, names)


if __name__ == "__main__":
    with SyncClient() as own:
        main(own, sys.argv[1], Path(sys.argv[2]).read_text())

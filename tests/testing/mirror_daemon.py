"""A sample daemon for the tests of `nodestate test -daemon`, with bugs that can be switched on.

It keeps a namespace for each variable, and runs the program `announce` for each new namespace. Its
argument is a file that names the bug to have, if any.
"""

import json
import os
import subprocess
import sys
import time
from http.client import HTTPConnection, HTTPException
from pathlib import Path


def ask(method, path, body=None, timeout_s=60):
    address = os.environ["NOMAD_ADDR"].removeprefix("http://")
    connection = HTTPConnection(address, timeout=timeout_s)
    try:
        connection.request(method, f"/v1/{path}", body and json.dumps(body))
        answer = connection.getresponse()
        if answer.status != 200:
            raise HTTPException(answer.status)
        index = int(answer.getheader("X-Nomad-Index", "0"))
        return json.loads(answer.read() or "null"), index
    finally:
        connection.close()


def mirror(wanted, known, bug):
    for name in wanted - known:
        if bug == "forgets a failure":
            known.add(name)
        ask("PUT", f"namespace/{name}", {"Name": name})
        known.add(name)
        subprocess.run(["announce", name], check=True)
    if known - wanted and bug != "trusts a stale read":
        wanted = {one["Path"] for one in ask("GET", "vars?consistent")[0]}
    for name in known - wanted:
        ask("DELETE", f"namespace/{name}")
        known.remove(name)


def main(bug):
    known, index = set(), 0
    skips = bug == "begins at the present"
    # With any bug, the daemon also lacks a timeout. Only the fault `stall` shows that.
    timeout_s = None if bug else 1.5
    while True:
        try:
            path = f"vars?stale&index={index}&wait=500ms"
            listed, latest = ask("GET", path, timeout_s=timeout_s)
            if latest < index and bug == "ignores a lower index":
                continue
            wanted = {one["Path"] for one in listed}
            if skips:
                known, skips = set(wanted), False
            mirror(wanted, known, bug)
            index = latest
        except OSError, HTTPException:
            index, skips = 0, bug == "reconnects at the present"
            time.sleep(0.1)


if __name__ == "__main__":
    main(Path(sys.argv[1]).read_text())

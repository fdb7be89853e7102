"""A sample script for the tests of the servers' trouble, with habits that can be switched on.

It lists the nodes, stores their number in the variable `a`, and copies `a` to `b`. Its argument is a
file that names its habit, if any.
"""

import json
import os
import sys
import time
from http.client import HTTPConnection, HTTPException, IncompleteRead
from pathlib import Path

HABIT = Path(sys.argv[1]).read_text()
ADDRESSES = os.environ["NODESTATE_ADDR"].replace("http://", "").split(",")
LEAKED = []


def ask_once(address, method, path, body):
    # Only a read has a short limit: on a busy machine, a write would be sent again, and count twice.
    is_patient = body or HABIT == "has no time limit"
    connection = HTTPConnection(address, timeout=None if is_patient else 0.2)
    if HABIT == "leaks its connections":
        LEAKED.append(connection)
    connection.request(method, f"/v1/{path}", body and json.dumps(body))
    answer = connection.getresponse()
    if answer.status not in (200, 404):
        raise HTTPException(answer.status)
    try:
        return json.loads(answer.read()) if answer.status == 200 else None
    except IncompleteRead:
        if HABIT == "takes half an answer for none":
            return []
        raise


def ask(method, path, body=None):
    server = tries = 0
    while True:
        tries += 1
        try:
            return ask_once(ADDRESSES[server % len(ADDRESSES)], method, path, body)
        except TimeoutError:
            if HABIT == "takes silence for nothing":
                return []
            server += HABIT in ("", "leaks its connections")
        except OSError, HTTPException:
            if HABIT == "goes on after three errors" and tries == 3 and path == "nodes":
                return []
            server += HABIT not in ("has one address", "takes silence for nothing")
        time.sleep(0.01)


ask("PUT", "var/a", {"Items": {"n": str(len(ask("GET", "nodes")))}})
read = ask("GET", "var/a?stale")
while read is None and HABIT != "trusts a stale read":
    read = ask("GET", "var/a?stale")
if read:
    ask("PUT", "var/b", {"Items": read["Items"]})

"""A program that checks a server on a disk of a few megabytes, by changing a large job often.

Run it in a mount namespace of its own, with a directory and the disk's size in MB.
"""

import random
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.build import job_body
from tests.real_server import running_server

SETTINGS = {"snapshot_bytes": 8 << 20, "snapshot_tail_entries": 10}
WRITES = 600


def change_job(server, number):
    text = random.Random(number).randbytes(30_000).hex()
    job = job_body()
    job["TaskGroups"][0]["Tasks"][0]["Templates"] = [
        {"DestPath": "local/a", "EmbeddedTmpl": text}
    ]
    answer = server.put("/v1/jobs", {"Job": job})
    assert answer.status == 200, (number, answer.text, server.log())


def main(directory, megabytes):
    data = directory / "data"
    data.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", f"size={megabytes}m,mode=700", "tmpfs", data]
    subprocess.run(mount, check=True)
    with running_server(directory, **SETTINGS) as server:
        try:
            for number in range(WRITES):
                change_job(server, number)
        except OSError:
            sys.exit(f"write {number}: {server.log()}")
        assert server.get("/v1/history?per_page=1").status in {200, 503}
        assert "snapshot cannot be written" not in server.log(), server.log()
        server.kill()
    with running_server(directory, **SETTINGS) as server:
        change_job(server, WRITES)
        assert server.get("/v1/job/web?consistent").json["Version"] == WRITES
        history = (data / "history.sqlite").stat().st_ino
        with suppress(OSError), (data / "another program's").open("ab", 0) as file:
            while True:
                file.write(bytes(4096))
        with suppress(AssertionError, OSError):
            for number in range(WRITES):
                change_job(server, number)
        server.kill()
    assert (data / "history.sqlite").stat().st_ino == history


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])

"""Record what the agent of Nomad 1.6.3 makes of `cases.txt`, into `recorded.json`.

Run `.venv/bin/python -m tests.languages.templating.record`, as root. It takes about two minutes.
"""

import json
import re
import tempfile
from pathlib import Path

import requests

from nodestate.local.processes import take_free_ports
from nodestate.testing import running_cluster
from tests.languages.templating.cases import ENVIRONMENT, RECORDED, read_cases
from tests.server.rpc.box import Agent, play_in_box
from tests.waiting import until

TASKS_AT_ONCE = 8
VARIABLES = {
    ("default", "app/db"): {
        "user": "ada",
        "password": "s3<r&t \"é'",
        "port": "5432",
        "with-dash": "dash",
        "empty": "",
    },
    ("default", "app/web"): {
        "text": "one\ntwo\n",
        "json": '{"a": [1, 2]}',
        "Keys": "hidden",
        "deep/key": "v",
    },
    ("default", "pointer"): {"to": "app/db"},
    ("other", "shared"): {"word": "far"},
}
SERVICES = [
    ("web", ["http", "blue"]),
    ("web", ["http", "green", "v1.2"]),
    ("web", ["blue"]),
    ("db", []),
]
READS = [
    *(f"var/{path}?namespace={namespace}" for namespace, path in VARIABLES),
    "vars?namespace=*",
    "services",
    "service/db",
    "service/web",
    "service/web?choose=2|key",
    f"service/web?choose=1|{ENVIRONMENT['WORD']}",
]


def task(command, *arguments, **more):
    return {
        "Name": "task",
        "Driver": "raw_exec",
        "Config": {"command": command, "args": arguments},
        "Resources": {"CPU": 10, "MemoryMB": 10},
        **more,
    }


def service_group():
    return {
        "Name": "services",
        "Networks": [
            {"DynamicPorts": [{"Label": f"p{at}"} for at in range(len(SERVICES))]}
        ],
        "Services": [
            {"Name": name, "Tags": tags, "PortLabel": f"p{at}", "Provider": "nomad"}
            for at, (name, tags) in enumerate(SERVICES)
        ],
        "Tasks": [task("/bin/sleep", "600")],
    }


def group_of(name, cases):
    templates = [
        {
            "EmbeddedTmpl": case.text,
            "DestPath": f"local/{at}",
            "ChangeMode": "noop",
            "LeftDelim": case.left,
            "RightDelim": case.right,
            "ErrMissingKey": case.is_strict,
        }
        for at, case in enumerate(cases)
    ]
    return {
        "Name": name,
        "RestartPolicy": {"Attempts": 0, "Mode": "fail"},
        "ReschedulePolicy": {"Attempts": 0, "Unlimited": False},
        "Tasks": [task("/bin/true", Env=ENVIRONMENT, Templates=templates)],
    }


def record(directory):
    address = f"127.0.0.1:{take_free_ports(1)[0]}"
    settings = {"heartbeat_grace_s": 600.0, "rpc": address}
    with running_cluster(settings=settings) as cluster:

        def ask(path, body=None):
            method = "GET" if body is None else "PUT"
            answer = requests.request(method, f"{cluster.url}/v1/{path}", json=body)
            assert answer.ok, answer.text
            return answer.content and answer.json()

        def run(name, kind, groups):
            ask("jobs", {"Job": {"ID": name, "Type": kind, "TaskGroups": groups}})

        def ended(name, count):
            found = ask(f"job/{name}/allocations")
            over = [
                one for one in found if one["ClientStatus"] in {"complete", "failed"}
            ]
            return over if len(over) == count else None

        agent = Agent(directory, 1, address)
        ask("namespace/other", {"Name": "other"})
        for (namespace, path), items in VARIABLES.items():
            ask(f"var/{path}?namespace={namespace}", {"Items": items})
        run("services", "service", [service_group()])
        until(lambda: len(ask("service/web") + ask("service/db")) == len(SERVICES))

        # One failed template fails its whole task, so the cases of a failed task are split in two
        # and run again.
        cases = read_cases()
        waiting = [[case for case in cases if not case.should_fail]]
        waiting += [[case] for case in cases if case.should_fail]
        results, number = {}, 0
        while waiting:
            wave, waiting = waiting[:TASKS_AT_ONCE], waiting[TASKS_AT_ONCE:]
            name, number = f"wave{number}", number + 1
            run(name, "batch", [group_of(f"{at}", one) for at, one in enumerate(wave)])
            for allocation in until(lambda: ended(name, len(wave))):  # noqa: B023  called at once
                together = wave[int(allocation["TaskGroup"])]
                local = agent.directory / "alloc" / allocation["ID"] / "task/local"
                if allocation["ClientStatus"] == "complete":
                    for at, case in enumerate(together):
                        text = (local / f"{at}").read_bytes()
                        results[case.line] = text.decode(errors="surrogateescape")
                elif len(together) > 1:
                    waiting += [together[::2], together[1::2]]
                else:
                    results[together[0].line] = failure_of(allocation)
        recorded = {
            "answers": {path: ask(path) for path in READS},
            "results": {case.line: results[case.line] for case in cases},
        }
    RECORDED.write_text(json.dumps(recorded, indent=1) + "\n")


def failure_of(allocation):
    events = allocation["TaskStates"]["task"]["Events"]
    (message,) = (
        one["DisplayMessage"]
        for one in events
        if one["DisplayMessage"].startswith("Template failed")
    )
    # Nomad redacts the values of variables; an empty value makes it put `[redacted]` after every
    # letter.
    message = message.replace("[redacted]", "")
    found = re.search(r"(parse|execute): template: :(\d+)", message)
    return {"stage": found[1], "line": int(found[2])} if found else {"said": message}


if __name__ == "__main__":
    # The box imports the function by the name of its module.
    from tests.languages.templating import record as module

    with tempfile.TemporaryDirectory() as name:
        play_in_box(module.record, Path(name))

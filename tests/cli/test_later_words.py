"""Tests that job file keywords from later versions of Nomad are either stored or warned of.

Each keyword goes from a file to the stored job, and back through `job inspect`.
"""

import json

import pytest

from tests.cli.conftest import run_at

SECOND = 10**9
GROUP, TASK = ("TaskGroups", 0), ("TaskGroups", 0, "Tasks", 0)
SECRET = (
    'secret "db" {\nprovider = "nomad"\npath = "app"\nconfig { namespace = "a" }\n}'
)
SECRETS = [
    {"Name": "db", "Provider": "nomad", "Path": "app", "Config": {"namespace": "a"}}
]
VOLUME = 'volume "v" {\ntype = "host"\nsource = "v"\n%s\n}'
TEMPLATE = 'template {\ndata = "x"\ndestination = "local/x"\n%s\n}'
SERVICE = 'service {\nprovider = "nomad"\n%s\n}'
CHECK = 'port = 80\ncheck {\ntype = "tcp"\ninterval = "1s"\ntimeout = "1s"\n%s\n}'
DROPPED = object()
NO_AGENT = "No agent can run"

# Where the words stand, the words, the path of their key, its value, and the warning.
ROWS = [
    ("job", 'ui {\ndescription = "Shop"\nlink {\nlabel = "a"\nurl = "https://a"\n}\n}', ("UI",), {"Description": "Shop", "Links": [{"Label": "a", "URL": "https://a"}]}, ""),
    ("job", SECRET, (*TASK, "Secrets"), SECRETS, ""),
    ("group", SECRET, (*TASK, "Secrets"), SECRETS, ""),
    ("task", SECRET, (*TASK, "Secrets"), SECRETS, ""),
    ("task", SECRET.replace("nomad", "vault"), (*TASK, "Secrets", 0, "Provider"), "vault", NO_AGENT),
    ("task", SECRET.replace("config", 'env { A = "b" }\nconfig'), (*TASK, "Secrets"), SECRETS, "Env has no effect"),
    ("group", 'disconnect {\nlost_after = "1h"\nreplace = false\nreconcile = "keep_original"\n}', (*GROUP, "Disconnect"), {"LostAfter": 3600 * SECOND, "Replace": False, "Reconcile": "keep_original", "StopOnClientAfter": None}, ""),
    ("group", 'disconnect { stop_on_client_after = "1m" }', (*GROUP, "Disconnect", "StopOnClientAfter"), 60 * SECOND, ""),
    ("group", 'max_run_duration = "5m"', (*GROUP, "MaxRunDuration"), 300 * SECOND, ""),
    ("group", "prevent_reschedule_on_lost = true", (*GROUP, "Disconnect", "Replace"), False, ""),
    ("group", 'consul {\ncluster = "a"\npartition = "b"\n}', (*GROUP, "Consul"), {"Namespace": ""}, "Consul has no effect"),
    ("task", 'consul { namespace = "a" }', (*TASK, "Consul"), DROPPED, "Consul has no effect"),
    ("task", "consul {}", (*TASK, "Consul"), DROPPED, ""),
    ("group", 'network {\ncni { args = { a = "b" } }\n}', (*GROUP, "Networks", 0, "CNI"), DROPPED, "CNI has no effect"),
    ("group", 'network {\nport "a" { ignore_collision = true }\n}', (*GROUP, "Networks", 0, "DynamicPorts", 0, "IgnoreCollision"), DROPPED, "IgnoreCollision has no effect"),
    ("group", VOLUME % "sticky = true", (*GROUP, "Volumes", "v", "Sticky"), True, NO_AGENT),
    ("group", VOLUME % "sticky = false", (*GROUP, "Volumes", "v", "Sticky"), DROPPED, ""),
    ("task", 'action "flush" {\ncommand = "redis-cli"\nargs = ["flushall"]\n}', (*TASK, "Actions"), [{"Name": "flush", "Command": "redis-cli", "Args": ["flushall"]}], ""),
    ("task", 'identity {\nname = "default"\nenv = true\naud = ["a"]\n}', (*TASK, "Identity"), {"Env": True, "File": False}, "Audience has no effect"),
    ("task", 'identity { file = true }\nidentity {\nname = "a"\nttl = "1h"\nextra_claims = { a = "b" }\n}', (*TASK, "Identities"), DROPPED, "Identities has no effect"),
    ("task", 'identity {\nname = "a"\naud = ["b"]\nfile = true\nfilepath = "c"\nchange_mode = "signal"\nchange_signal = "SIGHUP"\n}', (*TASK, "Identities"), [{"Name": "a", "Audience": ["b"], "Env": False, "File": True, "Filepath": "c", "ChangeMode": "signal", "ChangeSignal": "SIGHUP"}], "identity is ignored"),
    ("task", 'vault {\nrole = "r"\ncluster = "c"\nallow_token_expiration = true\n}', (*TASK, "Vault", "Role"), "r", "Vault not enabled"),
    ("task", 'schedule {\ncron {\nstart = "0 9"\nend = "0 17"\ntimezone = "UTC"\n}\n}', (*TASK, "Schedule"), {"Cron": {"Start": "0 9", "End": "0 17", "Timezone": "UTC"}}, NO_AGENT),
    ("task", 'resources {\nnuma {\naffinity = "require"\ndevices = ["a"]\n}\n}', (*TASK, "Resources", "NUMA"), DROPPED, "NUMA has no effect"),
    ("task", "resources { secrets = 8 }", (*TASK, "Resources", "SecretsMB"), DROPPED, "SecretsMB has no effect"),
    ("task", TEMPLATE % "once = true", (*TASK, "Templates", 0, "Once"), True, ""),
    ("task", TEMPLATE % 'change_script {\ncommand = "a"\nrun_on_first_render = true\n}', (*TASK, "Templates", 0, "ChangeScript", "RunOnFirstRender"), True, NO_AGENT),
    ("task", 'artifact {\nsource = "https://a/b"\nchown = true\n}', (*TASK, "Artifacts", 0, "Chown"), True, "Chown has no effect"),
    ("task", 'artifact {\nsource = "https://a/b"\ninsecure = true\n}', (*TASK, "Artifacts", 0, "GetterInsecure"), True, "GetterInsecure has no effect"),
    ("task", 'volume_mount {\nvolume = "v"\ndestination = "/v"\nselinux_label = "Z"\n}', (*TASK, "VolumeMounts", 0, "SELinuxLabel"), "Z", ""),
    ("group", SERVICE % 'identity { aud = ["a"] }', (*GROUP, "Services", 0, "Identity", "Audience"), ["a"], "Identity has no effect"),
    ("task", SERVICE % "weights {\npassing = 5\nwarning = 1\n}", (*TASK, "Services", 0, "Weights"), {"Passing": 5, "Warning": 1}, "Weights has no effect"),
    ("task", SERVICE % 'kind = "api-gateway"', (*TASK, "Services", 0, "Kind"), "api-gateway", "Kind has no effect"),
    ("task", SERVICE % 'cluster = "a"', (*TASK, "Services", 0, "Cluster"), "a", "Cluster has no effect"),
    ("task", SERVICE % (CHECK % 'notes = "a"'), (*TASK, "Services", 0, "Checks", 0, "Notes"), "a", "Notes has no effect"),
    ("task", SERVICE % (CHECK % "failures_before_warning = 2"), (*TASK, "Services", 0, "Checks", 0, "FailuresBeforeWarning"), 2, "FailuresBeforeWarning has no effect"),
]  # fmt: skip
FILE = """
job "web" {{
  type = "batch"
  {job}
  group "g" {{
    {group}
    task "t" {{
      driver = "docker"
      config {{ image = "a" }}
      {task}
    }}
  }}
}}
"""


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("place", "words", "path", "value", "warning"),
    ROWS,
    ids=[f"{one[0]}-{one[2][-1]}" for one in ROWS],
)
async def test_a_job_keyword_from_a_later_nomad_is_stored_or_warned_of(
    api, place, words, path, value, warning
):
    address = f"http://127.0.0.1:{api.port}"
    parts = {"job": "", "group": VOLUME % "" * ("volume_mount" in words), "task": ""}
    text = FILE.format(**parts | {place: words})

    ran = await run_at(address, "job run -detach -", typed=text)
    inspected = (await run_at(address, "job inspect web")).out

    assert ran.code == 0, ran
    said = ran.out + ran.err
    assert (warning in said, "arning" in said) == (True, bool(warning)), said
    found = json.loads(inspected)["Job"]
    for step in path[:-1]:
        found = found[step]
    assert found.get(path[-1], DROPPED) == value
    # What is read and sent back is the same job.
    assert (await run_at(address, "job run -detach -", typed=inspected)).code == 0
    assert api.replica.state().job(("default", "web")).version == 0

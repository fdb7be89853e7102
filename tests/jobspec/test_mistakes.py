"""Likely mistakes in a job get a fault or a warning, and jobs that are right get neither."""

import json
from importlib.resources import files

import pytest

from nodestate.jobspec.mistakes import mistake_faults, mistake_warnings
from nodestate.jobspec.submission import read_submission
from tests.jobspec.reading import FILES, read

RUNS = 'driver = "raw_exec"\nconfig { command = "x" }'
CHECK = 'type = "tcp"\ninterval = "1s"\ntimeout = "1s"'


def job(group="", task=RUNS, top=""):
    ports = 'network {\nport "http" {}\nport "my-db" {}\n}'
    return read(
        f'job "j" {{\n{top}\ngroup "g" {{\n{ports}\n{group}\ntask "t" {{\n{task}\n}}\n}}\n}}'
    )


def running(config, driver="raw_exec", more=""):
    return job(task=f'driver = "{driver}"\nconfig {{\n{config}\n}}\n{more}')


def passing(word, more=""):
    return running(f'command = "x"\nargs = [{json.dumps(word)}]', more=more)


def template(text, more=""):
    block = f'template {{\ndata = {json.dumps(text)}\ndestination = "a"\n{more}\n}}'
    return job(task=f"{RUNS}\n{block}")


def mistakes(sent):
    job = read_submission(sent).job
    return [*mistake_faults(job), *mistake_warnings(job)]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("sent", "text"),
    [
        (
            job('service { port = "htp" }'),
            'Group "g": service "j-g" names the port "htp", which no network block has; '
            'did you mean "http"?',
        ),
        (job(task=f'{RUNS}\nservice {{ port = "htp" }}'), 'Task "g.t": service'),
        (
            job(f'service {{\ncheck {{\nport = "x"\n{CHECK}\n}}\n}}'),
            'a check of service "j-g" names',
        ),
        *(
            (
                passing(f"${{NOMAD_{kind}_htp}}"),
                f'NOMAD_{kind}_htp names the port "htp"',
            )
            for kind in (
                "PORT",
                "IP",
                "ADDR",
                "HOST_PORT",
                "HOST_IP",
                "HOST_ADDR",
                "ALLOC_PORT",
            )
        ),
        (
            passing("serve $NOMAD_PORT_HTTP &"),
            'port "HTTP", which no network block has; did',
        ),
        (job(task=f'{RUNS}\nenv {{ P = "${{NOMAD_PORT_x}}" }}'), "NOMAD_PORT_x"),
        (job('service { tags = ["${NOMAD_PORT_x}"] }'), 'Group "g": NOMAD_PORT_x'),
        (template('{{ env "NOMAD_ADDR_x" }}'), "NOMAD_ADDR_x"),
        (
            running('image = "a"\nports = ["htp"]', "docker"),
            'ports names the port "htp"',
        ),
        (
            running('image = "a"\nport_map { htp = 80 }', "docker"),
            "port_map names the port",
        ),
        (running('comand = "x"'), 'no config key "comand"; did you mean "command"?'),
        (
            running('args = ["x"]', "exec"),
            'the driver exec needs "command" in its config',
        ),
        (running('command = "x"', "docker"), 'needs "image"'),
        (running('args = ["x"]', "java"), 'needs "jar_path" or "class"'),
        (running('image_path = "x"\nimage = "y"', "qemu"), 'no config key "image"'),
        (
            job("update { min_healthy_time = 30 }"),
            'Group "g": update.min_healthy_time is 30ns; a number without a unit means '
            'nanoseconds, and 30 seconds are "30s"',
        ),
        (job(top="update { stagger = 30 }"), "Job: update.stagger is 30ns"),
        (job("migrate { min_healthy_time = 5 }"), "migrate.min_healthy_time is 5ns"),
        (job("restart { delay = 15 }"), "restart.delay is 15ns"),
        (job("max_client_disconnect = 3600"), "max_client_disconnect is 3600ns"),
        (
            job("max_client_disconnect = 3600000"),
            "max_client_disconnect is 3.6ms, and must be at least 1s",
        ),
        (job("stop_after_client_disconnect = 3600000"), "must be at least 1s"),
        (job("disconnect { lost_after = 3600000 }"), "disconnect.lost_after is 3.6ms"),
        (job('disconnect { stop_on_client_after = "999ms" }'), "is 999ms"),
        (
            job('update {\nmin_healthy_time = "1ms"\nhealthy_deadline = 3600000\n}'),
            "update.healthy_deadline is 3.6ms",
        ),
        (
            job('migrate {\nmin_healthy_time = "1ms"\nhealthy_deadline = 3600000\n}'),
            "migrate.healthy_deadline is 3.6ms",
        ),
        (
            job("max_run_duration = 3600000", top='type = "batch"'),
            "max_run_duration is 3.6ms",
        ),
        (job("shutdown_delay = 5"), "shutdown_delay is 5ns"),
        (job(task=f"{RUNS}\nkill_timeout = 60"), 'Task "g.t": kill_timeout is 60ns'),
        (job(task=f"{RUNS}\nrestart {{ delay = 9 }}"), 'Task "g.t": restart.delay'),
        (template("a", "wait { min = 2 }"), "template.wait.min is 2ns"),
        (
            job(
                f'service {{\nport = "http"\ncheck_restart {{ grace = 90 }}\ncheck {{\n{CHECK}\n}}\n}}'
            ),
            "check_restart.grace is 90ns",
        ),
    ],
)
def test_a_mistake_is_named_once_and_refused_if_the_work_would_run_wrongly(sent, text):
    submission = read_submission(sent)
    (found,) = mistakes(sent)
    is_fault = "without a unit" in found or "service " in found

    assert text in found
    assert (found in submission.warnings) is not is_fault
    assert submission.faults().reasons == (found,) * is_fault


@pytest.mark.parametrize(
    "sent",
    [
        job('service { port = "8080" }'),
        job('service { port = "${NOMAD_META_port}" }'),
        passing(
            "${NOMAD_PORT_my-db} $NOMAD_PORT_my_db $NOMAD_IP_http:$NOMAD_PORT_http"
        ),
        passing("$NOMAD_PORT_http-1 $NOMAD_PORT_web_$n $${NOMAD_PORT_x:-80}"),
        passing("${NOMAD_UPSTREAM_PORT_db}"),
        passing("${NOMAD_PORT_x}", 'env { NOMAD_PORT_x = "1" }'),
        passing("${NOMAD_PORT_own}", 'resources {\nnetwork {\nport "own" {}\n}\n}'),
        passing("${NOMAD_ADDR_t_own}", 'resources {\nnetwork {\nport "own" {}\n}\n}'),
        template('{{ or (env "NOMAD_PORT_x") "80" }}'),
        template("# not $NOMAD_PORT_x"),
        running('image = "a"\nports = ["http"]\nport_map { http = 80 }', "docker"),
        running('anything = "goes"', "podman"),
        running('class = "Main"', "java"),
        job('update { min_healthy_time = "1ms" }\nshutdown_delay = 0'),
        job('update { min_healthy_time = "1ns" }'),
        job('max_client_disconnect = "1s"', task=f'{RUNS}\nkill_timeout = "1ms"'),
    ],
)
def test_a_correct_job_gets_no_warning(sent):
    assert mistakes(sent) == []


@pytest.mark.parametrize(
    "config", ["text", [1], {"image": "a", "ports": "http", "port_map": [3, None]}]
)
def test_a_malformed_config_raises_nothing(config):
    sent = running("", "docker")
    sent["TaskGroups"][0]["Tasks"][0]["Config"] = config

    assert mistakes(sent) == []


def test_the_examples_get_no_warning():
    for path in files("nodestate.jobspec").joinpath("examples").iterdir():
        text = path.read_text()
        sent = json.loads(text) if path.name.endswith(".json") else read(text)
        assert mistakes(sent.get("Job", sent)) == [], path.name


def test_the_recorded_job_files_get_only_true_warnings():
    """Most of the named files show off HCL in a config, with keys that no driver has."""
    found = set()
    for path in sorted(FILES.glob("*.json")):
        answers = json.loads(path.read_text())
        if answers["Status"] == 200 and mistakes(answers["Answer"]):
            found.add(int(path.name[:2]))

    without_command, without_port, without_unit = {2, 14, 17}, {4, 30}, {6}
    assert (
        found == {5, 18, 19, 20, 21, 22} | without_command | without_port | without_unit
    )


def test_a_template_that_does_not_parse_is_named_with_its_line():
    (found,) = mistakes(template("a\n{{ if }}"))

    assert found.startswith('Task "g.t": ')
    assert 'cannot parse the template for "a": line 2' in found


def test_an_action_without_command_or_with_a_repeated_or_long_name_is_a_mistake():
    sent = job()
    names = ("twice", "twice", "a" * 128, "b" * 129)
    actions = [{"Name": "idle"}, *({"Name": one, "Command": "x"} for one in names)]
    sent["TaskGroups"][0]["Tasks"][0]["Actions"] = actions

    assert [one.removeprefix('Task "g.t": the action ') for one in mistakes(sent)] == [
        '"twice" is defined 2 times',
        '"idle" has no command',
        f'"{"b" * 128}" has a name of over 128 characters',
    ]

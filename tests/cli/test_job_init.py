"""An example to begin with, that works as it is."""

import json

import pytest


@pytest.mark.parametrize("kind", ["service", "batch", "system"])
@pytest.mark.parametrize("short", [(), ("-short",)])
async def test_the_examples_are_sound(run, tmp_path, kind, short):
    path = tmp_path / "job.json"

    ran = await run("job init -type", kind, *short, str(path))

    assert (ran.code, ran.err) == (0, "")
    assert f"nodestate job run {path}\n" in ran.out
    assert json.loads(path.read_text())["Job"]["Type"] == kind
    validated = await run("job validate", str(path))
    assert (validated.code, validated.out) == (0, "Job validation successful\n")


async def test_without_a_name_the_file_is_called_example(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    assert (await run("job init")).code == 0
    assert json.loads((tmp_path / "example.json").read_text())["Job"]["ID"] == "web"


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["{file}"], "{file} is there already, and stays as it is\n"),
        (["{file}/x"], "{file}/x: cannot be written: Not a directory\n"),
        (
            ["-type", "cron"],
            'No job type "cron": it is one of service, batch, system\n',
        ),
        (["a", "b"], "This command takes one argument at most: <file>\n"),
    ],
)
async def test_nothing_is_written_over(run, tmp_path, words, text):
    path = tmp_path / "job.json"
    path.write_text("mine")

    ran = await run("job init", *(word.format(file=path) for word in words))

    assert (ran.code, ran.out) == (1, "")
    assert ran.err.startswith(text.format(file=path))
    assert path.read_text() == "mine"

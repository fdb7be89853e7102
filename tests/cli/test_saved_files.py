"""Tests that a command reads a file rightly or refuses it, however the file was saved."""

import codecs

import pytest

pytestmark = pytest.mark.sweep

JOB = '# für\nvariable "s" { default = "é" }\njob "web" {\n  meta { a = var.s }\n}\n'
FILES = {
    "job run -output saved": JOB,
    "job run -output -var-file saved web.hcl": "# für\ns = <<EOT\nZoë\nEOT\n",
    "job run -output -var-file=saved web.hcl": '{\n"s": "Zoë"\n}\n',
    "job run -output ./saved": '{\n"ID": "Zoë"\n}\n',
    "namespace apply saved": '# für\nname = "a"\ndescription = "Zoë"\n',
    "node pool apply saved": '# für\nnode_pool "a" {\ndescription = "Zoë"\n}\n',
    "var put -in hcl @saved": '# für\npath = "a"\nitems {\nb = "Zoë"\n}\n',
    "node register -file saved": '{\n"Name": "Zoë"\n}\n',
    "node register -external -file saved": "Name,Site\na,Zoë\n",
}
READ = {
    "UTF-8 with a mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 BE": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "CR": lambda text: text.replace("\n", "\r").encode(),
}
REFUSED = {
    "UTF-16 without a mark": lambda text: text.encode("utf-16-le"),
    "UTF-16 added": lambda text: text.encode() + "\r\n".encode("utf-16-le"),
    "Windows-1252": lambda text: text.encode("cp1252"),
    "cut off in a letter": lambda text: text.encode().partition(b"\xc3")[0] + b"\xc3",
}


@pytest.fixture
def run_with(scripted, run, tmp_path, monkeypatch):
    """Run a command on a file; return the result, and the bodies that it has sent."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "web.hcl").write_text(JOB, "utf-8")
    scripted.add_nodes()

    async def run_with(line, content):
        (tmp_path / "saved").write_bytes(content)
        scripted.asked.clear()
        ran = await run(line)
        return ran, [one.body for one in scripted.asked if one.body]

    return run_with


@pytest.mark.parametrize("form", READ)
@pytest.mark.parametrize("line", FILES)
async def test_a_mark_or_a_line_end_changes_nothing(run_with, line, form):
    plain, sent = await run_with(line, FILES[line].encode())

    assert "é" in f"{plain.out}{sent}" or "Zo" in f"{plain.out}{sent}"
    assert await run_with(line, READ[form](FILES[line])) == (plain, sent)


@pytest.mark.parametrize("form", REFUSED)
@pytest.mark.parametrize("line", FILES)
async def test_another_encoding_is_refused_with_the_remedy(run_with, line, form):
    ran, sent = await run_with(line, REFUSED[form](FILES[line]))

    assert (ran.code, ran.out, sent) == (1, "", [])
    assert "save it as UTF-8" in ran.err

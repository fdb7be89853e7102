"""Tests the `var` commands and the client's methods behind them, against the real handlers."""

import json

import pytest

from nodestate.model.command import RotateRootKey
from tests.server.api.conftest import running_api


@pytest.fixture
async def var(run):
    async with running_api() as api:

        async def var(verb, rest="", **more):
            return await run(f"var {verb} {var.address} {rest}", **more)

        var.address = f"-address http://127.0.0.1:{api.port}"
        yield var


async def test_a_variable_is_put_shown_listed_and_purged(var, tmp_path):
    (tmp_path / "pem").write_text("one\ntwo\n")

    put = await var("put", f"/app/db/ user=a=b pem=@{tmp_path}/pem")

    assert put.code == 0
    assert json.loads((await var("get", "-json app/db")).out)["Items"] == {
        "user": "a=b",
        "pem": "one\ntwo\n",
    }
    assert (await var("get", "-item pem app/db")).out == "one\ntwo\n"
    assert "user = a=b" in (await var("get", "app/db")).out
    assert "app/db" in (await var("list", "app/")).out
    assert (await var("purge", "app/db")).code == 0
    assert (await var("list")).out == "No variables found\n"


async def test_overwriting_a_variable_needs_force_or_check_index(var):
    index = json.loads((await var("put", "-json a k=hidden")).out)["ModifyIndex"]

    refused = await var("put", "a k=2")

    assert (refused.code, "-force" in refused.hint) == (1, True)
    assert "hidden" not in refused.err
    assert (await var("purge", f"-check-index {index + 1} a")).code == 1
    assert (await var("put", f"-check-index {index} a k=2")).code == 0
    assert (await var("put", "-force a k=3")).code == 0


async def test_a_malformed_item_argument_is_not_echoed_in_the_error(var):
    refused = await var("put", "a k=1 hidden")

    assert (refused.code, "hidden" in refused.err) == (1, False)


# Copying a variable

AWKWARD = {
    "bom": "\ufeffa\r\nb\n",
    "blank": " \n",
    "zero": "\0a\x07\x7f\u2028\U000e0001",
    "with space": 'é😀 "q" \\n ${"a"} ${ $${b} %{c}',
    "true": "# no comment",
}
SPEC = r"""
# As Nomad reads it.
path = "from/file" // more
items {
  user = "a\x41\101\a\U0001F600\xc3\xa9", /* more */ port = 8080
  "a b" = "${join("\n", x)}"
  on = true
  pem = <<EOF
 one "${two}"
EOF
  text = <<-END
    one
      two
    END
}
"""


async def shown(var, rest):
    return json.loads((await var("get", f"-out json {rest}")).out)


@pytest.mark.sweep
@pytest.mark.parametrize("value", AWKWARD.values(), ids=[*AWKWARD])
async def test_a_value_is_stored_byte_for_byte(var, tmp_path, value):
    (tmp_path / "value").write_bytes(value.encode())

    await var("put", f"a file=@{tmp_path}/value piped=-", typed=value)

    assert (await var("get", "-item file a")).out == value
    assert (await shown(var, "a"))["Items"] == {"file": value, "piped": value}


@pytest.mark.slow
@pytest.mark.parametrize("form", ["json", "hcl"])
async def test_the_output_of_var_get_round_trips_through_var_put(var, tmp_path, form):
    await var("put", "a -", typed=json.dumps({"items": AWKWARD}))
    text = (await var("get", f"-out {form} a")).out
    (tmp_path / f"v.{form}").write_text(text)

    await var("put", f"-in {form} b -", typed=text)
    await var("put", "c -", typed=text)
    await var("put", f"d @{tmp_path}/v.{form}")

    for path in "abcd":
        assert (await shown(var, path))["Items"] == AWKWARD


@pytest.mark.slow
@pytest.mark.parametrize("form", ["json", "hcl"])
async def test_a_file_replaces_only_the_version_that_it_was_read_from(var, form):
    await var("put", "a k=1 gone=1")
    text = (await var("get", f"-out {form} a")).out

    first = await var("put", f"-in {form} -out json -unset gone - k=2", typed=text)
    late = await var("put", f"-in {form} - k=3", typed=text)

    assert json.loads(first.out)["Items"] == {"k": "2"}
    assert (late.code, "-force" in late.hint) == (1, True)
    assert (await var("put", "-force -", typed=text)).code == 0


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
async def test_a_file_in_hcl_is_read_as_nomad_reads_it(var, tmp_path, line_end):
    (tmp_path / "spec.hcl").write_text(SPEC, newline=line_end)

    assert (await var("put", f"@{tmp_path}/spec.hcl")).code == 0

    assert (await shown(var, "from/file"))["Items"] == {
        "user": "aAA\a😀é",
        "port": "8080",
        "a b": r'${join("\n", x)}',
        "on": "1",
        "pem": ' one "${two}"\n',
        "text": "one\n  two\n",
    }


async def test_a_variable_files_namespace_overrides_the_environment_but_not_the_flag(
    var, run
):
    for name in ("blue", "red"):
        await run(f"namespace apply {var.address} {name}")
    text = 'namespace = "blue"\npath = "a"\nitems = { k = "v" }'

    await var("put", "-", typed=text, environment={"NOMAD_NAMESPACE": "red"})
    assert (await var("list", "-namespace red -out terse")).out == ""
    copy = (await var("get", "-namespace blue -out json a")).out
    await var("put", "-namespace red -", typed=copy)

    assert (await var("list", "-namespace * -out terse")).out == "blue|a\nred|a\n"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("rest", "typed", "said"),
    [
        ("a -", "items { k = hidden }", "line 1, column 13"),
        ("a -", 'items { k = "hidden }', "line 1, column 13"),
        ("a -", r'items { k = "hidden\q" }', "escape"),
        ("a -", r'items { k = "hidden\xff" }', "UTF-8"),
        ("a -", 'items { k = "hidden"', "column 21"),
        ("a -", 'items { k { l = "hidden" } }', "line 1, column 11"),
        ("a -", "items { k = <<EOF\nhidden\n}", "line 1, column 13"),
        ("a -", 'password = "hidden"', "unknown key 'password'"),
        ("a -", 'items = "hidden"', "Items"),
        ("a -", '{"Items": {"k": ["hidden"]}}', "expected a string"),
        ("-in json a -", 'items { k = "hidden" }', "line 1"),
        ("-in json a -", '["hidden"]', "object"),
        ("a -", "Namespace = default\n\nItems\nk = hidden", "-out json"),
        ("-", '{"Items": {"k": "hidden"}}', "names no path"),
        ("a k=-", b"hidden\xff", "UTF-8"),
        ("a k=-", "", "is empty"),
        ("a k=- l=-", "hidden", "is empty"),
        ("a k=", "", "value of k is empty"),
        ("-merge a k= l=hidden", "", "-unset <key>"),
        ("a - k=", 'items { k = "hidden" }', "-unset <key>"),
        ("-unset l a k=hidden", "", "-unset needs -merge"),
        ("-merge -unset k a k=hidden", "", "-unset too"),
        ("-out go-template a k=hidden", "", "-out must be one of"),
        ("-in yaml a -", "k: hidden", "-in must be one of"),
    ],
)
async def test_bad_input_writes_nothing_and_quotes_no_value(var, rest, typed, said):
    refused = await var("put", rest, typed=typed)

    assert refused.code != 0
    assert said in refused.err + refused.hint
    assert "hidden" not in refused.err
    assert (await var("list")).out == "No variables found\n"


async def test_var_put_takes_a_dash_before_items_as_standard_input(var):
    typed = '{"Path": "app", "Items": {"a": "b"}}'

    put = await var("put", "-json - k=v", typed=typed)

    written = json.loads(put.out)
    assert (written["Path"], written["Items"]) == ("app", {"a": "b", "k": "v"})


@pytest.mark.parametrize("line_end", ["\r\n", "\r", " \n"])
async def test_a_file_is_read_however_its_lines_end(var, line_end):
    lines = ["# keys", "items {", "a = <<EOT", "1", "EOT", "b = <<EOT", "2", "EOT", "}"]

    await var("put", "a -", typed=line_end.join(lines))

    end = " \n" if line_end == " \n" else "\n"
    assert (await shown(var, "a"))["Items"] == {"a": f"1{end}", "b": f"2{end}"}


async def test_an_empty_item_of_a_file_is_kept(var):
    await var("put", "a - k=1", typed='items { empty = "" }')

    assert (await shown(var, "a"))["Items"] == {"empty": "", "k": "1"}


async def test_a_root_key_is_rotated_and_listed(var, run):
    def keyring(verb, rest=""):
        return run(f"operator root keyring {verb} {var.address} {rest}")

    assert (await keyring("list")).out == "No root keys found\n"
    await var("put", "a k=v")

    new = json.loads((await keyring("rotate", "-full -json")).out)["KeyID"]

    rows = [line.split()[:2] for line in (await keyring("list")).out.splitlines()]
    assert (rows[1][1], rows[2]) == ("rekeying", [new[:8], "active"])
    advice = (await keyring("rotate")).out
    assert "save -keyring" in advice
    assert "backup_public_keys" in advice


async def test_a_root_key_is_removed_by_the_beginning_of_its_id(var, run):
    def keyring(verb, rest=""):
        return run(f"operator root keyring {verb} {var.address} {rest}")

    old, new = [
        json.loads((await keyring("rotate", "-json")).out)["KeyID"] for _ in range(2)
    ]

    assert "rotate first" in (await keyring("remove", new[:8])).err
    assert "not found" in (await keyring("remove", "nothing")).err
    removed = await keyring("remove", old[:8])
    assert (old in removed.out, "Snapshots from" in removed.out) == (True, True)
    assert old[:8] not in (await keyring("list")).out


async def test_an_ambiguous_root_key_prefix_removes_no_key(run):
    async with running_api() as api:
        for key_id in "ab1", "ab2", "c":
            api.replica.apply(RotateRootKey(at_ns=1, key_id=key_id))

        ran = await run(
            f"operator root keyring remove -address http://127.0.0.1:{api.port} ab"
        )

    assert (ran.code, "does not identify one key" in ran.err) == (1, True)

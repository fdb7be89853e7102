"""Tests rules for the whole repository, such as that links in the docs work and no code pickles."""

import ast
import importlib
import inspect
import os
import re
from pathlib import Path

import pytest

from nodestate.cli.main import DESCRIPTION
from scripts.reference import DOCS, PAGES

ROOT = Path(__file__).parent.parent
SCRIPTS = (
    "scripts/run",
    "scripts/test",
    "scripts/check",
    "scripts/bench",
    "scripts/lab",
    "scripts/pins",
    "scripts/install-pinned",
    "scripts/fetch-python",
    "scripts/mutants",
    ".ci/run",
    ".ci/again",
    ".ci/environment",
    ".ci/lowest",
    ".ci/manual",
    ".ci/programs",
)
LINKING_PAGES = (
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    ROOT / "tests/README.md",
    ROOT / "tests/replication/README.md",
    *(ROOT / "docs").rglob("*.md"),
)
SCRIPT_LINES_MAX = 70
IMPORTS_FROM_TESTS_MAX = 190
"""Statements that import from a `test_*.py`. Lower this number when you can; never raise it."""
# Built from parts, so that this file is not the one that is found.
FORBIDDEN_MARKS = ("TO" + "DO", "FIX" + "ME", "X" + "XX")


def sources(*folders):
    for folder in folders:
        yield from (ROOT / folder).rglob("*.py")


@pytest.mark.parametrize("name", SCRIPTS)
def test_each_script_is_executable_has_a_bash_shebang_and_is_short(name):
    path = ROOT / name

    assert os.access(path, os.X_OK)
    text = path.read_text(encoding="utf-8")
    assert text.startswith("#!/usr/bin/env bash\n")
    assert len(text.splitlines()) < SCRIPT_LINES_MAX


@pytest.mark.parametrize("name", ["environment", "make-environment"])
def test_a_sourced_script_is_short(name):
    lines = (ROOT / "scripts" / name).read_text(encoding="utf-8").splitlines()

    assert len(lines) < SCRIPT_LINES_MAX


def test_every_script_that_the_readme_names_exists():
    readme = (ROOT / "README.md").read_text(encoding="utf-8")

    named = set(re.findall(r"scripts/\w+", readme))

    assert {"scripts/run", "scripts/test"} <= named
    assert [name for name in sorted(named) if not (ROOT / name).exists()] == []


@pytest.mark.parametrize("name", ["tests/README.md", "docs/internals/raft.md"])
def test_every_file_and_test_that_a_page_of_evidence_names_exists(name):
    code = " ".join(re.findall(r"`([^`\n]+)`", (ROOT / name).read_text("utf-8")))

    named = re.findall(r"((?:tests|nodestate|scripts|\.ci)/[\w/.]+)(?:::(\w+))?", code)

    assert len(named) > 10
    for path, test in named:
        assert (ROOT / path).exists(), path
        assert not test or f"def {test}(" in (ROOT / path).read_text("utf-8"), test


@pytest.mark.parametrize(
    "name", ["tests/README.md", "tests/replication/README.md", "docs/internals/raft.md"]
)
def test_pytest_commands_on_evidence_pages_include_the_slow_tests(name):
    """Without `--all`, pytest leaves out the slow tests, and still ends with "passed"."""
    text = (ROOT / name).read_text("utf-8")

    first_arguments = re.findall(r"(?:`|bin/)pytest (\S+)", text)

    assert set(first_arguments) == {"--all"}


def test_the_readme_is_short():
    assert len((ROOT / "README.md").read_text(encoding="utf-8").split()) <= 900


def test_every_page_and_file_that_the_documentation_links_to_exists():
    for page in LINKING_PAGES:
        for target in re.findall(r"\]\(([^)#:]+)\)", page.read_text(encoding="utf-8")):
            assert (page.parent / target).exists(), f"{page.name} links to {target}"


@pytest.mark.slow
def test_every_heading_that_the_documentation_links_to_exists():
    for page in LINKING_PAGES:
        text = page.read_text(encoding="utf-8")
        for name, anchor in re.findall(r"\]\(([\w/.-]+\.md)?#([^)]+)\)", text):
            target = (page.parent / name).read_text(encoding="utf-8") if name else text
            anchors = {
                re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-")
                for heading in re.findall(r"^#+ (.*)", target, re.MULTILINE)
            }
            assert anchor in anchors, f"{page.name} links to {name}#{anchor}"


@pytest.mark.parametrize("name", ["README.md", "docs/README.md", "pyproject.toml"])
def test_the_project_description_in_docs_and_metadata_matches_the_help(name):
    text = (ROOT / name).read_text(encoding="utf-8")

    assert " ".join(DESCRIPTION.split()) in " ".join(text.split())


def test_the_procfile_names_configuration_files_that_exist():
    lines = (ROOT / "Procfile").read_text(encoding="utf-8").splitlines()

    paths = [line.split("--config ")[1] for line in lines]

    assert len(paths) == 3
    assert all((ROOT / path).exists() for path in paths)


def test_the_licence_is_the_one_that_the_package_claims():
    assert "Apache License" in (ROOT / "LICENSE").read_text(encoding="utf-8")
    assert 'license = "Apache-2.0"' in (ROOT / "pyproject.toml").read_text("utf-8")


@pytest.mark.slow
def test_nothing_of_ours_pickles():
    importing = re.compile(r"(?m)^\s*(lazy )?(import|from) (pickle|marshal|shelve)\b")
    using = re.compile(r"\b(pickle|marshal|shelve)\.(load|dump|open)s?\(")

    texts = {
        path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8")
        for path in sources("nodestate", "cluster")
    }

    importers = {name for name, text in texts.items() if importing.search(text)}
    users = {name for name, text in texts.items() if using.search(text)}
    # The one module that takes pickle away from PySyncObj has to name it.
    assert importers <= {"nodestate/raft/pysyncobj.py"}
    assert users == set()


@pytest.mark.slow
def test_a_transport_is_asked_only_as_its_connection_is_made():
    """Later it may be closed: see `nodestate/system/transports.py`."""
    asking = re.compile(r"\b(get_extra_info|ends_of)\(|\.(peername|sockname)\b")
    texts = (path.read_text(encoding="utf-8") for path in sources("nodestate"))

    askers = {
        function.name
        for text in filter(asking.search, texts)
        for function in ast.walk(ast.parse(text))
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        and asking.search(ast.unparse(function))
    }

    assert askers == {"connection_made", "ends_of"}


@pytest.mark.slow
def test_no_module_patches_another_one_of_ours():
    """Virtual time must: it reaches into clients and clocks that the tested tool has made."""
    imports = re.compile(
        r"^ *(?:lazy )?from nodestate\S* import (\([^)]*\)|[^#\n]*)", re.MULTILINE
    )
    assigned = re.compile(r"^ *(\w+)\.\w+ = ", re.MULTILINE)
    opened = re.compile(r"(?:vars|setattr)\((\w+)[,)]")
    patching = []
    for path in sources("nodestate"):
        text = path.read_text(encoding="utf-8")
        imported = re.findall(r"\w+", " ".join(imports.findall(text)))
        changed = {*assigned.findall(text), *opened.findall(text)}
        if "unittest" in text or changed.intersection(imported):
            patching.append(path.relative_to(ROOT).as_posix())

    assert patching == ["nodestate/testing/simulated/driver.py"]


@pytest.mark.slow
def test_tests_create_states_only_through_the_builder():
    """The product's empty state has version 0, whose rules no cluster runs."""
    bare = re.compile(r"\bState\(\)|factory\W+State\b")
    found = [path for path in sources("tests") if bare.search(path.read_text())]

    assert found == [ROOT / "tests" / "build.py"]


IMPORT_FROM_TESTS = re.compile(
    r"(?m)^ *(?:lazy )?(?:from|import) tests[\w.]*(?:\.| import (?:\([^)]*|.*)\b)test_"
)


def test_the_number_of_imports_from_test_files_does_not_grow():
    """Move what two files need into a module without tests, as `tests/build.py` is one."""
    count = sum(
        len(IMPORT_FROM_TESTS.findall(path.read_text())) for path in sources("tests")
    )

    assert count <= IMPORTS_FROM_TESTS_MAX


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("from tests.server.api.test_a import b, c\nfrom tests.test_d import e", 2),
        ("    import tests.server.api.test_a", 1),
        ("lazy from tests.test_a import b", 1),
        ("from tests.server.api import b, test_a as a", 1),
        ("from tests.server.api import (\n    b,\n    test_a,\n)", 1),
        ("from tests.build import latest_job\ndef test_a(): ...", 0),
        ("from aiohttp.test_utils import RawTestServer", 0),
    ],
)
def test_each_form_of_an_import_from_a_file_of_tests_is_counted(text, count):
    assert len(IMPORT_FROM_TESTS.findall(text)) == count


def test_the_source_has_no_todo_markers():
    found = [
        f"{path}: {mark}"
        for path in sources("nodestate", "cluster", "tests")
        for text in [path.read_text(encoding="utf-8")]
        for mark in FORBIDDEN_MARKS
        if mark in text and re.search(rf"\b{mark}\b", text)
    ]

    assert found == []


def test_every_module_says_what_it_is_for():
    silent = [
        str(path)
        for path in sources("nodestate", "cluster")
        if not path.read_text(encoding="utf-8").startswith('"""')
    ]

    assert silent == []


@pytest.mark.parametrize("name", PAGES)
def test_each_generated_reference_page_is_up_to_date(name):
    # Not compared by pytest: the difference of two long pages takes it a minute.
    is_right = Path(DOCS, name).read_text(encoding="utf-8") == PAGES[name]()

    assert is_right, (
        f"docs/{name} is out of date: run .venv/bin/python -m scripts.reference"
    )


# The two kinds of node

BEFORE_EXTERNAL = "scans only at state versions that have no external nodes"
PINNED = "reads a `pinned` state, which has no external nodes"
SHOWN = "tells the operator what a state holds"
SCANS_OF_ALL_NODES = {
    "server/api/endpoints/alerts.py _Nodes.search": "an alert may name an external node's address",
    "server/api/endpoints/doctor/rule_findings.py _dead_nodes": "either kind may be down",
    "server/api/endpoints/drains.py _chosen_keys": "a filter chooses as in the list of nodes",
    "server/api/endpoints/snapshots.py _foreign": SHOWN,
    "fsm/restores.py made_by_users": "counts the external nodes that a restore would lose",
    "server/api/views.py NODES_WITH_APPLIED_KEYS": "the list of nodes has both kinds",
    "server/api/views.py NODES_WITH_USAGE": "the list of nodes has both kinds",
    "server/calls/changes.py ChangeLogs.note": "writes of both kinds fill the log of changes",
    "cli/cluster/snapshot_files.py SnapshotFile.contents": SHOWN,
    "cli/cluster/up.py _read_rehearsal": SHOWN,
    "fsm/admissions.py decide_first_admissions": BEFORE_EXTERNAL,
    "fsm/admissions.py decide_http_admissions": BEFORE_EXTERNAL,
    "fsm/rule_cases.py census_of": BEFORE_EXTERNAL,
    "fsm/rule_cases.py fleet_size": BEFORE_EXTERNAL,
    "fsm/node_pools.py decide_delete_node_pools": "both kinds are in pools",
    "fsm/nodes.py _last_returned": BEFORE_EXTERNAL,
    "fsm/settings.py _pools_in_use": BEFORE_EXTERNAL,
    "fsm/settings.py decide_raise_version": BEFORE_EXTERNAL,
    "server/leader/node_rules.py _MatchCache.matching": PINNED,
    "fsm/clock_steps.py last_stamp": "once, if the log has no command",
    "planning/fleet.py _Partition.at": "reads its own copy of the ordinary nodes",
    "planning/node_rules.py _closings": PINNED,
    "planning/views.py JobView.__init__": "a job's view is given only ordinary nodes",
    "replication/subjects.py Names.learn_from_state": "the log names both kinds",
    "replication/subjects.py Names.learn_nodes": "the log names both kinds",
    "replication/subjects.py _FURTHER": "reads a command, which is no state",
    "server/rpc/endpoints.py list_nodes": "the list of nodes has both kinds",
    "storage/snapshots.py SnapshotStore._loaded": "both kinds cost the garbage collector time",
    "storage/snapshots.py find_misfit": "checks only that each secret has a node",
    "storage/snapshots.py release": "frees every record",
    "takeover/rehearsal.py _remove_ttls": "looks for external nodes",
    "takeover/settling.py _settle_disconnects": "no external node is disconnected",
    "testing/cluster.py Cluster.start": "reads a checkpoint, which is no state",
}
"""The functions that count or scan both ordinary and external nodes, each with its reason."""
NO_STATES = (
    "args asynchronous backend budget _cache calls choice client command endpoints fsm "
    "node_pool node_pools NodePools outline piece search self spec State status summary wire"
)
"""Names of other things that have `.nodes`. Any further name is taken for that of a state."""
NODES = r"\.nodes\b" + "".join(rf"(?<!\b{one}\.nodes)" for one in NO_STATES.split())
ALL_NODES = re.compile(rf"{NODES}$|\.node_keys$")


def scans_all_nodes(function):
    """Say whether a function does more with the table of nodes than to look up single keys."""
    parts = list(ast.walk(function))
    uses = {
        part
        for part in parts
        if isinstance(part, ast.Attribute)
        and part.attr in {"nodes", "node_keys"}
        and ALL_NODES.search(ast.unparse(part))
    }
    aliases = set()
    harmless = set()
    for part in parts:
        match part:
            case (
                ast.Subscript(value=table)
                | ast.Attribute(value=table, attr="get")
                | ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=[table])
            ):
                harmless.add(table)
            case ast.Assign(targets=[target], value=value):
                names = getattr(target, "elts", [target])
                values = getattr(value, "elts", [value])
                for name, table in zip(names, values, strict=False):
                    if isinstance(name, ast.Name) and table in uses:
                        aliases.add(name.id)
                        harmless.add(table)
    uses.update(one for one in parts if isinstance(one, ast.Name) and one.id in aliases)
    return any(isinstance(one.ctx, ast.Load) for one in uses - harmless)


def places_that_scan_all_nodes(text):
    """Yield the names of such functions and methods, and of such constants."""
    # Parsing all the source takes seconds, so only the definitions that may scan are parsed.
    may_scan = re.compile(rf"{NODES}(?!\[|\.get\b)|\.node_keys\b")
    for block in filter(may_scan.search, text.split("\n\n\n")):
        lines = block.splitlines()
        for top in ast.parse(block).body:
            for one in top.body if isinstance(top, ast.ClassDef) else [top]:
                own = lines[one.lineno - 1 : one.end_lineno]
                if any(map(may_scan.search, own)) and scans_all_nodes(one):
                    name = getattr(one, "name", own[0].split()[0].rstrip(":"))
                    yield name if one is top else f"{top.name}.{name}"


def test_only_allow_listed_functions_scan_ordinary_and_external_nodes_together():
    """Scheduling, liveness and node rules need `state.ordinary_nodes` or `ordinary_keys`."""
    found = {
        f"{path.relative_to(ROOT / 'nodestate').as_posix()} {name}"
        for path in sources("nodestate")
        for name in places_that_scan_all_nodes(path.read_text(encoding="utf-8"))
    }

    assert found == set(SCANS_OF_ALL_NODES)


@pytest.mark.parametrize(
    ("body", "is_scan"),
    [
        ("len(state.nodes)", True),
        ("len(restored.nodes)", True),
        ("[key for key in self._state.nodes]", True),
        ("view.state().nodes.values()", True),
        ("list(state.node_keys)", True),
        ("known = state.nodes; len(known)", True),
        ("self._known = state.nodes", True),
        ("known = state.nodes; known[key], known.get(key)", False),
        ("key in state.nodes", False),
        ("len(state.ordinary_nodes), len(command.nodes)", False),
    ],
)
def test_a_scan_of_all_nodes_is_told_from_a_lookup(body, is_scan):
    found = list(places_that_scan_all_nodes(f"def planted(): {body}"))

    assert found == (["planted"] if is_scan else [])


# The layout of the manual


def manual():
    """Return the text of each page, without its generated part."""
    pages = {}
    for path in DOCS.rglob("*.md"):
        name, text = path.relative_to(DOCS).as_posix(), path.read_text("utf-8")
        pages[name] = text.partition("<!-- Written by scripts/reference.py")[0]
    return pages


def test_the_manual_has_only_two_pages_at_its_top():
    assert {path.name for path in DOCS.glob("*.md")} == {"README.md", "CONTRIBUTING.md"}


def test_the_index_names_every_page():
    pages = manual()

    linked = set(re.findall(r"\]\(([^)#]+)", pages.pop("README.md")))

    assert pages.keys() - linked == set()


def test_no_two_pages_have_the_same_title_or_file_name():
    pages = [*DOCS.rglob("*.md")]

    titles = {re.search(r"(?m)^# (.+)", x.read_text("utf-8"))[1].lower() for x in pages}

    assert len(titles) == len({page.name for page in pages}) == len(pages)


def test_users_meet_state_versions_only_on_the_upgrade_page():
    pages = {**manual(), "../README.md": (ROOT / "README.md").read_text("utf-8")}

    naming = {
        name for name, text in pages.items() if re.search(r"(?i)state\s+version", text)
    }

    for_users = naming - {"CONTRIBUTING.md", "internals/architecture.md"}
    # The reference of the log shows stored records, which depend on that version.
    assert for_users <= {"operate/upgrade.md", "reference/server.md"}


@pytest.mark.slow
def test_every_page_that_the_source_names_exists():
    named = {
        name
        for folder in ("nodestate", "cluster", "scripts", ".ci")
        for path in (ROOT / folder).rglob("*")
        if path.is_file() and path.suffix != ".pyc"
        # Not after a slash: that is the address of another project's manual.
        for name in re.findall(rb"(?<![\w/])docs/[\w/.-]*\w", path.read_bytes())
    }

    assert named
    assert {name for name in named if not (ROOT / name.decode()).exists()} == set()


# Public modules


def public_names():
    """Return the names that the manual's table lists, by their module."""
    page = (DOCS / "reference/python-api.md").read_text("utf-8")
    section = page.partition("## Public modules")[2].partition("\n## ")[0]
    rows = re.findall(r"(?m)^\| `(nodestate[\w.]*)` \|.*\|(.*)\|$", section)
    return {module: set(re.findall(r"`(\w+)`", names)) for module, names in rows}


@pytest.mark.parametrize(("name", "listed"), public_names().items())
def test_a_public_module_exports_exactly_what_the_manual_lists(name, listed):
    module = importlib.import_module(name)

    assert set(module.__all__) == listed
    assert [one for one in listed if not hasattr(module, one)] == []


def test_the_manual_uses_only_public_names():
    text = "\n".join([(ROOT / "README.md").read_text("utf-8"), *manual().values()])
    imports = re.findall(r"\bfrom (nodestate[\w.]*) import (\([^)]*|[\w, ]+)", text)
    used = {
        *(
            (module, one)
            for module, names in imports
            for one in re.findall(r"\w+", names)
        ),
        *re.findall(r"\b(nodestate(?:\.[a-z_]+)+)\.([A-Z]\w*|\w+(?=\())", text),
    }
    public = {
        (module, one) for module, names in public_names().items() for one in names
    }

    assert ("nodestate.client", "SyncClient") in used
    assert ("nodestate.testing", "simulated_cluster") in used
    assert used - public == set()


def test_each_class_that_a_client_returns_from_a_public_module_is_public():
    page = (DOCS / "reference/python-api.md").read_text("utf-8")
    returned = re.findall(r"(?m)^\| `\w+\.\w+\(.*?\)` \| `(.*?)` \|", page)
    shown = set(re.findall(r"\w+", " ".join(returned)))

    assert "NodeStub" in shown
    for name, listed in public_names().items():
        classes = inspect.getmembers(importlib.import_module(name), inspect.isclass)
        own = {word for word, one in classes if one.__module__ == name}
        assert own & shown <= listed, name


# The tree of tests mirrors the tree of the service: a folder for each package


def packages():
    """Return the packages, also those within the two that group others."""
    source = ROOT / "nodestate"
    return {
        path.parent.relative_to(source)
        for folder in (source, source / "server", source / "languages")
        for path in folder.glob("*/__init__.py")
    }


def test_every_package_has_tests_of_its_own():
    untested = {
        name
        for name in packages()
        if not list((ROOT / "tests" / name).glob("test_*.py"))
    }

    assert untested == set()

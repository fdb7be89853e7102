"""A program that prints each field that the product reads, with its class and the reading module.

Searching for names would not do: `chown` is also a function of `os`. So mypy finds the class.
"""

import json
import os
import sys
from pathlib import Path

from mypy import build, nodes, types
from mypy.find_sources import create_source_list
from mypy.options import Options
from mypy.server.subexpr import get_subexpressions

import nodestate

PACKAGES = ("agents", "fsm", "jobspec", "model", "planning", "server/leader")
"""The packages in which a job's fields take effect."""


def reads():
    options = Options()
    options.export_types = options.preserve_asts = True
    options.incremental, options.cache_dir = False, os.devnull
    options.follow_imports = "skip"
    options.per_module_options = {"msgspec.*": {"follow_imports": "silent"}}
    folders = [str(Path(nodestate.__file__).parent / one) for one in PACKAGES]
    built = build.build(create_source_list(folders, options), options)
    for module, tree in built.files.items():
        for one in get_subexpressions(tree) if module.startswith("nodestate") else ():
            if isinstance(one, nodes.MemberExpr) and one.expr in built.types:
                for owner in types.flatten_nested_unions([built.types[one.expr]]):
                    if isinstance(
                        owner := types.get_proper_type(owner), types.Instance
                    ):
                        yield owner.type.fullname, one.name, module


if __name__ == "__main__":
    json.dump(sorted(set(reads())), sys.stdout)

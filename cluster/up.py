"""The entry point of `scripts/run`, which is `scripts/lab up` under another name."""

import argparse

from cluster.__main__ import Run, main
from cluster.commands import by_hand

if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="scripts/run")

    def add(_: str, run: Run, meaning: str) -> argparse.ArgumentParser:
        parser.description = meaning
        parser.set_defaults(run=run)
        return parser

    by_hand.add_up(add)
    raise SystemExit(main(parser=parser))

"""The command `nodestate`, and `python -m nodestate`."""

import gc


def main() -> int:
    """Run the command line; Ctrl-C ends it quietly even while it is being imported."""
    gc.disable()  # imports make no garbage; `cli.main.loading` turns it on again
    try:
        from nodestate.cli.main import main as run  # noqa: PLC0415  see above

        return run()
    except KeyboardInterrupt:
        return 130
    finally:
        gc.enable()


if __name__ == "__main__":
    raise SystemExit(main())

"""The command `nodestate`, and `python -m nodestate`."""


def main() -> int:
    """Run the command line; Ctrl-C ends it quietly even while it is being imported."""
    try:
        from nodestate.cli.main import main as run  # noqa: PLC0415  see above

        return run()
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    raise SystemExit(main())

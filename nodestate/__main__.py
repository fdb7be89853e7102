"""The entry point of the command `nodestate`, and of `python -m nodestate`."""

import gc
import signal
import sys


def main() -> int:
    """Run the command line; Ctrl-C ends it quietly even while it is being imported."""
    if sys.platform == "win32":
        # Imported late: on other systems, no import may run before Ctrl-C and SIGHUP are handled.
        from nodestate.portable import NEEDS_WSL  # noqa: PLC0415  see above

        sys.stderr.write(f"{NEEDS_WSL}\n")
        return 1
    if sys.argv[1:2] != ["agent"] and sys.argv[1:3] != ["node", "agent"]:
        return _run()
    # Block SIGHUP, so that a reload during start-up waits until `systemd.on_reload` handles it.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
    from nodestate import log_buffer  # noqa: PLC0415  other commands start without it

    with log_buffer.under_stderr():
        return _run()


def _run() -> int:
    gc.disable()  # imports make no garbage; `cli.main.loading` turns it on again
    try:
        from nodestate.cli.main import main as run  # noqa: PLC0415  Ctrl-C may come here
        from nodestate.cli.streams import let_streams_wait  # noqa: PLC0415  as above

        # Done here and not in `run`, where a program that calls `run` would lose the output that
        # its own streams have buffered.
        let_streams_wait()
        return run()
    except KeyboardInterrupt:
        return 130
    finally:
        gc.enable()


if __name__ == "__main__":
    raise SystemExit(main())

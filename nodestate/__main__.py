"""The entry point of the command `nodestate`, and of `python -m nodestate`."""

import _thread
import gc
import io
import os
import signal
import sys
import time

REPEAT_CTRL_C_AFTER_S = 0.01


def main() -> int:
    """Run the command line; Ctrl-C ends it quietly even while it is being imported."""
    if sys.platform == "win32":
        # Imported late: on other systems, no import may run before Ctrl-C and SIGHUP are handled.
        from nodestate.system.portable import NEEDS_WSL  # noqa: PLC0415  see above

        sys.stderr.write(f"{NEEDS_WSL}\n")
        return 1
    sys.unraisablehook = _repeat_lost_ctrl_c
    if sys.argv[1:2] != ["agent"] and sys.argv[1:3] != ["node", "agent"]:
        return _run()
    # Block SIGHUP, so that a reload during start-up waits until `systemd.on_reload` handles it.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
    from nodestate.system import log_buffer  # noqa: PLC0415  other commands start without it

    with log_buffer.under_stderr():
        return _run()


def _run() -> int:
    gc.disable()  # imports make no garbage; `cli.main.loading` turns it on again
    try:
        from nodestate.cli.main import main as run  # noqa: PLC0415  Ctrl-C may come here

        _keep_streams_whole()
        return run()
    except KeyboardInterrupt:
        return 130
    finally:
        gc.enable()


def _repeat_lost_ctrl_c(ignored: sys.UnraisableHookArgs) -> None:
    """Send SIGINT again if it came in a callback whose errors Python ignores, as imports have."""
    if ignored.exc_type is not KeyboardInterrupt:
        sys.__unraisablehook__(ignored)
        return
    # `local.ending` raises it for SIGTERM too, also in a background job, which ignores SIGINT.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)

    def repeat() -> None:
        time.sleep(REPEAT_CTRL_C_AFTER_S)  # until the callback has returned
        os.kill(os.getpid(), signal.SIGINT)

    # Not `threading`, whose import would come before this hook.
    _thread.start_new_thread(repeat, ())


def _keep_streams_whole() -> None:
    """Undo the modes in which Python silently cuts input or output short.

    This is not in `cli.main`, which must leave the streams of a program that calls it as they are.
    """
    # A non-blocking pipe would drop output when it is full, and seem to end when it is empty.
    for stream in filter(None, (sys.__stdin__, sys.__stdout__, sys.__stderr__)):
        os.set_blocking(stream.fileno(), True)
    # Under PYTHONUNBUFFERED, nothing notices that a full disk took only a part of a write.
    if isinstance(getattr(sys.stdout, "buffer", None), io.FileIO):
        sys.stdout = os.fdopen(1, "w", 1, sys.stdout.encoding, closefd=False)


if __name__ == "__main__":
    raise SystemExit(main())

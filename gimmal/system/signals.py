"""The signals on which a node or a gateway stops in an orderly way."""

import signal


def stop_signals() -> list[signal.Signals]:
    """Return SIGTERM and SIGINT, and SIGHUP unless the process was started with it ignored, as by `nohup`."""
    is_detached = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return [signal.SIGTERM, signal.SIGINT, *([] if is_detached else [signal.SIGHUP])]

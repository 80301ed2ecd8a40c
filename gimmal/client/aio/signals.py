"""Lets a signal end an application whose event loop was running a handler of a consumer or a subscription.

What a handler raises is the outcome of its message, also `SystemExit`. But Python runs signal handlers in the middle of
whatever the main thread does, so Ctrl-C, or a `sys.exit` for SIGTERM, may seem to come from a handler too.
"""

import asyncio
import opcode
import signal
from types import FrameType
from typing import Final

_RAISE: Final = opcode.opmap["RAISE_VARARGS"]


def pass_on_signal(error: BaseException) -> bool:
    """If an error is the exit for a signal, let the running event loop raise it next, and return True."""
    if not (isinstance(error, SystemExit | KeyboardInterrupt) and _is_from_signal(error)):
        return False

    def end_loop() -> None:
        raise error

    asyncio.get_running_loop().call_soon(end_loop)
    return True


def _is_from_signal(error: BaseException) -> bool:
    """The signal handler for Ctrl-C is built in, and so has no frame and no `raise`."""
    trace = error.__traceback__
    assert trace is not None, "the error was raised"
    while (inner := trace.tb_next) is not None:
        if _is_signal_handler(inner.tb_frame):
            return True
        trace = inner
    return isinstance(error, KeyboardInterrupt) and trace.tb_frame.f_code.co_code[trace.tb_lasti] != _RAISE


def _is_signal_handler(frame: FrameType) -> bool:
    """A signal handler gets the frame that it interrupts, maybe in `*args`, unless it has deleted that argument.

    That frame is `f_back`. Its neighbour in the traceback can be another one, because compiled code adds its own.
    """
    interrupted, code, values = frame.f_back, frame.f_code, frame.f_locals
    groups = (value if type(value) is tuple else (value,) for value in values.values())
    if interrupted is not None and any(one is interrupted for group in groups for one in group):
        return True
    installed = (getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals())
    return any(name not in values for name in code.co_varnames[: code.co_argcount]) and code in installed

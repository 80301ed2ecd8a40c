"""Lets the memory allocator reuse the buffers of large messages, and return free memory."""

from functools import cache
from typing import Final

from gimmal.system.calls import c_function

_REUSED_BYTES: Final = 8 * 1024 * 1024


@cache
def reuse_large_buffers() -> None:
    """Let glibc keep freed blocks of up to 8 MiB, and up to 16 MiB of free memory at the end of each heap.

    By default it returns them to the kernel, and each large message then pays for new pages: a GET of 1 MB takes about
    three times as long. glibc raises both thresholds when a program frees a large block: "dynamic mmap threshold" in
    mallopt(3). Unlike a call of `mallopt`, this keeps thresholds that the user has set, and is harmless with other
    allocators. The pages of the block are never touched.
    """
    bytes(_REUSED_BYTES)


def return_free_memory() -> None:
    """Let glibc return its free pages to the kernel, also those between used blocks. Other allocators need no call."""
    if (trim := c_function("malloc_trim")) is not None:
        import ctypes  # noqa: PLC0415 - clients do not need it

        trim(ctypes.c_size_t(0))

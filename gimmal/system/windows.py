"""The calls of the Windows API for which Python has no function. Only other modules of this package use them."""

import ctypes
import os
import sys
from ctypes import wintypes
from functools import cache
from typing import Any, Final

if sys.platform == "win32":
    import msvcrt

    _TOKEN_QUERY: Final = 0x8
    _TOKEN_USER: Final = 1
    _TOKEN_USER_BYTES: Final = 256
    _SDDL_REVISION: Final = 1
    _GENERIC_WRITE: Final = 0x40000000
    _FILE_SHARE_READ: Final = 0x1
    _CREATE_NEW: Final = 1
    _FILE_ATTRIBUTE_NORMAL: Final = 0x80
    _PROCESS_TERMINATE_AND_SET_QUOTA: Final = 0x101
    _CURRENT_PROCESS: Final = wintypes.HANDLE(-1)

    class _SecurityAttributes(ctypes.Structure):
        _fields_ = (("size_bytes", wintypes.DWORD), ("descriptor", wintypes.LPVOID), ("is_inherited", wintypes.BOOL))

    @cache
    def _function(library: str, name: str, result_type: Any) -> Any:
        function = getattr(ctypes.WinDLL(library, use_last_error=True), name)  # not `windll`, which others configure
        function.restype = result_type
        return function

    def _call(library: str, name: str, *arguments: object) -> None:
        """Call a function that returns whether it has succeeded. Raises OSError."""
        if not _function(library, name, wintypes.BOOL)(*arguments):
            raise ctypes.WinError(ctypes.get_last_error())

    def _open(name: str, *arguments: object) -> wintypes.HANDLE:
        """Call a function that returns a handle. Raises OSError."""
        handle = _function("kernel32", name, wintypes.HANDLE)(*arguments)
        if handle in (None, wintypes.HANDLE(-1).value):
            raise ctypes.WinError(ctypes.get_last_error())
        return wintypes.HANDLE(handle)

    def _free(memory: object) -> None:
        _function("kernel32", "LocalFree", wintypes.HANDLE)(memory)

    def _own_account() -> str:
        """Return the security identifier of the account of this process, such as `S-1-5-21-...`."""
        token, text = wintypes.HANDLE(), wintypes.LPWSTR()
        user, size_bytes = ctypes.create_string_buffer(_TOKEN_USER_BYTES), wintypes.DWORD()
        _call("advapi32", "OpenProcessToken", _CURRENT_PROCESS, _TOKEN_QUERY, ctypes.byref(token))
        try:
            _call("advapi32", "GetTokenInformation", token, _TOKEN_USER, user, len(user), ctypes.byref(size_bytes))
        finally:
            _call("kernel32", "CloseHandle", token)
        _call("advapi32", "ConvertSidToStringSidW", wintypes.LPVOID.from_buffer(user), ctypes.byref(text))
        account = str(text.value)
        _free(text)
        return account

    def create_private_file(path: str) -> int:
        """Create a file that only this account and the system may access, and return its descriptor for writing."""
        # P: the file inherits no entries from its folder. Each (A;;FA;;;...) allows full access to one account.
        permissions = f"D:P(A;;FA;;;{_own_account()})(A;;FA;;;SY)"
        descriptor = wintypes.LPVOID()
        convert = "ConvertStringSecurityDescriptorToSecurityDescriptorW"
        _call("advapi32", convert, permissions, _SDDL_REVISION, ctypes.byref(descriptor), None)
        try:
            attributes = ctypes.byref(_SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, 0))
            access = _GENERIC_WRITE, _FILE_SHARE_READ, attributes
            handle = _open("CreateFileW", path, *access, _CREATE_NEW, _FILE_ATTRIBUTE_NORMAL, None)
        finally:
            _free(descriptor)
        return msvcrt.open_osfhandle(handle.value or 0, os.O_WRONLY | os.O_NOINHERIT)

    def is_console(descriptor: int) -> bool:
        """Return whether a file descriptor belongs to a console."""
        handle, mode = wintypes.HANDLE(msvcrt.get_osfhandle(descriptor)), wintypes.DWORD()
        return bool(_function("kernel32", "GetConsoleMode", wintypes.BOOL)(handle, ctypes.byref(mode)))

    class JobObject:
        """A process, and all processes that it starts from now on. Raises OSError."""

        def __init__(self, pid: int) -> None:
            process = _open("OpenProcess", _PROCESS_TERMINATE_AND_SET_QUOTA, 0, pid)
            try:
                self._handle = _open("CreateJobObjectW", None, None)
                try:
                    _call("kernel32", "AssignProcessToJobObject", self._handle, process)
                except OSError:
                    _call("kernel32", "CloseHandle", self._handle)
                    raise
            finally:
                _call("kernel32", "CloseHandle", process)

        def kill(self) -> None:
            """Kill the processes, and close this object."""
            _call("kernel32", "TerminateJobObject", self._handle, 1)
            _call("kernel32", "CloseHandle", self._handle)

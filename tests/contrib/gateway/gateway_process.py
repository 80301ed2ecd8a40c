"""Runs `gimmal redis` for a test."""

import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Iterator

from gimmal.system.ports import free_ports


@contextlib.contextmanager
def gateway(url: str, *options: str, port: int = 0, is_killed: bool = False, is_patient: bool = True) -> Iterator[int]:
    """Yield the port of a gateway. It must log no traceback. Unless `is_killed`, it must exit with 0 after SIGTERM."""
    port = port or free_ports(1)[0]
    command = [sys.executable, "-m", "gimmal", "redis", f"--seeds={url}", f"--listen=127.0.0.1:{port}"]
    command += ["--timeout=30"] if is_patient else []
    with (
        tempfile.TemporaryFile("w+") as log,
        subprocess.Popen([*command, *options], stdout=subprocess.PIPE, stderr=log, text=True) as process,
    ):
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == f"serving Redis clients on 127.0.0.1:{port}\n"
            yield port
            if not is_killed:
                process.terminate()
                assert process.wait(30) == 0
        finally:
            process.kill()
            log.seek(0)
            print(logged := log.read())
    assert "Traceback" not in logged

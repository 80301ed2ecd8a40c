"""Measures `gimmal import --from-redis` into three nodes, and then reads each key through a default gateway."""

import argparse
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from typing import Any

import redis

from benchmarks.processes import spawn, wait_for_ports
from benchmarks.servers import RedisServer
from gimmal.system.ports import free_ports
from gimmal.testing import LocalCluster

_BATCH = 2_000
_READS = [*[("GET",)] * 6, ("HGETALL",), ("SMEMBERS",), ("ZRANGE", 0, -1, "WITHSCORES"), ("LRANGE", 0, -1)]
_STREAM_EVERY = 1_000


def write_of(number: int) -> tuple[Any, ...]:
    """Of ten keys, six are strings, two of them with a time to live. The others are small collections."""
    key, text = f"key:{number}", b"%0100d" % number
    if not number % _STREAM_EVERY:
        return "XADD", key, "*", "text", text
    return [
        *[("SET", key, text)] * 3,
        ("SET", key, number),
        *[("SET", key, text, "EX", 3_600 + number % 3_600)] * 2,
        ("HSET", key, "name", text, "visits", number, "city", "London"),
        ("SADD", key, "red", "green", number),
        ("ZADD", key, 1, "ada", number / 7, "bob", 3, "eve"),
        ("RPUSH", key, text, number, "end"),
    ][number % 10]


def read_of(number: int) -> tuple[Any, ...]:
    name, *rest = _READS[number % 10] if number % _STREAM_EVERY else ("XRANGE", "-", "+")
    return name, f"key:{number}", *rest


def replies(client: Any, commands: list[tuple[Any, ...]]) -> list[Any]:
    pipeline = client.pipeline(transaction=False)
    for command in commands:
        pipeline.execute_command(*command)
    return list(pipeline.execute())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000, help="also the items of one list (%(default)s)")
    count = parser.parse_args().keys
    batches = [range(first, min(count, first + _BATCH)) for first in range(0, count, _BATCH)]
    with ExitStack() as stack:
        (source_port,) = RedisServer().start(stack).ports
        source = stack.enter_context(redis.Redis(port=source_port))
        for numbers in batches:
            replies(source, [*map(write_of, numbers), ("RPUSH", "list", *[f"item {one}" for one in numbers])])
        command = [sys.executable, "-m", "gimmal"]
        seeds = f"--seeds={stack.enter_context(LocalCluster(3)).seeds}"
        began_at = time.monotonic()
        with subprocess.Popen([*command, "import", seeds, f"--from-redis=127.0.0.1:{source_port}"]) as child:
            _, status, usage = os.wait4(child.pid, 0)
        print(f"exit status {os.waitstatus_to_exitcode(status)} after {time.monotonic() - began_at:.0f} s")
        print(f"the command took {usage.ru_utime + usage.ru_stime:.0f} s of CPU time, and {usage.ru_maxrss >> 10} MiB")
        (port,) = free_ports(1)
        spawn(stack, [*command, "redis", seeds, f"--listen=127.0.0.1:{port}"])
        wait_for_ports(port)
        gateway = stack.enter_context(redis.Redis(port=port, socket_timeout=60))
        for numbers in batches:
            reads = [*map(read_of, numbers), ("LRANGE", "list", numbers[0], numbers[-1])]
            assert replies(gateway, reads) == replies(source, reads), f"a key differs in {numbers}"
        print(f"the gateway has returned all {count + 1:,} keys as Redis does")


if __name__ == "__main__":
    main()

"""When this process has loaded its code. A queue takes its settings from the process that has started last."""

import time
from typing import Final

STARTED_MS: Final = time.time_ns() // 1_000_000
"""The time of `import gimmal`, in Unix milliseconds. A forked process keeps it, because it has the same code."""

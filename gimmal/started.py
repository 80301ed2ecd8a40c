"""When this process has loaded its code. A queue takes its settings from the process that has started last."""

import time
from typing import Final

STARTED_AT: Final = time.monotonic()
"""The time of `import gimmal`. A forked process keeps it, because it has the same code."""

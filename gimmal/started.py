"""Records when this process imported gimmal, so that the newest process of a deployment decides a queue's settings."""

import time
from typing import Final

STARTED_AT: Final = time.monotonic()
"""The time of `import gimmal`. A forked process keeps it, because it has the same code."""

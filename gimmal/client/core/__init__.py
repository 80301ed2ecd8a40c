"""Routing, batching, retries and write sessions. No I/O."""

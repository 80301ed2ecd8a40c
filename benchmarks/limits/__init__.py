"""Takes three real nodes to each maximum in `docs/reference/limits.md`: `python -m benchmarks.limits`."""

"""A node's HTTP monitoring: Prometheus metrics, health probes and the live status page. Start with `routes`.

`dashboard` serves the same page from a user's machine. `docs/how-to/monitoring.md` describes the use.
"""

"""A node's HTTP monitoring: Prometheus metrics, health probes and the live status page. Start with `routes`.

`docs/how-to/monitoring.md` describes the use.
"""

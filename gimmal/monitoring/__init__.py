"""HTTP at a node: metrics, probes and the live page. Start with `routes`; `docs/monitoring.md` describes the use."""

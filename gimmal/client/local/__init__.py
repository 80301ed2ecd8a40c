"""Local stores (`gimmal.open`): a directory for which a node is started on demand. See `docs/how-to/local-store.md`."""

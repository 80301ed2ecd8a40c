"""Local stores: directories whose node runs while a process has them open. See `docs/local-store.md`."""

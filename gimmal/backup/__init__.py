"""Backups of a running cluster: `writing` has their format and makes them, and `restore` checks and loads them."""

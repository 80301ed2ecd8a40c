"""Runs a node with the services that `gimmal.node` cannot import: HTTP, and the report to the users of a local store.

`gimmal node` and `on_demand` use it. It needs no packages of the command line.
"""

"""The entry points of node processes: for `gimmal node`, for `gimmal.open`, and for `LocalCluster`.

It adds the services that `gimmal.node` cannot import: HTTP, and the report to the clients of a local store.
It needs no packages of the command line.
"""

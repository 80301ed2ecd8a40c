"""The entry points of node processes: for `gimmal node`, for a local store, and for `LocalCluster`.

It adds the services that `gimmal.node` cannot import: HTTP, and the report to the users of a local store.
It needs no packages of the command line.
"""

"""Transactions without I/O: `buffer` collects the steps of one, and `commit` is the flow that applies all or none.

`view` answers its reads. `read_versions` lets a read return the steps that check it.
"""

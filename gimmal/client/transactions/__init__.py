"""Transactions without I/O: `draft` collects the steps of one, and `commit` is the flow that applies all or none.

`view` answers its reads. `stamps` lets a read return the steps that check it.
"""

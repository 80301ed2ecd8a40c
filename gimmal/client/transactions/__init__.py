"""Transactions without I/O: `draft` collects the steps of one, and `commit` is the flow that applies all or none.

`stamps` lets a read return the steps that check it.
"""

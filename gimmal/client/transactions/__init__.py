"""The client side of transactions, without I/O: `buffer` collects the steps, and `commit` applies all or none.

`view` answers its reads. `read_versions` lets a read return the steps that check it.
"""

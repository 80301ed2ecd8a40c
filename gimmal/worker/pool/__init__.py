"""Consumers of many queues that share the threads of one process. `gimmal worker` is built on them.

`turns` decides whose message runs next, `consumers` runs the messages of one queue, `committer` commits their
transactions, and `threads` has the pool itself. `batches` merges the transactions of many jobs into one, and
`second_runs` repeats a job whose reads that batch has outdated.
"""

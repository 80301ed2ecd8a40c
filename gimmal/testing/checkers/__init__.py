"""Consistency checkers for keys, queues and channels."""

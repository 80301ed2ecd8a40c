"""Consistency checkers for counters, sets, queues and transactions."""

"""Calls of operators: status, digests, balance and backups."""

"""The leader's side of transactions: completes two-phase commits, and delays the operations that meet their locks.

`docs/internals/two-phase-commit.md` describes the protocol, and gives the reasons for its rules.
"""

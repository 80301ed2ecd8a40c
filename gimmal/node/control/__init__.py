"""The control plane: membership, registration, the meta group and the cluster table. No I/O.

`docs/explanation/failures.md` and `docs/explanation/bootstrap.md` describe what it does, and
`docs/internals/meta-group.md` gives the reasons for its rules.
"""

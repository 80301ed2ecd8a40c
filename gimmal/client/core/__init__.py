"""The client's protocol logic, as a state machine without I/O: routing, batching, retries and write sessions.

Begin with `machine`. `gimmal.client.parameters` has the timing. `docs/explanation/client.md` describes the design, and
`docs/internals/decisions.md` gives the reasons for it.
"""

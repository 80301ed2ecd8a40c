"""The framework for the components of a partition leader, such as expiry and queues: interface, state and timers.

`docs/internals/decisions.md#components-of-a-leader` gives the reasons for its design.
"""

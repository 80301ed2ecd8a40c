"""The error of the consistency checkers. It is an `AssertionError`, so pytest reports a failed test."""


class ConsistencyViolation(AssertionError):
    """The recorded results violate a guarantee of the store. The message shows which ones."""

"""The errors of the consistency checkers. Both are an `AssertionError`, so pytest reports a failed test."""


class ConsistencyViolation(AssertionError):
    """The recorded results violate a guarantee of the store. The message shows which ones."""


class Undecided(AssertionError):
    """A check reached `max_steps` without a result. The test has neither passed nor found a violation."""

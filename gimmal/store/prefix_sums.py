"""A Fenwick tree: the sums of the beginnings of a list of numbers, each found and updated in logarithmic time."""


class PrefixSums:
    """The sums of a list of natural numbers, whose length is fixed."""

    __slots__ = ("_sums",)

    def __init__(self, numbers: list[int]) -> None:
        # Item i has the sum of the numbers before index i, as many as the lowest bit of i says.
        sums = self._sums = [0, *numbers]
        for index in range(1, len(sums)):
            parent = index + (index & -index)
            if parent < len(sums):
                sums[parent] += sums[index]

    def add(self, index: int, change: int) -> None:
        """Change one number."""
        index += 1
        while index < len(self._sums):
            self._sums[index] += change
            index += index & -index

    def sum_before(self, index: int) -> int:
        """Return the sum of the numbers before an index."""
        total = 0
        while index:
            total += self._sums[index]
            index &= index - 1
        return total

    def find(self, total: int) -> tuple[int, int]:
        """Return the last index whose `sum_before` is at most `total`, and that sum."""
        index = before = 0
        step = 1 << len(self._sums).bit_length()
        while step:
            if index + step < len(self._sums) and before + self._sums[index + step] <= total:
                index += step
                before += self._sums[index]
            step >>= 1
        return index, before

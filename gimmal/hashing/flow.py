"""A deterministic minimum-cost flow solver, with which placement finds the fewest moves of replicas and leaders.

Bounds and costs are integers.

The caller adds arcs with an initial flow: the present assignment. It respects the bounds, but at some vertices inflow
and outflow differ (`Network.excess`). `Network.settle` reroutes the flow until they are equal, at the least total cost.
The work is proportional to the imbalance. The initial flow must be optimal for its own balance: no arc with spare
capacity, in either direction, has a negative cost.

Method: primal-dual. Vertex prices keep all reduced costs >= 0. Each round updates the prices by a Dijkstra search from
all vertices with a surplus, then augments along arcs with reduced cost 0.

Source: Edmonds and Karp (1972); Ahuja, Magnanti and Orlin, "Network Flows", chapter 9.
"""

from heapq import heappop, heappush

from gimmal.hashing.steps import WORK_PER_STEP, Steps


class Network:
    """Vertices 0 to n - 1, the arcs between them, and the flow on the arcs."""

    __slots__ = ("_arcs", "_cost", "_head", "_price", "_room", "_visits", "excess")

    def __init__(self, vertices: int) -> None:
        self.excess = [0] * vertices
        """For each vertex: inflow minus outflow. The sum is 0 after all arcs were added."""
        self._price = [0] * vertices
        self._arcs: list[list[int]] = [[] for _ in range(vertices)]
        # Arc 2k and its reverse 2k + 1. `_room` is the residual capacity.
        self._head: list[int] = []
        self._room: list[int] = []
        self._cost: list[int] = []
        self._visits = 0  # of arcs, in this step

    def add(self, tail: int, head: int, bounds: tuple[int, int], wanted: int, cost: int) -> int:
        """Add an arc with an initial flow of `wanted`, clipped to its bounds. Return the arc's number."""
        min_flow, max_flow = bounds
        flow = min(max(wanted, min_flow), max_flow)
        # All prices start at 0, so a direction with spare capacity must not have a negative cost.
        assert cost >= 0 or flow == max_flow
        assert cost <= 0 or flow == min_flow
        arc = len(self._head)
        self._head += (head, tail)
        self._room += (max_flow - flow, flow - min_flow)
        self._cost += (cost, -cost)
        self._arcs[tail].append(arc)
        self._arcs[head].append(arc + 1)
        self.excess[tail] -= flow
        self.excess[head] += flow
        return arc

    def carried(self, arc: int) -> int:
        """Return the flow of an arc above its lower bound."""
        return self._room[arc + 1]

    def settle(self) -> Steps[None]:
        """Make all excesses 0 at the least cost, in steps. A solution must exist."""
        assert sum(self.excess) == 0
        while any(self.excess):
            yield from self._extend_prices()
            yield from self._push()

    def _extend_prices(self) -> Steps[None]:
        """Update the prices so that the cheapest path from a surplus to a deficit has reduced cost 0."""
        head, room, cost, price, excess = self._head, self._room, self._cost, self._price, self.excess
        distance = {vertex: 0 for vertex, surplus in enumerate(excess) if surplus > 0}
        heap = [(0, vertex) for vertex in distance]
        settled: list[tuple[int, int]] = []
        while heap:
            here, vertex = heappop(heap)
            if here > distance[vertex]:
                continue
            if excess[vertex] < 0:
                # Only differences of prices matter, so the prices of farther vertices can stay.
                for near, closer in settled:
                    price[closer] += near - here
                return
            settled.append((here, vertex))
            base = here + price[vertex]
            self._visits += len(self._arcs[vertex])
            if self._visits > WORK_PER_STEP:
                self._visits = 0
                yield
            for arc in self._arcs[vertex]:
                if room[arc]:
                    other = head[arc]
                    there = base + cost[arc] - price[other]
                    known = distance.get(other)
                    if known is None or there < known:
                        distance[other] = there
                        heappush(heap, (there, other))
        raise AssertionError("the flow has no solution within its bounds")

    def _push(self) -> Steps[None]:
        cursor = [0] * len(self.excess)
        closed = bytearray(len(self.excess))
        for source, surplus in enumerate(self.excess):
            while surplus > 0 and self.excess[source] > 0 and not closed[source]:
                yield from self._push_from(source, cursor, closed)

    def _push_from(self, source: int, cursor: list[int], closed: bytearray) -> Steps[None]:
        """Augment along one path of reduced cost 0. If there is none, the source and its dead ends are closed."""
        head, room, cost, price, excess = self._head, self._room, self._cost, self._price, self.excess
        path: list[int] = []
        vertex = source
        closed[source] = 1
        while excess[vertex] >= 0:
            arcs = self._arcs[vertex]
            start = cursor[vertex]
            for index in range(start, len(arcs)):
                arc = arcs[index]
                other = head[arc]
                if room[arc] and not closed[other] and price[vertex] + cost[arc] == price[other]:
                    cursor[vertex] = index
                    path.append(arc)
                    closed[other] = 1
                    vertex = other
                    break
            else:
                index = cursor[vertex] = len(arcs)
                if not path:
                    return
                vertex = head[path.pop() ^ 1]
            self._visits += index - start + 1
            if self._visits > WORK_PER_STEP:
                self._visits = 0
                yield
        amount = min(excess[source], -excess[vertex], *(room[arc] for arc in path))
        excess[source] -= amount
        excess[vertex] += amount
        closed[source] = 0
        for arc in path:
            room[arc] -= amount
            room[arc ^ 1] += amount
            closed[head[arc]] = 0

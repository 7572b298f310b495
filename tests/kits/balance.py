"""What every policy for moving jobs has to keep to. A test class inherits `PolicyKit` and names its policy as `make`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from xtreemos.node.moves.policies import Policy, Site, Work

NODES = ("n1", "n2", "n3", "n4")
SLOTS = 8
JOBS = st.lists(
    st.tuples(
        st.sampled_from(NODES),
        st.builds(Work, st.just(""), st.floats(60, 1e5), st.sampled_from([0.0, 0.25, 1.0, 3.0]), st.integers(0, 4 << 30), st.frozensets(st.sampled_from(NODES), min_size=2)),
    ),
    max_size=SLOTS * 2,
)
CPUS = st.fixed_dictionaries({node: st.sampled_from([1, 2, 8]) for node in NODES})
FOR_MANY_CLASSES = settings(suppress_health_check=[HealthCheck.differing_executors])


class World:
    """Nodes with jobs, each with a policy of its own."""

    def __init__(self, make: Callable[[], Policy], cpus: dict[str, int], jobs: list[tuple[str, Work]]) -> None:
        self.cpus = cpus
        self.policies = {node: make() for node in cpus}
        self.where = {replace(job, key=f"j{number}"): node for number, (node, job) in enumerate(jobs)}

    def jobs(self, node: str) -> list[Work]:
        return [job for job, at in self.where.items() if at == node]

    def site(self, node: str) -> Site:
        return Site(node, self.cpus[node], sum(job.busy for job in self.jobs(node)), max(0, SLOTS - len(self.jobs(node))), 3 << 30)

    def turn(self, node: str) -> bool:
        """Let a node decide once; tell whether a job has moved."""
        own, others, policy = self.site(node), [self.site(one) for one in self.cpus if one != node], self.policies[node]
        move = policy.choose(own, self.jobs(node), others) if policy.wants(own) else None
        if move is not None:
            job, site = move
            assert job in self.jobs(node), "only its own jobs"
            assert site in others, "only to another node"
            assert site.node in job.fits, "only where its user wants it"
            assert site.free > 0, "only where there is a place"
            assert site.memory_free > job.memory_bytes, "only where there is memory"
            self.where[job] = site.node
        return move is not None

    def settle(self) -> None:
        """Let all decide until nobody moves a job."""
        for _round in range(10 * len(self.where) + 1):
            if not sum(self.turn(node) for node in self.cpus):
                return
        raise AssertionError("jobs go round for ever")

    def counts(self) -> list[int]:
        return [len(self.jobs(node)) for node in self.cpus]


class PolicyKit:
    """The tests."""

    make: Callable[[], Policy]

    @FOR_MANY_CLASSES
    @given(CPUS, JOBS)
    def test_every_move_can_work_and_a_grid_whose_load_stays_comes_to_rest(self, cpus, jobs):
        World(self.make, cpus, jobs).settle()

    @FOR_MANY_CLASSES
    @given(JOBS)
    def test_without_jobs_or_other_nodes_nothing_moves(self, jobs):
        own = Site("n1", 1, 9, 0, 0)
        assert self.make().choose(own, [job for _node, job in jobs], []) is None
        assert self.make().choose(own, [], [Site("n2", 8, 0, 8, 1 << 40)]) is None

"""The overlay between sites at a small size, with fixed seeds. `bench/selection.py` has the full size."""

import copy

import pytest

from instruments.selection import Simulation
from xtreemos.rss import search
from xtreemos.rss.peer import OverlayPeer

QUERIES = ("gpus>=4", "cpus>=64 and memory>=512G", "arch==aarch64 and cpus<8", "cpus==2 or disk>8T", "tag==rare")


@pytest.fixture(scope="module", params=[1, *(pytest.param(seed, marks=pytest.mark.soak(case="simulation")) for seed in (2, 3, 4))])
def formed(request):
    simulation = Simulation(150, request.param)
    simulation.gossip(14)
    for name in list(simulation.sites)[10:14]:
        simulation.tag(name, "rare")
    return simulation


def halved(formed):
    simulation = copy.copy(formed)
    simulation.sites = dict(list(formed.sites.items())[::2])
    return simulation


def missed(simulation):
    """Return the searches that have not found exactly the matching nodes of the other live sites."""
    return [
        (asker, where)
        for where in QUERIES
        for asker in list(simulation.sites)[:6]
        if simulation.find(asker, where).nodes != {name: count for name, count in simulation.truth(where).items() if name != asker}
    ]


def test_every_match_is_found_although_nobody_knows_all_sites(formed):
    assert not missed(formed)
    assert max(len(table) for site in formed.sites.values() for table in site.peer.tables.values()) < 110


@pytest.mark.parametrize(("where", "count", "waves"), [("cpus>=8", 50, 1), ("gpus>=8", 50, 3), ("tag==rare", 10_000, 5)])
def test_a_search_takes_few_round_trips(formed, where, count, waves):
    assert max(formed.find(asker, where, count).waves for asker in list(formed.sites)[:30]) <= waves


def test_every_match_is_found_at_once_with_half_of_the_sites_dead(formed):
    assert not missed(halved(formed))


def test_a_cell_whose_known_links_are_all_dead_is_entered_by_its_neighbours(monkeypatch):
    simulation = Simulation(0, 1)
    for name, gpus in {"asker": 0, "neighbour": 0, "dead": 8, "alive": 8}.items():
        simulation.add(name, [({"gpus": gpus}, 1)])
    for name, known in {"asker": ("neighbour", "dead"), "neighbour": ("alive",)}.items():
        simulation.sites[name].peer.tables["rss"].merge([simulation.sites[one].peer.own for one in known], bool)
    del simulation.sites["dead"]
    assert simulation.find("asker", "gpus>=8").nodes == {"alive": 1}
    monkeypatch.setattr(search, "HELPERS", 0)
    assert simulation.find("asker", "gpus>=8").nodes == {}


def test_a_new_site_is_found_by_all_and_nobody_searches_long_for_room():
    simulation = Simulation(40, 1)
    simulation.gossip(8)
    askers = list(simulation.sites)
    simulation.add("new", [({"cpus": 8, "arch": "s390x"}, 3)])
    simulation.gossip(8)
    assert all(simulation.find(asker, "arch==s390x").nodes == {"new": 3} for asker in askers)
    for site in simulation.sites.values():
        site.has_room = False
    assert simulation.find("new", "", 1).waves == 2 * search.PATIENCE, "all hints are wrong"
    simulation.gossip(12)
    assert simulation.find("new", "", 1).waves == search.PATIENCE


def test_searches_find_the_one_site_in_a_hundred_that_has_room(formed, monkeypatch):
    def successes():
        askers = [name for name, site in simulation.sites.items() if not site.has_room][:100]
        return sum(any(simulation.sites[name].has_room for name in simulation.find(one, "", 1).nodes) for one in askers)

    simulation = copy.deepcopy(formed)
    simulation.leave_room(0.01)
    simulation.gossip(6)
    assert successes() >= 95
    monkeypatch.setattr(OverlayPeer, "hinted", lambda *_asked: [])
    assert successes() < 50

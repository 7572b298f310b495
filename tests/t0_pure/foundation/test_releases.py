"""Release numbers, and how listings show them. Real nodes of each release: `tests/t5_system/install/test_old_and_new.py`."""

import pytest

from kits import released, surface
from xtreemos.aem.agent.commands.listings import folded_table, node_json
from xtreemos.aem.discovery.nodes import Candidate
from xtreemos.foundation.releases import CURRENT, Feature, Release, admits, can, parse

OF_0_3 = {"users": [], "trees": True, "file_scopes": True}
MALFORMED = ["", "0.4\n", "\x1b[2J0.4", "<b>", "\u0660.\u0664", "9" * 5000 + ".1", "-1.0", 0.4, None, ["0.4"], {}]


def column(*nodes):
    head, *rows = folded_table(nodes).splitlines()
    return [row[head.index("RELEASE") :].split()[0] for row in rows]


@pytest.mark.parametrize(
    ("facts", "number"),
    [
        ({"users": []}, "0.1"),
        ({"users": [], "trees": True}, "0.2"),
        (OF_0_3, "0.3"),
        ({"users": [], "rootless": "plain", "file_scopes": False}, "0.3"),
        (OF_0_3 | {"release": "0.4"}, "0.4"),
        ({"release": "1.10"}, "1.10"),
        ({}, None),
        *((OF_0_3 | {"release": claim}, None) for claim in MALFORMED),
    ],
)
def test_a_listing_shows_the_number_of_a_node_and_never_its_raw_claim(facts, number):
    node = Candidate("n1", "", 0, facts=facts)
    assert (node_json(node)["release"], column(node)) == (number, [number or "?"])


@pytest.mark.parametrize(("other", "oldest"), [({"release": "0.9"}, "0.9"), ({}, "0.3")])
def test_the_row_of_a_cluster_has_its_oldest_release(other, oldest):
    facts = OF_0_3 | {"cluster": "hall"}
    assert column(Candidate("n1", "", 0, facts=facts | {"release": "0.10"}), Candidate("n2", "", 0, facts=facts | other)) == [
        oldest
    ]


def test_a_feature_stays_in_later_releases_and_an_unknown_release_has_none():
    assert [can(parse(text), Feature.SITES) for text in ("?", "0.2", "0.3", "0.10", "1.0")] == [False, False, True, True, True]
    assert all(Release(0, 1) < feature.since <= CURRENT for feature in Feature)


@pytest.mark.parametrize(
    ("feature", "subject"),
    [
        (Feature.CHECKPOINTS, "help xos checkpoint"),
        (Feature.FLOWS, "help xos flow"),
        (Feature.SERVICES, "help xos services"),
        (Feature.SNAPSHOTS, "command xos fs snapshot"),
        (Feature.ATTESTATION, "command xos vo resource set"),
        (Feature.IMAGES, "command xos image add"),
        (Feature.ISOLATION, "command xos vo isolate"),
        (Feature.PERSONAL_NODES, "command xos vo personal list"),
        (Feature.SITES, "command xos site create"),
        (Feature.USAGE, "command xos usage"),
    ],
)
def test_the_table_agrees_with_the_commands_of_each_release(feature, subject):
    for release in released.ALL:
        assert can(release, feature) == (subject in surface.kept(release, ("help", "command"))), release


def test_every_finished_release_is_kept_and_this_one_has_a_higher_number():
    for suffix in (".tar.xz", ".surface"):
        assert {path.name for path in released.KEPT.glob(f"*{suffix}")} == {f"{release}{suffix}" for release in released.ALL}
    assert max(released.ALL) < CURRENT


def test_a_vo_admits_every_release_until_it_names_the_oldest():
    releases = [None, Release(0, 3), Release(0, 4), Release(0, 10)]
    assert [admits("", one) for one in releases] == [True, True, True, True]
    assert [admits("0.4", one) for one in releases] == [False, False, True, True]

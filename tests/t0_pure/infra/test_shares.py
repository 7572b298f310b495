"""How the log guard counts a user's appends, and whom it takes for the user."""

from __future__ import annotations

import json
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.fabric import jwt
from xtreemos.fabric.link import Message
from xtreemos.fabric.nkeys import KeyKind, KeyPair
from xtreemos.infra.log import names, shares
from xtreemos.infra.log.asking import NOBODY, asker_of


def test_only_the_log_of_a_group_takes_appends():
    shard = names.shard_of("sim.a")
    assert shares.append_in(names.log_topic("sim.a", names.PART)) == (names.PART, "sim.a")
    for topic in (
        f"$g.sim.log.{shard}",
        f"$g.sim.log.{shard ^ 1}.rec.sim.a",
        f"$g.sim.log.{shard}.by.sim.a",
        f"$g.x.log.{shard}.rec.sim.a",
    ):
        with pytest.raises(ValueError, match="is not the topic of a group's log"):
            shares.append_in(topic)


@pytest.mark.parametrize(
    ("own_mib", "used_mib", "refused"), [(191, 191, []), (192, 192, ["rec"]), (8, 224, ["rec", "part", "snap"]), (7, 255, [])]
)
def test_the_last_quarter_of_a_stream_is_for_users_who_have_little_and_for_snapshots(own_mib, used_mib, refused):
    assert shares.refused_kinds(own_mib, used_mib << 20, 256 << 20) == refused


@given(st.lists(st.tuples(st.sampled_from("abcdefgh"), st.integers(1, shares.UNIT_BYTES)), max_size=60))
def test_the_charges_of_each_group_cover_its_own_bytes_except_for_a_bounded_rest(appends):
    meter, unpaid = shares.Meter(), Counter()
    for group, size_bytes in appends:
        meter.count(group, size_bytes)
        unpaid[group] += size_bytes
        while charge := meter.due(group, 0.0):
            assert unpaid[charge.group] > 0
            unpaid[charge.group] = max(0, unpaid[charge.group] - charge.units * shares.UNIT_BYTES)
            meter.charged(charge, [], 0.0)
        assert unpaid.total() <= shares.UNCHARGED_BYTES_MAX


def test_a_silent_stream_refuses_nobody_and_forgives_no_charge():
    meter = shares.Meter()
    assert meter.is_in_doubt(names.RECORD, 0.0), "a new guard asks first"
    meter.count("a", shares.UNIT_BYTES)
    meter.failed(0.0)
    assert (meter.refused, meter.is_in_doubt(names.RECORD, 0.5), meter.due("a", 0.5)) == (frozenset(), False, None)
    assert meter.due("a", shares.ASK_AGAIN_S) == shares.Charge("a", 1)


def test_only_a_token_of_the_topics_account_names_a_user():
    ours, other = KeyPair.generate(KeyKind.ACCOUNT), KeyPair.generate(KeyKind.ACCOUNT)

    def info(signer):
        key = KeyPair.generate(KeyKind.USER).public
        return json.dumps({"jwt": jwt.mint_user(signer, account=signer.public, user=key, name="bob", now=1, expires_at=2)})

    infos = [info(ours), info(other), "{}", "[]", "{", '{"jwt": []}', '{"jwt": "a.b.c"}']
    found = [asker_of(Message("s", b"", headers={"Nats-Request-Info": one}), ours.public) for one in infos]
    assert found == ["bob", *[NOBODY] * 6]

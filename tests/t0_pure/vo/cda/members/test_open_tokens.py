"""Tokens end with their maker's authority or with a compromised machine, and can be listed and revoked."""

import asyncio

import pytest
from msgspec.structs import replace

from kits.vo import NOBODY, ROOT, START, World
from xtreemos.cli.vo.tokens import fetch
from xtreemos.errors import NotFound
from xtreemos.fabric.caller import Caller
from xtreemos.vo.cda.core.sessions import Sessions
from xtreemos.vo.cda.members import applications, open_tokens
from xtreemos.vo.errors import BadToken, LoginRefused, Revoked
from xtreemos.vo.pki.tokens import parse_token

run = asyncio.run
KINDS = ("invitation", "reset", "join", "robot")


@pytest.fixture
def world(tmp_path):
    world = World(tmp_path)
    for name in ("carol", "dave"):
        run(world.member(name, roles=("admin", "member")))
    call(world, "add_robot", user="ci")
    yield world
    world.passwords.close()
    world.audit.close()


def call(world, method, caller=ROOT, **params):
    return run(world.cda.call(method, caller, params))


def tokens_of(world, maker):
    caller = world.caller(run(world.login(maker)))
    return {
        "invitation": call(world, "invite", caller, user=f"friend-of-{maker}", roles=["admin"])["token"],
        "reset": call(world, "invite", caller, user="carol" if maker == "dave" else "dave", again=True)["token"],
        "join": call(world, "resource_invite", caller, count=3)["token"],
        "robot": call(world, "add_robot_token", caller, user="ci")["token"],
    }


def use(world, kind, text, node="n1"):
    if kind == "robot":
        return run(world.login("ci", text))
    if kind == "join":
        return call(world, "join_node", NOBODY, **run(world.join_params(node, token=text)))
    token = parse_token(text)
    return call(world, "accept", NOBODY, id=token.id, secret=token.secret, password="another horse")


def assert_refused(world, tokens):
    for kind, text in tokens.items():
        with pytest.raises(BadToken):
            use(world, kind, text)


def listed(world):
    return run(fetch(lambda method, params: world.cda.call(method, ROOT, params)))


@pytest.mark.parametrize(
    ("loss", "regain"),
    [
        (("remove", {}), None),
        (("suspend", {}), ("restore", {})),
        (("set_roles", {"roles": ["member"]}), ("set_roles", {"roles": ["admin", "member"]})),
    ],
)
def test_tokens_end_with_their_makers_authority_and_do_not_return(world, loss, regain):
    daves, carols = tokens_of(world, "dave"), tokens_of(world, "carol")
    robot = world.caller(use(world, "robot", daves["robot"]))
    assert call(world, loss[0], user="dave", **loss[1])["revoked_tokens"] == 4
    assert_refused(world, daves)
    with pytest.raises(Revoked):
        call(world, "whoami", robot)
    if regain:
        call(world, regain[0], user="dave", **regain[1])
        assert_refused(world, daves)
    assert {row["made_by"] for row in listed(world)} == {"carol"}
    for kind in ("invitation", "join", "robot"):
        use(world, kind, carols[kind])


def test_tokens_end_when_a_provider_no_longer_confirms_their_maker(world):
    daves = tokens_of(world, "dave")
    run(Sessions(world.cda.desk).revoke_all("dave", "provider uni"))
    assert_refused(world, daves)


@pytest.mark.parametrize("role", ["member", "admin"])
def test_a_token_is_refused_before_its_makers_end_date_is_carried_out(world, role):
    daves = tokens_of(world, "dave")
    call(world, "set_end_date", user="dave", until=START + 10, role=role)
    world.clock.now += 10
    assert_refused(world, daves)


def test_tokens_that_an_interrupted_suspension_has_left_are_refused_and_do_not_return(world):
    daves = tokens_of(world, "dave")
    run(world.registry.users.change("dave", lambda user: replace(user, state="suspended")))
    assert_refused(world, daves)
    call(world, "restore", user="dave")
    assert_refused(world, daves)


def test_an_approval_ends_with_the_management_of_its_group(world):
    run(world.member("mia"))
    call(world, "set_manager", user="mia", groups=["one", "two"])
    mia, tokens = world.caller(run(world.login("mia"))), {}
    for group in ("one", "two"):
        link = parse_token(call(world, "add_form", group=group)["link"])
        person = {"user": f"of-{group}", "contact": "x", "reason": "y", "terms_sha256": applications.digest_of("")}
        applied = call(world, "apply", NOBODY, id=link.id, secret=link.secret, **person)
        call(world, "approve", mia, id=applied["id"])
        tokens[group] = applied["token"]
    call(world, "set_manager", user="mia", groups=["two"])
    assert use(world, "invitation", tokens["two"])["user"] == "of-two"
    call(world, "set_manager", user="mia", groups=["one"])
    assert_refused(world, {"invitation": tokens["one"]})


@pytest.mark.parametrize("kind", KINDS)
def test_each_open_token_is_listed_and_can_be_revoked_alone(world, kind, monkeypatch):
    monkeypatch.setattr(open_tokens, "PAGE_MAX", 3)
    call(world, "invite", user="carol", again=True)  # dave's reset replaces it
    daves = tokens_of(world, "dave")
    rows = listed(world)
    assert sorted((row["kind"], row["user"], row["made_by"], row["uses_left"]) for row in rows) == [
        ("invitation", "friend-of-dave", "dave", 1),
        ("join", "", "dave", 3),
        ("reset", "carol", "dave", 1),
        ("robot", "ci", "dave", None),
    ]
    key = next(row["id"] for row in rows if row["kind"] == kind)
    call(world, "revoke_token", id=key)
    assert world.audited()[-1]["detail"]["token"] == key
    with pytest.raises(NotFound):
        call(world, "revoke_token", id=key)
    with pytest.raises((BadToken, LoginRefused)):
        use(world, kind, daves.pop(kind))
    for other, text in daves.items():
        use(world, other, text)
    world.clock.now += 91 * 86400
    assert listed(world) == []


@pytest.mark.parametrize("has_left", [False, True])
def test_a_compromised_machines_token_ends_with_it(world, has_left):
    own, other = (call(world, "resource_invite", count=3)["token"] for _ in range(2))
    use(world, "join", own)
    if has_left:
        assert call(world, "remove_node", node="n1")["open_tokens"] == [parse_token(own).id]
        use(world, "join", own, "n2")
    assert call(world, "remove_node", node="n1", compromised=True)["revoked_tokens"] == 1
    assert_refused(world, {"join": own})
    use(world, "join", other, "n3")


def test_a_join_token_whose_machines_an_earlier_release_has_not_recorded_ends_with_any_compromised_one(world):
    token = call(world, "resource_invite", count=3)["token"]
    use(world, "join", token)
    run(world.registry.tokens.change(parse_token(token).id, lambda old: replace(old, count=0, joined=())))
    call(world, "remove_node", node="n1", compromised=True)
    assert_refused(world, {"join": token})


def test_a_clusters_token_ends_with_the_removal_of_a_machine(world):
    token = call(world, "resource_invite", count=3)["token"]
    n1, n2, n3 = (Caller("node", vo="demo", name=name) for name in ("n1", "n2", "n3"))
    for node in (n1, n2, n3):
        use(world, "join", token, node.name)
    call(world, "cluster_found", n1, cluster="pool", sealed=b"")
    call(world, "cluster_invite", n1, cluster="pool", secret=bytes(32))
    call(world, "cluster_join", n2, cluster="pool", secret=bytes(32))
    assert call(world, "remove_node", node="n1", compromised=True)["ended_cluster_token"] == "pool"
    with pytest.raises(BadToken):
        call(world, "cluster_join", n3, cluster="pool", secret=bytes(32))
    assert "ended_cluster_token" not in call(world, "remove_node", node="n2")

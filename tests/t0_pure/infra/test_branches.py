"""Which fabric gets what of a program at a site, and which copy of a message the program receives."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.fabric import jwt
from xtreemos.fabric.nkeys import KeyKind, KeyPair
from xtreemos.infra.branches import BACKLOG_BYTES_MAX, BATCHES_MAX, CORE, GAP, SILENT_PINGS_MAX, SITE, Branches, Operation, Parser
from xtreemos.infra.replies import NOT_LOCAL, UNNAMED_RESTRICTED
from xtreemos.infra.screen import PAYLOAD_BYTES_MAX, BadMessage

KEY, USER = KeyPair.generate(KeyKind.ACCOUNT), KeyPair.generate(KeyKind.USER)
PING, PONG = b"PING\r\n", b"PONG\r\n"


def token(*tags):
    return jwt.mint_user(KEY, account=KEY.public, user=USER.public, name="alice", now=1, expires_at=2, tags=tags)


def program(site="lyon", *, rules=("restricted:payroll",), has_core=True, **greeting):
    """The head's token denies that there are any rules."""
    one = Branches(site, {"verbose": False, "lang": "xos", **greeting}, list(rules))
    one.attach(SITE, token())
    if has_core:
        one.attach(CORE, token(*rules))
    else:
        one.give_up_core()
    return one


def send(one, data):
    one.from_program(data)
    return one.step()


def receive(one, branch, data):
    one.from_server(branch, data)
    return one.step().to_program


def routed(data, sid=b"1"):
    """Return what a server delivers for the bytes that it got."""
    messages = [one for one in Parser().feed(data) if one.name == b"PUB"]
    return b"".join(one._replace(name=b"MSG", arguments=[one.arguments[0], sid, *one.arguments[1:]]).to_bytes() for one in messages)


def payloads_in(parser, data):
    return [payload for one in parser.feed(data) for payload in one.payloads]


def heard(subscription, sent, **how):
    """Return what a subscriber gets from each fabric."""
    reader = program(**how)
    send(reader, subscription)
    return {branch: found for branch, data in sent.items() if (found := receive(reader, branch, routed(data)))}


def test_a_message_of_the_own_site_arrives_once_and_through_the_site_with_or_without_the_core():
    for has_core in (True, False):
        sent = send(program(has_core=has_core), b"PUB sim.t 1\r\nx\r\n").to_servers
        assert (CORE in sent) == has_core
        assert heard(b"SUB sim.> 1\r\n", sent, headers=True) == {SITE: b"MSG sim.t 1 1\r\nx\r\n"}


def test_another_site_and_a_queue_group_take_the_cores_copy():
    sent = send(program(), b"PUB sim.t 1\r\nx\r\n").to_servers
    assert heard(b"SUB sim.> 1\r\n", {CORE: sent[CORE]}, site="pisa") == {CORE: b"MSG sim.t 1 1\r\nx\r\n"}
    assert list(heard(b"SUB sim.> workers 1\r\n", sent)) == [CORE]
    alone = send(program(has_core=False), b"PUB sim.t 1\r\nx\r\n").to_servers
    assert list(heard(b"SUB sim.> workers 1\r\n", alone, has_core=False)) == [SITE]


def test_a_programs_own_headers_arrive_unchanged():
    sent = send(program(), b"HPUB sim 18 19\r\nNATS/1.0\r\nA: b\r\n\r\nx\r\n").to_servers
    assert heard(b"SUB sim 1\r\n", sent, headers=True) == {SITE: b"HMSG sim 1 18 19\r\nNATS/1.0\r\nA: b\r\n\r\nx\r\n"}


def test_a_message_without_room_for_the_mark_takes_the_cores_branch():
    sent = send(program(), b"PUB sim %d\r\n%b\r\n" % (PAYLOAD_BYTES_MAX, bytes(PAYLOAD_BYTES_MAX))).to_servers
    assert list(sent) == list(heard(b"SUB sim 1\r\n", sent)) == [CORE]


@pytest.mark.parametrize(
    "line",
    [b"PUB payroll.may 0", b"PUB payroll 0", b"PUB sim _INBOX.1 0", b"PUB _INBOX.1 0", b"PUB $g.sim.ask.x 0"],
)
def test_a_head_gets_no_restricted_message_no_request_and_no_reply(line):
    assert list(send(program(), line + b"\r\n\r\n").to_servers) == [CORE]
    refused = send(program(has_core=False), line + b"\r\n\r\n")
    assert not refused.to_servers
    assert b"no core node is reachable" in refused.to_program


@pytest.mark.parametrize("tag", [NOT_LOCAL, UNNAMED_RESTRICTED, "open:sim"])
def test_a_head_gets_nothing_of_topics_that_a_core_node_calls_restricted(tag):
    assert list(send(program(rules=[tag]), b"SUB sim 1\r\nPUB sim 0\r\n\r\n").to_servers) == [CORE]


@pytest.mark.parametrize(
    "line",
    [
        b"MSG payroll.may 1 0", b"MSG $vo.chem.sim 1 0", b"MSG _INBOX.a 1 0", b"MSG sim 1 sim.answers 0",
        b"MSG sim 2 0", b"MSG sim 3 0", b"MSG \x0cpayroll.may 1 0", b"MSG other 4 0", b"-ERR 'Authorization Violation'",
    ],
)  # fmt: skip
def test_a_head_cannot_deliver_a_restricted_message_a_request_or_a_reply(line):
    reader = program()
    send(reader, b"SUB > 1\r\nSUB payroll.> 2\r\nSUB _INBOX.a 3\r\nSUB sim.* 4\r\n")
    assert not receive(reader, SITE, line + b"\r\n\r\n")
    assert receive(reader, SITE, b"MSG sim.t 4 0\r\n\r\n")


def test_reply_subjects_are_screened_in_both_directions():
    one = program()
    assert b"_R_.refused.payroll" in send(one, b"SUB sim 1\r\nPUB sim payroll 0\r\n\r\n").to_servers[CORE]
    assert receive(one, CORE, b"MSG sim 1 payroll 0\r\n\r\n") == b"MSG sim 1 0\r\n\r\n"


def test_a_failover_repeats_only_unconfirmed_messages_and_only_to_the_core():
    one = program()
    send(one, b"PUB sim 1\r\na\r\n")
    receive(one, CORE, PONG)
    send(one, b"PUB sim 1\r\nb\r\n" + PING)
    one.detach(CORE)
    assert not receive(one, SITE, PONG), "the publisher waits"
    one.attach(CORE, token())
    again = one.step().to_servers
    assert {branch: payloads_in(Parser(), data) for branch, data in again.items()} == {CORE: [b"b"]}
    assert receive(one, CORE, PONG) == PONG


def test_an_outage_releases_the_publisher_and_repeats_nothing_later():
    one = program()
    send(one, b"PUB sim 1\r\na\r\n" + PING + b"PUB payroll 0\r\n\r\n" + PING)
    receive(one, SITE, PONG * 2)
    one.detach(CORE)
    one.give_up_core()
    first, error, last = one.step().to_program.splitlines(keepends=True)
    assert (first, b'"payroll"' in error, last) == (PONG, True, PONG)
    one.attach(CORE, token())
    assert not one.step().to_servers


def test_a_returning_core_gets_the_subscriptions_and_the_gap_is_reported():
    reader = program(has_core=False)
    send(reader, b"SUB sim.> 1\r\nSUB gone 2\r\nUNSUB 2\r\n")
    reader.attach(CORE, token())
    assert reader.step().to_servers == {CORE: b"SUB sim.> 1\r\n" + PING}
    assert receive(reader, CORE, PONG) == GAP


def test_a_subscription_that_the_returning_core_refuses_ends_the_connection():
    reader = program(has_core=False)
    send(reader, b"SUB sim.> 1\r\n")
    reader.attach(CORE, token("restricted:sim"))
    assert not receive(reader, SITE, b"MSG sim.t 1 0\r\n\r\n")
    reader.from_server(CORE, b"-ERR 'Permissions Violation for Subscription to \"sim.>\"'\r\n")
    assert reader.step().ends


def test_without_its_head_a_publisher_uses_the_core_and_without_both_it_is_disconnected():
    one = program()
    send(one, b"SUB payroll 1\r\nPUB sim 0\r\n\r\n" + PING)
    receive(one, SITE, PONG)
    one.detach(SITE)
    assert receive(one, CORE, PONG) == PONG
    assert send(one, b"PUB sim 0\r\n\r\n") == (b"", {CORE: b"PUB sim 0\r\n\r\n" + PING}, False)
    one.detach(CORE)
    assert one.step().ends


@pytest.mark.parametrize("ping", [PING, b""])
def test_a_publisher_is_disconnected_without_a_pong_if_its_head_is_lost_with_unconfirmed_messages(ping):
    one = program()
    send(one, b"PUB sim 0\r\n\r\n" + ping)
    assert not receive(one, CORE, PONG)
    one.detach(SITE)
    assert one.step() == (b"", {}, True)


@pytest.mark.parametrize("lang", ["xos", "go"])
def test_a_subscriber_is_disconnected_with_its_head(lang):
    reader = program(lang=lang)
    send(reader, b"SUB sim 1\r\n" + PING)
    assert receive(reader, CORE, PONG) + receive(reader, SITE, PONG) == PONG
    reader.detach(SITE)
    assert reader.step().ends


def test_a_subscription_moves_to_a_late_head_only_when_the_core_is_lost():
    reader, sent = program(), send(program(), b"PUB sim 0\r\n\r\n").to_servers
    reader.detach(SITE)
    send(reader, b"SUB sim 1\r\n")
    reader.attach(SITE, token())
    assert not reader.step().to_servers
    assert receive(reader, CORE, routed(sent[CORE])) == b"MSG sim 1 0\r\n\r\n"
    reader.detach(CORE)
    assert reader.step() == (GAP, {SITE: b"SUB sim 1\r\n"}, False)
    assert receive(reader, SITE, routed(sent[SITE])) == b"MSG sim 1 0\r\n\r\n"


def test_a_ping_awaits_the_head_only_if_something_went_there():
    one = program()
    send(one, b"PUB sim 0\r\n\r\n")
    assert send(one, PING).to_servers == {CORE: PING, SITE: PING}
    assert (receive(one, CORE, PONG * 2), receive(one, SITE, PONG)) == (b"", PONG)
    assert list(send(one, b"PUB payroll 0\r\n\r\n" + PING).to_servers) == [CORE]
    assert receive(one, CORE, PONG) == PONG


def test_a_program_is_not_read_while_too_many_pings_wait_for_a_frozen_head():
    one = program()
    send(one, b"PUB sim 0\r\n\r\n" + PING * (BATCHES_MAX + 1))
    receive(one, CORE, PONG * (BATCHES_MAX + 1))
    assert one.is_full
    assert receive(one, SITE, PONG) == PONG * (BATCHES_MAX + 1)
    assert not one.is_full


@pytest.mark.parametrize(("count", "size"), [(BATCHES_MAX + 1, 0), (17, BACKLOG_BYTES_MAX // 16)])
def test_a_publisher_whose_messages_were_too_many_to_keep_goes_on_but_is_disconnected_by_a_failover(count, size):
    one = program()
    for _ in range(count):
        assert send(one, b"PUB payroll %d\r\n%b\r\n" % (size, bytes(size))).to_servers[CORE]
    assert not one.is_full
    one.detach(CORE)
    assert one.step().ends


def test_the_limit_of_a_subscription_counts_the_messages_of_both_fabrics():
    reader = program()
    send(reader, b"SUB sim 1\r\nUNSUB 1 2\r\n")
    message = b"MSG sim 1 0\r\n\r\n"
    assert [receive(reader, branch, message * count) for branch, count in ((CORE, 1), (SITE, 3), (CORE, 1))] == [
        message,
        message,
        b"",
    ]


def test_a_program_that_answers_no_ping_is_disconnected():
    one = program()
    one.from_server(CORE, PING * SILENT_PINGS_MAX)
    assert not one.step().ends
    one.from_server(SITE, PING)
    assert one.step().ends


@pytest.mark.parametrize(
    "data", [b"PUB a\r\n", b"PUB a -1\r\n", b"PUB a 1\r\nxyz\r\n", b"HPUB a 2 1\r\n", b"PUB a 2000000\r\n", b"CONNECT {}\r\n"]
)
def test_a_line_that_is_not_of_the_protocol_is_refused(data):
    with pytest.raises(BadMessage):
        send(program(), data)


PAYLOADS = st.binary(max_size=20) | st.just(b"\r\nPUB sim 0\r\n\r\n")
HEADERS = st.sampled_from([b"", b"NATS/1.0\r\nA: b\r\n\r\n", b"NATS/1.0\r\nA: c\r\n\r\n"])


@given(
    st.lists(st.tuples(st.sampled_from([[b"sim"], [b"sim", b"1"], [b"payroll"]]), HEADERS, PAYLOADS), max_size=8),
    st.integers(1, 200),
)
def test_messages_are_the_same_however_the_bytes_are_cut(messages, size):
    data, parser = (
        b"".join(Operation(b"PUB", subjects, headers, [payload]).to_bytes() for subjects, headers, payload in messages),
        Parser(),
    )
    runs = [run for at in range(0, len(data), size) for run in parser.feed(data[at : at + size])]
    assert [(run.arguments, run.headers, payload) for run in runs for payload in run.payloads] == messages

"""Who members are, rosters, changes of a group, and what the VO mails to whom."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from kits.vo import NOBODY, ROOT, START, World
from xtreemos.aem.course import Course
from xtreemos.aem.definition.wrappers import NOTIFICATION_BY_VO
from xtreemos.errors import PermissionRefused, UsageError
from xtreemos.fabric.caller import Caller
from xtreemos.foundation.documents import BadDocument
from xtreemos.names import job_id
from xtreemos.node.mail import notifying
from xtreemos.vo import applying, member_calls, people, tokens
from xtreemos.vo.errors import DeliveryFailed, MessageRefused, NotAllowed
from xtreemos.vo.mail import conditions, job_ends
from xtreemos.vo.mail.outbox import CLAIM_S, Outbox
from xtreemos.vo.model import Budget, Erased
from xtreemos.vo.oidc.model import Provider, personal_details, proposed_names
from xtreemos.vo.rosters import client, reader

run = asyncio.run
DAY = 86400
HEAD = "Name,Student number,Email\n"
ROSTER = HEAD + "Jörg Weiß,20231234,jw@example.org\nAnna Lee,,anna.lee@example.org\n"


class School(World):
    """A VO with the administrator alice and the member bob. It is also the transport of its own messages."""

    def open(self):
        self.sent, self.error = [], None
        run(self.member("alice", roles=("admin", "member")))
        run(self.member("bob"))
        self.alice, self.bob = (self.caller(run(self.login(name))) for name in ("alice", "bob"))
        self.call("set_mail", server="mail.example.org", sender="vo@example.org", login="vo", password="hunter2")

    def ask(self, method, params):
        return self.cda.call(method, self.alice, params)

    def call(self, method, caller=None, **params):
        return run(self.cda.call(method, caller or self.alice, params))

    def give_addresses(self):
        for name in ("alice", "bob"):
            self.call("set_person", user=name, person={"mail": f"{name}@example.org"})

    def imported(self, text, group="class"):
        async def work():
            plan = await client.plan_for(self.ask, reader.read(text.encode(), "r.csv"), group)
            return [step.user async for step, _ in client.carry_out(self.ask, plan, source="r.csv", group=group, until=None)]

        return run(work())

    def stored(self):
        return b"".join(entry.value for entry in self.vo_bucket.items.values())

    def published(self):
        return b"".join(entry.value for entry in self.pub.items.values()) + self.audit.path.read_bytes()

    async def mail(self, _settings, _password, _key, message):
        if self.error:
            raise self.error
        self.sent.append(message)

    async def post(self, _url, _key, message):
        self.sent.append(message)

    def delivered(self, after_s=0, alarms=()):
        """Let two core nodes deliver at once; return the recipients, "" for the webhook."""

        async def work():
            await conditions.report(self.another_cda().desk, alarms)
            await asyncio.gather(*(Outbox(self.another_cda().desk).deliver(self) for _ in range(2)))

        self.clock.now += after_s
        self.sent.clear()
        run(work())
        return sorted(message.to.partition("@")[0] for message in self.sent)


@pytest.fixture
def school(tmp_path):
    (world := School(tmp_path)).open()
    yield world
    world.passwords.close()
    world.audit.close()


def test_only_administrators_and_the_member_learn_who_a_member_is(school):
    school.imported(ROSTER)
    school.give_addresses()
    assert [row["origin"] for row in school.call("members", match="JÖRG")["members"]] == ["roster r.csv"]
    for caller in (school.bob, Caller("node", vo="demo", name="alice")):
        assert "example.org" not in str(school.call("members", caller))
        assert not school.call("members", caller, match="jw@")["members"]
        for method in ("member", "set_person", "plan_roster", "mail", "set_mail", "set_webhook", "retry_mail", "test_mail"):
            with pytest.raises(NotAllowed):
                school.call(method, caller, user="u20231234")
    assert school.call("member", school.bob, user="bob")["mail"] == "bob@example.org"
    assert b"@example.org" in school.stored()
    assert b"@example.org" not in school.published()


def test_details_and_mail_go_with_an_erasure_or_a_withdrawn_invitation(school):
    school.imported(ROSTER)
    school.give_addresses()
    school.call("invite", user="bob", again=True)
    school.call("erase", user="bob")
    school.call("remove", user="anna-lee")
    run(school.registry.erased.put("alice", Erased()))  # all that a core node of release 0.3 would leave behind
    run(people.sweep(school.cda.desk))
    assert [word for word in (b"bob@ex", b"Anna", b"alice@ex", b"jw@ex") if word in school.stored()] == [b"jw@ex"]
    assert (school.delivered(), school.call("mail")["outbox"]) == (["jw"], [])


def test_a_providers_account_keeps_its_digits_and_only_a_verified_address():
    assert [next(proposed_names({"email": one}, "a")) for one in ("20231234@x.org", "Jörg.Weiß")] == ["u20231234", "jorg-weiss"]
    claims, uni = {"name": "A", "email": "a@x.org", "preferred_username": "7"}, Provider(name="uni", issuer="")
    assert personal_details(claims, uni) == {"name": "A", "mail": "", "origin": "uni: 7"}
    assert personal_details(claims | {"email_verified": True}, uni)["mail"] == "a@x.org"


@pytest.mark.parametrize(
    "data",
    [
        ROSTER.encode("utf-8-sig"),
        ROSTER.replace(",", "\t").encode("utf-16"),
        ("Name;Physik I\n;;\n" + ROSTER.replace(",", ";") + ";;\n").replace("\n", "\r\n").encode("cp1252"),
        ROSTER.replace("20231234", '"20,231,234.00"').encode(),
        "E-Mail,Name,Vorname,Matr.-Nr.,Note\njw@example.org,Weiß,Jörg,20231234,1\nanna.lee@example.org,Lee,Anna".encode(),
    ],
)
def test_a_roster_is_read_as_spreadsheets_save_it(data):
    rows = [(row.name, row.number, row.mail, row.problem) for row in reader.read(data, "r").rows]
    assert rows == [("Jörg Weiß", "20231234", "jw@example.org", ""), ("Anna Lee", "", "anna.lee@example.org", "")]


@pytest.mark.parametrize("data", [b"", b"PK\x03\x04", b"a,b\n1,2", b"mail,email\n", b'name\n"A\nB', ROSTER.encode("macroman")])
def test_an_unclear_file_is_refused(data):
    with pytest.raises(BadDocument):
        reader.read(data, "r")


def test_a_second_import_adds_only_what_is_new(school):
    assert school.imported(ROSTER) == ["u20231234", "anna-lee"]
    school.give_addresses()
    assert school.imported(ROSTER + "Bob,,BOB@example.org\n" + "Ann,,anna.lee@other.org\n" * 2) == ["anna-lee-2"]
    assert len(school.call("members", group="class")["members"]) == 4
    assert school.delivered() == ["anna.lee", "anna.lee", "jw"]


@pytest.mark.parametrize(
    "row",
    [
        *("A,2.02E+07,a@x.org", "A,1,a b@x.org", "Total,2,", "Lee,A,1,a@x.org", "A,1,new@x.org", "A,020231234,a@x.org"),
        *("Bob,,bob@x.org", "Anna Lee,,al@x.org", "A,20231234,anna.lee@example.org", 'A,1,"a@x.org\nBcc: b@x.org"'),
    ],
)
def test_an_ambiguous_row_changes_nothing(school, row):
    school.imported(ROSTER)
    before = school.stored()
    with pytest.raises(UsageError, match="line 3"):
        school.imported(f"{HEAD}New,5,new@x.org\n{row}")
    assert school.stored() == before


def test_a_change_of_a_group_spares_administrators_and_survives_a_refusal(school):
    def change(method):
        outcome = run(member_calls.change_each(school.ask, run(member_calls.in_group(school.ask, "class")), method))
        return [one["user"] for one in outcome.answers], len(outcome.failures)

    school.imported("User name\nalice\nann\nbob")
    assert [change(method) for method in ("restore", "suspend", "restore")] == [([], 0), (["ann", "bob"], 0), (["bob"], 1)]


def test_secrets_reach_neither_answers_nor_the_audit_nor_the_registry_in_plain_text(school):
    answer = school.call("set_webhook", url="https://chat.example.org/hunter2")
    with pytest.raises(UsageError):
        school.call("set_mail", server="smtp://vo:hunter2@example.org")
    token = school.call("invite", user="dave", person={"mail": "dave@example.org"})["token"]
    everything = school.stored() + school.published() + str(answer).encode()
    assert [word.encode() in everything for word in ("chat.example.org", "hunter2", token)] == [True, False, False]
    assert school.delivered() == ["", "dave"]
    assert [one.to for one in school.sent if token in one.text] == ["dave@example.org"]


def test_mail_survives_a_server_that_is_down_and_a_core_node_that_dies(school):
    school.imported(ROSTER)
    school.error = DeliveryFailed("down")
    assert (school.delivered(), school.call("mail")["outbox"][0]["trouble"]) == ([], "down")
    school.error = RuntimeError()
    with pytest.raises(RuntimeError):
        school.delivered(DAY)
    school.error = None
    assert (school.delivered(CLAIM_S), school.delivered(DAY)) == (["anna.lee", "jw"], [])


def test_refused_mail_waits_for_a_corrected_address_and_a_rescue_is_not_mailed(school):
    school.call("invite", user="dave", person={"mail": "dvae@example.org"})
    school.error = MessageRefused("unknown")
    school.delivered()
    school.error = None
    assert school.delivered(DAY) == []
    school.call("set_person", user="dave", person={"mail": "dave@example.org"})
    school.call("retry_mail")
    assert school.delivered() == ["dave"]
    assert not school.call("invite", ROOT, user="dave", again=True)["mailed"]


def test_end_dates_budgets_and_a_dissolution_are_each_reported_once(school):
    school.give_addresses()
    school.call("set_webhook", url="https://chat.example.org/x")
    school.call("set_end_date", user="bob", until=START + 31 * DAY)
    everybody = ["", "alice", "bob"]
    assert [school.delivered(days * DAY) for days in (0, 1, 1, 22)] == [[], everybody, [], everybody]
    run(school.registry.budgets.put("bob", Budget(holder="bob", core_hours=1, level=80)))
    assert (school.delivered(), school.delivered()) == (everybody, [])
    school.call("close")
    assert (school.delivered(), school.delivered()) == (everybody, [])


def test_an_alarm_begins_and_ends_only_after_two_checks(school):
    school.give_addresses()
    checks = [{"nodes": "n2 is down"} if sign == "x" else {} for sign in ".x.xxx.xx..xx"]
    assert [at for at in range(1, len(checks)) if school.delivered(alarms=conditions.of_alarms(*checks[at - 1 : at + 1]))] == [
        4,
        12,
    ]


def test_applicants_are_mailed_only_after_a_decision_and_keep_their_contact(school):
    school.give_addresses()
    school.call("set_manager", user="bob", groups=["class"])
    link = tokens.parse_token(school.call("add_form", group="class")["link"])
    form = {"id": link.id, "secret": link.secret, "reason": "spam", "terms_sha256": applying.digest_of("")}
    dave, eve = (school.call("apply", NOBODY, user=one, contact=f"D. Lee <{one}@x.org>", **form)["id"] for one in ("dave", "eve"))
    assert school.delivered() == ["alice", "bob"]
    school.call("approve", school.bob, id=dave)
    school.call("reject", school.bob, id=eve, reason="spam")
    assert school.delivered() == ["dave", "eve"]
    assert "spam" not in str(school.sent)
    assert school.call("member", user="dave")["name"] == "D. Lee"


def test_a_notification_mails_only_its_signer_once_and_without_foreign_text(school, monkeypatch):
    def take(job, data=NOTIFICATION_BY_VO):
        spec = SimpleNamespace(
            user="bob", job=job, course=Course(after={job_id(bytes(8)): "any"}, told=True), input=SimpleNamespace(data=data)
        )
        run(notifying.take(school.cda.desk, SimpleNamespace(spec=spec, caller=school.bob), notifying.Ended(b"", 1, "spam")))
        return school.delivered()

    monkeypatch.setattr(job_ends, "DAILY_MAX", 1)
    school.give_addresses()
    with pytest.raises(PermissionRefused, match="no notification"):
        take("first", b"{}")
    assert take("first") == ["bob"]
    assert "spam" not in str(school.sent)
    assert take("first") == []
    with pytest.raises(NotAllowed, match="24 hours"):
        take("second")


def test_a_member_over_the_limit_costs_a_node_one_call_and_stops_nobody_else():
    async def ask(_method, params):
        asked.append(params["record"])
        raise NotAllowed("too many")

    asked, handover = [], notifying.Handover()
    for user in ("bob", "bob", "eve"):
        spec = SimpleNamespace(vo="demo", user=user, env={"XOS_ENDED": '{"failed": 0, "jobs": []}'})
        with pytest.raises(NotAllowed):
            run(handover.admit(SimpleNamespace(ask=ask), SimpleNamespace(spec=spec, record=user)))
    assert asked == ["bob", "eve"]

"""Who members are, rosters, changes of a group, and what the VO mails to whom."""

from __future__ import annotations

import asyncio
import io
from types import SimpleNamespace

import pytest

from kits.vo import NOBODY, ROOT, START, World
from xtreemos.aem.agent.api import JobsApi
from xtreemos.aem.definition.wrappers import NOTIFICATION_BY_VO, NOTIFICATIONS_BY_VO
from xtreemos.aem.detached_options import DetachedOptions
from xtreemos.aem.discovery.registry import RegistryView
from xtreemos.aem.flow import notice
from xtreemos.aem.jobspec import JobSpec
from xtreemos.cli.vo.invite import invite_until
from xtreemos.errors import NoMail, PermissionRefused, TryLater, Unreachable, UsageError
from xtreemos.fabric.caller import Caller
from xtreemos.foundation.documents import BadDocument
from xtreemos.names import job_id, reservation_id
from xtreemos.node.detached import notification
from xtreemos.vo.cda.mail import conditions, job_ends, texts
from xtreemos.vo.cda.mail.outbox import CLAIM_S, Outbox
from xtreemos.vo.cda.members import applications, personal_data
from xtreemos.vo.cda.rosters import client, reader
from xtreemos.vo.cda.settings import withdrawn_reservations
from xtreemos.vo.client import member_calls
from xtreemos.vo.errors import BadToken, DeliveryFailed, MessageRefused, MessageUnconfirmed, NotAllowed
from xtreemos.vo.model import Budget, Erased
from xtreemos.vo.oidc.model import Provider, personal_details, proposed_names
from xtreemos.vo.pki import tokens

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

    def imported(self, text, group="class", *, again=False):
        async def work():
            plan = await client.plan_for(self.ask, reader.read(text.encode(), "r.csv"), group, again=again)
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
            await asyncio.gather(*(Outbox(self.another_cda().desk).deliver(self, posts=posts) for posts in (False, True) * 2))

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
    school.call("invite", user="bob", again=True, send=True)
    school.call("erase", user="bob")
    school.call("remove", user="anna-lee")
    run(school.registry.erased.put("alice", Erased()))  # all that a core node of release 0.3 would leave behind
    run(personal_data.sweep(school.cda.desk))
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


def test_a_change_of_a_group_spares_administrators_and_names_those_who_need_a_new_invitation(school):
    def change(method):
        outcome = run(member_calls.change_each(school.ask, run(member_calls.in_group(school.ask, "class")), method))
        assert not outcome.failures
        return [one["user"] for one in outcome.answers], str(outcome.notes).count("invite ann --again")

    school.imported("User name\nalice\nann\nbob")
    assert [change(method) for method in ("restore", "suspend", "restore")] == [([], 0), (["ann", "bob"], 0), (["bob"], 1)]
    outcome = run(member_calls.call_each(school.ask, "restore", {name: {"user": name} for name in ("ann", "bob")}))
    assert (len(outcome.failures), len(outcome.answers)) == (1, 1)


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
    school.call("invite", user="dave", person={"mail": "dvae@example.org"}, send=False, until=START + 20 * DAY)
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
    form = {"id": link.id, "secret": link.secret, "reason": "spam", "terms_sha256": applications.digest_of("")}
    dave, eve = (school.call("apply", NOBODY, user=one, contact=f"D. Lee <{one}@x.org>", **form)["id"] for one in ("dave", "eve"))
    assert school.delivered() == ["alice", "bob"]
    school.call("approve", school.bob, id=dave)
    school.call("reject", school.bob, id=eve, reason="spam")
    assert school.delivered() == ["dave", "eve"]
    assert "spam" not in str(school.sent)
    assert school.call("member", user="dave")["name"] == "D. Lee"
    school.call("apply", NOBODY, user="dave2", contact="DAVE@x.org", **form)
    shown = [school.call("applications", caller)["applications"][0] for caller in (school.alice, school.bob)]
    assert [one.get("same_as") for one in shown] == ["dave", None]


def test_a_notification_mails_only_its_signer_once_and_without_foreign_text(school, monkeypatch):
    def take(job, data=NOTIFICATION_BY_VO, failed=1):
        spec = SimpleNamespace(
            user="bob",
            job=job,
            submitted_at=START,
            course=DetachedOptions(after={job_id(bytes(8)): "any"}, told=True),
            input=SimpleNamespace(data=data),
        )
        run(
            notification.take(
                school.cda.desk, SimpleNamespace(spec=spec, caller=school.bob), notification.Ended(b"", failed, "spam")
            )
        )
        return school.delivered()

    monkeypatch.setattr(job_ends, "DAILY_MAX", 1)
    school.give_addresses()
    with pytest.raises(PermissionRefused, match="no notification"):
        take("first", b"{}")
    assert take("fine", NOTIFICATIONS_BY_VO["me:fail"], failed=0) == []
    assert take("first") == ["bob"]
    assert "spam" not in str(school.sent)
    assert take("first") == []
    with pytest.raises(NotAllowed, match="24 hours"):
        take("second")
    school.clock.now += 31 * DAY
    with pytest.raises(PermissionRefused, match="30 days"):
        take("first")


def test_a_webhook_carries_a_notification_only_if_it_was_asked_of_a_vo_without_mail(school):
    job, warnings = job_id(bytes(8)), []

    async def warn(line):
        warnings.append(line)

    def submitted(target):
        view = SimpleNamespace(_cda=SimpleNamespace(call=lambda method, params: school.cda.call(method, school.bob, params)))
        registry = SimpleNamespace(notification_channel=lambda user: RegistryView.notification_channel(view, user))
        api = SimpleNamespace(_core=SimpleNamespace(own_job=None, registry=registry, pool=None))
        like = JobSpec(job=job, vo="demo", user="bob", argv=["private"], volumes={})
        return run(JobsApi.notices(api, [target], like, [job], warn=warn))[0]

    def ended(spec):
        run(notification.take(school.cda.desk, SimpleNamespace(spec=spec, caller=school.bob), notification.Ended(b"", 0, job)))
        return school.delivered()

    school.call("set_webhook", url="https://chat.example.org/hook")
    with pytest.raises(NoMail):
        submitted("me")
    school.give_addresses()
    assert (ended(submitted("me")), warnings) == (["bob"], [])
    for_mail = submitted("me")
    school.call("set_mail", server="")
    with pytest.raises(NotAllowed, match="no mail server"):
        ended(for_mail)
    with pytest.raises(NoMail):
        submitted("mail")
    assert ended(submitted("me:fail")) == []
    assert ended(submitted("me")) == [""]
    assert school.sent[0].text == f"For bob: Job {job} succeeded.\n\nSee `xos stat {job}`"
    assert "its webhook gets" in warnings[0]


def test_a_refused_notification_fails_with_the_reason_and_an_unanswered_one_waits(monkeypatch, capsys):
    def hand_over(error):
        async def ask(_method, _params):
            raise error

        spec = JobSpec(job=job_id(bytes(8)), vo="demo", user="bob", argv=["true"], env={"XOS_ENDED": '{"failed": 0, "jobs": []}'})
        return run(notification.hand_over(SimpleNamespace(ask=ask), SimpleNamespace(spec=spec, record=b"")))

    with pytest.raises(TryLater):
        hand_over(Unreachable("down"))
    monkeypatch.setattr("sys.stdin", io.BytesIO(hand_over(NotAllowed("too many")).input.data))
    assert (notice.main(), capsys.readouterr().err) == (1, "the mail was not sent: too many\n")


def approve_as_anna(school):
    link = tokens.parse_token(school.call("add_form")["link"])
    form = {"id": link.id, "secret": link.secret, "reason": "-", "terms_sha256": applications.digest_of("")}
    applied = school.call("apply", NOBODY, user="mal", contact="Anna Lee <anna@x.org>", **form)
    school.call("approve", id=applied["id"])


@pytest.mark.parametrize("roster", ["Email\nanna@x.org", "Name\nAnna Lee", "Name,Login\nAnna Lee,mal"])
def test_an_applicants_details_count_only_once_they_are_verified(school, roster):
    def is_mailed():
        return {school.call("invite", user="mal", again=True, send=True)["mailed"], school.call("member", user="mal")["gets_mail"]}

    approve_as_anna(school)
    school.call("set_person", user="mal", person={"origin": "form"})
    with pytest.raises(UsageError, match="nobody has verified"):
        school.imported(roster)
    assert is_mailed() == {False}
    school.call("set_person", user="mal", person={"mail": "anna@x.org"})
    assert (school.imported(roster), is_mailed()) == ([], {True})


def test_a_removed_impostor_does_not_bar_the_victim(school):
    approve_as_anna(school)
    token = tokens.parse_token(school.call("invite", user="mal", again=True)["token"])
    school.call("accept", NOBODY, id=token.id, secret=token.secret, password="correct horse")
    school.call("remove", user="mal")
    assert school.imported("Name,Email\nAnna Lee,anna@x.org") == ["anna"]


def test_a_user_name_alone_is_shown_as_a_doubt_and_joins_nobody_of_another_name(school):
    def preview(name):
        roster = reader.read(f"Name,Email,Login\n{name},lee@x.org,bob".encode(), "r")
        return run(client.plan_for(school.ask, roster, "class")).steps[0].in_words()

    assert preview("Anna Lee") == "add to the group; only the user name matches (no real name)"
    school.call("set_person", user="bob", person={"name": "Lee, Bob"})
    assert preview("Anna Lee").startswith("the member bob is Lee, Bob")
    assert preview("Bob Lee") == "add to the group; only the user name matches (Lee, Bob)"


def test_the_token_of_a_password_reset_is_mailed_only_on_request(school):
    school.give_addresses()
    school.call("invite", user="dave", person={"mail": "dave@x.org"}, send=False)
    for method in ("member", "suspend", "member"):
        school.call(method, user="bob")
        school.call("invite", user="bob", again=True)
        assert school.delivered() == ["bob"]
        assert tokens.PREFIX not in school.sent[0].text
    school.call("invite", user="bob", again=True, send=True)
    school.call("invite", user="dave", again=True)
    school.delivered()
    assert sorted(one.to for one in school.sent if tokens.PREFIX in one.text) == ["bob@example.org", "dave@x.org"]


def test_a_member_is_told_of_a_reset_even_if_the_address_is_changed_for_it(school):
    def notices():
        school.delivered()
        assert all("alice@demo" in one.text for one in school.sent)
        return sorted((one.kind, one.to) for one in school.sent)

    school.give_addresses()
    school.call("invite", user="bob", again=True, send=False, person={"mail": "second@x.org"})
    assert notices() == [("reset", "bob@example.org")]
    school.call("set_person", user="bob", person={"mail": "third@x.org"})
    school.call("set_person", user="bob", person={"name": "Bob"})
    school.call("invite", user="bob", again=True)
    assert notices() == [("address", "second@x.org"), ("reset", "third@x.org")]


@pytest.mark.parametrize("user", ["bob", "dave"])
def test_no_token_is_mailed_without_its_end_date(school, user):
    params = {"user": user, "again": True, "send": True, "person": {"mail": f"{user}@x.org"}}
    with pytest.raises(UsageError, match="past"):
        run(invite_until(school.ask, params, START - DAY))
    assert school.delivered() == []
    run(invite_until(school.ask, params, START + 99 * DAY))
    assert (school.delivered(), school.call("member", user=user)["member_until"]) == ([user], START + 99 * DAY)


def test_a_message_that_is_never_confirmed_is_sent_three_times(school):
    school.call("test_mail")
    school.error = MessageUnconfirmed("no reply")
    for is_refused in (False, False, True):
        school.delivered(900)
        assert school.call("mail")["outbox"][0]["is_refused"] == is_refused


@pytest.mark.parametrize(("holder", "told"), [("class.each", []), ("class.each.gpu", []), ("bob.gpu", []), ("class.gpu", ["eve"])])
def test_each_kind_of_budget_is_reported_to_those_whom_it_binds(school, holder, told):
    run(school.member("eve"))
    school.give_addresses()
    school.call("set_person", user="eve", person={"mail": "eve@x.org"})
    school.imported("Login\nbob\neve")
    for level in (80, 100):
        run(school.registry.budgets.put(holder, Budget(holder=holder, core_hours=1, level=level, levels={"bob": level})))
        assert school.delivered() == ["alice", "bob", *told]
        assert ("GPU hours" in school.sent[0].text) == ("gpu" in holder)
        assert school.delivered() == []


def test_an_invitation_to_a_wrong_address_ends_with_the_correction(school):
    def correct(user, mail):
        return school.call("set_person", user=user, person={"mail": mail})["revoked"]

    token = tokens.parse_token(school.call("invite", user="dave", person={"mail": "dvae@x.org"})["token"])
    school.call("invite", user="eve")
    assert [correct("eve", "eve@x.org"), correct("dave", "DVAE@x.org"), correct("dave", "dave@x.org")] == [False, False, True]
    with pytest.raises(BadToken):
        school.call("accept", NOBODY, id=token.id, secret=token.secret, password="correct horse")
    assert school.delivered() == []


def test_a_roster_is_one_post_and_names_the_details_that_it_does_not_store(school):
    school.call("set_webhook", url="https://chat.example.org/x")
    school.imported(ROSTER)
    assert school.delivered() == ["", "anna.lee", "jw"]
    assert run(client.plan_for(school.ask, reader.read(b"Login,Email\nbob,b@x.org", "r"), "")).notes[0].endswith("for bob")


def test_a_link_may_lead_to_a_labs_console_and_ends_with_the_membership(school):
    settings = {"server": "mail.example.org", "sender": "vo@example.org"}
    with pytest.raises(UsageError):
        school.call("set_mail", console="http://localhost.example.org", **settings)
    school.call("set_mail", console="http://lab.localhost:8080", **settings)
    school.call("invite", user="dave", person={"mail": "dave@x.org"}, until=START + DAY)
    school.delivered()
    assert f"until {texts.utc(START + DAY)}" in str(school.sent)


def test_canvas_exports_lists_of_recipients_and_persian_names_are_read():
    name = "\u0639\u0644\u06cc\u200c\u0631\u0636"
    (row,) = reader.read(f"Student,ID,SIS User ID,SIS Login ID,Section\n{name},7,2023,ali,A".encode(), "r").rows
    assert (row.name, row.number, row.user) == (name, "2023", "ali")
    rows = reader.read(b"a@x.org; Lee, Bo <b@x.org>, c@x.org;", "r").rows
    assert [(row.name, row.mail) for row in rows] == [("", "a@x.org"), ("Lee Bo", "b@x.org"), ("", "c@x.org")]


def test_a_roster_invites_again_only_those_who_have_never_accepted(school):
    school.give_addresses()
    school.imported(roster := ROSTER + "Bob,,bob@example.org")
    for user in ("bob", "anna-lee"):
        school.call("suspend", user=user)
    assert (school.imported(roster), school.imported(roster, again=True)) == ([], ["u20231234", "anna-lee"])
    assert (school.delivered(), school.call("member", user="bob")["state"]) == (["anna.lee", "jw"], "suspended")


def test_a_preview_names_returning_members_who_are_suspended_or_have_an_end_date(school):
    school.call("set_end_date", user="bob", until=START + DAY)
    school.call("suspend", user="bob")
    assert run(client.plan_for(school.ask, reader.read(b"Login\nalice\nbob", "r"), "class")).notes == [
        "these members stay suspended, and cannot log in: bob",
        f"these members keep their end date, {texts.utc(START + DAY)}: bob",
    ]


def test_a_withdrawn_reservation_is_mailed_once_without_the_nodes_words_and_listed_for_its_holder(school):
    school.give_addresses()
    school.call("set_webhook", url="https://chat.example.org/hook")
    notice = withdrawn_reservations.Notice(id="raaaaaaaaaaaa", user="bob", why="a rule\x1b", ends_at=0)
    report = withdrawn_reservations.table(school.cda.desk)["report_withdrawal"].run
    for node, told in (("n1", ["", "alice", "bob"]), ("n1", []), ("n2", [])):
        run(report(Caller("node", name=node), notice))
        assert school.delivered() == told
        assert all(notice.id in one.text and "a rule" not in one.text for one in school.sent)
    line = f"reservation {notice.id} was withdrawn on n1, n2: a rule?"
    assert [school.call("withdrawals", who)["withdrawals"] for who in (school.bob, school.alice)] == [{notice.id: line}, {}]
    with pytest.raises(NotAllowed):
        school.call("report_withdrawal", id=notice.id, user="bob", why="", ends_at=0)


def test_a_node_reports_only_so_many_withdrawals_of_a_member_in_a_day():
    record = withdrawn_reservations.Withdrawals()
    for number in range(100):
        notice = withdrawn_reservations.Notice(id=reservation_id(bytes([number]) * 8), user="bob", why="", ends_at=0)
        record = record.adding(notice, "n1", 0)
    assert (len(record.current(0)), len(record.current(DAY))) == (withdrawn_reservations.EACH_NODE_MAX, 0)

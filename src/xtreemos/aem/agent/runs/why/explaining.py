"""Collects the facts for `xos why`, `xos run --why`, `xos ps --why` and `far --why`. `scheduling/explanation.py` puts them into words."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from xtreemos.aem.agent.ghost.ports import Hello
from xtreemos.aem.agent.runs.control.details import details_of, why_there
from xtreemos.aem.agent.runs.core import AgentCore
from xtreemos.aem.agent.runs.foreground.search_status import SearchStatus
from xtreemos.aem.agent.runs.parts import parallel
from xtreemos.aem.agent.runs.parts.choice import TooFewFree, choose, neighbours_first
from xtreemos.aem.agent.runs.submission import startable
from xtreemos.aem.agent.runs.submission.description import describe
from xtreemos.aem.agent.runs.submission.detached import Detached
from xtreemos.aem.agent.runs.why import objecting
from xtreemos.aem.agent.runs.why.needs import needs_of
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.detached.model import REASON_CHARS_MAX
from xtreemos.aem.discovery.attendance import Attendance
from xtreemos.aem.discovery.need import LISTING, SOME
from xtreemos.aem.discovery.nodes import GATHER_S, SCORERS, Candidate, NoNode
from xtreemos.aem.discovery.registry import within_cluster
from xtreemos.aem.jobspec import JobSpec, to_wire
from xtreemos.aem.scheduling.explanation import Explanation, Need, Refused, ahead_of, group_others, why_none, why_won
from xtreemos.aem.scheduling.fit import memory_remark, not_matching
from xtreemos.aem.scheduling.model import Obstacle, Request, Scorer
from xtreemos.aem.scheduling.rank import Verdict
from xtreemos.aem.status import JobStatus
from xtreemos.errors import PermissionRefused, RemoteError, UsageError, XosError
from xtreemos.foundation import query
from xtreemos.foundation.values import attested_attributes
from xtreemos.names import check_user

log = logging.getLogger(__name__)

NAMED = "you named it"
CHECKED_MAX = 16


class _Survey(NamedTuple):
    """Fresh answers of all nodes to the query of one job."""

    matching: list[Candidate]
    excluded: list[Verdict]
    silent: Sequence[str]


async def _survey(core: AgentCore, request: Request) -> _Survey:
    attendance = Attendance()
    matching = await core.pool.ask_all(request.where, GATHER_S, attendance, LISTING)
    core.pool.remember(request, matching)
    registered = await core.registry.attested_to_show() if core.registry else {}
    absent = attendance.absent(registered)
    answering = attendance.heard if absent.has_unnamed else attendance.heard | registered.keys() - absent.names
    rest = sorted(answering - {one.node for one in matching}) if request.where else []
    return _Survey(
        matching, [Verdict(node, not_matching(request.where or ""), [Obstacle.NOT_MATCHING]) for node in rest], absent.names
    )


async def _own_standing(core: AgentCore) -> str:
    return await core.registry.standing_on_to_show() if core.registry else ""


def _needs(core: AgentCore, spec: JobSpec, options: JobDefinition | None, standing: str) -> list[Need]:
    needs = needs_of(spec, options, core.own_job, standing)
    theirs = f"the standing --on of {spec.user}"
    return [
        dataclasses.replace(one, said_by=theirs) if one.source == "standing-on" and spec.user != core.user else one for one in needs
    ]


async def _objections(core: AgentCore, spec: JobSpec, survey: _Survey, standing: str) -> objecting.Answers:
    """Return who refuses a job on which node: its user by the standing `--on`, and the others as the nodes that could fit say."""
    verdicts = core.pool.verdicts(survey.matching, (), Request.of(spec))
    possible = [one.node for one in verdicts if not (one.refusal and one.refusal.is_permanent)]
    answers = await objecting.ask_nodes(core.pool, spec, possible[:SOME], reservations=True)
    if len(answers.refused) == SOME < len(possible):  # else the job's node is among the best
        answers = await objecting.ask_nodes(core.pool, spec, possible, reservations=True)
    if standing and core.registry and query.narrowed(spec.where, standing) == spec.where:
        whose = "your standing --on" if spec.user == core.user else f"the standing --on of {spec.user}"
        own = Refused(f"{whose} excludes it", ("user",), "a wider `xos vo standing-on`, which holds for new jobs")
        registered, asked = await core.registry.attested_to_show(), query.parse(standing)
        for one in survey.excluded:
            if (
                spec.node in (None, one.node)
                and one.node in registered
                and not attested_attributes.allows(asked, one.node, registered[one.node])
            ):
                answers.refused[one.node] = own
    return answers


async def _job_of(core: AgentCore, options: JobDefinition, caller: Hello, would: str | None) -> tuple[JobSpec, str]:
    """Return the job that a command line asks for, and its user's standing `--on`. Another user's job has no learned needs."""
    user = core.user if would is None else check_user(would.removesuffix(f"@{core.vo}"))
    if user == core.user:
        return await core.prepare(options, caller), await _own_standing(core)
    if core.own_job is not None or core.registry is None:
        raise PermissionRefused("only an administrator may ask for another user", "ask where you are logged in")
    standing = await core.registry.standing_on_of(user)
    spec = describe(await core.resolved(options, caller, other_user=user, standing=standing), caller, core.vo, user)
    if spec.within:
        raise UsageError("--would does not go with a temporary VO", "its members can ask for themselves")
    if options.where:
        await core.pool.check_query(options.where)
    spec = await within_cluster(core.registry, spec)
    return msgspec.structs.replace(spec, where=query.narrowed(spec.where, standing)), standing


async def of_command(core: AgentCore, options: JobDefinition, caller: Hello, would: str | None = None) -> Explanation:
    """Say where `xos run` would start a job now, of the user who `would` run it. Raises what `xos run` raises before it looks for a node."""
    problems = await core.learner.read_briefly() if core.learner else []
    spec, standing = await _job_of(core, options, caller, would)
    spec = core.own(parallel.parts_of(spec, options)[0] if options.nodes else spec)
    request = Request.of(spec)
    survey = await _survey(core, request)
    refused, unasked = await _objections(core, spec, survey, standing)
    willing = [one for one in survey.matching if one.node not in refused]
    if spec.user == core.user:  # the check reads the user's files
        request = await _with_unable(core, spec, request, willing)
    first: Sequence[Scorer] = neighbours_first(request, willing, options.nodes) if options.nodes else ()
    verdicts = core.pool.verdicts(willing, (), request, first) + survey.excluded
    if options.nodes:
        winners, reason = _choose_parts(core, request, willing, options.nodes)
    else:
        winners, reason = [one.node for one in verdicts if one.refusal is None][:1], why_none(verdicts)
    if not winners and any(objecting.RESERVATION in one.who for one in refused.values()):
        reason = "the job would wait, because nodes are reserved"
    scorer = None
    if winners:
        scorer, reason = (None, NAMED) if spec.node else why_won(verdicts, winners, (*first, *SCORERS))
    usable = {one.node: one.state().capacity.memory_bytes for one in survey.matching}
    reason = "; ".join(filter(None, [reason, *(memory_remark(node, spec.memory_bytes, usable[node]) for node in winners)]))
    others = group_others(verdicts, winners, refused, survey.silent)
    needs = _needs(core, spec, options, standing)
    return Explanation(needs=needs, problems=problems, nodes=winners, scorer=scorer, reason=reason, others=others, unasked=unasked)


async def _with_unable(core: AgentCore, spec: JobSpec, request: Request, found: Sequence[Candidate]) -> Request:
    """Ask the nodes whether they can execute the program, the best first, until enough can. So only nodes that a start would try get a ticket."""
    wanted = spec.part.count if spec.part is not None and spec.part.each else 1
    request = request._replace(unable=core.unable.request(spec).unable)
    unable = dict(request.unable)
    for verdict in core.pool.verdicts(found, (), request)[:CHECKED_MAX]:
        if not wanted or (verdict.refusal is not None and verdict.refusal.is_permanent and verdict.node not in unable):
            continue
        unable[verdict.node] = await _why_unable(core, spec, verdict.node)
        wanted -= not unable[verdict.node]
    return request._replace(unable=tuple(row for row in unable.items() if row[1]))


async def _why_unable(core: AgentCore, spec: JobSpec, node: str) -> str:
    try:
        await core.pool.verify(node, spec.where)
        answer = await core.pool.call(node, "program.check", {"spec": to_wire(await core.with_files(spec, node))})
        return msgspec.convert(answer, dict[str, str]).get("reason", "")[:REASON_CHARS_MAX]
    except (XosError, msgspec.ValidationError) as error:  # such as a node of an earlier version
        log.info("node %s does not check the program: %s", node, error)
        return ""


def _choose_parts(core: AgentCore, request: Request, found: Sequence[Candidate], count: int) -> tuple[list[str], str]:
    """Return the nodes that a parallel job would get, or why it would get none."""
    try:
        choice = choose(core.pool, request, found, count, {})
    except NoNode as error:
        return [], error.message
    return ([], choice.text) if isinstance(choice, TooFewFree) else (choice, "")


async def of_job(core: AgentCore, detached: Detached, status: JobStatus) -> Explanation:
    """Say why a job waits and why each node does not take it now, or why it has got its node."""
    run = core.runs.get(status.job) or core.waiting_run(status.job)
    placing = run.placing if run else SearchStatus()
    spec = await _submission(detached, status) if status.detached else run.spec if run and run.spec.submitted_at else None
    standing = await _own_standing(core) if spec else ""
    needs = _needs(core, spec, placing.options, standing) if spec else ()
    remark = status.reason or status.exit_reason if status.node and status.state != "queued" else ""
    remark = "; ".join(filter(None, (remark, status.node and status.preemption)))
    known = Explanation(
        job=status.job, state=status.state, frozen=status.frozen and not status.has_ended, remark=remark, needs=needs
    )
    if status.state == "queued":
        ahead = await detached.ahead(status.job) if status.detached else None
        known = dataclasses.replace(known, expected_start_at=status.expected_start_at, ahead=ahead)
        if spec is None:
            return dataclasses.replace(known, reason=status.reason)
        request = Request.of(spec)
        survey = await _survey(core, request)
        verdicts = core.pool.verdicts(survey.matching, (), request) + survey.excluded
        refused, unasked = await _objections(core, spec, survey, standing)
        others = group_others(verdicts, (), {**placing.refused, **refused}, survey.silent, waits=True)
        return dataclasses.replace(known, reason=status.reason, others=others, unasked=unasked)
    if not status.node:
        return dataclasses.replace(known, reason=status.reason or status.exit_reason)
    if spec is not None and placing.node == status.node:
        scorer, reason = (None, NAMED) if spec.node else why_won(placing.verdicts, [status.node], SCORERS, placing.refused)
        others = group_others(placing.verdicts, [status.node], placing.refused)
        return dataclasses.replace(known, nodes=[status.node], scorer=scorer, reason=reason, others=others)
    if status.won_by is not None and (status.among or 0) > 1:
        scorer, rival = status.won_by
        reason = f"{ahead_of(rival, scorer)}; {status.among} nodes fitted"
        return dataclasses.replace(known, nodes=[status.node], scorer=scorer or None, reason=reason)
    return dataclasses.replace(
        known, nodes=[status.node], reason=why_there(status, await details_of(core.pool, status, trail=False))
    )


async def _submission(detached: Detached, status: JobStatus) -> JobSpec | None:
    """Return a detached job as it was submitted, a parallel one with the limits of its parts; None if that is not known."""
    try:
        spec = await detached.submission(status.job)
    except RemoteError as error:
        if error.code != UsageError.code:
            raise
        log.info("a manager of an earlier version does not return the submission of %s: %s", status.job, error)
        return None
    return spec and startable.with_limits_of_parts(spec)

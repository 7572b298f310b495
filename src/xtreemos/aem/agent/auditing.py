"""Searches the audit logs of all nodes of a VO, for an administrator."""

from __future__ import annotations

import asyncio
from typing import Any, Final

import msgspec

from xtreemos.aem.discovery.nodes import NodePool
from xtreemos.errors import RemoteError, UsageError, XosError
from xtreemos.vo.audit.search import TEXT_CHARS_MAX, Answer, Question, merge
from xtreemos.vo.client.cda_client import CdaClient
from xtreemos.vo.errors import NoSuchMember

AT_ONCE: Final = 32
SEARCH_S: Final = 30.0
VERIFY_S: Final = 120.0


async def search_audit(pool: NodePool, cda: CdaClient, params: dict[str, Any]) -> dict[str, Any]:
    """Ask `{question, nodes}` of those nodes, or of all that the registry has. Answers `{rows, nodes: [{node, answered, problem, verified}], away}`.

    `away` has the transient nodes that were not named and do not answer. `nodes` lacks those.

    Raises:
        NotAllowed: the caller is no administrator. NoSuchMember: a node is not in the VO.
    """
    try:
        question = msgspec.convert(params.get("question"), Question)
    except msgspec.ValidationError as error:
        raise UsageError(f"that is no search of the audit: {error}") from error
    await cda.call("audit_heads")  # only administrators get an answer: one refusal is clearer than one of each node
    known = {row["node"]: row for row in (await cda.call("node_list"))["nodes"]}
    nodes = sorted(set(params.get("nodes") or known))
    if unknown := [node for node in nodes if node not in known]:
        raise NoSuchMember(f"VO {cda.trust.vo} has no node {unknown[0][:64]}", "see `xos vo node list`")
    turns, answers, silent = asyncio.Semaphore(AT_ONCE), dict[str, Answer](), dict[str, str]()
    unreached: list[str] = []

    async def ask(node: str) -> None:
        async with turns:
            try:
                answer = await pool.call(
                    node, "audit.search", msgspec.to_builtins(question), VERIFY_S if question.verify else SEARCH_S
                )
                answers[node] = msgspec.convert(answer, Answer)
            except XosError as error:
                if not isinstance(error, RemoteError):
                    unreached.append(node)
                silent[node] = "it runs an earlier version" if error.code == "no-such-method" else error.message[:TEXT_CHARS_MAX]
            except msgspec.ValidationError:
                silent[node] = "its answer is malformed"

    await asyncio.gather(*map(ask, nodes))
    away = set() if params.get("nodes") else {node for node in unreached if known[node].get("transient_s")}
    states = [(node, answers.get(node) or Answer(problem=silent[node])) for node in nodes if node not in away]
    return {
        "away": sorted(away),
        "rows": merge(answers, question, cda.trust.vo),
        "nodes": [
            {"node": node, "answered": node in answers, "problem": one.problem, "verified": one.verified} for node, one in states
        ],
    }

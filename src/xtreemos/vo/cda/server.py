"""The server of the credential distribution authority (CDA): authorises each call, dispatches it, and audits the result.

Modules such as `vo/cda/core/sessions.py`, `vo/cda/members/members.py` and `vo/cda/nodes/membership.py` implement the methods. Any number of CDAs of a VO may run at
once (one on every core node): they share the registry and change it by compare-and-set only.
Order of every call: is the method open to this kind of caller -> parameters -> decision -> registry -> audit durable -> reply.
The CDA uses no sockets: `node/` puts `methods()` behind its RPC server.
"""

from __future__ import annotations

import secrets as random
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import msgspec

from xtreemos.errors import InternalError, XosError
from xtreemos.fabric.caller import Caller, CallerKind
from xtreemos.foundation.values import attested_attributes
from xtreemos.vo.audit.audit_log import Audit, AuditRecord
from xtreemos.vo.cda.core import sessions
from xtreemos.vo.cda.core.context import Account, CdaContext, Method
from xtreemos.vo.cda.core.passwords import Passwords
from xtreemos.vo.cda.mail import methods as mail
from xtreemos.vo.cda.members import (
    applications,
    end_dates,
    erasure,
    members,
    open_tokens,
    person_changes,
    reminders,
    robots,
    second_factor,
    vo_closure,
)
from xtreemos.vo.cda.nodes import audit_anchors, clusters, home_sites, membership, personal, site_methods
from xtreemos.vo.cda.oidc import providers, vouchers
from xtreemos.vo.cda.rosters import methods as rosters
from xtreemos.vo.cda.settings import (
    budgets,
    default_constraint,
    defaults,
    images,
    isolation,
    portal,
    rule_versions,
    service_names,
    shared_volumes,
    temporary_vos,
    topic_shares,
    topic_tokens,
    vo_settings,
    withdrawn_reservations,
)
from xtreemos.vo.errors import BadParams, NotAllowed, Revoked
from xtreemos.vo.pki.authority_keys import IssuingKeys, VoSecrets
from xtreemos.vo.registry.store import Registry

Handler = Callable[[Caller, Any], Awaitable[Any]]
REFUSALS_PER_S_MAX: Final = 50
"""Refusals of strangers that are written one by one; a flood beyond it is counted, so that it cannot fill the disk."""

GROWING: Final = frozenset(
    {"add_form", "apply", "approve", "resource_invite", "join_node", "personal_invite", "personal_join", "create_temporary_vo"}
)
"""Methods that a closing VO refuses. `Members` refuses new members itself, because a present one may need a new invitation."""

WORDS_MAX: Final = 64
"""Roles or groups that are looked at for the audit."""


class Cda:
    """The CDA of one VO on one node. `methods()` is its whole surface."""

    def __init__(
        self,
        registry: Registry,
        secrets: VoSecrets,
        clock: Callable[[], float] = time.time,
        rng: Callable[[int], bytes] = random.token_bytes,
        *,
        audit: Audit,
        passwords: Passwords | None = None,
        account: Account | None = None,
        endpoints: tuple[str, ...] = (),
        node: str = "",
        node_extra: Callable[[str, Mapping[str, Any]], Awaitable[Mapping[str, Any]]] | None = None,
    ) -> None:
        """Wire one up.

        Args:
            registry: the VO's two buckets.
            secrets: issuing keys.
            clock: seconds since 1970.
            rng: n -> n random bytes.
            audit: of this node.
            passwords: the hasher; made with production parameters if None.
            account: NATS account minter and publisher; None in tests without servers.
            endpoints: where CDAs of the VO answer, written into tokens.
            node: the name of this core node.
            node_extra: called at joining with (node name, {"core", "addresses", "extra"}); its result is handed to the node.
        """
        self.desk = CdaContext(
            registry=registry,
            keys=IssuingKeys(secrets),
            clock=clock,
            rng=rng,
            passwords=passwords or Passwords(),
            account=account,
            endpoints=endpoints,
            node=node,
        )
        self.audit = audit
        self._refusals = (0, 0)
        self.providers = providers.Providers(self.desk, audit)
        self._table = self._rows(node_extra)

    def _rows(self, node_extra: membership.NodeExtra | None) -> dict[str, Method]:
        return {
            **sessions.table(self.desk),
            **second_factor.table(self.desk),
            **providers.table(self.providers),
            **vouchers.table(self.desk),
            **robots.table(self.desk),
            **members.table(self.desk),
            **open_tokens.table(self.desk),
            **person_changes.table(self.desk),
            **rosters.table(self.desk),
            **mail.table(self.desk),
            **end_dates.table(self.desk),
            **applications.table(self.desk),
            **vo_closure.table(self.desk),
            **erasure.table(self.desk),
            **home_sites.table(self.desk),
            **reminders.table(self.desk),
            **membership.table(self.desk, node_extra),
            **personal.table(self.desk, node_extra),
            **clusters.table(self.desk),
            **audit_anchors.table(self.desk),
            **shared_volumes.table(self.desk),
            **vo_settings.table(self.desk),
            **rule_versions.table(self.desk),
            **budgets.table(self.desk),
            **defaults.table(self.desk),
            **portal.table(self.desk),
            **service_names.table(self.desk),
            **site_methods.table(self.desk),
            **images.table(self.desk),
            **default_constraint.table(self.desk),
            **temporary_vos.table(self.desk),
            **isolation.table(self.desk),
            **topic_tokens.table(self.desk),
            **topic_shares.table(self.desk),
            **withdrawn_reservations.table(self.desk),
        }

    def methods(self) -> dict[str, tuple[frozenset[CallerKind], Handler]]:
        """Return {name: (kinds of caller, handler(caller, params))}; handlers check everything themselves and audit."""
        return {name: (method.kinds, self._handler(name)) for name, method in self._table.items()}

    def _handler(self, name: str) -> Handler:
        async def handle(caller: Caller, params: Any) -> Any:
            return await self.call(name, caller, params)

        return handle

    async def call(self, name: str, caller: Caller, params: Any) -> Any:
        """Carry out one call.

        Raises:
            XosError: refused or failed; it stands in the audit. Other exceptions are bugs: audited as `internal` and raised on.
        """
        method = self._table[name]
        about: dict[str, str] = {}
        try:
            about = _about(params)
            self._admit(method, caller)
            if method.admin and caller.kind == "user":
                await self._still_admin(caller)
            if name in GROWING:
                await vo_closure.check_open(self.desk)
            result = await method.run(caller, converted := _convert(params, method.params))
            about |= method.detail(converted, result) if method.detail else {}
        except XosError as error:
            self._note_refusal(caller, name, about, error)
            raise
        except Exception as error:
            self._note_refusal(caller, name, about, InternalError(type(error).__name__))
            raise
        if method.audited:
            await self.audit.write(self._record(caller, name, about, allowed=True, why=""))
        return result

    def _admit(self, method: Method, caller: Caller) -> None:
        if caller.kind not in method.kinds and "anonymous" not in method.kinds:
            raise NotAllowed(f"{caller} may not ask for this", "log in first: `xos login USER@VO`")
        if caller.kind in ("user", "node", "personal") and caller.vo != self.desk.vo:
            raise NotAllowed(f"{caller} is not of VO {self.desk.vo}")
        if caller.kind == "local" and caller.uid != 0:
            raise NotAllowed("only root of this machine may ask for this")
        if method.admin and caller.kind == "user" and "admin" not in caller.roles:
            raise NotAllowed(f"{caller} is not an administrator of VO {self.desk.vo}", "log in with the role admin, or ask one")

    async def _still_admin(self, caller: Caller) -> None:
        """A certificate may be 12 h old; what an administrator changes is checked against the registry itself."""
        user = await self.desk.registry.users.get(caller.name)
        if user is None or user.record.state != "active" or "admin" not in user.record.roles:
            raise NotAllowed(f"{caller} is no longer an administrator of VO {self.desk.vo}")
        if await self.desk.registry.sessions(caller.name).get(caller.sid) is None:
            raise Revoked("the session is over")

    def _record(self, caller: Caller, name: str, about: Mapping[str, str], *, allowed: bool, why: str) -> AuditRecord:
        detail: dict[str, str | int | bool] = {"address": caller.address} if caller.address else {}
        detail |= about
        if caller.sid:
            detail["sid"] = caller.sid
        return AuditRecord(
            at=self.desk.now(), vo=self.desk.vo, who=str(caller), what=f"cda.{name}", allowed=allowed, why=why, detail=detail
        )

    def _note_refusal(self, caller: Caller, name: str, about: Mapping[str, str], error: XosError) -> None:
        """Write why not. Not waited for: it protects nobody that the disk has it, and strangers must not make us flush."""
        now = self.desk.now()
        second, count = self._refusals
        self._refusals = (now, count + 1) if second == now else (now, 1)
        if self._refusals[1] > REFUSALS_PER_S_MAX and caller.kind == "anonymous":
            return
        skipped = f"; {count - REFUSALS_PER_S_MAX} more were not written" if second != now and count > REFUSALS_PER_S_MAX else ""
        why = f"{error.code}: {error.message}{skipped}"
        self.audit.append(self._record(caller, name, about, allowed=False, why=why))


def _about(params: Any) -> dict[str, str]:
    """Whom the call is about, and which roles, groups, share or attested attributes they get, for the audit: cut short and printable, since strangers choose it."""
    if not isinstance(params, Mapping):
        return {}
    subject = next((params[key] for key in ("user", "node", "sid", "holder", "provider") if isinstance(params.get(key), str)), "")
    about = {"subject": _short(subject)} if subject else {}
    words = next((params[key] for key in ("roles", "groups") if isinstance(params.get(key), list | tuple)), None)
    values = params["attested"] if isinstance(params.get("attested"), Mapping) else params
    about |= {key: _short(str(values[key])) for key in attested_attributes.NAMES if key in values}
    if "share" in params:
        words = ["default" if params["share"] is None else params["share"]]
    return about if words is None else {**about, "set": _short(",".join(map(str, words[:WORDS_MAX])))}


def _short(text: str) -> str:
    return text[:64].encode("ascii", "backslashreplace").decode()


def _convert(params: Any, kind: type[msgspec.Struct]) -> Any:
    try:
        return msgspec.convert(params if params is not None else {}, kind)
    except msgspec.ValidationError as error:
        raise BadParams(f"bad parameters: {error}", "this may be a version difference; see the protocol page") from error

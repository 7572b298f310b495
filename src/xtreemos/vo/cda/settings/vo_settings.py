"""The CDA's methods for VO-wide settings: the rules, the settings for jobs and for storage, and the scheduler's shares.

The rules are Cedar policies. Nodes evaluate them beside their owners' rules, and metadata servers before they create a volume.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec

from xtreemos.errors import TryLater
from xtreemos.fabric.caller import Caller
from xtreemos.foundation import releases
from xtreemos.foundation.values import attested_attributes
from xtreemos.names import HALF_LIVES_S, KEEP_S_MIN, LOST_AFTER_S, SHARES, check_user
from xtreemos.vo.cda.core import stored_secrets
from xtreemos.vo.cda.core.context import CdaContext, Method, kinds
from xtreemos.vo.cda.core.sessions import NoParams
from xtreemos.vo.cda.settings import caps, isolation, oldest_release, rule_versions
from xtreemos.vo.errors import NoSuchMember, NotAllowed
from xtreemos.vo.model import CHAIN_S_MAX, JobSettings, Shares, StorageSettings
from xtreemos.vo.policy import policy_text

AUDITED_CHARS: Final = 2000
"""Of a text that was set, so much goes into the audit."""


class RulesParams(msgspec.Struct, forbid_unknown_fields=True):
    """The whole text from now on; an empty one permits everything. `replaces`: the SHA-256 of the text that must be in force."""

    text: str
    replaces: str | None = None


class SettingsParams(msgspec.Struct, forbid_unknown_fields=True):
    """The settings that change, see `model.JobSettings`. `force`: set `oldest_release` although some nodes are older."""

    lost_after_s: float | msgspec.UnsetType | None = msgspec.UNSET
    keep_s: float | msgspec.UnsetType | None = msgspec.UNSET
    preempt_s: float | msgspec.UnsetType | None = msgspec.UNSET
    half_life_s: Annotated[float, msgspec.Meta(ge=HALF_LIVES_S[0], le=HALF_LIVES_S[1])] | msgspec.UnsetType | None = msgspec.UNSET
    chain_s: Annotated[float, msgspec.Meta(ge=0, le=CHAIN_S_MAX)] | msgspec.UnsetType | None = msgspec.UNSET
    second_factor: Literal["", "admins", "all"] | msgspec.UnsetType = msgspec.UNSET
    catalogue: Annotated[str, msgspec.Meta(max_length=64 * 1024)] | msgspec.UnsetType = msgspec.UNSET
    oldest_release: str | msgspec.UnsetType = msgspec.UNSET
    force: bool | msgspec.UnsetType = msgspec.UNSET


QuotaBytes = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class StorageParams(msgspec.Struct, forbid_unknown_fields=True):
    """The settings that change, see `model.StorageSettings`."""

    home_disks: str | msgspec.UnsetType = msgspec.UNSET
    encrypt_homes: bool | msgspec.UnsetType = msgspec.UNSET
    repair_bytes_s: Annotated[int, msgspec.Meta(ge=0, le=1 << 50)] | msgspec.UnsetType = msgspec.UNSET
    member_bytes: QuotaBytes | msgspec.UnsetType = msgspec.UNSET
    member_quotas: dict[str, QuotaBytes | None] = {}
    """Only the members whose quotas change; nil: the default again."""


class ShareParams(msgspec.Struct, forbid_unknown_fields=True):
    """A member or a group, and its share from now on; nil: the default again."""

    holder: str
    share: Annotated[float, msgspec.Meta(ge=SHARES[0], le=SHARES[1])] | None


def _rules_set(params: RulesParams, answer: Any) -> dict[str, str]:
    digest = policy_text.digest_of(params.text)
    summary = f"{len(policy_text.split(params.text))} rules, sha256 {digest[:12]}, version {answer['version']}"
    return {"set": summary, "sha256": digest, "text": params.text[:AUDITED_CHARS]}


def _settings_set(params: msgspec.Struct, _answer: Any) -> dict[str, str]:
    given = [f"{name}={value!r}" for name, value in msgspec.to_builtins(params).items() if value != {}]
    return {"set": " ".join(given)[:AUDITED_CHARS]}


def _check_times(wanted: JobSettings) -> None:
    if wanted.lost_after_s is not None and not LOST_AFTER_S[0] <= wanted.lost_after_s <= LOST_AFTER_S[1]:
        raise NotAllowed("a job counts as lost after 30 seconds at least and 30 days at most")
    if wanted.keep_s is not None and not wanted.keep_s >= KEEP_S_MIN:
        raise NotAllowed("a job is saved once a second at most")
    if wanted.preempt_s is not None and not 1 <= wanted.preempt_s <= LOST_AFTER_S[1]:
        raise NotAllowed("the wait before a preemption is 1 second at least and 30 days at most")


def _check_assured(wanted: JobSettings, oldest: str) -> None:
    if wanted.half_life_s is not None:
        releases.require_assured(oldest, releases.Feature.CAPS, "other half-lives of past use")
    if wanted.chain_s is not None:
        releases.require_assured(oldest, releases.Feature.INDEPENDENT_JOBS, "chains of jobs")
    if wanted.second_factor:
        releases.require_assured(oldest, releases.Feature.REQUIRED_FACTOR, "required second factors")


def _share_table(desk: CdaContext) -> dict[str, Method]:
    async def shares(_caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer `{shares}`: the shares that are set, by the name of a member or group."""
        held = await desk.registry.shares.get("vo")
        return {"shares": held.record.shares if held else {}}

    async def set_share(_caller: Caller, params: ShareParams) -> dict[str, Any]:
        """Set the share of a member, or of a group that has members; answers as `shares`. Raises NoSuchMember."""
        await desk.roster.refresh()
        member = desk.roster.records.get(params.holder)
        exists = (member is not None and member.state != "removed") or desk.roster.has_tag(params.holder)

        def decide(held: Shares | None) -> Shares:
            shares = dict(held.shares) if held else {}
            was_set = shares.pop(params.holder, None) is not None
            if not exists and not (was_set and params.share is None):
                raise NoSuchMember(
                    f"the VO has no member or group {params.holder[:64]!r}", "see `xos vo members` and `xos vo group`"
                )
            return Shares(shares=shares if params.share is None else shares | {params.holder: params.share})

        return {"shares": (await desk.registry.shares.change("vo", decide)).shares}

    return {
        "shares": Method(kinds("user", "node", "local"), NoParams, shares, audited=False),
        "set_share": Method(kinds("user", "local"), ShareParams, set_share, admin=True),
    }


def table(desk: CdaContext) -> dict[str, Method]:
    """Rows of the CDA's table."""
    shelf = desk.registry.rules

    async def rules(_caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer `{text}`."""
        held = await shelf.get("vo")
        return {"text": isolation.without_guard(held.record.text) if held else ""}

    async def set_rules(caller: Caller, params: RulesParams) -> dict[str, Any]:
        """Take new rules, if they are any; answer `{text, version}`. Raises BadPolicy, and RulesChanged unless the text in force has the SHA-256 `replaces`."""
        from xtreemos.vo.policy.cedar import check_new  # Cedar costs 15 MB: a core node of a VO without rules needs none of it

        check_new(params.text)
        version = await rule_versions.put_in_force(desk, params.text, caller.name or "root", replaces=params.replaces)
        await desk.void_topics()
        return {"text": params.text, "version": version}

    async def settings(_caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer what is set, nil where the software's own value holds."""
        held = await desk.registry.settings.get("vo")
        return msgspec.structs.asdict(held.record if held else JobSettings())

    async def set_settings(_caller: Caller, params: SettingsParams) -> dict[str, Any]:
        """Take new settings; answers as `settings`."""
        changes = msgspec.to_builtins(params)
        force = changes.pop("force", False)
        wanted = JobSettings(**changes)
        _check_times(wanted)
        _check_assured(wanted, changes.get("oldest_release", await desk.registry.oldest_release()))
        if "oldest_release" in changes:
            await oldest_release.check_setting(desk, wanted.oldest_release, force=force)
        stored = await desk.registry.settings.change("vo", lambda old: oldest_release.changed(old or JobSettings(), changes))
        if "oldest_release" in changes and not await stored_secrets.settle(desk):  # a downgrade may follow at once
            raise TryLater("the oldest release is set, but some stored secrets are not converted yet", "repeat the command")
        return msgspec.structs.asdict(stored)

    async def storage(_caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer the VO's settings for files."""
        held = await desk.registry.storage.get("vo")
        return msgspec.structs.asdict(held.record if held else StorageSettings())

    async def set_storage(caller: Caller, params: StorageParams) -> dict[str, Any]:
        """Take new settings for files; answers as `storage`. Raises BadQuery, UsageError."""
        held = await storage(caller, NoParams())
        if params.encrypt_homes is True:
            releases.require_assured(await desk.registry.oldest_release(), releases.Feature.ENCRYPTION, "encrypted homes")
        for user, quota in params.member_quotas.items():
            if quota is not None and await desk.registry.users.get(check_user(user)) is None:
                raise NoSuchMember(f"the VO has no member {user}", "`xos vo members` lists them")
        quotas = {user: quota for user, quota in (held["member_quotas"] | params.member_quotas).items() if quota is not None}
        wanted = StorageSettings(**held | msgspec.to_builtins(params) | {"member_quotas": quotas})
        wanted = msgspec.structs.replace(wanted, home_disks=attested_attributes.checked_disks(wanted.home_disks))
        await desk.registry.storage.put("vo", wanted)
        return msgspec.structs.asdict(wanted)

    return {
        **_share_table(desk),
        **caps.table(desk),
        "storage": Method(kinds("user", "node", "local"), NoParams, storage, audited=False),
        "set_storage": Method(kinds("user", "local"), StorageParams, set_storage, admin=True, detail=_settings_set),
        "settings": Method(kinds("user", "node", "local"), NoParams, settings, audited=False),
        "set_settings": Method(kinds("user", "local"), SettingsParams, set_settings, admin=True, detail=_settings_set),
        "rules": Method(kinds("user", "node", "local"), NoParams, rules, audited=False),
        "set_rules": Method(kinds("user", "local"), RulesParams, set_rules, admin=True, detail=_rules_set),
    }

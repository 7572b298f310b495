"""Every error of the VO room. The text is what a user reads; what an attacker could learn from it was weighed."""

from __future__ import annotations

from xtreemos.errors import PermissionRefused, TryLater, UsageError, XosError


class BadCredential(PermissionRefused):
    """A certificate, signature or proof did not hold; `reason` is a short stable word for logs and tests."""

    code = "bad-credential"

    def __init__(self, reason: str, detail: str = "", hint: str = "log in again: `xos login USER@VO`") -> None:
        super().__init__(f"credential refused: {reason}" + (f" ({detail})" if detail else ""), hint)
        self.reason = reason


class Revoked(BadCredential):
    """A credential that was good once and has been withdrawn."""

    code = "revoked"


class Replayed(BadCredential):
    """A challenge, proof or message was seen before, or is too old."""

    code = "replayed"


class LoginRefused(PermissionRefused):
    """Name or password is wrong; on purpose it does not say which."""

    code = "login-refused"


class PersonalLimit(TryLater):
    """The member has as many personal nodes and unused tokens as the VO allows; no token was made."""

    code = "personal-limit"


class TooManyAttempts(TryLater):
    """Too many failed log-ins of this user or from this place; nothing was checked."""

    code = "too-many-attempts"


class NotAllowed(PermissionRefused):
    """The caller is known and may not do this."""

    code = "not-allowed"


class ReleaseTooOld(PermissionRefused):
    """The VO admits only later releases of XtreemOS than the machine runs. Upgrade the machine."""

    code = "release-too-old"


class BadToken(PermissionRefused):
    """A one-time token is unknown, used, expired or for something else; on purpose it does not say which."""

    code = "bad-token"


class ApplicationPending(TryLater):
    """Nobody has approved or rejected this application for membership yet."""

    code = "application-pending"


class ApplicationRejected(PermissionRefused):
    """The application for membership was rejected; the text has the reason."""

    code = "application-rejected"


class BadTokenText(UsageError):
    """The text is not a token of ours at all."""

    code = "bad-token-text"


class AlreadyThere(UsageError):
    """A user or node of that name exists in the VO."""

    code = "already-there"


class NoSuchMember(UsageError):
    """The VO has no such user, node or session."""

    code = "no-such-member"


class BadPassword(UsageError):
    """A new password breaks a rule."""

    code = "bad-password"


class BadDocument(XosError):
    """A VO document is not signed by the VO's root, or older than one already seen."""

    fault = "peer"
    code = "bad-document"


class BadKeyFile(UsageError):
    """A key file is missing, damaged, not ours, or readable by others; nothing was loaded."""

    code = "bad-key-file"


class RulesChanged(UsageError):
    """Somebody has changed the VO's rules since you read them, so yours were not set. Read them again, and repeat your change."""

    code = "rules-changed"


class BadPolicy(UsageError):
    """A policy text does not parse, breaks the schema, or names a user, group or node that cannot exist; it was not taken."""

    code = "bad-policy"


class AuditBroken(XosError):
    """The audit's hash chain does not hold: somebody changed or cut it."""

    fault = "environment"
    code = "audit-broken"


class Busy(TryLater):
    """Too many password checks are waiting here; another core node may be free."""

    code = "busy"


class CodeNeeded(PermissionRefused):
    """The password is right, and the account also needs a one-time code: type the password, a space and the code."""

    code = "code-needed"


class FactorNeeded(PermissionRefused):
    """The password is right, but the VO requires a second factor, and the account has none. `xos login` sets one up."""

    code = "factor-needed"


class BadIdToken(PermissionRefused):
    """An identity provider's ID token was refused; the message names the part that is wrong."""

    code = "bad-id-token"

    def __init__(self, part: str) -> None:
        super().__init__(f"the provider's ID token has a wrong {part}", "tell an administrator of the VO")
        self.part = part


class ProviderFailed(TryLater):
    """An identity provider did not answer, or its answer was unusable. Running sessions and jobs are not affected."""

    code = "provider-failed"


class UrlRefused(PermissionRefused):
    """A core node contacts an identity provider, mail server or webhook only with TLS at a public address, unless the node's owner has allowed more."""

    code = "url-refused"


class DeliveryFailed(TryLater):
    """The VO's mail server or webhook takes no messages. They stay in the outbox, which `xos vo mail` shows, and are retried."""

    code = "delivery-failed"


class MessageUnconfirmed(DeliveryFailed):
    """A message of the VO was sent, but its server did not answer. After three such attempts it waits for `xos vo mail retry`."""

    code = "message-unconfirmed"
    definite = False


class MessageDeferred(TryLater):
    """The VO's mail server does not take one message now, for example for a full mailbox. It is retried."""

    code = "message-deferred"


class MessageRefused(PermissionRefused):
    """One message of the VO cannot be delivered, for example to a wrong address. Remove the cause, then run `xos vo mail retry`."""

    code = "message-refused"


class VoClosing(PermissionRefused):
    """The VO is being dissolved, and takes no new jobs, members, machines or volumes. Its files can still be read."""

    code = "vo-closing"

    @classmethod
    def of(cls, vo: str, what: str) -> VoClosing:
        """Refuse new `what`, such as jobs."""
        return cls(f"VO {vo} is closing, and takes no new {what}", f"an administrator can reopen it: xos vo dissolve {vo} --undo")


class VoDissolved(PermissionRefused):
    """The VO's root key has ended the VO for good."""

    code = "vo-dissolved"


class BadParams(UsageError):
    """The parameters of a call are not what the method takes; nothing was done."""

    code = "bad-params"

"""The messages that answer one act, such as an invitation. `conditions` has those about the VO's state. Pure."""

from __future__ import annotations

import time
from typing import Final

from xtreemos.vo.cda.mail.model import Message

_IF_UNEXPECTED: Final = "If you have not asked for this, tell another administrator at once."


def utc(at_s: float) -> str:
    """Return a time for a reader whose time zone is unknown."""
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(at_s))


def invitation(vo: str, user: str, *, token: str, expires_at: int, console: str) -> Message:
    """Return the mail with a token. In a link the token is the fragment, which browsers do not send."""
    paragraphs = [
        f"You are invited to {vo}, a computing grid. Your user name is {user}.",
        *([f"Set your password in a browser:\n\n{console}/accept#{token}"] if console else []),
        f"{'Or' if console else 'Set your password'} on a machine with XtreemOS:\n\nxos vo accept {token}",
        f"This works once, until {utc(expires_at)}. Do not forward this mail: anyone who has it can become {user}.",
    ]
    return Message(kind="invitation", subject="Your invitation", text="\n\n".join(paragraphs))


def reset(vo: str, user: str, *, by: str, to: str) -> Message:
    """Return the notice that somebody has made a token which resets an account. It does not contain the token."""
    text = (
        f"An administrator ({by}) has made a token that resets your account {user} in {vo}. "
        f"Whoever has it can set a new password, which also removes a second factor.\n\n{_IF_UNEXPECTED}"
    )
    return Message(kind="reset", subject="Your account is being reset", text=text, to=to)


def address_changed(vo: str, user: str, *, by: str, to: str) -> Message:
    """Return the notice to a member's earlier address."""
    text = f"An administrator ({by}) has changed the mail address of your account {user} in {vo}.\n\n{_IF_UNEXPECTED}"
    return Message(kind="address", subject="Your mail address was changed", text=text, to=to)


def invited(user: str, count: int) -> Message:
    """Return the webhook's version of an invitation, which has no token."""
    text = f"{user} is invited." if count == 1 else f"{user} and {count - 1} more are being invited from a roster."
    return Message(kind="invitation", subject="Invitation", text=text)


def approval(vo: str, user: str) -> Message:
    """Return the mail to an approved applicant. It has no token, since nobody has verified the address."""
    text = f"You are approved as {user} in {vo}.\n\nSet your password with the link or command that you got when you applied."
    return Message(kind="application", subject="Your application is approved", text=text)


def rejection(vo: str, to: str) -> Message:
    """Return the mail to a rejected applicant. It lacks the reason, or a manager could send any text to any address."""
    text = f"Your application to {vo} was rejected.\n\nThe link or command that you got when you applied shows the reason."
    return Message(kind="application", subject="Your application was rejected", text=text, to=to)


def trial(vo: str, to: str = "") -> Message:
    """Return the message by which an administrator tries the settings."""
    return Message(kind="test", subject="Test", text=f"Messages of {vo} arrive here.", to=to)

"""`sbatch --mail-type` as `--notify mail`. A script also runs where no mail can be sent. Pure."""

from __future__ import annotations

from dataclasses import replace

from xtreemos.adapters.batch.options import Chosen, with_ignored
from xtreemos.adapters.batch.words import Order
from xtreemos.errors import EXIT_USAGE, NoMail, NoMailNow, XosError


def options_of(chosen: Chosen) -> dict[str, object]:
    """Return the `Wanted.options` for the mail that a script asks for."""
    kinds = {one.upper() for one in chosen.items("--mail-type")}
    if "NONE" in kinds:
        return {}
    if others := kinds - {"END", "FAIL", "ALL"}:
        chosen.ignore(f"--mail-type={','.join(sorted(others))[:80]}", "mail is sent only for END and FAIL")
    if kinds & {"END", "ALL"}:
        return {"notify": "mail"}
    return {"notify": "mail:fail"} if "FAIL" in kinds else {}


def dropped(order: Order, error: XosError) -> Order | None:
    """If only its mail made a submission fail, return the order without mail, which it names as ignored."""
    if order.wanted.options.get("notify") not in ("mail", "mail:fail"):  # the --notify of an #XOS line is never dropped
        return None
    is_old_agent = error.exit_code == EXIT_USAGE and error.message.startswith("--notify takes")  # it has no code for that
    if error.code not in (NoMail.code, NoMailNow.code) and not is_old_agent:
        return None
    why = "your session is of an earlier release; log in again" if is_old_agent else error.message
    options = {key: value for key, value in order.wanted.options.items() if key != "notify"}
    return replace(order, wanted=replace(order.wanted, options=options), notes=with_ignored(order.notes, "--mail-type", why))

"""The lines of a step's script that deal with *leftovers*: the files that failed attempts have written into a directory or pattern. Pure.

Nothing tells debris from the finished files with which the next attempt resumes, so the step's key `resumes` decides.
The lines belong to the script of `wrapper`, which defines `$_m`, `_end` and, for the outputs to be searched, `_own`.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from xtreemos.aem.flow.disk import MARKS

Rule = Literal["keep", "move", "warn", "refuse"]
NAMES_MAX: Final = 10
"""A message names so many files."""

_OPEN: Final = '"$_m.open"'
"""A file that exists from the first attempt after the task's last success until the next success."""
_BEGAN: Final = f'"$(date -r {_OPEN} -Ins) -0.000000001 seconds"'
"""The moment before `_OPEN` was created. A file system's clock moves in steps, so a leftover may be exactly as old as that file."""
_FIND: Final = f"""\
_find() {{
  [ ! -d "$_f" ] || _f=${{_f%/}}/
  [ ! -e "$_f" ] || find "$_f" -name {MARKS} -prune -o ! -type d -newerct {_BEGAN} "$@"
}}"""
"""Applies an action of `find` to the leftovers in the output `$_f`. The ctime counts, because programs such as tar set the mtime."""
_MOVE: Final = r"""_move() {
  [ "$(_find -print -quit)" ] || return 0
  mkdir -p "${_m%/*}/unfinished" && _find -exec mv --backup=numbered -t "${_m%/*}/unfinished" {} + || exit
  printf 'xos: the unfinished files of %s were moved to %s/unfinished/\n' "${_f#./}" "${_m%/*}" >&2
}"""
"""The files go beside the marks, where a later step that searches the outputs does not find them."""
_LIST: Final = rf"""_l=; _list() {{ _own _find \( -newermt {_BEGAN} -printf '%T@ %p\0' -o -printf '%C@ %p\0' \) | tr '\n\0' '?\n' | sort -u; }}"""
"""Lists the leftovers with the time of their last write. chmod changes the ctime, which therefore counts only if the mtime was set back."""
_NAME_UNCHANGED: Final = rf"""[ -z "$_l" ] ||
  _l=$({{ printf '%s\n' "$_l"; _list; }} | sort | uniq -d | sed -n '1,{NAMES_MAX}s|^[^ ]* \(\./\)*| |p' | tr -d '\n')
[ -z "$_l" ] || printf 'xos: a failed attempt has left files in the outputs:%s; %s\n' "$_l" \
  'give the step "resumes = true" to keep such files, or "resumes = false" to move them away' >&2"""
_CLOSE: Final = f"rm -f {_OPEN} 2>/dev/null"


class Lines(NamedTuple):
    """The lines that run before the step's command, and those that run after its success."""

    before: list[str]
    after: list[str]


def rule_for(resumes: bool | None, *, is_needed: bool) -> Rule:
    """Decide about the leftovers of a step. Without the key `resumes`, no later step may take them for results."""
    if resumes is None:
        return "refuse" if is_needed else "warn"
    return "keep" if resumes else "move"


def lines(rule: Rule) -> Lines:
    """Return the lines that carry out a rule. "warn" and "refuse" ignore the files that the successful attempt has rewritten."""
    if rule == "keep":
        return Lines([_on_repetition(":")], [_CLOSE])
    if rule == "move":
        return Lines([_FIND, _MOVE, _on_repetition("_own _move")], [_CLOSE])
    refusal = ['[ -z "$_l" ] || _end 1'] if rule == "refuse" else []
    return Lines([_FIND, _LIST, _on_repetition("_l=$(_list)")], [_NAME_UNCHANGED, *refusal, _CLOSE])


def _on_repetition(command: str) -> str:
    return f"if [ -e {_OPEN} ]; then {command}; else true 2>/dev/null >{_OPEN}; fi"

"""The fixed command lines of the grid's own jobs and wrappers. Nodes of every release run them, and `legacy` recognises them."""

from __future__ import annotations

from typing import Final

DRIVER: Final = "/run/xos/app/bin/xos"
"""The driver of a detached parallel job runs `xos run --nodes`, so the parts are its children."""
NOTIFICATION: Final = ("python3", "-I", "/run/xos/app/xtreemos/aem/flow/notice.py")
NOTIFICATION_BY_VO: Final = b'{"by_vo": true}'
"""The standard input of the job for `--notify me`."""
_IF_FAILED: Final = b'{"by_vo": true, "if_failed": true}'
NOTIFICATIONS_BY_VO: Final = {"me": NOTIFICATION_BY_VO, "me:fail": _IF_FAILED, "mail": NOTIFICATION_BY_VO, "mail:fail": _IF_FAILED}
POSTS_BY_VO: Final = {
    "me": b'{"by_vo": true, "may_post": true}',
    "me:fail": b'{"by_vo": true, "if_failed": true, "may_post": true}',
}
"""The same in a VO that has only a webhook. Others read its posts, so the submitter signs the permission."""
NOTIFICATION_SHOWN: Final = "notification of --notify"
NOTIFICATION_S: Final = 300.0
NOTIFICATION_BYTES: Final = 128 << 20
NOTIFICATION_VARIABLES: Final = ("http_proxy", "https_proxy", "no_proxy", "HTTPS_PROXY", "NO_PROXY", "SSL_CERT_FILE")
"""With other variables or limits, nodes judge a notification as any other job."""
LINK: Final = ("/bin/sh", "-c", '/bin/mkdir -p "${1%/*}" && /bin/ln -sfT "$2" "$1" && shift 2 && exec "$@"', "xos")
"""Takes the path of a symbolic link, its target, and the command."""

# Pieces of the script of `xtreemos.jobs`.
SCRIPT_VARIABLE = "XOS_SCRIPT"
STREAMS_VARIABLE = "XOS_STREAM_FILES"
"""Tells the agent which files the script opens, one on each line. An agent of an earlier release would refuse an option."""
EVALUATE = f'eval "${SCRIPT_VARIABLE}"'
NUMBER = """\
_a=abcdefghijklmnopqrstuvwxyz234567 _s=${_s#j} _raw=0 _index=${XOS_INDEX:-0}
while [ -n "$_s" ]; do
  _c=${_s%"${_s#?}"}; _c=${_a%%"$_c"*}; _raw=$((_raw * 32 + ${#_c})); _s=${_s#?}
done
_job=$((_raw >> 15))
[ -z "$_driven" ] || _raw=$((_raw | _index))
if [ $((_raw & 32767)) = 0 ]; then _raw=$_job; else _raw=$((1 << 60 | _raw)); fi
"""
"""As `names.job_number` does it, for the id in `$_s`. With `$_driven` that is the id of the array's first task."""

NUMBER_VARIABLE = "XOS_JOB_NUMBER"
"""`--env` with an empty value asks the agent for short numbers, and the agent puts the first one there. An earlier agent leaves it empty."""
SHORT_NUMBER = f"""\
[ -z "${NUMBER_VARIABLE}" ] || _job=${NUMBER_VARIABLE} _raw=$(({NUMBER_VARIABLE} + _index))
unset {NUMBER_VARIABLE}
"""
"""Follows `NUMBER` in the script of a batch job."""

TASK = """\
while [ "$_i" -ge "$3" ]; do _i=$((_i - $3)); shift 3; done
_task=$(($1 + _i * $2))
"""

FOLDER = """\
for _f in /dev/shm/xos-job.*; do
  [ ! -e "$_f" ] || { [ "${_f##*.}" != $$ ] && [ -d "/proc/${_f##*.}" ]; } || rm -rf "$_f" 2>/dev/null
done
_dir=/dev/shm/xos-job.$$
mkdir -m 700 "$_dir" || exit
"""
"""The job's /dev/shm goes with the job, also when it migrates. Tasks of an array may share one, so each removes what ended tasks have left."""
PERSONAL_FOLDER = FOLDER.replace("/dev/shm", '"${XOS_PERSONAL_JOB:-/dev/shm}"')  # noqa: S108
"""The same for a personal grid, whose /dev/shm all accounts share. Nodes of release 0.4 recognise only `FOLDER`."""

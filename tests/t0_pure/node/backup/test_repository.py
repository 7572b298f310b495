"""Which repositories and secrets are taken, and that no message repeats a secret."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from xtreemos.errors import PermissionRefused, UsageError
from xtreemos.node.backup.repository import Repository, check_location, load, parse_secrets, require_roots
from xtreemos.node.backup.restic import messages_of

FILE = Path("backup.env")


@pytest.mark.parametrize(
    ("typed", "spelt"),
    [
        ("/mnt//vault/", "/mnt/vault"),
        ("sftp:backup@vault:/srv/a/", "sftp:backup@vault:/srv/a"),
        ("sftp://backup@vault:2222//srv/a", "sftp://backup@vault:2222//srv/a"),
        ("s3:https://s3.example.org:9000/bucket/vo", "s3:https://s3.example.org:9000/bucket/vo"),
    ],
)
def test_a_location_has_one_spelling(typed, spelt):
    assert check_location(typed) == spelt


@pytest.mark.parametrize(
    "typed", ["", "vault", "rclone:a:b", "sftp:-oX=hunter2:/a", "s3:https://key:hunter2@host/b", "s3:host", "/a\nb"]
)
def test_other_locations_are_refused_without_being_repeated(typed):
    with pytest.raises(UsageError, match="that is no repository") as refused:
        check_location(typed)
    assert "hunter2" not in refused.value.line()


def test_s3_needs_both_keys_so_that_restic_looks_for_no_others():
    secrets = {"RESTIC_PASSWORD": "p", "AWS_ACCESS_KEY_ID": "i"}
    with pytest.raises(UsageError, match="lacks AWS_SECRET_ACCESS_KEY"):
        Repository("s3:host/bucket", secrets).check()
    Repository("s3:host/bucket", {**secrets, "AWS_SECRET_ACCESS_KEY": "k"}).check()


def test_a_secrets_file_may_be_written_for_a_shell_or_on_windows():
    data = "\ufeff# note\r\nexport RESTIC_PASSWORD='a b=#c'\r\n\r\nAWS_ACCESS_KEY_ID = id\r\n".encode()
    assert parse_secrets(data, FILE) == {"RESTIC_PASSWORD": "a b=#c", "AWS_ACCESS_KEY_ID": "id"}


@pytest.mark.parametrize("line", ["hunter2", "RESTIC_PASSWORD_COMMAND=hunter2", "RESTIC_PASSWORD=hunter2", "AWS_ACCESS_KEY_ID="])
def test_a_wrong_line_is_named_by_its_number_only(line):
    with pytest.raises(UsageError, match=r"line 2 of backup\.env") as refused:
        parse_secrets(f"RESTIC_PASSWORD=first\n{line}\n".encode(), FILE)
    assert "hunter2" not in refused.value.line()


def test_the_exit_error_of_a_newer_restic_is_shown_as_text():
    said = '{"message_type":"exit_error","code":10,"message":"Fatal: no repository\\nIs there one?"}'
    assert messages_of(said) == ["Fatal: no repository Is there one?"]


def test_messages_have_no_secrets_and_no_control_characters():
    repository = Repository("/vault", {"RESTIC_PASSWORD": "hunter2"})
    said = 'no hunter2\n{"message_type":"error","item":"/files/\\u001b[2Ja"}\n'
    assert messages_of(repository.without_secrets(said)) == ["no ***", "/files/?[2Ja cannot be read"]
    assert "hunter2" not in repr(repository)


@pytest.mark.root
def test_root_takes_only_paths_that_nobody_else_can_change(tmp_path):
    secrets, theirs = tmp_path / "backup.env", tmp_path / "theirs"
    secrets.write_text("RESTIC_PASSWORD=p\n")
    secrets.chmod(0o640)
    with pytest.raises(PermissionRefused, match="others than root can read"):
        load("/vault", secrets)
    secrets.chmod(0o600)
    assert load("/vault", secrets).secrets == {"RESTIC_PASSWORD": "p"}
    (theirs / "inner").mkdir(parents=True, mode=0o700)
    theirs.chmod(0o755)
    (tmp_path / "link").symlink_to("theirs/inner")
    require_roots(tmp_path / "link")
    os.chown(theirs, 4711, 0)
    with pytest.raises(PermissionRefused, match=f"others than root can change {theirs}"):
        require_roots(tmp_path / "link")

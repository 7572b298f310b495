"""The advice for a mount that has failed."""

from xtreemos.remotefs.mounters import hint_for


def test_apparmor_is_named_only_for_a_denied_mount_on_a_machine_with_its_profile(tmp_path):
    denied, profile = "fusermount3: mount failed: Permission denied", tmp_path / "fusermount3"
    assert not hint_for(denied, profile)
    profile.touch()
    assert "AppArmor" in hint_for(denied, profile)
    assert not hint_for("xos:/home/bob: Permission denied", profile)

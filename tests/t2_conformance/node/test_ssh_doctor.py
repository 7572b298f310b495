"""The doctor's login at a real sshd, and SELinux and FIPS mode in a made-up tree."""

import pytest

from xtreemos.foundation.tools import sshd_path
from xtreemos.node.people import ssh_doctor


@pytest.mark.root
def test_the_trial_login_succeeds_and_names_the_reason_of_an_sshd_that_refuses_ed25519(tmp_path):
    row = ssh_doctor.try_login(sshd_path())
    assert row.state == "ok", row
    strict = tmp_path / "sshd"
    strict.write_text(f'#!/bin/sh\nexec {sshd_path()} -o PubkeyAcceptedAlgorithms=rsa-sha2-512 "$@"\n')
    strict.chmod(0o755)
    row = ssh_doctor.try_login(strict)
    assert (row.state, "not in PubkeyAcceptedAlgorithms" in row.detail) == ("warn", True), row


def test_selinux_and_fips_mode_are_reported_while_they_hinder(tmp_path):
    def reported():
        return [row.name for row in ssh_doctor.restrictions(tmp_path) if row.mend]

    assert reported() == []
    for value, wanted in (("0", []), ("1", ["SELinux", "FIPS mode"])):
        for flag in (tmp_path / "sys/fs/selinux/enforce", tmp_path / "proc/sys/crypto/fips_enabled"):
            flag.parent.mkdir(parents=True, exist_ok=True)
            flag.write_text(value)
        assert reported() == wanted
    (tmp_path / "var/lib/selinux/targeted/active/modules/400/permissive_unconfined_service_t").mkdir(parents=True)
    assert reported() == ["FIPS mode"]

"""The notice about variables that `--cwd copy` leaves out."""

from xtreemos.aem.agent.runs.submission.exposed import newly_left_out


def test_only_a_new_variable_is_named_and_only_once(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    assert newly_left_out(["HOME", "EDITOR"]) == []
    assert newly_left_out(["HOME", "OLDPWD", "SEED"]) == ["jobs in a copy do not get SEED; pass a variable with -e NAME"]
    assert newly_left_out(["EDITOR", "SEED"]) == []

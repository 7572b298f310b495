"""No `--json` field, exit code or option of the agent's commands that a released version had is gone."""

import pytest

from kits import released, surface


@pytest.mark.story
@pytest.mark.timeout(400)
def test_commands_in_a_lab_have_the_fields_and_exit_codes_of_each_release():
    today = surface.in_lab()
    for release in released.ALL:
        kept = surface.kept(release, surface.IN_LAB)
        assert "[].job" in kept["run xos ps -a --json"]
        assert surface.breaks(kept, today) == [], f"release {release}"

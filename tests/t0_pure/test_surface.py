"""No command, option, error code or Python name of a released version is gone. `--json` fields: tests/t5_system/install/test_surface.py."""

import pytest

from kits import released, surface


@pytest.fixture(scope="module")
def today():
    return surface.static()


@pytest.mark.parametrize("release", released.ALL, ids=str)
def test_commands_errors_and_python_names_of_a_release_are_still_there(today, release):
    kept = surface.kept(release, surface.STATIC)
    assert {subject.split()[0] for subject in kept} == set(surface.STATIC)
    assert surface.breaks(kept, today) == []


@pytest.mark.parametrize(
    ("new", "found"),
    [
        ("python f :: 0:a a= !a 1:b b= c=\npython g ::", []),
        ("python f :: 0:a a= 1:b b=", []),
        ("python g ::", ["python f is gone"]),
        ("python f :: 0:a a= !a b=", ["python f lacks 1:b"]),
        ("python f :: 0:a a= !a 1:b b= !b", ["python f now requires b"]),
    ],
)
def test_only_a_loss_or_a_new_requirement_is_a_break(new, found):
    assert surface.breaks(surface.parse("python f :: 0:a a= !a 1:b b="), surface.parse(new)) == found

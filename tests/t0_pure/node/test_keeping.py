"""How often a job with `--keep` is saved."""

from xtreemos.node.moves.keeping import EVERY_S, interval_s


def test_a_dear_checkpoint_is_made_more_rarely_and_more_often_on_a_machine_that_dies():
    assert interval_s(4, 99) == 2 * interval_s(1, 99) == 2 * interval_s(4, 399)
    assert (interval_s(0.001, 1000), interval_s(1000, 0)) == EVERY_S

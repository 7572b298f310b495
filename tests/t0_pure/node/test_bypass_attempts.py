"""When a part asks for a link between native carriers."""

from xtreemos.node.parts.bypass import Attempts


def test_only_a_busy_part_asks_and_once_at_a_time():
    attempts = Attempts(16)
    assert [attempts.begins(8, now_s) for now_s in (0, 1, 1000)] == [False, True, False]


def test_the_pause_doubles_up_to_a_minute_until_a_link_lasts():
    attempts = Attempts(1)
    is_logged = {now_s: attempts.end(now_s) for now_s in range(200) if attempts.begins(1, now_s)}
    assert list(is_logged) == [0, 2, 6, 14, 30, 62, 122, 182]
    assert sum(is_logged.values()) == 1
    assert attempts.begins(1, 300)
    attempts.end(400)
    assert [attempts.begins(1, now_s) for now_s in (401, 402)] == [False, True]

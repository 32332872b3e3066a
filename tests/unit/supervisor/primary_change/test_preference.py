"""The time for which a better node has to be stable."""

from litefs_django.supervisor.primary_change.preference import MEMORY, WAITS, Preference


def test_the_wait_begins_again_after_a_gap() -> None:
    preference = Preference()
    assert preference.waits(["web1"], 0) == {"web1": 10}
    assert preference.waits(["web1"], 9) == {"web1": 1}
    assert preference.waits([], 10) == {}
    assert preference.waits(["web1"], 11) == {"web1": 10}
    assert preference.waits(["web1"], 30) == {"web1": 0}


def test_a_node_that_crashes_every_minute_gets_the_role_back_once() -> None:
    preference, primary, returns = Preference(), "web1", 0
    for now in range(6 * 3600):
        is_up = now % 60 < 50
        primary = primary if is_up else "web2"
        preference.observe_primary(primary, now)
        if preference.waits(["web1"] if is_up and primary != "web1" else [], now) == {"web1": 0}:
            primary, returns = "web1", returns + 1
    assert returns == 1


def test_losses_are_forgotten() -> None:
    preference = Preference()
    for now in range(20):
        preference.count_loss("web1", now)
    assert preference.waits(["web1"], 20) == {"web1": WAITS[-1]}
    preference.waits([], MEMORY)
    assert preference.waits(["web1"], MEMORY + 20) == {"web1": WAITS[0]}

"""Converts what a machine of an earlier machine format reports (DESIGN.md, "Format").

The upgrade then stores its own intent.
"""

from dataclasses import replace

from litefs_django.deploy.common.intent import DEPLOY, Intent
from litefs_django.deploy.machines.facts import Facts

# The machine formats 7 to 12 store an action as a flag. Any other flag is its word with two dashes.
_WORDS = {
    "": DEPLOY,
    "--swap": "replace",
    "--update": "upgrade-os",
    "--change-secret": "change-cluster-secret",
    "--recover": "abandon-lost",
}


def convert(facts: Facts) -> Facts:
    """Return the facts as this version would have stored them."""
    intent = facts.intent
    if intent is None or facts.generation > intent.generation:  # machine format 6 and older store none
        return replace(facts, intent=_unfinished_repair(facts))
    word = _WORDS.get(intent.action, intent.action.removeprefix("--"))
    return replace(facts, intent=replace(intent, action=word))


def _unfinished_repair(facts: Facts) -> Intent | None:
    """Return the intent of a deploy that has started the node with its release, and has stopped before its switch."""
    if facts.last_served in ("", facts.current):
        return None
    generation = facts.generation + 1
    return Intent(generation=generation, target=facts.current, previous=facts.previous, last_good=facts.last_served)

"""Translates between the word of a subcommand, like `replace`, and its old flag, like `--swap`.

Machine format 6 and older had only the flags. Scripts may still pass them, and stored intents still contain them.
"""

from __future__ import annotations

DEPLOY = "deploy"  # the command without a subcommand; users never type this word

# Any other flag is its word with two dashes.
_FLAGS = {
    DEPLOY: "",
    "replace": "--swap",
    "upgrade-os": "--update",
    "change-cluster-secret": "--change-secret",
    "abandon-lost": "--recover",
}
_WORDS = {flag: word for word, flag in _FLAGS.items()}


def flag_for(word: str) -> str:
    return _FLAGS.get(word, f"--{word}")


def word_for(flag: str) -> str:
    return _WORDS.get(flag, flag.removeprefix("--"))

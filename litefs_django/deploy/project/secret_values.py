"""Hides the secrets in texts that the deploy quotes from the project. Its output may end up in a public log of CI."""

import re

HIDDEN = "..."
_WORDS = "AUTH|CREDENTIAL|HOOK|KEY|PASS|PEPPER|PRIVATE|PWD|SALT|SECRET|SIGNATURE|TOKEN"
_LOGIN = re.compile(r"(?<=://)\S*@")
_QUERY = re.compile(r"""(://[^\s?]*\?)[^\s"']+""")
_TOKEN = re.compile(r"(?=[a-z]*\d)[a-z\d]{16,}", re.IGNORECASE)  # too long for a word
_VALUE = r"""("[^"]*"|'[^']*'|\S+)"""
# A variable or a long option with such a name, and its value.
_ASSIGNMENT = re.compile(rf"((?:--|:_)[\w-]*(?:{_WORDS})[\w-]*[= ]|(?:{_WORDS})\w*=){_VALUE}", re.IGNORECASE)
_HEADER = re.compile(rf"""([\w-]*(?:{_WORDS})[\w-]*: )[^"']+""", re.IGNORECASE)
# A login like curl's -u NAME:PASSWORD, and a password like that of mysql -pPASSWORD or docker login -p PASSWORD.
_SHORT_OPTION = re.compile(rf"( (?:-u|--user)[ =]?(?=\S*:)| -p(?=\S)|\blogin\b.*? -p ){_VALUE}")


def is_secret_name(name: str) -> bool:
    return re.search(_WORDS, name, re.IGNORECASE) is not None


def without_secrets(text: str) -> str:
    """Return a value or a command line without the logins and queries of URLs, and without what looks like a key."""
    for pattern in (_ASSIGNMENT, _HEADER, _SHORT_OPTION):
        text = pattern.sub(rf"\1{HIDDEN}", text)
    text = _LOGIN.sub(f"{HIDDEN}@", text)
    text = _QUERY.sub(rf"\1{HIDDEN}", text)
    return _TOKEN.sub(HIDDEN, text)

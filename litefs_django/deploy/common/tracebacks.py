"""Shortens the tracebacks in an error, which may contain the output of several processes."""

import re

# A line with the file and the line number, and the more indented lines of source below it.
_FRAME = r'(?P<indent>[ \t]*)  File "[^\n]*", line \d+[^\n]*\n(?:(?P=indent)  [^\n]*\n)*'
# The frames of one exception, and its message. A SyntaxError may lack the heading.
_TRACEBACK = re.compile(rf"^(?:[^\n]*Traceback \(most recent call last\):\n)?{_FRAME}(?P<error>[^\n]*)", re.MULTILINE)
_PLACE_AND_SOURCE = re.compile(r'(File "[^\n]*", line \d+[^\n]*)(?:\n[ \t]+(?!File ")(\S[^\n]*))?')
# The sentence that Python prints between two chained exceptions.
_CHAIN = re.compile(
    r"\n\s*(?:The above exception was the direct cause|During handling of the above exception).*:\n\s*\n"
)
# A frame in Django, gunicorn, the standard library, this app, "<string>" or manage.py.
_OF_FRAMEWORK = re.compile(
    r"-packages/(django|gunicorn)/|/lib/python3[.\d]*/(?!\w+-packages/)|/litefs_django/|\"<|manage\.py"
)


def shorten(text: str) -> str:
    """Keep each exception once, after the last line that has led to it: of the site's own code, or else of an app."""
    seen: set[str] = set()

    def replace(traceback: re.Match[str]) -> str:
        error = traceback["error"].strip()
        frames = _PLACE_AND_SOURCE.findall(traceback[0])
        of_apps = [(place, source) for place, source in frames if not _OF_FRAMEWORK.search(place)]
        of_site = [(place, source) for place, source in of_apps if "-packages/" not in place]
        # Prefer the innermost frame that the user can change.
        preferred = of_site or of_apps or frames
        place, source = preferred[-1]
        key = f"{place} {error}"
        if key in seen:
            return ""
        seen.add(key)
        if source in ("", error):
            return f"  {place}\n{error}"
        return f"  {place}\n    {source}\n{error}"

    shortened = _TRACEBACK.sub(replace, _CHAIN.sub("\n", text))
    return re.sub(r"\n{3,}", "\n\n", shortened) if seen else text

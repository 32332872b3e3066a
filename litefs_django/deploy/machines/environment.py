"""The site's variables, as each machine stores them outside of the releases (../DESIGN.md, "Secrets").

# 1798131570 5e2bf57d3f40c4b6 f0ef7081e1539ac0
export OLD_KEY='what the last release needs'
export API_KEY='a secret'
export LITEFS_VARIABLES='OLD_KEY API_KEY'
[ "${release##*/}" = b9c61ff71f63 ] || unset OLD_KEY
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from litefs_django.deploy.packing.environment_file import NAMES, as_shell, from_shell

_LAST_LINE = re.compile(r'\[ "\$\{release##\*/\}" = (\w+) \] \|\| unset ([\w ]+)\n\Z')


@dataclass(frozen=True)
class Environment:
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)
    replaced: Sequence[str] = ()  # keyed digests of the values that were replaced; they reveal an old file
    serial: int = 0  # grows with each change; 0 for the variables of a release that is too old
    # The variables that a deploy removes. Until it has succeeded, the release that served before it still gets them.
    leaving: Mapping[str, str] = field(default_factory=dict, repr=False)
    leaving_release: str = ""

    @classmethod
    def parse(cls, script: str) -> Environment:
        if not script.startswith("#"):
            return cls(from_shell(script))
        header, _, rest = script.partition("\n")
        _, serial, *replaced = header.split()
        last = _LAST_LINE.search(rest)
        variables = from_shell(rest[: last.start()] if last else rest)
        del variables[NAMES]
        leaving = {name: variables.pop(name) for name in last[2].split()} if last else {}
        return cls(variables, replaced, int(serial), leaving, last[1] if last else "")

    def as_script(self) -> bytes:
        header = " ".join(["#", str(self.serial), *self.replaced])
        every = {**self.leaving, **self.variables}
        script = f"{header}\n{as_shell({**every, NAMES: ' '.join(every)})}"
        if self.leaving:
            script += f'[ "${{release##*/}}" = {self.leaving_release} ] || unset {" ".join(self.leaving)}\n'
        return script.encode()

    def of_release(self, release: str) -> Mapping[str, str]:
        return {**self.leaving, **self.variables} if release == self.leaving_release else self.variables

    def keeping(self, earlier: Environment, release: str) -> Environment:
        """Return these variables, but let the release keep those of the `earlier` ones that they lack."""
        leaving = {name: value for name, value in earlier.of_release(release).items() if name not in self.variables}
        return replace(self, leaving=leaving, leaving_release=release if leaving else "")

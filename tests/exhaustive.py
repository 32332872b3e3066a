"""The tests that CI leaves out, in parts of at most 30 minutes on two cores.

`.ci/run exhaustive` asks this program for the arguments of tox. It runs outside tox's environments, so it uses only
Python's standard library.
"""

import argparse
from dataclasses import dataclass


@dataclass(frozen=True)
class Tests:
    """One run of pytest. It runs the tests in `paths` that are marked as exhaustive."""

    environment: str
    paths: list[str]
    without: tuple[str, ...] = ()
    workers: int = 1

    @property
    def arguments(self) -> list[str]:
        arguments = ["-m", "exhaustive", *self.paths]
        arguments += [f"--deselect={path}" for path in self.without]
        if self.workers > 1:
            arguments += ["-n", str(self.workers), "--dist", "worksteal"]
        return arguments


@dataclass(frozen=True)
class Program:
    """One run of an environment that has its own test runner, or chooses its own markers."""

    environment: str
    arguments: list[str]


def on_machines(*names: str, without: tuple[str, ...] = ()) -> Tests:
    folder = "tests/system/deploy/"
    return Tests("deploy", [folder + name for name in names], tuple(folder + name for name in without))


# These keep the disk or the processor so busy that the leases of other tests would expire.
HEAVY_FAULTS = (
    "tests/faults/test_clock.py::test_the_primary_keeps_its_role_on_a_busy_machine",
    "tests/faults/test_large.py",
    "tests/faults/test_power_cuts.py",
    "tests/faults/test_soak.py",
)
# These compare with gunicorn's own workers, which drop connections beside five other test processes.
ORACLE = "tests/unit/server/test_oracle.py"
# These must finish before the server's limit of 30 s for a burst, so they need the processor for themselves.
BURSTS = (f"{ORACLE}::test_long_computations", f"{ORACLE}::test_same_responses")
DIRECTORIES_LIKE_A_DISK = "tests/cluster/directories/test_like_a_disk.py"
POPULAR = "tests/system/third_party/test_popular.py"
GALLERY = "tests/system/third_party/test_gallery.py"
FIRST_YEAR = "test_first_year.py::test_first_year"
REPLACEMENTS = "test_three_machines.py::test_replacing_the_primary"
STOPPED_UPGRADES = "test_upgrade.py::test_upgrade_with_all_nodes_stopped"

# CI runs these only on the newest Django, apart from `near_django` in tox.ini.
ALSO_ON_OLDEST = [
    "tests/unit/files",
    "tests/unit/management",
    "tests/unit/monitoring",
    "tests/unit/server",
    "tests/unit/test_huey.py",
    "tests/unit/deploy/rollout/test_migrating.py",
    "tests/unit/deploy/on_machine/test_migrations.py",
    "tests/unit/deploy/packing/test_requirements.py",
    "tests/unit/deploy/review/test_review.py",
    "tests/unit/deploy/rollout/test_way_back.py",
    "tests/mount/backend",
    "tests/mount/commands/test_migrate.py",
    "tests/mount/commands/test_own_sql.py",
    "tests/cluster/forwarding",
]

PARTS: dict[str, list[Tests | Program]] = {
    "nodes": [
        Tests("tests", ["tests/cluster"], without=(DIRECTORIES_LIKE_A_DISK,), workers=3),
    ],
    "faults": [
        Tests("tests", ["tests/faults"], without=HEAVY_FAULTS, workers=2),
    ],
    "heavy faults and the soak test": [
        Tests("tests", list(HEAVY_FAULTS)),
        Program("soak", ["--minutes=5"]),
    ],
    "Django's own test suite": [
        Program("django-suite", []),
    ],
    "machines: releases and leaving": [
        on_machines("test_three_machines.py", "test_untried.py", "test_leaving.py", without=(REPLACEMENTS,)),
    ],
    "machines: interruptions and a large database": [
        on_machines("test_interruptions.py", "test_large.py", "test_rehearsed_pages.py"),
    ],
    "machines: upgrades and installing": [
        on_machines("test_upgrade.py", "test_installing.py", "test_new_project.py", without=(STOPPED_UPGRADES,)),
    ],
    "machines: the first year": [
        on_machines(FIRST_YEAR),
    ],
    "machines: other setups": [
        on_machines("test_other_clusters.py", "test_balancer.py"),
    ],
    "machines: containers and Wagtail": [
        on_machines("test_containers.py", "test_wagtail.py"),
    ],
    "machines: shared files and tasks": [
        on_machines("test_files.py", "test_first_lines.py", "test_tasks.py", "test_copies.py"),
    ],
    "bursts and crowds": [
        Tests("tests", list(BURSTS)),
        Tests("third_party", [GALLERY]),
        on_machines("test_crowd.py"),
    ],
    "popular packages": [
        Tests("popular", [POPULAR]),
    ],
    "machines: upgrades with all nodes stopped": [
        on_machines(STOPPED_UPGRADES),
    ],
    "the oldest Python and Django": [
        Program("oldest", [*ALSO_ON_OLDEST, f"--ignore={ORACLE}"]),
        Program("oldest", ["-n", "0", ORACLE]),
    ],
    "generated calls on files": [
        Tests("tests", [DIRECTORIES_LIKE_A_DISK]),
    ],
    "machines: a recovery and other systems": [
        on_machines("test_first_year.py", without=(FIRST_YEAR,)),
    ],
    "unit tests and LiteFS alone": [
        Tests("tests", ["tests/unit", "tests/mount"], without=BURSTS, workers=3),
    ],
    "other programs and the package": [
        Tests("tests", ["tests/system/programs"], workers=3),
        Tests("third_party", ["tests/system/third_party"], without=(GALLERY, POPULAR)),
        Tests("package", ["tests/system/package"]),
    ],
    "machines: operations, refusals and replacements": [
        on_machines("test_operations.py", "test_refusals.py", "test_status.py", REPLACEMENTS),
    ],
    "machines: DNS records and the web server": [
        on_machines("test_dns.py", "test_web_server.py", "test_updates.py"),
    ],
    "Python 3.15": [
        Program("py315", [f"--ignore={ORACLE}"]),
    ],
    "the README's commands": [
        Tests("readme", ["tests/system/readme"]),
    ],
}
# These parts need a quiet machine, or the whole processor.
ALONE = ("faults", "heavy faults and the soak test", "bursts and crowds", "the README's commands")


def lane_of(title: str) -> str:
    """Return the lane of a part. The machines mostly wait, so `.ci/run` runs the other parts beside them."""
    if title in ALONE:
        return "alone"
    return "machines" if title.startswith("machines:") else "others"


def main() -> None:
    """Print the lane and the arguments of tox, one line for each run."""
    titles = {str(number): title for number, title in enumerate(PARTS, start=1)}
    parser = argparse.ArgumentParser(prog=".ci/run exhaustive", add_help=False)
    parser.add_argument("number", nargs="?", metavar="N")
    chosen = parser.parse_args().number
    if chosen is not None and chosen not in titles:
        choices = "".join(f"\n{number:>4}  {title}" for number, title in titles.items())
        parser.error(f"There is no part {chosen!r}. Choose from:{choices}")
    for number, title in titles.items():
        if chosen in (None, number):
            for run in PARTS[title]:
                print(lane_of(title), "run", "-e", run.environment, "--", *run.arguments)


if __name__ == "__main__":
    main()

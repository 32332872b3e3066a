"""Returns the site's databases to a moment of their backup, or to a kept copy (DESIGN.md, "A change of the data")."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from litefs_django.deploy import layout
from litefs_django.deploy.commands.undo import describe_undo
from litefs_django.deploy.common.kept_copy import OF_PRODUCTION, is_copy_name
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.kept_copies import describe_copies, fetch_copy
from litefs_django.deploy.machines.machine import Call, Machine
from litefs_django.deploy.machines.preflight import connect_to_deployed, require_space
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout import installing
from litefs_django.deploy.rollout.data_change import change_data
from litefs_django.deploy.rollout.history import History
from litefs_django.deploy.rollout.moving_uploads import check_uploads, hidden_directories
from litefs_django.deploy.rollout.old_secrets import IN_THE_DATA, OldSecrets
from litefs_django.deploy.rollout.rebuilding import record_key
from litefs_django.deploy.rollout.rollback import WayBack
from litefs_django.deploy.rollout.switching import Switch
from litefs_django.system.json_records import from_json


@dataclass(frozen=True, kw_only=True)
class _Copies:
    """The result of the task `restore_copies` or `restore_kept`, in on_machine/restore_tasks.py."""

    moment: str  # with its date and its time zone, or the name of a kept copy
    files: Sequence[str]  # the paths on the mount that the copies will replace
    lines: Sequence[str]  # about each database, for the owner


def list_copies(cluster: Cluster, console: Console) -> None:
    """Print the copies that a restore accepts. This takes no lock."""
    connect_to_deployed(cluster)
    console.note(describe_copies(cluster))
    console.note(f"To return to a copy, run `{console.command('restore')} NAME`. With a backup, name any time instead.")


class Restore:
    """A restore to the moment or the copy that the owner has `typed`. Only `run` changes the machines.

    `options` choose the deployment in the command that undoes the restore. With `is_approved`, the owner has agreed to
    the loss of the present data.
    """

    def __init__(
        self,
        cluster: Cluster,
        console: Console,
        typed: str,
        temporary: Path,
        options: Sequence[str] = (),
        *,
        is_approved: bool = False,
    ) -> None:
        self._cluster = cluster
        self._console = console
        self._typed = typed
        self._temporary = temporary
        self._options = options
        self._is_approved = is_approved
        # This reads the status, which the history needs.
        self.primary = cluster.require_primary()
        self._history = History(cluster)
        if self._history.is_removing:
            raise DeployError("`litefs_deploy restore` cannot run while another command is unfinished.")
        assert cluster.newest is not None
        # The operation and the releases before this command. They stay the same while it switches the machines.
        self.last = self._history.last
        self.current = cluster.newest.facts.current
        self._previous = cluster.newest.facts.previous

    @property
    def _continues_last(self) -> bool:
        """True if the last operation is this same restore, and it is unfinished, or some machines have missed it."""
        last = self.last
        is_same = last.action == "restore" and self._typed in (*last.values, last.moment)
        return is_same and (not last.is_done or bool(self._history.late))

    @property
    def needs_only_switch(self) -> bool:
        """True if an earlier run has replaced the data. Importing again would lose the writes since its switch."""
        return self._continues_last and (self._history.is_switched or not self.last.changes_data)

    @property
    def moment(self) -> str:
        """The moment to restore. A later run uses the stored one, because "17:59" means another one each day."""
        return self.last.moment if self._continues_last else self._typed

    def _install(self, id: str, nodes: Collection[str] | None = None) -> Release:
        return installing.install_stored(self._cluster, self._console, id, self._temporary, nodes)

    def find_earlier(self, nodes: list[str]) -> str:
        """Return the release for data from before the current one's migrations, or ""."""
        if is_copy_name(self.moment) and self.moment.endswith(OF_PRODUCTION):  # staging exists to try them
            return ""
        earlier = self.last.target if self._continues_last else self._previous
        if earlier in ("", self.current) or self._cluster.is_too_old(earlier):
            return ""
        return earlier if installing.can_run(self._cluster, earlier, nodes) else ""

    def run(self, *, replaces_secrets: bool) -> None:
        """Replace the data, unless an earlier run has, and bring all machines to the release that fits it."""
        cluster = self._cluster
        if self.needs_only_switch:
            switch = self._switch_again()
        else:
            switch = self._replace_data(replaces_secrets=replaces_secrets)
        release = switch.release
        switch.complete(cluster.running)
        cluster.each(lambda machine: machine.change("configure_public", release.id), cluster.data_nodes, may_die=True)
        record_key(cluster, self._console, release)
        cluster.mark_as_done()

    def _switch_again(self) -> Switch:
        """Repeat only the switch of the last restore."""
        self._console.note(f"The data was already restored to {self.last.moment}. Later writes are kept.")
        release = self._install(self.last.target, nodes=self._cluster.deploy.machines)
        last = self.last
        intent = self._history.plan(
            release.id,
            last.previous,
            action="restore",
            values=last.values,
            moment=last.moment,
            undo_second=last.undo_second,
            databases=last.databases,
        )
        switch = Switch(self._cluster, self._console, release, intent)
        switch.begin()
        switch.one_by_one()
        self._print_undo()
        return switch

    def _replace_data(self, *, replaces_secrets: bool) -> Switch:
        """Make the files to import, choose the release for them, ask the owner, and import them."""
        console = self._console
        primary = self.primary
        release = self._install(self.current)
        is_from_copy = is_copy_name(self.moment)
        if is_from_copy:
            fetch_copy(self._cluster, console, self.moment, primary, self._temporary)
        with console.step("Reading the copy" if is_from_copy else "Reading the backup"):
            if is_from_copy:
                copies = from_json(_Copies, primary.task(release.id, "restore_kept", name=self.moment))
            else:
                copies = from_json(_Copies, primary.task(release.id, "restore_copies", moment=self.moment))
            size = int(primary.ask("size_of", str(self._cluster.layout.RESTORED)))
            require_space(self._cluster, 2 * size, "The restore needs")  # for the transaction, and the database
            fits = _fits(primary, release.id)
            has_uploads = release.shares_uploads and check_uploads(
                self._cluster, release, self._cluster.layout.RESTORED
            )
        self._confirm_repetition(copies.moment)
        console.note("\n".join(copies.lines))
        if has_uploads:
            console.note("At that moment, the uploads were in the database. They will move into the shared directory.")
        previous = self._previous
        if not fits:
            current = release
            release, previous = self._choose_for_older_data(current)
            self._try_migrations(current, will_apply=release is current)
        if not self._is_approved:
            self._confirm(release, replaces_secrets=replaces_secrets)

        # After an attempt that has left the primary pinned, only its moment is from before the first import.
        may_be_half_restored = self._history.has_unsettled_data and primary.facts.is_pinned
        keeps_undo = self.last.action == "restore" and may_be_half_restored
        intent = self._history.plan(
            release.id,
            previous,
            action="restore",
            values=[self._typed],
            moment=copies.moment,
            changes_data=True,
            undo_second=self.last.undo_second if keeps_undo else 0,
            databases=[Path(file).name for file in copies.files],
        )
        switch = Switch(self._cluster, console, release, intent)
        switch.begin()

        def before_import() -> None:
            if not keeps_undo:
                self._record_undo()

        with console.step("Replacing the data, while requests wait"):
            call = Call.of_task(self.current, "import_restored", {"files": copies.files})
            if has_uploads:
                call = Call(("then_move_uploads", self.current, *call.words), call.data)
            output = change_data(self._cluster, console, self._history, primary, call, before_import)
            console.note(output.partition(layout.RESULT)[0].strip())
            self._print_undo()  # now, because the site may fail with the restored data
            switch.verify()
        return switch

    def _confirm_repetition(self, moment: str) -> None:
        if self.last.action == "restore" and self.last.is_done and moment == self.last.moment:
            problem = (
                f"The data was already restored to {moment}. Another restore undoes the writes since then, so it needs "
                "your confirmation in a terminal."
            )
            self._console.insist(problem, "Restore again")

    def _confirm(self, release: Release, *, replaces_secrets: bool) -> None:
        self._console.note(IN_THE_DATA)
        is_begun = self.last.action == "restore" and not self.last.is_done and self.last.target == release.id
        secrets = OldSecrets.find(self._cluster, self.current, release.id)
        secrets.confirm(self._console, has_approval=replaces_secrets or is_begun)
        self._console.confirm_loss(f"Replace the site's data, and keep the present data on {self.primary.name}")

    def _try_migrations(self, current: Release, *, will_apply: bool) -> None:
        """Raise DeployError if the site could not start with the restored data."""
        console = self._console
        try:
            with console.step("Trying the later migrations on a copy of the restored data"):
                untried = self.primary.task(current.id, "rehearse_restored")
        except Unreachable:
            raise
        except DeployError as error:
            problem = f"{error}\nThe later migrations of release {current.id} failed on a copy of the restored data."
            if will_apply:
                fix = "Choose a later moment, or first deploy a release whose migrations work on that data."
                console.insist(f"{problem} The site would not start. Nothing was changed. {fix}", "Restore anyway")
            else:
                console.note(f"Warning: {problem} Correct them before you deploy that release again.")
            return
        for sentence in untried:
            console.note(f"Warning: {sentence}")

    def _record_undo(self) -> None:
        """Store the second of the undo. Call this when nothing writes."""
        intent = self._cluster.intent
        assert intent is not None  # `Switch.begin` has stored it
        if is_copy_name(intent.moment):
            second = self._keep_present_data(intent.databases)
        else:
            second = int(self.primary.ask("date", "+%s"))  # the import waits for its end
        self._cluster.store_intent(replace(intent, undo_second=second))

    def _keep_present_data(self, databases: Sequence[str]) -> int:
        """Make the copy that undoes the restore. Return its second, or 0 after a failure."""
        try:
            return int(self.primary.task(self.current, "keep_before_restore", databases=databases))
        except Unreachable:
            raise
        except DeployError as error:
            # Damaged data fails the check, and is a reason to restore. litefs_import keeps it unchecked.
            self._console.note(f"Warning: the present data cannot be kept as a copy for `restore`. {error}")
            return 0

    def _print_undo(self) -> None:
        assert self._cluster.intent is not None
        self._console.note(describe_undo(self._cluster, self.primary, self._cluster.intent, self._options))

    def _choose_for_older_data(self, current: Release) -> tuple[Release, str]:
        """Return the release to run, and the one for its rollback."""
        note = self._console.note
        if earlier := self.find_earlier(current.nodes):
            older = self._install(earlier, nodes=current.nodes)
            has_files = not hidden_directories(current, older)
            if has_files and _fits(self.primary, older.id) and not _is_too_new(self.primary, current.id, older.id):
                note(f"That was before the migrations of release {current.id}, so the site returns to {older.id}.")
                return older, ""  # as after a rollback, there is no release further back
        note(f"Warning: release {current.id} will apply its later migrations to this data again.")
        return current, self._previous


def _fits(machine: Machine, release: str) -> bool:
    """Return True if the restored copies have all migrations of this release."""
    return bool(machine.task_on_copies(release, machine.layout.RESTORED, "is_migrated"))


def _is_too_new(machine: Machine, current: str, older: str) -> bool:
    """Return True if the copies have some of the current release's migrations, with which the older one cannot run."""
    known = machine.task(older, "known_migrations")
    way = from_json(WayBack, machine.task_on_copies(current, machine.layout.RESTORED, "plan_way_back", known=known))
    return bool(way.names or way.obstacles)

"""Runs the jobs of a sweep on standby machines, one after another."""

import asyncio
import dataclasses
import time
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from p2pfl.budget.source import random_id
from p2pfl.errors import NetworkError, UsageError
from p2pfl.grid.node.node import GridNode, default_scientist_name
from p2pfl.grid.node.session import Session
from p2pfl.migrations.sweeps.earlier_placement import are_only_labels
from p2pfl.printable import format_names, pluralize, shell_quote
from p2pfl.recipe.from_settings import build_network_recipe, build_run_recipe, convert_types
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.identity.observed import write_inputs
from p2pfl.simulation.sweeps.jobs import Row, SweepJob, failed_row
from p2pfl.simulation.sweeps.plan import Plan
from p2pfl.specs.matching import find_name
from p2pfl.standby.messages import OWN_DATA, READING_DATA, Offer, RunId, RunSpec
from p2pfl.standby.terms import hash_columns
from p2pfl.storage.files import atomic_files
from p2pfl.storage.run_layout import SWEEP_ATTEMPT_FILE
from p2pfl.storage.run_lock import lock_run_folder
from p2pfl.sweeps.lan_attempt import AttemptEnd, LanAttempt, stop_run
from p2pfl.sweeps.lan_machines import FoundMachine, describe_machine, fetch_fingerprint, find_machines, list_machines
from p2pfl.sweeps.lan_outdated import read_fingerprints, set_aside_runs_of_other_data, set_aside_runs_of_other_peers
from p2pfl.sweeps.lan_run_folder import LanRunFolder
from p2pfl.sweeps.lan_settings import CodeFile, build_run_spec, find_node_names, read_code_files, wait_by_default
from p2pfl.sweeps.placement import Placement, extend_placement, place_by_name, read_placement, write_placement
from p2pfl.telemetry.run_folder.endings import reason_code_of
from p2pfl.types import PeerId

MAX_ATTEMPTS = 3  # at one run
_MAX_OUTAGES = 10  # during one run, in which no machine answers
MAX_WAIT_S = 600.0  # for a machine that is not ready
_DISK_WAIT_S = MAX_WAIT_S / 2  # then a run is attempted again, since a quota never shows in the free space
_WAIT_INTERVAL_S = 0.5
_PROGRESS_INTERVAL_S = 30.0


class LanSweep:
    """The submitter of a sweep, which joins the network only if it has to place or run something."""

    def __init__(self, folder: Path, network: str | None, address: str | None, say: Callable[[str], None]) -> None:
        """Read the folder's placement, or raise `UsageError` if the folder contains a simulated sweep."""
        self._folder = folder
        self._network = network
        self._addresses = () if address is None else (address,)
        self._say = say
        self._placement = read_placement(folder)
        self._resources = ExitStack()
        self._has_listed = False
        self._code: list[CodeFile] = []
        self._last_id: str | None = None  # of the attempt that has reserved the machines
        self._abandoned_ids: set[str] = set()
        self._names_by_job: dict[str, tuple[str, ...]] = {}
        self._offers: dict[PeerId, Offer | None] = {}  # before the latest attempt
        self._fingerprints: dict[str, str] = {}  # by peer, with which the finished runs have been compared

    @cached_property
    def _session(self) -> Session:
        node = GridNode(
            default_scientist_name(), network=self._network, observer=True, next_if_taken=True, peers=self._addresses
        )
        return self._resources.enter_context(Session(node))

    def close(self) -> None:
        """Free the machines for other submitters, and leave the network."""
        with self._resources:
            if self._last_id is not None:
                machines = self._placement.machines
                self._session.run_coroutine(partial(stop_run, self._session.node, self._last_id, machines))

    def prepare(self, plans: list[Plan], with_own_data: Callable[[], list[Plan]]) -> list[Plan]:
        """Check the plans, find machines for all their seats, and return the plans to run.

        Args:
            with_own_data: Builds the plans for machines that all have their own data, if the sweep names no dataset.

        Raises:
            UsageError: A setting only applies to simulations, or too few machines fit.
        """
        if any(plan.sweep.references for plan in plans):
            raise UsageError("baselines only exist in simulations. Remove the references, or simulate them elsewhere.")

        # The choice of data is open if the sweep names no dataset.
        is_data_open = not any("data" in plan.sweep.base or "data" in plan.axes for plan in plans)
        if is_data_open and (self._placement.has_own_data or any(map(_sets_columns, plans))):
            plans = with_own_data()
            is_data_open = False
        plans = self._with_defaults(plans)
        jobs = self._jobs_of(plans)
        peers = max(build_run_spec(job).peers for job in jobs)
        self._code = read_code_files(jobs)
        names = dict.fromkeys(name for job in jobs for name in self._node_names(job))
        missing = self._placement.find_missing(names)
        if peers <= len(self._placement.seats) and not missing:
            return plans

        # Find more seats. If the choice is still open and every machine has its own data, the sweep uses that.
        machines = self._session.run_coroutine(partial(find_machines, self._session.node, peers, missing))
        offers = [machine.offer for machine in machines if machine.offer is not None]
        if is_data_open and not self._placement.seats and offers and all(offer.data == OWN_DATA for offer in offers):
            plans = self._with_defaults(with_own_data())
            jobs = self._jobs_of(plans)
            self._placement = replace(self._placement, has_own_data=True)
        self._place(jobs, machines, peers, missing)
        return plans

    def _with_defaults(self, plans: list[Plan]) -> list[Plan]:
        if not self._placement.has_current_defaults:
            return plans
        return [dataclasses.replace(plan, add_defaults=wait_by_default) for plan in plans]

    def _node_names(self, job: SweepJob) -> tuple[str, ...]:
        """Return the names of the peers that a job's topology chooses, by seat, or an empty tuple."""
        if job.key not in self._names_by_job:
            self._names_by_job[job.key] = find_node_names(job)
        names = self._names_by_job[job.key]
        if not self._placement.has_current_defaults and are_only_labels(names, self._placement.names):
            return ()
        return names

    def _seats_of(self, job: SweepJob) -> Placement:
        return self._placement.for_run(convert_types(job.settings, Recipe).peers, self._node_names(job))

    def _jobs_of(self, plans: Sequence[Plan]) -> list[SweepJob]:
        return [cell.job for plan in plans for cell in plan.cells(self._folder)]

    def _place(
        self, jobs: Sequence[SweepJob], machines: Sequence[FoundMachine], peers: int, wanted: Sequence[str]
    ) -> None:
        """List the machines, and assign the seats to those that fit, first to the peers that the topologies name."""
        node = self._session.node
        specs = [build_run_spec(job) for job in jobs]
        problems = {
            each.id: each.describe_misfit(specs, self._code) or each.describe_unavailability() for each in machines
        }
        list_machines(node.network, machines, problems, self._say)
        self._has_listed = True
        capacities = {each.id: each.offer.max_peers for each in machines if each.offer and not problems[each.id]}
        names = {each.id: each.name for each in machines}
        placement = place_by_name(self._placement, wanted, names, capacities)
        if machines and (missing := placement.find_missing(wanted)):
            raise UsageError(_describe_missing(missing, machines, problems))
        placement = extend_placement(placement, peers, names, capacities)
        if len(placement.seats) < peers or not machines:
            raise UsageError(self._describe_shortage(peers, len(placement.seats), machines, problems, specs[0]))
        write_placement(self._folder, placement)
        self._placement = placement

    def _describe_shortage(
        self, peers: int, seats: int, machines: Sequence[FoundMachine], problems: Mapping[PeerId, str], spec: RunSpec
    ) -> str:
        """Return the error message, with a fix, for a sweep that needs `peers` peers but has only `seats` seats."""
        node = self._session.node
        needs = f"the sweep needs {pluralize(peers, 'peer')}"
        command = "p2pfl start --standby"
        if spec.data == OWN_DATA:
            command += f" --data ITS-OWN-DATA --submitter {node.id}"
        if not machines:
            missing = f"{needs}, but no machine is standing by in network {node.network!r}. On each machine, run:"
            return node.lockout_message or f"{missing}\n{command}"
        text = f"{needs}, but the machines that fit can host {seats}."
        if unfit := [f"{each.name}: {problems[each.id]}" for each in machines if problems[each.id]]:
            text += f" {unfit[0]}."
        elif spec.data == OWN_DATA:
            text += f" Set peers to {seats}."
        else:
            text += f" Set peers to {seats}, or let a machine host several with --max-peers."
        return f"{text} To add a machine, run there:\n{command}"

    def set_aside_outdated_runs(self, jobs: Sequence[SweepJob], note: Callable[[str], None]) -> None:
        """Free the folders of finished runs whose data has changed, or whose machines were not the named ones."""
        set_aside_runs_of_other_peers({Path(job.folder): self._seats_of(job).names for job in jobs}, note)
        owners = {peer for run in read_fingerprints(self._folder).values() for peer in run}
        if not owners:
            return
        self._fingerprints = self._session.run_coroutine(partial(self._fetch_fingerprints, owners))
        set_aside_runs_of_other_data(self._folder, self._fingerprints, note)
        if unknown := [peer for peer, fingerprint in self._fingerprints.items() if not fingerprint]:
            note(
                f"keeping the finished runs, although the data of {format_names(unknown, conjunction='and')} could not "
                "be checked. To check it, repeat the command while all machines stand by."
            )

    async def _fetch_fingerprints(self, names: Collection[str]) -> dict[str, str]:
        peers = [peer for peer in self._placement.seats if peer.name in names]
        requests = (fetch_fingerprint(self._session.node, peer.machine_id, MAX_WAIT_S) for peer in peers)
        return dict(zip((peer.name for peer in peers), await asyncio.gather(*requests), strict=True))

    def _notice_changed_data(self, fingerprints: Mapping[str, str], note: Callable[[str], None]) -> None:
        """Keep the results from mixing two versions of the data, if an owner has changed it during the sweep."""
        if fingerprints.items() <= self._fingerprints.items():
            return
        self._fingerprints |= fingerprints
        if set_aside_runs_of_other_data(self._folder, fingerprints, note):
            note("to make those runs with the new data, repeat the command.")

    def run(
        self, note: Callable[[str], None], jobs: Sequence[SweepJob], is_stopped: Callable[[], bool]
    ) -> Generator[Row]:
        """Yield the row of each job that has ended. A run that an earlier call has left behind comes first."""
        if jobs and not self._has_listed:
            self._session.run_coroutine(partial(self._check_placed_machines, jobs))
        for job in sorted(jobs, key=lambda job: _read_attempt(job) is None):
            if is_stopped():
                return
            try:
                build_run_recipe(job.settings)
                spec = build_run_spec(job)
                build_network_recipe(spec.settings).schedule(spec.peers)
            except UsageError as error:
                yield failed_row(job, str(error), reason_code_of(error))
                continue
            try:
                with lock_run_folder(Path(job.folder)):
                    row = self._session.run_coroutine(partial(self._run_job, job, spec, is_stopped))
            except OSError as error:
                raise UsageError(f"cannot write to {job.folder}: {error.strerror}. Repeat the command.") from error
            if row is not None:
                yield row
                self._notice_changed_data((row["summary"] or {}).get("data_fingerprints", {}), note)

    async def _check_placed_machines(self, jobs: Sequence[SweepJob]) -> None:
        """List the machines of a sweep that continues, and raise `UsageError` if one no longer fits its runs."""
        node = self._session.node
        specs = [build_run_spec(job) for job in jobs]
        placed = dict.fromkeys(machine for job in jobs for machine in self._seats_of(job).machines)
        self._check_bans(placed.keys())
        answers = await asyncio.gather(*(describe_machine(node, each) for each in placed))
        machines = [dataclasses.replace(each, name=self._placement.machine_name(each.id)) for each in answers]
        for machine in machines:
            if misfit := machine.describe_misfit(specs, self._code):
                raise UsageError(f"{machine.name} has seats in {self._folder}, but {misfit}.")
        list_machines(node.network, machines, dict.fromkeys(placed, ""), self._say)

    async def _run_job(self, job: SweepJob, spec: RunSpec, is_stopped: Callable[[], bool]) -> Row | None:
        """Attempt a run until it has a result, and return its row, or None if the sweep was stopped."""
        name = Path(job.folder).name
        attempts = 0
        outages = 0
        failed_id = None
        seats = self._seats_of(job)
        while await self._wait_for_machines(job, spec, failed_id, is_stopped):
            earlier_id = _read_attempt(job)
            id = self._last_id = earlier_id or random_id()
            _write_attempt(job, id)
            folder = LanRunFolder(job, spec, seats.seats, self._say)
            end = await self._attempt(id, job, spec, folder, is_stopped)
            has_result = folder.has_results(range(spec.peers)) and end.failure is None
            is_outdated = earlier_id is not None and self._has_other_data(folder, seats)
            if has_result and not is_outdated:
                return _finish(job, folder)
            folder.discard()
            if has_result:
                _write_attempt(job, None)
                self._say(f"the data has changed since {name} started. Repeating it.")
                continue
            if is_stopped() or end.failure is None:
                break  # the next call finds out whether the machines had finished
            failure = end.failure.failure
            cause = end.failure.describe(seats)
            if end.is_cut_off and outages < _MAX_OUTAGES:
                outages += 1
                self._say(f"no machine of {name} answers. Either this machine is offline, or {cause}.")
                continue
            _write_attempt(job, None)
            self._abandoned_ids.add(id)
            failed_id = id
            if earlier_id is not None and failure.cause == "stopped by submitter":
                continue
            self._check_bans(seats.machines.keys())
            attempts += 1
            if attempts == MAX_ATTEMPTS or not failure.is_disturbance:
                return failed_row(job, cause, failure.reason_code)
            self._say(f"{name} was disturbed by {cause}. Repeating it (attempt {attempts + 1} of {MAX_ATTEMPTS}).")
        return None

    def _has_other_data(self, folder: LanRunFolder, seats: Placement) -> bool:
        """Return whether a machine offers other data than it has used in a collected run."""
        for peer in seats.seats:
            offer, used = self._offers.get(peer.machine_id), folder.fingerprints.get(peer.name)
            if used and offer is not None and offer.fingerprint and offer.fingerprint != used:
                return True
        return False

    async def _attempt(
        self, id: str, job: SweepJob, spec: RunSpec, folder: LanRunFolder, is_stopped: Callable[[], bool]
    ) -> AttemptEnd:
        async def report_progress() -> None:
            while True:
                await asyncio.sleep(_PROGRESS_INTERVAL_S)
                state = "the peers are starting" if folder.round is None else f"{pluralize(folder.round, 'round')} done"
                self._say(f"{Path(job.folder).name}: {state}")

        attempt = LanAttempt(self._session.node, id, spec, self._seats_of(job).machines, folder)
        folder.open()
        progress = asyncio.create_task(report_progress())
        try:
            return await attempt.follow(is_stopped)
        finally:
            progress.cancel()

    async def _wait_for_machines(
        self, job: SweepJob, spec: RunSpec, failed_id: str | None, is_stopped: Callable[[], bool]
    ) -> bool:
        """Wait until the machines of a run can start it, and return False if the sweep was stopped first.

        Args:
            failed_id: The previous attempt at this run, if it has failed.

        Raises:
            NetworkError: A machine has not become ready within `MAX_WAIT_S`, or a ban prevents the run.
        """
        node = self._session.node
        seats = self._seats_of(job).machines
        start_time = time.monotonic()
        reported: set[str] = set()
        while not is_stopped():
            self._check_bans(seats.keys())
            repeats = failed_id if time.monotonic() < start_time + _DISK_WAIT_S else None
            machines = await asyncio.gather(*(describe_machine(node, each, repeats) for each in seats))
            problems = {each.id: await self._describe_wait(each, job, spec, len(seats[each.id])) for each in machines}
            waits = [f"{self._placement.machine_name(each)}: {text}" for each, text in problems.items() if text]
            if not waits:
                self._offers = {each.id: each.offer for each in machines}
                return True
            if node.lockout_message:
                raise NetworkError(node.lockout_message)
            if time.monotonic() > start_time + MAX_WAIT_S:
                raise NetworkError(
                    f"gave up after {MAX_WAIT_S / 60:g} minutes waiting for {waits[0]}. Repeat the command to "
                    "continue, or choose another output folder to use other machines."
                )
            for text in waits:
                if text not in reported:
                    reported.add(text)
                    self._say(f"waiting for {text}.")
            await asyncio.sleep(_WAIT_INTERVAL_S)
        return False

    def _check_bans(self, machines: Collection[PeerId]) -> None:
        """Raise `NetworkError` if one of the machines is banned, since no wait would help."""
        node = self._session.node
        if banned := sorted(node.banned.intersection(machines)):
            raise NetworkError(
                f"{self._placement.machine_name(banned[0])} has seats in {self._folder}, but is banned from network "
                f"{node.network!r}. Choose another output folder to use other machines."
            )

    async def _describe_wait(self, machine: FoundMachine, job: SweepJob, spec: RunSpec, peers: int) -> str:
        offer = machine.offer
        if offer is not None and offer.run is not None:
            if offer.run == _read_attempt(job):
                return ""
            if offer.run in self._abandoned_ids:  # the machine did not answer when the run was stopped
                await stop_run(self._session.node, offer.run, [machine.id])
            return "it is still in an earlier run"
        if offer is not None and offer.max_peers < peers:
            return f"it has {peers} seats in this sweep, but its owner now allows {offer.max_peers}"
        if offer is not None and offer.fingerprint is None:
            return READING_DATA
        return machine.describe_misfit([spec], self._code) or machine.describe_unavailability()


def _describe_missing(missing: Sequence[str], machines: Sequence[FoundMachine], problems: Mapping[PeerId, str]) -> str:
    """Return the error message for the names in a topology that have got no seat."""
    name = missing[0]
    hosts = [machine for machine in machines if find_name(name, machine.peer_names)]
    if len(hosts) > 1:
        return f"the topology names {name}, but {len(hosts)} machines have that name. Give each its own with --name."
    if hosts and problems[hosts[0].id]:
        return f"the topology names {name}, which cannot take part: {problems[hosts[0].id]}."
    unknown = [each for each in missing if not any(find_name(each, machine.peer_names) for machine in machines)]
    offered = format_names([each for machine in machines for each in machine.peer_names], conjunction="and")
    return (
        f"the topology names {format_names(unknown or missing, conjunction='and')}, but the machines offer {offered}. "
        "Use those names, or number the nodes to use any machines. To add a machine, run there:\n"
        f"p2pfl start --standby --name {shell_quote(name)}"
    )


def _finish(job: SweepJob, folder: LanRunFolder) -> Row:
    if job.observed is not None:
        write_inputs(Path(job.folder), job.observed)
    summary = folder.finish()
    _write_attempt(job, None)
    return {"folder": job.folder, "error": None, "summary": summary}


def _sets_columns(plan: Plan) -> bool:
    """Return whether a plan says how to read a file, which only makes sense for the machines' own data."""
    return bool(hash_columns(plan.sweep.base))


def _write_attempt(job: SweepJob, id: str | None) -> None:
    file = Path(job.folder, SWEEP_ATTEMPT_FILE)
    if id is None:
        file.unlink(missing_ok=True)
    else:
        atomic_files.write(file, id.encode())


def _read_attempt(job: SweepJob) -> str | None:
    """Return the ID of the attempt that the machines may still be running, or may have finished."""
    try:
        return msgspec.convert(Path(job.folder, SWEEP_ATTEMPT_FILE).read_text(), RunId)
    except OSError, ValueError, msgspec.ValidationError:
        return None

"""The console tab in which an owner selects a file, its columns and a policy, and publishes the dataset."""

import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

import msgspec

from p2pfl.budget.ledger import Ledger, Limit, set_limit
from p2pfl.budget.log import open_release_log
from p2pfl.desk.publishing.editing import fits_form, list_changes, published_choices, with_settings_outside_form
from p2pfl.desk.publishing.folders import browse
from p2pfl.desk.publishing.owner_nodes import ConnectedMemberTracker, OwnerNodes, ServiceInstaller
from p2pfl.desk.publishing.preview import has_unusable_letters, preview_dataset, unique_dataset_name
from p2pfl.desk.shared.cached_loader import CachedLoader
from p2pfl.desk.shared.console_tab import ConsoleContext, TabAction
from p2pfl.errors import P2pflError, UsageError
from p2pfl.grid.catalog.dataset_summary import public_summary
from p2pfl.grid.catalog.published_datasets import (
    PublishedDataset,
    get_published_dataset,
    read_published_datasets,
    withdraw_dataset,
)
from p2pfl.grid.catalog.schemas import DATES
from p2pfl.grid.policy.blockers import find_blockers, uses_privacy_budget
from p2pfl.grid.policy.explanations import explain_epsilon, list_presets
from p2pfl.grid.policy.policy import read_policy
from p2pfl.grid.policy.presets import PRESETS
from p2pfl.printable import printable
from p2pfl.runtime.poller import Poller
from p2pfl.storage.keys.identities import local_peer_ids

if TYPE_CHECKING:
    from p2pfl.grid.catalog.cards import DatasetCard
    from p2pfl.grid.catalog.source import DatasetSource
    from p2pfl.grid.node.file_watch import FileStates
    from p2pfl.types import Missing

# The strategies for empty cells (see `data.tables.encoding.preprocessing`). The first is the default in the console.
MISSING_VALUE_OPTIONS = (
    ("category", "Keep these rows: treat empty text as a separate category, and replace an empty number with the mean"),
    ("drop", "Drop these rows"),
)
_CONNECT_INTERVAL_S = 5.0  # time between connection attempts while the user chooses a file
_EPSILON_OPTIONS = (1, 2, 4, 6, 8, 10, 15, 20)  # the epsilon values offered in the form
_MIN_CHECK_INTERVAL_S = 3.0  # minimum time between checks for changed files
_MAX_CHECK_TIME_FRACTION = 0.02  # maximum fraction of the time spent on these checks


class _DatasetPayload(msgspec.Struct, frozen=True):
    name: str
    policy: str | None = None


class PublishTab:
    """The console tab for publishing, updating and withdrawing this machine's datasets."""

    def __init__(
        self,
        context: ConsoleContext,
        member_tracker: ConnectedMemberTracker | None = None,
        install_service: ServiceInstaller | None = None,
    ) -> None:
        """Create the tab. The arguments are passed to `OwnerNodes`."""
        self._nodes = OwnerNodes(context, member_tracker, install_service)
        self._context = context
        self._file_monitor = FileChangeMonitor()
        self._connection_poller = Poller(self._connect, _CONNECT_INTERVAL_S, on_stop=context.close_if_idle)
        context.in_use_checks.append(lambda: self._connection_poller.is_running)
        self.actions: Mapping[str, TabAction] = {
            "look": self._browse,
            "read": self._preview_dataset,
            "preview": self._preview_publication,
            "publish": self._publish,
            "again": self._update_dataset,
            "withdraw": self._withdraw,
            "reach": self._start_serving,
            "stop": self._stop_serving,
            "keep": lambda payload: {"commands": self._nodes.install_service(str(payload.get("network")))},
        }

    def state(self) -> Mapping[str, Any]:
        """Return the published datasets, the options of the publishing form and the status of the owner nodes.

        Returns:
            A dict with these keys:

            - "published": A list of {name, about, data, file, told, policy, samples, changed, trouble, plain}. "told"
              holds the public description as [title, text] lines, "trouble" is the error if the files cannot be read,
              and "plain" is whether the console can show and edit all settings of the dataset.
            - "policies": The presets (see `explanations.PolicyPreset`), each with "budget": whether training under the
              preset spends a privacy budget.
            - "missing": The strategies for empty cells, as [value, text] pairs.
            - "reach": The result of `OwnerNodes.state`.
        """
        datasets = read_published_datasets()
        changes = self._file_monitor.status(datasets.values())
        return {
            "published": [
                self._dataset_state(dataset, *changes.get(name, (False, ""))) for name, dataset in datasets.items()
            ],
            **self._form_options,
            "reach": self._nodes.state(),
        }

    @cached_property
    def _form_options(self) -> Mapping[str, Any]:
        """The fixed options of the publishing form: policy presets and strategies for empty cells."""
        policies = [
            {**preset._asdict(), "budget": uses_privacy_budget(read_policy(preset.name))} for preset in list_presets()
        ]
        return {"policies": policies, "missing": MISSING_VALUE_OPTIONS}

    def close(self) -> None:
        """Stop the owner nodes that this tab started, and stop polling the network."""
        self._connection_poller.close()
        self._nodes.close()

    def _dataset_state(self, dataset: PublishedDataset, has_changed: bool, read_error: str) -> dict[str, Any]:
        return {
            "name": dataset.name,
            "about": printable(dataset.description),
            "data": dataset.source.data,
            "file": printable(Path(dataset.source.data).name),
            "told": _printable_lines(public_summary(dataset)),
            "policy": dataset.policy_name,
            "samples": dataset.samples,
            "changed": has_changed,
            "trouble": printable(read_error),
            "plain": dataset.policy_name in PRESETS and fits_form(dataset),
        }

    def _browse(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        self._connection_poller.keep_alive()  # connect early, so remote datasets are known once a file is chosen
        return browse(str(payload.get("path") or ""))

    def _preview_dataset(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return `preview_dataset` for the payload's "data", with two more keys.

        "budgets" is {current, choices}: the data's epsilon, and the selectable values with their explanations.
        "published" is `published_choices` of the dataset that the payload "replaces", or None. The form applies them
        by column name, so that private columns also stay private in a new export of the table.
        """
        data, datasets = str(payload.get("data") or ""), read_published_datasets()
        previous = datasets.get(str(payload.get("replaces")))
        preview = preview_dataset(data, datasets, tuple if previous else self._remote_datasets)
        published = None
        if previous is not None:
            published = published_choices(previous)
            has_target = any(column["name"] == previous.schema.target for column in preview.get("columns", ()))
            if previous.source.data != data and not has_target:
                published["classes"] = ()  # the classes of another target would reject this data
        current = _current_limit(data).epsilon
        choices = [
            (epsilon, f"{_capitalize_first(explain_epsilon(epsilon))}.")
            for epsilon in sorted({*_EPSILON_OPTIONS, current})
        ]
        return {**preview, "published": published, "budgets": {"current": current, "choices": choices}}

    def _connect(self) -> None:
        """Connect to the network, ignoring the error if no network is reachable."""
        with suppress(P2pflError):
            self._context.session()

    def _remote_datasets(self) -> list["DatasetCard"]:
        """Return the datasets that other owners publish, or an empty list if no network is reachable."""
        self._connection_poller.keep_alive()
        with suppress(P2pflError):
            session = self._context.session()
            local_ids = {*local_peer_ids(session.node.network).values()}
            return [card for card in session.search() if card.owner not in local_ids]
        return []

    def _preview_publication(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the public description ("told") of a draft, and its policy warnings and reading notes ("advice").

        The description omits the dataset's name and free text. "changes" is `list_changes` if the draft replaces a
        dataset. If the draft would reveal the names of classes with few rows, only those classes ("rare") and the list
        of all "classes" are returned.
        """
        from p2pfl.grid.catalog.schema_inference import RareClassesError

        draft = msgspec.convert(payload, PublicationDraft)
        notes: list[str] = []
        try:
            dataset = draft.publish(notes.append, dry_run=True)
        except RareClassesError as error:
            return {"rare": error.rare, "classes": error.classes}
        lines = public_summary(dataset, draft.policy, with_free_text=False)
        advice = [*find_blockers(read_policy(draft.policy), dataset.samples), *map(printable, notes)]
        changes = []
        if draft.replaces is not None:
            previous = get_published_dataset(draft.replaces)
            budgets = _current_limit(previous.ledger_name).epsilon, draft.budget or _current_limit(draft.data).epsilon
            changes = list_changes(previous, dataset, draft.policy, budgets)
        return {"told": _printable_lines(lines), "advice": advice, "changes": changes}

    def _publish(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Publish a dataset, and start serving it if this machine belongs to exactly one network.

        Returns:
            The dataset's "name", "notes" about its privacy budget, and "trouble", the error if the node failed to
            start.
        """
        draft = msgspec.convert(payload, PublicationDraft)
        source = draft.source()
        if draft.budget is not None:  # set the budget before any request can arrive
            limit = _current_limit(source.data)
            if not 0 < draft.budget <= 100:
                raise UsageError(f"the privacy budget must be greater than 0 and at most 100, but got {draft.budget:g}")
            set_limit(source.data, msgspec.structs.replace(limit, epsilon=draft.budget))
        dataset = draft.publish()
        error_message = ""
        try:
            self._nodes.start_if_single_network()
        except P2pflError as error:
            error_message = str(error)
        ledger, released_datasets = Ledger(), {entry.data for entry in open_release_log().entries if entry.request}
        notes = (
            ledger.shared_budget_note(dataset.ledger_name, released_datasets),
            ledger.separate_budget_hint(dataset.ledger_name, released_datasets),
        )
        return {"name": dataset.name, "notes": [printable(note) for note in notes if note], "trouble": error_message}

    def _update_dataset(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Reload a published dataset from its files, and optionally change its policy. Returns any "notes"."""
        from p2pfl.grid.catalog.dataset_publication import update_dataset

        arguments = msgspec.convert(payload, _DatasetPayload)
        notes: list[str] = []
        update_dataset(arguments.name, policy=arguments.policy, on_note=notes.append)
        return {"notes": [printable(note) for note in notes]}

    def _withdraw(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        withdraw_dataset(get_published_dataset(msgspec.convert(payload, _DatasetPayload).name).name)
        return {}

    def _start_serving(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        self._nodes.start(str(payload.get("network")))
        return {}

    def _stop_serving(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        self._nodes.stop(str(payload.get("network")))
        return {}


def _current_limit(data: str) -> Limit:
    return Ledger().limit(data) or Limit()


def _capitalize_first(text: str) -> str:
    return text[:1].upper() + text[1:]


def _printable_lines(lines: list[tuple[str, str]]) -> list[tuple[str, str]]:
    return [(printable(title), printable(text)) for title, text in lines]


class PublicationDraft(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of the console's form for publishing a dataset.

    Attributes:
        data: A path, or the name of a built-in dataset.
        about: A description that other members can read.
        target: The column to predict.
        task: The type of task, or None to infer it from the target's values.
        ranges: The (low, high) range of each published numeric column.
        values: The categories of each published categorical column.
        ignore: The columns that are not published.
        missing: The strategy for empty cells.
        classes: All classes of the target, if the owner agrees to disclose rare classes too.
        policy: The name of a policy preset.
        budget: The total epsilon that all training runs may spend, or None to keep the current limit.
        replaces: The name of a published dataset that this dataset replaces.
    """

    data: str
    name: str
    about: str = ""
    target: str = ""
    task: Literal["classification", "regression"] | None = None
    ranges: dict[str, tuple[float, float]] = {}
    values: dict[str, tuple[str, ...]] = {}
    ignore: tuple[str, ...] = ()
    missing: str = "refuse"
    classes: tuple[str, ...] = ()
    policy: str = "locked"
    budget: float | None = None
    replaces: str | None = None

    def publish(self, on_note: Callable[[str], None] | None = None, *, dry_run: bool = False) -> PublishedDataset:
        """Publish the dataset, or only return it if `dry_run` is set. Raises `UsageError` if the draft is invalid."""
        from p2pfl.grid.catalog.dataset_publication import publish_dataset, replace_dataset

        if has_unusable_letters(self.name):
            raise UsageError("a dataset's name can only have the letters a to z. Use others in its description.")
        name = self.name if self.name == self.replaces else unique_dataset_name(self.name)
        source = self.source()
        publish: Callable[..., PublishedDataset] = publish_dataset
        if self.replaces is not None:
            source = with_settings_outside_form(source, get_published_dataset(self.replaces).source)
            publish = partial(replace_dataset, self.replaces)
        return publish(
            name, source, description=self.about.strip(), policy=self.policy, on_note=on_note, dry_run=dry_run
        )

    def source(self) -> "DatasetSource":
        """Return the dataset's location and parsing options. Raises `UsageError` for invalid ranges or categories."""
        from p2pfl.grid.catalog.dataset_publication import make_dataset_source

        for name, (low, high) in self.ranges.items():
            if not low < high:
                raise UsageError(
                    f"column {name!r} has the invalid range {low:g} to {high:g}. Enter the lower number first."
                )
        for name, values in self.values.items():
            if len(set(values)) < 2 and name != self.target and values != DATES:
                raise UsageError(
                    f"column {name!r} has only one value, so a model cannot learn from it. Add more values, or "
                    "exclude the column."
                )
        if not self.target:
            return make_dataset_source(self.data, classes=self.classes)
        # The target's values are its classes, which are read from the rows or listed in `classes`.
        columns: dict[str, tuple[float, float] | tuple[str, ...]] = {
            **{
                name: bounds for name, bounds in self.ranges.items() if name != self.target or self.task == "regression"
            },
            **{name: categories for name, categories in self.values.items() if name != self.target},
        }
        return make_dataset_source(
            self.data,
            target=self.target,
            task=self.task,
            missing=cast("Missing", self.missing),
            ignore=self.ignore,
            columns=columns,
            classes=self.classes,
        )


class FileChangeMonitor:
    """A monitor that periodically checks whether the files of published datasets have changed.

    The checks run in a background thread, because large files and network drives would otherwise block the console. The
    longer a check takes, the less often it runs.
    """

    def __init__(self) -> None:
        self._files: FileStates = {}
        self._fingerprints: Mapping[str, str] = {}  # fingerprint of each published dataset, by name
        self._num_checks = 0
        self._next_check_at = 0.0
        self._loader = CachedLoader(self._check_files, self._cache_key)

    def status(self, datasets: Iterable[PublishedDataset]) -> Mapping[str, tuple[bool, str]]:
        """Return (has changed, read error) for each published dataset by name, or {} before the first check."""
        self._fingerprints = {dataset.name: dataset.fingerprint for dataset in datasets}
        statuses: Mapping[str, tuple[bool, str]] = self._loader.state().get("files", {})
        return statuses

    def _cache_key(self) -> object:
        if time.monotonic() >= self._next_check_at:
            self._num_checks += 1
        return self._num_checks, self._fingerprints

    def _check_files(self) -> Mapping[str, Any]:
        from p2pfl.grid.node.file_watch import scan_dataset_files

        start_time = time.monotonic()
        self._files = scan_dataset_files(self._files)
        now = time.monotonic()
        self._next_check_at = now + max(_MIN_CHECK_INTERVAL_S, (now - start_time) / _MAX_CHECK_TIME_FRACTION)
        return {
            "files": {
                name: (bool(state and reason), "" if state else reason) for name, (state, reason) in self._files.items()
            }
        }

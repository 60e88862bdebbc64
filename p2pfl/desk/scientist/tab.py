"""The console tab in which a scientist searches remote datasets, queries their statistics and trains on them.

`datasets` describes the datasets, `questions` runs statistics queries, `fits` describes fits, and `proposal_form`
validates training proposals. `status_poller` polls the proposed runs, and `trainings` describes their status.
"""

import threading
from collections.abc import Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import msgspec

from p2pfl.desk.scientist.datasets import (
    DatasetGroup,
    add_declared_ranges,
    compatible_datasets,
    dataset_id,
    describe_group,
    group_similar_datasets,
)
from p2pfl.desk.scientist.proposal_form import (
    ProposalForm,
    preview_for_owners,
    proposal_options,
    validate_proposal_form,
    warning_for_scientist,
)
from p2pfl.desk.scientist.status_poller import RunStatusPoller
from p2pfl.desk.shared.console_tab import ConsoleContext, TabAction
from p2pfl.desk.shared.refusals import explain_all_denials
from p2pfl.errors import P2pflError, UsageError, suppress_warnings
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.comparison import DIFFERENCE_FIXES, schema_differences
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.policy.owner_errors import OwnersError
from p2pfl.grid.training.auto_proposal import clipping_bias
from p2pfl.grid.training.common_schema import compatible_schema
from p2pfl.printable import printable
from p2pfl.runtime.poller import Poller
from p2pfl.storage.keys.identities import local_peer_ids
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.grid.client import Network
    from p2pfl.grid.questions.found_datasets import FoundDatasets
    from p2pfl.grid.training.run_records import RunRecord
    from p2pfl.page.inference.client import InferenceClient

_SEARCH_INTERVAL_S = 1.0  # time between checks of the local dataset catalog
_MAX_MOCK_ROWS = 20  # mock rows displayed; the downloaded file contains all rows
_MAX_MOCK_IMAGES = 24
_MAX_LOADED_MODELS = 2  # models kept loaded for predictions, each in a separate process


class ScientistTab:
    """The console tab for searching, querying and training on other owners' datasets.

    No other member is contacted until the user opens the tab.
    """

    def __init__(self, context: ConsoleContext) -> None:
        self._context = context
        self._network: str | None = context.network
        self._is_open = False
        self._groups: list[dict[str, Any]] | None = None  # None until the first search
        self._last_search_result: object = None  # the search result that `_groups` was built from
        self._search_error = ""
        self._search_poller = Poller(self._search, _SEARCH_INTERVAL_S, on_stop=self._disconnect_if_idle)
        self._status_poller = RunStatusPoller(context, self._disconnect_if_idle)
        self._inference_clients: dict[str, InferenceClient] = {}  # by run ID, least recently used first
        self._lock = threading.Lock()
        self._num_active_actions = 0
        context.in_use_checks.append(self._is_busy)
        actions = {
            "open": self.start_search,
            "mock": self.mock_data,
            "ask": self.run_statistics_query,
            "methods": self.fit_form_options,
            "fit": self.run_fit,
            "choices": self.form_options,
            "check": self.preview_proposal,
            "propose": self.propose,
            "answer": self.reply_to_owner,
            "fetch": self.download_model,
            "try": self.query_model,
        }
        self.actions: Mapping[str, TabAction] = {
            name: partial(self._run_action, action) for name, action in actions.items()
        }

    def state(self) -> Mapping[str, Any]:
        """Return the networks, the remote datasets and the proposed training runs as JSON values.

        Returns:
            A dict with these keys:

            - "opened": Whether the search is active (see `start_search`).
            - "networks", "network": The names of all networks, and the selected network or None.
            - "groups": The groups of datasets (see `datasets.describe_group`), or None until the first search.
            - "trouble": The error message if the search failed, or "".
            - "trainings": The proposed runs (see `RunStatusPoller.trainings`).
        """
        from p2pfl.storage.keys.network_keys import networks

        try:
            names, error_message = (
                [ring.name for ring in networks()],
                self._search_error or self._status_poller.error_message,
            )
        except UsageError as error:  # a corrupt network key
            names, error_message = [self._network] if self._network else [], str(error)
        if len(names) == 1:
            self._network = names[0]
        if self._is_open:
            self._search_poller.keep_alive()
            self._status_poller.keep_alive()
        return {
            "opened": self._is_open,
            "networks": names,
            "network": self._network if self._network in names else None,
            "groups": self._groups,
            "trouble": printable(error_message),
            "trainings": _sanitize(self._status_poller.trainings),
        }

    def close(self) -> None:
        """Stop the dataset search, the status polling and the processes that serve model predictions."""
        self._search_poller.close()
        self._status_poller.close()
        with self._lock:
            while self._inference_clients:
                self._inference_clients.popitem()[1].close()

    def _run_action(self, action: TabAction, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        with self._lock:
            self._num_active_actions += 1
        try:
            return action(payload)
        finally:
            with self._lock:
                self._num_active_actions -= 1

    # Actions. Each receives a JSON object as its payload.

    def start_search(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Start searching for datasets, switching to the payload's "network" if it names one."""
        network = payload.get("network")
        if network and network != self._network:
            self._network = str(network)
            self._groups = None
            self._last_search_result = None
            self._search_error = ""
        self._is_open = True
        self._search_poller.keep_alive()
        self._search_poller.wake()
        self._status_poller.keep_alive()
        return {}

    def mock_data(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return mock data for the dataset "id": {columns, rows, unscaled} for a table, or {pictures} for images."""
        (card,) = self._lookup_datasets([payload.get("id")])
        if card.schema.columns:
            from p2pfl.grid.catalog.mock_rows import mock_table
            from p2pfl.grid.catalog.mocks import DEFAULT_MOCK_ROWS

            table: dict[str, Any] = msgspec.to_builtins(
                mock_table(card, DEFAULT_MOCK_ROWS if payload.get("all") else _MAX_MOCK_ROWS)
            )
            return _sanitize(table)
        if not card.schema.is_image:
            raise UsageError(
                "mock data can only be displayed for tables and images. To get mock samples of this dataset, call "
                "network.mocks() in Python."
            )
        from p2pfl.grid.catalog.mocks import get_mock_data
        from p2pfl.page.inference.image_urls import to_data_url

        mock, labels = get_mock_data(card), card.schema.labels
        images, classes = mock.inputs[:_MAX_MOCK_IMAGES].numpy(), mock.targets[:_MAX_MOCK_IMAGES].tolist()
        return {
            "pictures": [
                {"address": to_data_url(image), "label": printable(labels[class_index]) if labels else ""}
                for image, class_index in zip(images, classes, strict=True)
            ]
        }

    def run_statistics_query(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Run a statistics query for the payload's "columns" on the datasets "ids" (see `questions.ask`)."""
        from p2pfl.desk.scientist.questions import query_statistics

        cards = self._lookup_datasets(payload.get("ids"))
        names = _original_column_names(cards)
        columns = [names.get(name, name) for name in msgspec.convert(payload.get("columns", []), list[str])]
        ranges = msgspec.convert(payload.get("ranges", {}), dict[str, tuple[float, float]])
        return _sanitize(
            query_statistics(
                self._to_search_result(cards),
                columns,
                {names.get(name, name): bounds for name, bounds in ranges.items()},
            )
        )

    def fit_form_options(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the options of the fit form for the datasets "ids" (see `fits.fit_options`)."""
        from p2pfl.desk.scientist.fits import fit_options

        return _sanitize(fit_options(compatible_datasets(self._lookup_datasets(payload.get("ids")))[0].schema))

    def run_fit(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Fit the payload's "method", "formula" and "times" on the datasets "ids" (see `fits.describe_fit`)."""
        from p2pfl.desk.scientist.fits import describe_fit

        datasets = self._to_search_result(self._lookup_datasets(payload.get("ids")))
        times = msgspec.convert(payload.get("times"), tuple[float, float, int] | None)
        return describe_fit(datasets.fit(str(payload.get("method")), str(payload.get("formula", "")), times=times))

    def form_options(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the options of the proposal form for the datasets "ids" (see `proposal_form.proposal_options`)."""
        return _sanitize(proposal_options(*self._datasets_and_schema(payload.get("ids"))))

    def preview_proposal(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Validate a proposal without sending it, and return the owners' view ("sentences") and a "warning"."""
        form, _, schema = self._parse_form(payload)
        sentences = preview_for_owners(form, schema, self._session().node.name)
        return _sanitize({"sentences": sentences, "warning": warning_for_scientist(form, schema)})

    def propose(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Send a training proposal, and return the run's "id" once the owners' nodes have checked the proposal."""
        from p2pfl.grid.training.table_preprocessing import MissingRanges

        form, cards, schema = self._parse_form(payload)
        session = self._session()
        try:
            with suppress_warnings(clipping_bias(schema)):  # the preview has shown it
                run = session.propose(
                    form.model,
                    data=self._to_search_result(cards),
                    rounds=form.rounds,
                    name=cards[0].name,
                    purpose=form.purpose.strip(),
                    ranges=form.ranges,
                    epsilon=form.epsilon or None,
                )
        except MissingRanges as error:
            fix = "enter a range for each of these columns, and send the proposal again"
            raise UsageError(f"{explain_all_denials(error)}\n{fix}") from error
        except OwnersError as error:
            raise UsageError(explain_all_denials(error)) from error
        except P2pflError as error:
            raise UsageError(str(error)) from error
        self._status_poller.keep_alive(poll_now=True)
        return {"id": run.id}

    def reply_to_owner(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Send the payload's "text" as the answer to a question that "owner" asked about the training run "id"."""
        from p2pfl.grid.training.owner_questions import answer_owner

        record = _requested_run(payload)
        text = str(payload.get("text", ""))
        owner = str(payload.get("owner", "")) or None
        session = self._session(record)
        session.run_coroutine(lambda: answer_owner(session.node, record, text, owner))
        self._status_poller.keep_alive(poll_now=True)
        return {}

    def download_model(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Retry downloading the trained model of the run with the payload's "id"."""
        record = _requested_run(payload)
        error_message = self._status_poller.download_model(record)
        self._status_poller.keep_alive(poll_now=True)
        if error_message:
            raise UsageError(error_message)
        return {}

    def query_model(self, payload: Mapping[str, Any]) -> Mapping[str, Any]:
        """Pass the payload's "question" to the trained model of the run "id" (see `page.inference.client`)."""
        from p2pfl.page.inference.client import InferenceClient

        record = _requested_run(payload)
        with self._lock:
            client = self._inference_clients.pop(record.id, None) or InferenceClient(record.model_path)
            self._inference_clients[record.id] = client
            for run_id in list(self._inference_clients)[:-_MAX_LOADED_MODELS]:
                self._inference_clients.pop(run_id).close()
        question = msgspec.convert(payload.get("question"), dict[str, Any])
        answer = client.infer_blocking(question)
        return (
            {**answer, "fields": self._add_declared_ranges(record, answer["fields"])} if "fields" in answer else answer
        )

    # Helpers for the actions

    def _session(self, run: "RunRecord | None" = None) -> "Network":
        """Return the connection to the selected network or, if `run` is given, the connection that proposed it."""
        if run is not None:
            return self._context.session(run.network, run.scientist)
        return self._context.session(self._network)

    def _lookup_datasets(self, ids: Any) -> DatasetGroup:
        """Return the catalog entries for a list of dataset IDs. Raises `UsageError` if a dataset was withdrawn."""
        dataset_ids = msgspec.convert(ids, list[str])
        node = self._session().node

        async def read_catalog() -> dict[str, DatasetCard]:
            return {dataset_id(card): card for card in node.table.datasets}

        catalog = self._session().run_coroutine(read_catalog)
        if not dataset_ids:
            raise UsageError("no dataset is selected. Select at least one owner.")
        if any(id not in catalog for id in dataset_ids):
            raise UsageError(
                "an owner has just withdrawn one of the selected datasets. Go back and select the datasets again."
            )
        return [catalog[id] for id in dataset_ids]

    def _datasets_and_schema(self, ids: Any) -> tuple[DatasetGroup, Schema]:
        """Return the datasets with the given IDs and their common schema, or raise `UsageError` if there is none."""
        cards = self._lookup_datasets(ids)
        schema = compatible_schema(cards)
        if schema is None:
            details = "\n".join([*schema_differences(cards), DIFFERENCE_FIXES])
            raise UsageError(
                "the selected datasets are incompatible, so no single model fits them all. Deselect some of them.\n"
                f"{details}"
            )
        return cards, schema

    def _parse_form(self, payload: Mapping[str, Any]) -> tuple[ProposalForm, DatasetGroup, Schema]:
        form = msgspec.convert(payload, ProposalForm, strict=False)
        cards, schema = self._datasets_and_schema(form.ids)
        names = _original_column_names(cards)
        ranges = {names.get(name, name): bounds for name, bounds in form.ranges.items()}
        form = msgspec.structs.replace(form, ranges=ranges)
        validate_proposal_form(form, cards, schema)
        return form, cards, schema

    def _add_declared_ranges(self, run: "RunRecord", fields: Any) -> Any:
        """Add the owners' declared ranges to the prediction form, if one of the run's datasets is still published."""
        dataset_ids = {f"{answer.owner}/{answer.dataset}" for answer in run.answers}
        session = self._session(run)
        schemas = [card.schema for card in session.search() if dataset_id(card) in dataset_ids]
        return add_declared_ranges(fields, schemas[0]) if schemas else fields

    def _to_search_result(self, cards: DatasetGroup) -> "FoundDatasets":
        from p2pfl.grid.questions.found_datasets import FoundDatasets

        session = self._session()
        online = _online_owners(session)
        return FoundDatasets(
            cards, away=frozenset(card.owner for card in cards if card.owner not in online), session=session
        )

    # Background work while the tab is open

    def _is_busy(self) -> bool:
        return bool(self._num_active_actions) or self._search_poller.is_running or self._status_poller.is_running

    def _disconnect_if_idle(self) -> None:
        """Mark the tab as closed if it is idle, and disconnect from the network unless another tab needs it."""
        with self._lock:
            self._is_open = self._is_open and self._is_busy()
        self._context.close_if_idle()

    def _search(self) -> None:
        if self._network is None:
            return
        network = self._network
        try:
            session = self._context.session(network)
            online = _online_owners(session)
            cards = tuple(session.search())
            if (network, online, cards) == self._last_search_result:
                return
            local_ids = frozenset(local_peer_ids(network).values())
            group_states = [
                describe_group(group_id, group, online, local_ids)
                for group_id, group in group_similar_datasets(cards).items()
            ]
            self._last_search_result = (network, online, cards)
            error_message = ""
        except (P2pflError, OSError) as error:
            self._last_search_result = None
            group_states = None
            error_message = printable(str(error))
        if network == self._network:  # the user may have switched networks during the search
            self._groups = _sanitize(group_states)
            self._search_error = error_message


def _online_owners(session: "Network") -> frozenset[PeerId]:
    """Return the IDs of the data owners who are online."""
    return frozenset(owner.id for owner in session.owners if owner.here)


def _requested_run(payload: Mapping[str, Any]) -> "RunRecord":
    from p2pfl.grid.training.run_records import find_run

    return find_run(str(payload.get("id", "")))


def _original_column_names(cards: Iterable[DatasetCard]) -> dict[str, str]:
    """Map the sanitized column names that the console displays (see `_sanitize`) to the original names."""
    schemas = [card.schema for card in cards]
    names = [column.name for schema in schemas for column in schema.columns]
    return {printable(name): name for name in (*names, *(schema.target for schema in schemas))}


def _sanitize[T](value: T) -> T:
    """Recursively make all strings in a JSON value printable, because most of them come from other members."""
    sanitized: Any = value
    if isinstance(value, str):
        sanitized = printable(value)
    elif isinstance(value, Mapping):
        sanitized = {printable(key): _sanitize(item) for key, item in value.items()}
    elif isinstance(value, list | tuple):
        sanitized = [_sanitize(item) for item in value]
    return cast(T, sanitized)

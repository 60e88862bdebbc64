"""Sets up the release gate for a live peer's run, and refuses to train if the privacy budget allows no release."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from p2pfl.budget.account import Account
from p2pfl.budget.gate import ReleaseGate, ReleasePolicy
from p2pfl.budget.ledger import Ledger, counted, limits, name_of
from p2pfl.budget.model_files import (
    file_provenance,
    initial_model_refusal,
    is_trained_without_noise,
    load_model_source,
    resolve_model_source,
)
from p2pfl.budget.module_origin import check_may_leave, module_provenance, trained_module
from p2pfl.budget.shared_budgets import is_frame_dataset
from p2pfl.budget.source import ReleaseSource
from p2pfl.data.from_python import loaded_paths
from p2pfl.errors import UsageError
from p2pfl.learning.learner import Learner
from p2pfl.live.access.credentials import NetworkAccess
from p2pfl.live.state.config import PeerConfig
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN, ProvenanceTracker
from p2pfl.protocol.messages import MemberRecord
from p2pfl.protocol.prepared import Prepared
from p2pfl.storage.models.model_metadata import UNACCOUNTED, round_up_epsilon


def open_release_gate(
    peer: PeerConfig,
    access: NetworkAccess,
    prepared: Prepared,
    learner: Learner,
    members: Callable[[], Sequence[MemberRecord]],
    warn: Callable[[str], None],
    provenance: ProvenanceTracker,
) -> tuple[Prepared, ReleaseGate]:
    """Create the release gate, which checks and logs the models that a peer sends during a run.

    Returns:
        `prepared`, updated with the privacy ledger state to show to other peers, and the gate.

    Raises:
        UsageError: If the data's privacy budget is spent, or the data has a budget and the run adds no noise.
    """
    release = peer.release
    plan = getattr(learner, "plan", None)
    examples = getattr(learner, "own_examples", None)

    # Identify the data, because its privacy budget spans all runs that use it.
    files = set(loaded_paths(examples, getattr(learner, "training_examples", None)))
    dataset_name = _name_dataset(peer, learner, files)
    if release.dataset and name_of(release.dataset) != release.dataset:
        files.add(name_of(release.dataset))
    has_noise = plan is not None and bool(plan.noise)
    is_frame = is_frame_dataset(dataset_name) or is_frame_dataset(getattr(examples, "origin", ""))
    if has_noise or counted() or is_frame:  # only a privacy budget needs the hashes, which import the table readers
        from p2pfl.budget.row_hashes import store_row_hashes

        store_row_hashes(dataset_name, () if examples is None else (examples,), spends=has_noise)
    _check_budgets_apply(dataset_name, files)
    ledger = Ledger()
    for text in (ledger.shared_budget_note(dataset_name), ledger.separate_budget_hint(dataset_name)):
        if text:
            warn(text)

    # The initial model may have been trained in earlier runs, whose restrictions still apply.
    check_initial_model(peer, dataset_name)
    if (module := trained_module(learner)) is not None:
        known_runs = module_provenance(module)
        check_may_leave(known_runs)
        provenance.adopt(known_runs)

    pretrained = peer.pretrained
    account = None
    if plan and has_noise:
        account = Account(ledger, dataset_name, access.peer, release.run_name, plan, own=pretrained)
    gate = ReleaseGate(
        ReleaseSource(dataset_name, release.run_name, peer.connection.network, peer.name, access.encrypted, pretrained),
        account=account,
        wrapper=release.gate(account) if callable(release.gate) else None,
        policy=release.gate if isinstance(release.gate, ReleasePolicy) else None,
        files=files,
        members=members,
        provenance=provenance,
        warn=warn,
    )
    if peer.checkpoint is not None:
        adopt_earlier_model(peer, gate, warn)
        # The folder's final model, which may be served or continued, can be newer than its checkpoint.
        if peer.output.files is not None and (saved := peer.output.files.saved_metadata()) is not None:
            provenance.adopt(saved.origin)

    may_only_need_result = peer.checkpoint is not None and peer.checkpoint.settings.get("common_model")
    if (refusal := gate.refusal()) and not may_only_need_result:  # each round asks the gate again
        raise UsageError(refusal)

    if plan is None or account is None:
        _warn_of_missing_noise(ledger, dataset_name, warn)
        return prepared, gate
    if plan.rounds and (warning := account.warning(max(1, plan.rounds - prepared.round))):
        warn(warning)
    if repeat_warning := account.again(prepared.round):
        warn(repeat_warning)
    return replace(prepared, ledger=account.hash_chain_suffix), gate


def _warn_of_missing_noise(ledger: Ledger, dataset_name: str, warn: Callable[[str], None]) -> None:
    """Warn if a run without noise trains on data that is, or may be, meant to have differential privacy."""
    if ledger.releases_for(dataset_name):
        warn(
            f"earlier runs protected {dataset_name} with differential privacy, but this run adds no noise, so its "
            "models may reveal the training samples. Add --epsilon to protect them."
        )
    elif limits():
        warn(
            f"{dataset_name} does not match any dataset that has a privacy limit on this machine, so it is trained "
            "without differential privacy. If it is a modified copy of such a dataset, stop now and "
            "restart with --epsilon."
        )


def _name_dataset(peer: PeerConfig, learner: Learner, files: Collection[str]) -> str:
    """Return the name of a run's data in the privacy ledger, given the files that its samples were loaded from."""
    if given := peer.release.dataset:
        # A ledger can contain a relative path or reader options, and that name keeps the budget that it has spent.
        return given if given in counted() else name_of(given)
    if learner.data:
        return f"data {learner.data[:12]}"
    return next(iter(files)) if len(files) == 1 else f"data of {peer.name}"


def _check_budgets_apply(dataset_name: str, files: Collection[str]) -> None:
    """Raise `UsageError` if a run would bypass the privacy budget of one of the files that it trains on."""
    if not counted():
        return
    from p2pfl.budget.row_hashes import store_row_hashes

    for file in sorted(set(files) - {dataset_name}):
        store_row_hashes(file, spends=False)
        ledger = Ledger()
        if ledger.limits_for(file).keys() - ledger.limits_for(dataset_name).keys():
            raise UsageError(
                f"{file} has a privacy budget, which a run on {dataset_name} would not count against. Pass "
                f"dataset={file!r}."
            )


def check_initial_model(peer: PeerConfig, dataset_name: str) -> None:
    """Raise `UsageError` if the `--init` model has learned a dataset with a privacy budget without noise."""
    init = peer.earlier if peer.checkpoint is None else None
    if init is not None and (refusal := initial_model_refusal(init.file, init.metadata, dataset_name, Ledger())):
        raise UsageError(refusal)


def adopt_earlier_model(peer: PeerConfig, gate: ReleaseGate, warn: Callable[[str], None]) -> None:
    """Add the provenance of the checkpoint or the `--init` file to that of the run."""
    earlier = peer.earlier
    gate.provenance.adopt(UNKNOWN_ORIGIN if earlier is None else file_provenance(earlier.file, earlier.metadata))
    if earlier is None or gate.model_privacy == UNACCOUNTED or _accounts_for_earlier_model(peer, gate, Ledger()):
        return
    gate.mark_unaccounted(has_noise=not is_trained_without_noise(earlier.file, earlier.metadata))
    warn(
        f"the privacy ledger cannot confirm an epsilon for {earlier.file}, which may have been trained on the same data"
    )


def _accounts_for_earlier_model(peer: PeerConfig, gate: ReleaseGate, ledger: Ledger) -> bool:
    """Return whether the gate's epsilon includes what the checkpoint or initial model has learned from the dataset."""
    assert peer.earlier is not None
    file, metadata = peer.earlier.file, peer.earlier.metadata
    if peer.checkpoint is None:
        has_own_runs = any(release.run in metadata.origin.runs for release in ledger.releases)
        if has_own_runs and load_model_source(file) is None:
            return True  # the file of a joint run may state another site's epsilon
        has_same_name = load_model_source(file) is None and "" != metadata.data == peer.output.facts().data
        if not has_same_name and resolve_model_source(file, metadata).data not in ledger.budget_names(gate.source.data):
            return True
    privacy, issued = metadata.protection or UNACCOUNTED, gate.model_privacy.epsilon
    # A smaller value means that the model was trained under another ledger. Files that were sent have one digit.
    return privacy.kind == "ledger" and (privacy.epsilon <= issued or privacy.epsilon == round_up_epsilon(issued))

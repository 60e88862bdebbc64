"""Builds the learner and the release gate of a live run, whenever the protocol asks for a model."""

from collections.abc import Iterable
from dataclasses import replace

from p2pfl.budget.gate import ReleasePolicy
from p2pfl.errors import SchemaMismatch, UsageError
from p2pfl.events import CHECK_DATA, DATA_NOTE, Told
from p2pfl.learning.learner import Learner
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.live.driver.data_messages import DataMessageLogger
from p2pfl.live.driver.scale_sum import masked_column_sums
from p2pfl.live.extension import RunState
from p2pfl.live.state.releases import adopt_earlier_model, open_release_gate
from p2pfl.live.state.run_record import RunRecorder
from p2pfl.optimization.named import long_warmup_warning
from p2pfl.printable import without_period
from p2pfl.privacy.aggregation.masks import KeyExchange
from p2pfl.privacy.differential import PrivacyPlan
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN
from p2pfl.protocol.messages import MemberRecord, Settings
from p2pfl.protocol.participant import LoadInitialWeights, Prepare, PrepareDeferred
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.schema_types import MaskScales, ScalesMasked
from p2pfl.protocol.starting.scale_sum import empty_contribution
from p2pfl.recipe.auto import describe_choices, format_choices, is_auto
from p2pfl.recipe.from_settings import build_network_recipe, custom_code_flags
from p2pfl.specs import is_function_reference
from p2pfl.storage import column_scales


class RunBuilder:
    """The builder of a run's learner and gate. The methods that take an effect run in the worker thread."""

    def __init__(self, run: RunState, exchange: KeyExchange, required_settings: Settings) -> None:
        self._run = run
        self._config = run.config
        self._exchange = exchange
        self._is_auto = is_auto(required_settings.get("model"))  # whether any peer has asked for `--model auto`
        self._recorder: RunRecorder | None = None
        # The network for which column scales and answered queries are stored on this machine, for later runs.
        self._stored_network = run.config.connection.network if run.config.connection.uses_tls else None
        self.message_logger = DataMessageLogger(
            lambda: run.gate,
            lambda error: run.driver.fail(error),
            resumed=run.config.checkpoint is not None,
            me=run.access.peer,
            members=lambda: (member.peer for member in run.other_members()),
        )

    def missing_code_flags(self, settings: Settings) -> str:
        """Return the command-line flags for custom code that `settings` requires but the user has not named."""
        model = self._config.training.model
        remaining = dict(settings)
        if not (isinstance(model, LearnerBuilder) and model.lacks_model_code(settings)):
            remaining.pop("model", None)  # the peer has this model, or builds a custom model regardless of the name
        return custom_code_flags(remaining, only_unspecified=True)

    def build(self, effect: Prepare) -> tuple[Prepared, Learner]:
        """Build the learner for a recipe, and set up the release gate."""
        run = self._run
        peer = self._config
        model = self._config.training.model
        settings = effect.settings
        source = peer.training.schema_source
        if source is not None and self._stored_network:
            source.kept = column_scales.load_scales(self._stored_network)
        if isinstance(model, LearnerBuilder) and effect.part:
            model.part = effect.part
        recorder = self._recorder = self._recorder or RunRecorder(peer, run.access.peer, run.warn)
        setup = replace(peer.training, is_schema_final=effect.is_final or effect.is_schema_final)
        prepared, learner = setup.build(
            settings,
            effect.schema,
            include_frozen=effect.include_frozen,
            peers=effect.peers,
        )
        if prepared.request_fingerprint and prepared.effective_settings:
            settings, self._is_auto = prepared.effective_settings, self._is_auto or peer.training.uses_auto(settings)
        recipe = build_network_recipe(settings)
        for extension in run.extensions.values():  # first, so that nothing is stored if an extension refuses the model
            prepared = extension.on_learner_built(prepared, learner, recipe)
        recorder.add_own_rows(learner)
        run.schema = prepared.local_schema.common.decode() if prepared.local_schema is not None else ""
        if source is not None and effect.summed_columns and self._stored_network:
            column_scales.store_scales(self._stored_network, source.scales(effect.summed_columns))
        run.recipe, run.settings = recipe, dict(settings)
        self._report_notes(learner, has_agreed_schema=bool(effect.schema))
        if peer.release.uses_gate:
            policy = peer.release.gate
            run.provenance.is_fresh = isinstance(policy, ReleasePolicy) and policy.has_fresh_weights
            if self._has_custom_model(recipe.model):  # the user's code or a proposal may have loaded any weights
                run.provenance.adopt(UNKNOWN_ORIGIN)
            self.close_gate()  # the gate of an earlier recipe, if any
            prepared, run.gate = open_release_gate(
                peer, run.access, prepared, learner, run.other_members, run.warn, run.provenance
            )
        return replace(prepared, part=effect.part), learner

    def _report_notes(self, learner: Learner, *, has_agreed_schema: bool) -> None:
        source = self._config.training.schema_source
        # Until the peers have agreed on a schema, it is not known which categories and classes the network uses.
        undecided = () if has_agreed_schema else getattr(source, "schema_notes", ())
        for note in () if source is None else source.notes:
            if note not in undecided:
                self._run.warn(note, DATA_NOTE)
        for note in getattr(learner, "notes", ()):
            self._run.warn(note, CHECK_DATA)

    def _has_custom_model(self, name: str) -> bool:
        return is_function_reference(name) or not isinstance(self._config.training.model, LearnerBuilder)

    def defer_error(self, effect: Prepare, error: UsageError) -> PrepareDeferred | None:
        """Return the event that postpones a build error if the network's settings may still fix it, or else None."""
        if isinstance(error, SchemaMismatch) and self._config.release.uses_gate and self._run.gate is None:
            error.refusal = ""  # nothing may be sent before the gate is open
        if effect.is_final or not self._config.training.may_be_fixed_by_network(error, effect.settings):
            return None
        return PrepareDeferred(
            effect.settings, f"{without_period(error)}.", build_network_recipe(effect.settings).min_peers
        )

    def release_weights(self, effect: LoadInitialWeights) -> None:
        """Adopt the provenance of the `--init` weights, and pass them through the gate if other peers receive them."""
        run, gate = self._run, self._run.gate
        if gate is None:
            return
        averaging = run.driver.averaging
        has_private_tensors = averaging.shared.layout.size < averaging.layout.size  # these are loaded in any case
        if effect.is_used or has_private_tensors:
            adopt_earlier_model(self._config, gate, run.warn)
        if effect.recipients:
            gate.release("init", dict.fromkeys(effect.recipients, ""), content=effect.prepared.init, public=True)

    def mask_scales(self, effect: MaskScales) -> ScalesMasked:
        """Compute this peer's masked column sums for the common scales, or decline if they could reveal its data."""
        source = self._config.training.schema_source
        if source is None:
            return empty_contribution(effect)
        self.message_logger.scale_request = effect
        values = source.column_values(effect.columns)
        return masked_column_sums(effect, values, self._run.access.peer, self._exchange, self._stored_network)

    def record_members(self, members: Iterable[MemberRecord]) -> None:
        """Add the rows of the members on this machine to the run's training record."""
        if self._recorder is not None and self._run.recipe is not None:
            self._recorder.save(member for member in members if member.since is not None)

    def report_final_build(self) -> None:
        """Report the notes on the agreed schema, unused settings and the choices of `auto`, once the run starts."""
        run = self._run
        if run.recipe is None:
            return
        for note in getattr(self._config.training.schema_source, "schema_notes", ()):
            run.warn(note, DATA_NOTE)
        if (samples := self._config.training.module_data) is not None and samples.encoding_note:
            run.warn(samples.encoding_note, DATA_NOTE)
        for warning in self._config.training.unused_setting_warnings(
            run.recipe, run.required_settings, run.driver.learner
        ):
            run.warn(warning)
        if warning := long_warmup_warning(run.recipe.lr_schedule, run.recipe.rounds):
            run.warn(warning)  # not known earlier, because another peer may set the rounds
        if isinstance(plan := getattr(run.driver.learner, "plan", None), PrivacyPlan):
            self._config.log_warning(plan.warning)  # not an event, because it reveals the number of samples
        if self._is_auto:
            self._is_auto = False
            text = describe_choices(run.settings)
            run.driver.reporter.emit(Told(peer=run.access.peer, text=text, auto_choices=format_choices(run.settings)))

    def close_gate(self) -> None:
        if self._run.gate is not None:
            try:
                self._run.gate.close()
            except UsageError as error:
                self._run.warn(
                    "cannot write the exact counts for this run to the release log, so the log keeps upper bounds: "
                    f"{error}"
                )

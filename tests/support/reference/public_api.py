"""Lists the part of the Python API that the reference documents, and that therefore keeps working.

A name belongs here if the README, the manual or an example uses it, or if a user's own model, learner, topology,
algorithm, compressor or rule needs it. Every name in `p2pfl.__all__` has a topic, and `NAME_async` is described under
`NAME`. All other names are internal.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class Topic:
    """A page of the reference.

    Attributes:
        names: The paths below `p2pfl`, separated by spaces.
        returned_types: The paths of classes that are not exported but that the public names return.
    """

    title: str
    introduction: str
    names: str
    returned_types: tuple[str, ...] = ()


TOPICS = {
    "peers": Topic(
        "Peers and networks",
        "These classes and functions run live peers. See [Run peers on a LAN](../../guides/lan.md).",
        "gossip LoopPeer Peer Result Outcome Verdict LocalNetwork create_network join_network "
        "secure_statistics Statistics Ledger",
        tuple(f"p2pfl.telemetry.run_folder.outcome.{name}" for name in ("SavedModel", "Score", "Participant")),
    ),
    "data_and_models": Topic(
        "Data and models",
        "These classes and functions load data, and build and train models. See "
        "[Train a custom model](../../guides/custom_model.md).",
        "load_data Data build_model load_model TorchLearner Learner",
        ("p2pfl.data.examples.Examples", "p2pfl.learning.learner.Training", "p2pfl.learning.learner.Evaluation"),
    ),
    "simulation": Topic(
        "Simulation and runs",
        "These classes and functions simulate networks and read the results of runs. See "
        "[Simulate a network](../../guides/simulate.md).",
        "simulate Client SimulatedRun sweep recommend average load_curves load_run Run diagnose Diagnosis Recipe",
        ("p2pfl.simulation.recommendation.recommend.Recommendation", "p2pfl.simulation.scalars.engine.Averaging"),
    ),
    "algorithms": Topic(
        "Topologies and algorithms",
        "These classes and functions define custom topologies, algorithms, compressors and robust aggregation rules. "
        "See [Write a custom algorithm](../../guides/custom_algorithm.md).",
        "Topology load_topology Schedule Algorithm LocalResult StepCorrection Compressor Rule",
    ),
    "grid": Topic(
        "Grid and remote tensors",
        "These classes and functions work with data that stays with its owners. See the guides to the "
        "[grid](../../guides/grid.md) and to [remote tensors](../../guides/remote_tensors.md).",
        "connect workers sandbox federate FederatedDataset FederatedDataLoader sendable",
        (
            "p2pfl.grid.client.Network",
            "p2pfl.grid.client.Owner",
            "p2pfl.grid.questions.found_datasets.FoundDatasets",
            "p2pfl.grid.questions.scientist.StatisticsAnswer",
            "p2pfl.grid.training.proposing.ProposedRun",
            "p2pfl.grid.remote.workers.RemoteWorkers",
            "p2pfl.grid.remote.loader.Sandbox",
            "p2pfl.grid.remote.tensors.RemoteTensor",
            "p2pfl.grid.remote.models.SendableModule",
        ),
    ),
    "fits": Topic(
        "Regressions and survival curves",
        "These classes and functions fit models to the rows of several owners. A scientist in the grid calls "
        "`FoundDatasets.fit` instead of `secure_fit`. See [Fit regressions over owners' rows](../../guides/fits.md).",
        "secure_fit FitResult StudyResult",
        ("p2pfl.fits.requests.request.LogRankTest",),
    ),
    "errors": Topic("Errors", "Catch `p2pfl.P2pflError` to handle any error that p2pfl reports.", "P2pflError"),
}
# The public modules other than `p2pfl`. The introduction is a phrase, which the index shows too.
MODULES = {
    "analysis": Topic(
        "p2pfl.analysis",
        "Learning curves, convergence rates, statistics and tables of runs",
        "analysis.curves analysis.cost_to_target analysis.steady_state_mean analysis.spearman "
        "analysis.consensus.predicted_distance_for_run analysis.overview.title "
        "analysis.rates.fit_rate analysis.rates.Rate analysis.rates.compare_with_theory "
        "analysis.statistics.paired analysis.statistics.Paired analysis.statistics.RankCorrelation "
        "analysis.study.study analysis.study.Study analysis.study.Agreement "
        "analysis.tables.comparison_table analysis.tables.format_comparison",
    ),
    "audit": Topic(
        "p2pfl.audit", "Privacy attacks on your own model updates", "audit.resolve audit.audit.audit audit.Report"
    ),
    "demo": Topic(
        "p2pfl.demo", "The scenarios of `p2pfl demo`", "demo.SCENARIOS demo.compare_members demo.compare_keyboards"
    ),
    "plots": Topic(
        "p2pfl.plots",
        "Plots of runs and studies, and plot styles",
        "plots.compare plots.SweepOverview plots.plot_run plots.plot_study plots.plot_curves plots.consensus "
        "plots.save plots.width plots.figure plots.PAGE plots.line_styles plots.legend_below plots.with_style",
    ),
    "presets": Topic("p2pfl.presets", "Named groups of settings", "presets.PRESETS presets.Preset"),
    "schedules": Topic(
        "p2pfl.schedules",
        "The topology of each round, and predictions of its convergence",
        "schedules.schedule schedules.Prediction",
    ),
}

# The documented methods and properties of each class. A class that is not listed has none.
MEMBERS = {
    "Algorithm": "is_plain_averaging trains step_correction",
    "Averaging": "rounds rounds_below metrics summary",
    "Evaluation": "scores",
    "Examples": "classes batch subset batches",
    "FederatedDataset": "at",
    "FitResult": "title formatted plot save",
    "FoundDatasets": "ask fit study check_study count mean std histogram counts",
    "Learner": "layout data parameters load train evaluate",
    "Ledger": "releases append budget_names releases_for limit separate_budget_hint epsilon",
    "LocalNetwork": "add run run_async",
    "LoopPeer": "result prepare average mean shared_weights shared_state_dict log leave",
    "Network": "search owners mocks propose run models model publish close",
    "Outcome": "scores mean",
    "Peer": "run_sync run comparison stop start_run end_run ready request_settings completed_model_path",
    "Prediction": "spectral_gap contraction mixing_time consensus_rounds noise_floor",
    "ProposedRun": "state metrics outcome questions answer wait model",
    "Recipe": "network learner_kwargs privacy method is_plain_dpsgd averages_models averaging_summary schedule "
    "unweighted_schedule",
    "Recommendation": "settings summary",
    "RemoteTensor": "location get get_per_worker send",
    "RemoteWorkers": "close",
    "Report": "verdict",
    "Result": "outcome accuracy loss metrics common_model participation",
    "Run": "recipe summary outcome metrics edges rounds partition events peers model",
    "Sandbox": "close",
    "Schedule": "at for_seats static from_topology with_exact_consensus_rounds",
    "SendableModule": "location send get state_dict load_state_dict",
    "SimulatedRun": "recipe outcome peers metrics rounds edges partition model",
    "Study": "agreements",
    "StudyResult": "save",
    "SweepOverview": "table formatted caption to_latex plot",
    "Topology": "from_weighted_edges from_matrix from_networkx to_networkx sources targets degree edges arcs links "
    "weights degrees regular components connected",
    "TorchLearner": "leave_out_frozen",
    "Verdict": "table",
}

# The arguments and attributes that only p2pfl itself uses, by function or class.
INTERNAL_FIELDS = {
    "Peer": "facts remembered share_cores",
    "Report": "mean span units plan",
    "SimulatedRun": "problem layout record memory personalized",
    "Study": "reference_runs lost best tried names methods on_own_data missing roster metric",
    "TorchLearner": "noise_seed leaving evaluated_at_once stepping named_loss class_names plan notes "
    "validation_examples proximal_term measures",
    "load_data": "one_class all_columns legacy auto_encoding other_classes legacy_codes encoding_version",
    "resolve": "legacy legacy_column legacy_codes",
    "study": "failed found",
}

# The descriptions that replace a docstring's text after its summary, because another page has that text.
DESCRIPTIONS = {"build_model": "[Components](../components.md#models) lists the built-in models and their options."}

# Users receive instances of these exported classes and never construct them, like those in `Topic.returned_types`.
RESULT_TYPES = (
    "Agreement Diagnosis FitResult LoopPeer Outcome Paired Preset RankCorrelation Rate Report Result Run SimulatedRun "
    "Statistics Study StudyResult SweepOverview Verdict"
)

# The subclasses of `P2pflError` that are worth catching. Users catch the others by their base classes.
ERRORS = (
    "UsageError TopologyError DataError ModelError RecipeError FolderInUse MissingExtra BudgetError TrainingError "
    "TrainingDiverged NetworkError IdentityTaken Denied"
)

# Constants have no docstrings.
CONSTANTS = {
    "PAGE": "The width of both columns of a two-column page, in inches.",
    "PRESETS": "The built-in [presets](../components.md#presets), as a mapping from name to `Preset`.",
    "SCENARIOS": "The settings and descriptions of the named demos, such as `hospital`, as a mapping by name.",
}

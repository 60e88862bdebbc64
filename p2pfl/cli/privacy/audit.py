"""Implements `p2pfl audit`, which runs reconstruction attacks on local model updates before any are sent."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.text import Text

from p2pfl.cli.options import checks
from p2pfl.cli.options import common as options
from p2pfl.cli.options.recipe_flags import Settings, with_settings
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import number_column, print_table, text_column
from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.printable import format_percent, pluralize, printable
from p2pfl.types import Setting

if TYPE_CHECKING:
    from rich.console import Console

    from p2pfl.audit.audit import Attack
    from p2pfl.audit.loop import TrainingLoop
    from p2pfl.audit.report import Report
    from p2pfl.grid.policy.queue import TrainingRequest
    from p2pfl.recipe.recipe import Recipe

_MAX_CELLS_SHOWN = 40  # columns of a table row that are shown in the terminal

EXAMPLES = """Examples:

p2pfl audit recipe.toml --data scans/ --out audit

p2pfl audit recipe.toml --epsilon 4 --delta 1e-4

p2pfl audit ju43 --out audit

p2pfl audit --model cnn --attacks dlg,cosine,joint,membership --json"""


@with_settings("audit")
def command(
    settings: Settings,
    recipe: Annotated[
        Path | None,
        typer.Argument(
            metavar="RECIPE|REQUEST",
            help="A recipe file (flags override its settings), or the ID prefix of a request from p2pfl requests.",
            show_default=False,
        ),
    ] = None,
    canaries: Annotated[int, typer.Option(min=1, help="Number of samples to attack.")] = 3,
    attacks: Annotated[
        str | None,
        typer.Option(
            help="Comma-separated attacks, or all. The defaults, first-layer, dlg and cosine, each "
            "reconstruct one sample. joint reconstructs two samples from the sum of two updates. membership infers "
            "from the final model which samples were used for training.",
            show_default=False,
        ),
    ] = None,
    seconds: Annotated[float, typer.Option(min=1, help="Total time limit for all attacks, in seconds.")] = 100.0,
    out: Annotated[
        Path | None, typer.Option(help="Output folder for an image of the reconstructed samples.", show_default=False)
    ] = None,
    json: options.Json = False,
) -> None:
    """Test whether a neighbor could reconstruct your samples from the model updates of a recipe or request.

    Nothing is sent. With --data, the audit uses the full dataset. Otherwise it uses the partition of the recipe's first
    peer. Exits with status 1 if a sample can be reconstructed.
    """
    console = printing.console(json=True)
    request = find_request(recipe, settings)
    checks.check_size_limits(recipe, {**settings, "peers": 1})  # the audit trains only one model
    with console.status("loading PyTorch …") as status:
        from p2pfl.audit.audit import audit
        from p2pfl.grid.training.auditing import load_audit_problem
        from p2pfl.learning.training.peer_data import preprocessing_privacy_warning
        from p2pfl.live.driver.driver import use_single_thread
        from p2pfl.simulation.setup.resolve import resolve
        from p2pfl.simulation.simulate import merge_recipe

        use_single_thread()
        selected_attacks = _parse_attacks(attacks)
        if request is not None:
            problem, loop = load_audit_problem(request)
            train_samples, full_recipe = problem.data.train, problem.recipe
        else:
            full_recipe, loop = merge_recipe(recipe, settings), None
            problem = resolve(_as_live_recipe(full_recipe))
            train_samples = problem.data.train if "data" in settings else problem.examples(0)
        report = audit(
            problem,
            train_samples,
            loop=loop,
            canaries=canaries,
            attacks=selected_attacks,
            seconds=seconds,
            say=status.update,
        )
    result = _report_to_json(full_recipe, report)
    if request is not None and loop is not None:
        result |= {"data": request.dataset, "request": request_details(request, loop)}
    elif warning := preprocessing_privacy_warning(full_recipe.data, full_recipe.privacy, full_recipe.target):
        console.print(f"warning: {warning}. The attacks do not test these values.", soft_wrap=True)
    if out is not None:
        result["picture"] = _plot_reconstructions(report, out)
        if result["picture"] is None:
            console.print(f"no image was written to {out}, because the samples are not images")
    if json:
        printing.print_json(result)
    else:
        _print_report(result, report)
    if report.verdict == "fail":
        raise typer.Exit(1)


def _parse_attacks(attacks: str | None) -> "Sequence[Attack]":
    from p2pfl.audit.audit import ATTACKS, DEFAULT

    if attacks is None or attacks == "all":
        return DEFAULT if attacks is None else ATTACKS
    names = [name.strip() for name in attacks.split(",")]
    unknown = next((name for name in names if name not in ATTACKS), None)
    if unknown is not None:
        raise UsageError(f"unknown attack {unknown!r} in --attacks. Choose from: {', '.join(ATTACKS)}.")
    return [name for name in ATTACKS if name in names]


def _as_live_recipe(recipe: "Recipe") -> "Recipe":
    """Return the recipe that a live peer would run, with no baseline runs and 1 round if it is unlimited."""
    import msgspec

    return msgspec.structs.replace(recipe, algorithm="gossip", rounds=recipe.rounds or 1)


def _report_to_json(recipe: "Recipe", report: "Report") -> dict[str, Any]:
    """Return the results of an audit as the output of --json. A canary is a sample that the attacks try to recover."""
    from dataclasses import asdict

    from p2pfl.audit.report import MARGIN_DB, MARGIN_SSIM
    from p2pfl.privacy.accounting import max_attack_accuracy

    privacy = None
    if report.plan is not None and (guarantee := report.plan.guarantee) is not None:
        privacy = {
            **asdict(guarantee),
            "noise": report.plan.noise,
            "guess_accuracy": max_attack_accuracy(spend.per_sample(guarantee.unit) for spend in guarantee.spends),
        }

    membership = None
    if report.membership is not None:
        chance_level = {"auc": 0.5, "tpr": report.membership.fpr}
        membership = {**asdict(report.membership), "floor": chance_level}
    return {
        "verdict": report.verdict,
        "margin": {"psnr": MARGIN_DB, "ssim": MARGIN_SSIM},
        "model": recipe.model,
        "data": recipe.data,
        "samples": report.samples,
        "seed": recipe.seed,
        "secure": recipe.secure,
        "privacy": privacy,
        "ledger": _budget_usage(recipe),
        "canaries": [
            {
                "sample": canary.position,
                "label": canary.label,
                "told_label": canary.guess,
                "floor": asdict(canary.floor),
                "attacks": {name: asdict(similarity) for name, similarity in canary.alike.items()},
                "exposed_by": canary.exposed,
                "row": [asdict(cell) for cell in canary.cells.get(canary.nearest, ())],
            }
            for canary in report.canaries
        ],
        "labels": None if report.chance is None else {"hits": report.correct_label_count, "chance": report.chance},
        "membership": membership,
        "near": report.units.near if report.units is not None else {},
        "ran_out": report.ran_out,
    }


def _budget_usage(recipe: "Recipe") -> dict[str, float]:
    """Return the epsilon that the recipe's dataset has spent over all runs, with its limit and delta."""
    from p2pfl.budget.ledger import Ledger, Limit, delta_for, name_of

    ledger, name = Ledger(), name_of(recipe.data)
    limit = ledger.limit(name) or Limit()
    delta = delta_for(limit, [recipe.delta, *(release.delta for release in ledger.releases_for(name))])
    return {"epsilon": ledger.epsilon(name, delta), "limit": limit.epsilon, "delta": delta}


def _plot_reconstructions(report: "Report", out: Path) -> str | None:
    """Plot the reconstructed samples and return the file path, or None if the samples are not images."""
    from p2pfl.analysis.plots.style import save
    from p2pfl.audit.picture import plot_reconstructions

    return str(save(plot_reconstructions(report), out / "rebuilt.png")) if report.has_images else None


def _print_report(result: dict[str, Any], report: "Report") -> None:
    console = printing.console(json=False)

    def print_line(text: str, style: str = "") -> None:
        printing.print_line(console, printable(text), style=style)

    heading = (
        f"reconstruction attacks by a neighbor on {result['model']}, trained on "
        f"{pluralize(result['samples'], 'sample')} of {result['data']}"
    )
    if report.units is not None:
        print_line(heading)
        _print_rows(console, report)
    else:
        print_line(f"{heading} (similarity to the original: PSNR, SSIM)")
        _print_similarities(console, result)
    for line in _summary_lines(result, report):
        print_line(line)
    print_line(_verdict_line(result, report), "bold")
    if "request" in result and (hint := next_step_hint(result)):
        print_line(hint)


def _print_rows(console: "Console", report: "Report") -> None:
    """Print each attacked table row next to its reconstruction, one line per column."""
    for row_number, canary in enumerate(report.canaries, start=1):
        cells = canary.cells.get(canary.nearest, ())
        console.print(
            Text(
                f"\nrow {row_number} of {len(report.canaries)}, reconstructed by the {canary.nearest} attack",
                style="bold",
            )
        )
        rows = [
            (cell.column, cell.real, cell.rebuilt, "yes" if cell.known else "no", cell.guess)
            for cell in cells[:_MAX_CELLS_SHOWN]
        ]
        columns = (
            "column",
            text_column("original"),
            text_column("reconstructed"),
            "correct",
            text_column("baseline guess"),
        )
        print_table(console, columns, (tuple(map(printable, row)) for row in rows))
        if len(cells) > _MAX_CELLS_SHOWN:
            console.print(
                Text(f"{len(cells) - _MAX_CELLS_SHOWN} more columns are not shown. Use --json to see all columns.")
            )
    console.print()


def _print_similarities(console: "Console", result: dict[str, Any]) -> None:
    """Print a table of the similarity between each attacked sample and its reconstructions."""
    attacks = list(dict.fromkeys(name for canary in result["canaries"] for name in canary["attacks"]))
    rows = []
    for canary in result["canaries"]:
        similarities = map(_format_similarity, (canary["floor"], *(canary["attacks"].get(name) for name in attacks)))
        rows.append((str(canary["sample"]), canary["label"], canary["told_label"] or "–", *similarities))
    print_table(
        console,
        [number_column(title) for title in ("sample", "class", "inferred", "mean sample", *attacks)],
        rows,
    )


def _format_similarity(similarity: "dict[str, Any] | None") -> str:
    if similarity is None:
        return "–"
    return f"{similarity['psnr']:.1f} dB" + ("" if similarity["ssim"] is None else f" {similarity['ssim']:.2f}")


def _summary_lines(result: dict[str, Any], report: "Report") -> list[str]:
    """Return the closing lines of an audit, whose JSON form is `result`: attack scores, epsilon and caveats."""
    from p2pfl.audit.findings import describe_cell_scoring, describe_worst_case

    lines = [describe_cell_scoring(report)] if report.units is not None else []
    if result["labels"]:
        hits, chance = result["labels"]["hits"], result["labels"]["chance"]
        lines.append(
            f"labels inferred correctly: {hits} of {len(result['canaries'])} (chance level: {format_percent(chance)})"
        )
    if result["membership"]:
        auc, tpr = result["membership"]["auc"], result["membership"]["tpr"]
        fpr = format_percent(result["membership"]["fpr"])
        lines.append(
            f"membership inference: AUC {auc:.3f} (chance level: 0.5), true positive rate "
            f"{format_percent(tpr)} at {fpr} false positives (chance level: {fpr})"
        )

    # What differential privacy guarantees.
    privacy = result["privacy"]
    ledger = result["ledger"]
    request = result.get("request")
    if privacy is None:
        epsilon_text = "unbounded (no noise is added)"
    else:
        epsilon_text = f"{privacy['epsilon']:.2f} at delta {privacy['delta']:g} for each {privacy['unit']}"
    subject = "recipe" if request is None else "request"
    lines.append(
        f"epsilon of this {subject}: {epsilon_text}. Privacy budget spent so far: {ledger['epsilon']:.2f} of "
        f"{ledger['limit']:g}."
    )
    if privacy is not None:
        from p2pfl.grid.policy.explanations import format_accuracy_bound

        accuracy_bound = format_accuracy_bound(privacy["guess_accuracy"])
        lines.append(
            f"starting from even odds, any membership inference attack on this {subject} is correct in "
            f"{accuracy_bound} cases"
        )

    # What the audit assumes, and how to extend it.
    if request is None:
        lines.append(
            "the audit assumes the worst case: a training step on a single sample, observed by a neighbor that knows "
            "the weights before the step"
        )
    else:
        lines += [describe_worst_case(request["draws"]), *(f"warning: {warning}" for warning in request["warnings"])]
    if result["secure"] and not any("joint" in canary["attacks"] for canary in result["canaries"]):
        lines.append(
            "with secure aggregation, neighbors receive only sums. Add --attacks joint to test what a sum of two "
            "updates reveals."
        )
    if result["ran_out"]:
        lines.append("the attacks reached the time limit. They may recover more with a larger --seconds value.")
    if result.get("picture"):
        lines.append(f"reconstructed images: {result['picture']}")
    return lines


def _verdict_line(result: dict[str, Any], report: "Report") -> str:
    from p2pfl.audit.findings import summarize_audit

    if "request" in result:
        return f"{report.verdict}: {summarize_audit(report, 'a recipient of the updates')}"
    if report.verdict == "pass":
        return f"pass: {summarize_audit(report)}"
    fix = (
        "adding more noise"
        if result["privacy"]
        else "--epsilon 4"
        if result["secure"]
        else "--epsilon 4, or --secure --topology complete"
    )
    return f"fail: {summarize_audit(report)}. To protect the samples, try {fix}."


def find_request(argument: Path | None, settings: Mapping[str, Setting]) -> "TrainingRequest | None":
    """Return the request whose ID starts with the command's argument, or None if the argument is a recipe.

    Raises:
        UsageError: If the argument is neither a file nor a request, or if settings were passed with a request.
    """
    if argument is None or argument.exists() or not str(argument).isalnum():
        return None
    from p2pfl.grid.policy.queue import RequestQueue

    try:
        request = RequestQueue().get(str(argument))
    except UsageError as error:
        raise UsageError(f"there is no recipe file named {argument}, and {error}") from error
    if settings:
        flag = next(iter(settings)).replace("_", "-")
        raise UsageError(
            f"--{flag} applies only to recipes, because a request is audited exactly as proposed. Remove --{flag}."
        )
    return request


def request_details(request: "TrainingRequest", loop: "TrainingLoop") -> dict[str, Any]:
    """Return the details of a request that are shown with its audit report."""
    from datetime import UTC, datetime

    from p2pfl.budget.log import open_release_log
    from p2pfl.grid.policy.release_counts import count_releases

    return {
        "id": request.id,
        "state": request.state(datetime.now(UTC), count_releases(open_release_log().entries, request.id)),
        "proposer": request.proposer,
        "draws": loop.rounds * loop.steps,
        "warnings": request.asked.risks,
    }


def next_step_hint(result: Mapping[str, Any]) -> str:
    """Suggest the owner's next command after the audit of a request, or return "" if the request is closed."""
    id, state = result["request"]["id"][:8], result["request"]["state"]
    if state == "approved":
        return f"the request is already approved. To revoke the approval, run: {command_line('requests revoke', id)}"
    if state != "waiting":
        return ""
    if result["verdict"] == "pass":
        return (
            f"to decide, run {command_line('requests approve', id)} or "
            f"{command_line('requests deny', id, '--reason')} …"
        )
    fix = (
        "a lower epsilon"
        if result["privacy"]
        else ("differential privacy (epsilon)")
        if result["secure"]
        else ("differential privacy (epsilon) or secure aggregation")
    )
    return (
        f"to deny the request, run {command_line('requests deny', id, '--reason', 'propose it with ' + fix)}. "
        f"To accept the risk, run {command_line('requests approve', id)}"
    )

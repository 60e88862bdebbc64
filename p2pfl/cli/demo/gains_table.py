"""Prints a table and a written summary of how much each demo peer gains from collaborative training."""

from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Console
from rich.text import Text

from p2pfl.cli.output.printing import print_prose
from p2pfl.cli.output.tables import TableColumn, number_column, print_table
from p2pfl.demo.scenarios import Scenario
from p2pfl.printable import format_names, format_percent, pluralize, printable

_MAX_ROWS = 16  # with more members, only summary statistics are printed
_IMBALANCE_THRESHOLD = 0.85  # above this majority-class fraction, a model can hardly beat always predicting that class
_VERDICTS = ("gains", "no clear difference", "loses")
# Table labels of a member's predictors, in display order. "counts" is the keyboard demo's word-count baseline.
_PREDICTOR_LABELS = {"counts": "word counts", "alone": "alone", "together": "together"}


def print_gains(console: Console, members: Sequence[Mapping[str, Any]], scenario: Scenario) -> None:
    """Print each member's accuracy on its own test data when trained alone and together, and which members gain."""
    console.print(Text(f"Results on each {scenario.member}'s own test {scenario.example}s", style="bold"))
    console.print()
    if len(members) <= _MAX_ROWS:
        _print_member_table(console, members, scenario, "model trained together")
    else:
        _print_accuracy_summary(console, members)
    lines = _explain_gains(members, scenario)
    if lines:
        console.print()
    for line in lines:
        print_prose(console, line)
    having = [member for member in members if "personalized" in member]
    tuned = [{**each, "together": each["personalized"], "verdict": each["personalized_verdict"]} for each in having]
    if 0 < len(tuned) <= _MAX_ROWS:
        console.print()
        _print_member_table(console, tuned, scenario, "personalized model")
    if tuned and all(member["verdict"] for member in tuned):
        print_prose(console, f"With a personalized model, {_summarize_verdicts(tuned)}")


def print_combined_gains(console: Console, members: Sequence[Mapping[str, Any]], scenario: Scenario) -> None:
    """Print the heading of the results on the combined test data of all members, and which members gain on it."""
    is_keyboard = all("counts" in member for member in members)  # keyboards are tested only on their writer's text
    heading = f"Results on the test {scenario.example}s of all {scenario.member}s"
    console.print(Text("Results of the models without word counts" if is_keyboard else heading, style="bold"))
    console.print()
    combined = [{"holder": member["holder"], **member["everyone"]} for member in members if "everyone" in member]
    if combined and all("verdict" in result for result in combined):
        tested = pluralize(combined[0]["tested_on"], scenario.example)
        print_prose(console, f"On these {tested}, {_summarize_verdicts(combined)} {scenario.elsewhere}".rstrip())
        console.print()


def _print_member_table(console: Console, members: Sequence[Mapping[str, Any]], scenario: Scenario, model: str) -> None:
    """Print one row per member, with its scores when trained alone and with `model`."""
    has_baseline = all("alone" in member for member in members)
    has_counts = all("counts" in member for member in members)
    is_binary = all("auc" in member["together"] for member in members)
    # A verdict that is the same for all members is reported in a sentence instead.
    verdicts_differ = has_baseline and len({member["verdict"] for member in members}) > 1
    rows = []
    for member in members:
        results = [member[name] for name in ("alone", "together") if name in member]
        cells: dict[str | TableColumn, str] = {scenario.member: printable(member["holder"])}
        cells[number_column("tested on")] = _format_test_size(member, scenario)
        if has_counts:
            cells[number_column(_PREDICTOR_LABELS["counts"])] = _format_change([member["counts"]], "accuracy")
            cells[number_column("top-3 accuracy")] = _format_change(results, "accuracy")
        else:
            cells[number_column("accuracy")] = _format_change(results, "accuracy")
        if verdicts_differ:
            cells["verdict"] = member["verdict"]
        if is_binary:
            for title in ("AUC", "sensitivity", "specificity"):
                cells[number_column(title)] = _format_change(results, title.lower())
        rows.append(cells)
    contents = f"model trained alone → {model}" if has_baseline else model
    print_prose(console, f"Each cell shows: {contents}.")
    if rows:
        print_table(console, rows[0].keys(), [list(cells.values()) for cells in rows])


def _print_accuracy_summary(console: Console, members: Sequence[Mapping[str, Any]]) -> None:
    rows = []
    for name, title in _PREDICTOR_LABELS.items():
        accuracies = [member[name]["accuracy"] for member in members if name in member]
        if accuracies:
            rows.append(
                (
                    title,
                    format_percent(sum(accuracies) / len(accuracies)),
                    format_percent(min(accuracies)),
                    format_percent(max(accuracies)),
                )
            )
    print_table(console, ("accuracy", number_column("mean"), number_column("worst"), number_column("best")), rows)


def _format_test_size(member: Mapping[str, Any], scenario: Scenario) -> str:
    cases = member["together"].get("cases")
    return str(member["tested_on"]) + (f", {cases} {_positive_class_name(scenario)}" if cases is not None else "")


def _positive_class_name(scenario: Scenario) -> str:
    """Return the scenario's name for the positive class, such as "ill"."""
    return list(scenario.classes.values())[1] if len(scenario.classes) > 1 else "cases"


def _format_change(results: Sequence[Mapping[str, Any]], name: str) -> str:
    """Format the score `name` of each result, such as "71 % → 84 %"."""
    texts = []
    for result in results:
        if result[name] is None:
            texts.append("–")
        elif name == "auc":
            texts.append(f"{result[name]:.2f}")
        else:
            texts.append(f"{100 * result[name]:.0f} %")
    return " → ".join(texts)


def _explain_gains(members: Sequence[Mapping[str, Any]], scenario: Scenario) -> list[str]:
    """Return sentences that state which members gain from training together, and that explain the metrics."""
    lines = []
    if all("counts" in member for member in members):
        improved_count = sum(member["together"]["accuracy"] > member["counts"]["accuracy"] for member in members)
        lines.append(
            f"For {improved_count} of {len(members)} {scenario.member}s, the model suggests the correct word among "
            "its top three more often than the writer's word counts alone do. Each model is combined with its "
            "writer's word counts, which are never shared."
        )
    if all("verdict" in member for member in members):
        verdicts = _summarize_verdicts(members)
        lines.append(verdicts[0].upper() + verdicts[1:])
        lines.append("A difference is clear if it is statistically significant (p < 0.05 in an exact paired test).")
    lines += filter(None, (_class_imbalance_note(member, scenario) for member in members[:_MAX_ROWS]))
    if scenario.classes and all("auc" in member["together"] for member in members):
        label, class_name = list(scenario.classes.items())[1]
        lines.append(
            f"Cases are the {scenario.example}s who are {class_name} ({label}). AUC is the probability that a case "
            "scores higher than a non-case. Sensitivity is the fraction of cases detected. Specificity is the "
            "fraction of non-cases classified correctly."
        )
    return lines


def _summarize_verdicts(members: Sequence[Mapping[str, Any]]) -> str:
    """Return a sentence that lists the members that gain or lose by training together, or counts them if many."""
    by_verdict = {
        verdict: [printable(member["holder"]) for member in members if member["verdict"] == verdict]
        for verdict in _VERDICTS
    }
    if len(members) > _MAX_ROWS:
        gain, unclear, lose = (len(by_verdict[verdict]) for verdict in _VERDICTS)
        return f"{gain} of {len(members)} gain, {lose} lose, and {unclear} show no clear difference."
    parts = []
    for verdict, singular, plural in (
        ("gains", "gains", "gain"),
        ("loses", "loses", "lose"),
        ("no clear difference", "shows no clear difference", "show no clear difference"),
    ):
        names = by_verdict[verdict]
        if len(names) == len(members) > 1:
            return f"all {plural}." if verdict != "no clear difference" else "none clearly gains or loses."
        if names:
            parts.append(
                f"{format_names(names, len(names), conjunction='and')} {singular if len(names) == 1 else plural}"
            )
    return f"{'; '.join(parts)}."


def _class_imbalance_note(member: Mapping[str, Any], scenario: Scenario) -> str:
    """Return a sentence explaining that a member cannot gain much because its test data is mostly one class.

    The result is empty if the member gains, its classes are more balanced, or the task is not binary.
    """
    together = member["together"]
    gained = member.get("verdict") == "gains"
    if gained or len(scenario.classes) != 2 or "cases" not in together or not member["tested_on"]:
        return ""
    (_, negative_name), (_, positive_name) = scenario.classes.items()
    majority_count, majority_name = max((together["cases"], positive_name), (together["others"], negative_name))
    fraction = majority_count / member["tested_on"]
    if fraction < _IMBALANCE_THRESHOLD:
        return ""
    holder, tested = printable(member["holder"]), pluralize(member["tested_on"], scenario.example)
    reason = (
        f"{majority_count} of its {tested} are {majority_name}, so always predicting that class already gives "
        f"{format_percent(fraction)} accuracy"
    )
    return f"{holder} has little to gain: {reason}."

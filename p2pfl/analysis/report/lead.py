"""States which group of a study leads, with what score, and whether its lead is significant."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from p2pfl.analysis.formats.numbers import format_p_value, format_quantity
from p2pfl.analysis.group import RunGroup, nan_mean
from p2pfl.analysis.loading.interface import is_simulated
from p2pfl.analysis.plots.groups import value_label
from p2pfl.analysis.study import Comparison, Study
from p2pfl.printable import format_names
from p2pfl.telemetry.run_folder.quantities import LOCAL_LOSS

_LEVEL = 0.05
_MAX_BLOCKS = 4  # whose leads are described with their scores


@dataclass(frozen=True)
class Lead:
    """The leading group of one block.

    Attributes:
        ties: The other groups with the same mean, up to rounding.
        rival: The best group over which the lead is not significant, or else the one with the largest p-value. None if
            no other group has a result.
        p: The Holm-corrected p-value of the test against `rival`, or None if there is no such test.
        is_significant: Whether the group is significantly better than every other group with a result.
        runner_up: The best of the other groups, or None if no other group has a result.
    """

    group: RunGroup
    ties: tuple[RunGroup, ...]
    rival: RunGroup | None
    p: float | None
    is_significant: bool
    runner_up: RunGroup | None = None


def find_leads(study: Study, family: Sequence[Comparison]) -> list[Lead]:
    """Return the lead in each block that has a result, given tests that include each group against its leader."""
    tests = {(each.within, each.label, each.against): each.test for each in family}
    metric = study.ranking_metric
    leads = []
    for within, cells in study.cells.items():
        measured = [group for group in cells if group.ended_with(metric)]
        leaders = [group for group in study.best_groups(within) if group.ended_with(metric)]
        if not leaders:
            continue
        leader, *ties = leaders
        others = [group for group in measured if group is not leader]
        others.sort(key=study.score, reverse=True)  # best first

        p_values: dict[str, float | None] = {}
        unbeaten: list[RunGroup] = []  # the groups that are not significantly behind the leader
        for group in others:
            test = tests.get((within, group.label, leader.label))
            p = None if test is None else test.holm_p
            p_values[group.label] = p
            is_behind = test is not None and study.quantity.sign * test.difference < 0
            if p is None or p >= _LEVEL or not is_behind:
                unbeaten.append(group)

        rival = unbeaten[0] if unbeaten else max(others, key=lambda group: p_values[group.label] or 0.0, default=None)
        rival_p = None if rival is None else p_values[rival.label]
        is_significant = bool(others) and not unbeaten and not ties
        runner_up = others[0] if others else None
        leads.append(Lead(leader, tuple(ties), rival, rival_p, is_significant, runner_up))
    return leads


def describe_leads(study: Study, leads: Sequence[Lead]) -> str:
    """Return one line on the leaders of a study."""
    metric = study.quantity.name
    if not any(group.ended_with(study.ranking_metric) for group in study.groups):
        return f"No run has measured the {metric}."
    if not study.can_rank:
        return f"There is no leader, because {study.unranked_reason}. {_ranking_advice(study)}".rstrip()
    subject = f"Final {metric}" if study.is_complete else f"Final {metric}, among the runs with a result"
    if len(study.cells) == 1:
        return f"{subject}: {_describe_lead(study, leads[0])}. {_describe_certainty(study, leads[0])}".rstrip()
    if len(leads) > _MAX_BLOCKS:
        return f"{subject}: {_list_leaders(study, leads)}."
    parts = []
    for lead in leads:
        block = study.describe(lead.group.within, for_display=True)
        parts.append(f"with {block}, {_describe_lead(study, lead)}{_certainty(lead)}")
    return f"{subject}: {'; '.join(parts)}."


def _ranking_advice(study: Study) -> str:
    if study.metric:
        return ""
    if study.ranking_metric in ("test_loss", "own_test_loss"):
        return "To rank the runs, record a custom metric and pass it as --metric."
    if study.ranking_metric == LOCAL_LOSS and all(map(is_simulated, study.runs)):
        return "To record the training objective, repeat the runs in a new folder, without --no-diagnostics."
    return "To rank the runs, repeat them with test data."


def _list_leaders(study: Study, leads: Sequence[Lead]) -> str:
    """Name every leader once, with the blocks in which it leads."""
    blocks: dict[str, list[str]] = {}
    for lead in leads:
        claim = f"{_names(study, lead)} {'tie' if lead.ties else 'leads' if lead.rival else 'is the only one'}"
        block = study.describe(lead.group.within, for_display=True)
        blocks.setdefault(claim + _certainty(lead), []).append(f"({block})" if len(study.within) > 1 else block)
    return "; ".join(
        f"{claim} with {format_names(names, len(names), conjunction='and')}" for claim, names in blocks.items()
    )


def leads_to_json(study: Study, leads: Sequence[Lead]) -> list[dict[str, Any]]:
    """Return one entry of the JSON output for each lead."""
    return [
        {
            "label": lead.group.label,
            "settings": study.settings_of(lead.group),
            "metric": study.ranking_metric,
            "mean": _mean(study, lead.group),
            "ties": [group.label for group in lead.ties],
            "runner_up": lead.runner_up.label if lead.runner_up else None,
            "rival": lead.rival.label if lead.rival else None,
            "holm_p": lead.p,
            "is_significant": lead.is_significant,
        }
        for lead in leads
    ]


def _describe_lead(study: Study, lead: Lead) -> str:
    name, score = _name(study, lead.group), _score(study, lead.group)
    if lead.ties:
        return f"{_names(study, lead)} tie at {score}"
    if lead.runner_up and study.score(lead.runner_up) < study.score(lead.group):
        return f"{name} leads with {score}, ahead of {_name(study, lead.runner_up)} at {_score(study, lead.runner_up)}"
    if lead.runner_up:
        return f"{name} leads with {score}"
    is_alone = len(study.cells[lead.group.within]) == 1
    return f"{name} has {score}" if is_alone else f"{name} has {score} and is the only one"


def _certainty(lead: Lead) -> str:
    """Return the remark that follows a lead in a list of several blocks."""
    if lead.ties or lead.p is None:
        return ""
    return " (significant)" if lead.is_significant else " (not significant)"


def _describe_certainty(study: Study, lead: Lead) -> str:
    if lead.rival is None or lead.runner_up is None or lead.ties:
        return ""
    if study.score(lead.runner_up) >= study.score(lead.group):
        other = f"{_name(study, lead.runner_up)} at {_score(study, lead.runner_up)}"
        return f"The mean of {other} is better, but does not count because some of its runs have no result."
    subject = "The lead"
    if lead.rival is not lead.runner_up:
        subject = f"Its lead over {_name(study, lead.rival)} at {_score(study, lead.rival)}"
    if lead.p is None:
        metric = study.ranking_metric
        if len(lead.group.ended_with(metric).keys() & lead.rival.ended_with(metric).keys()) > 1:
            return f"{subject} cannot be tested, because the difference is the same for all seeds."
        return f"{subject} cannot be tested with fewer than two seeds in common."
    p = format_p_value(lead.p)
    p = f"Holm p {p}" if p.startswith("<") else f"Holm p = {p}"
    if not lead.is_significant:
        return f"{subject} is not significant ({p})."
    if len(study.blocks[lead.group.within]) > 2:
        return f"Its lead over each of the others is significant (largest {p})."
    return f"The lead is significant ({p})."


def _names(study: Study, lead: Lead) -> str:
    """Return the names of a leader and of the groups that tie with it."""
    return format_names(sorted(_name(study, group) for group in (lead.group, *lead.ties)), conjunction="and")


def _name(study: Study, group: RunGroup) -> str:
    name = value_label(study, study.compared, group.label)
    if study.methods and "," in name:
        name = f"'{name}'"
    return f"{name} ({study.best.setting} = {study.display(group.at)})" if study.best else name


def _mean(study: Study, group: RunGroup) -> float:
    return nan_mean(list(group.ended_with(study.ranking_metric).values()))


def _score(study: Study, group: RunGroup) -> str:
    return format_quantity(study.quantity, _mean(study, group), with_unit=True)

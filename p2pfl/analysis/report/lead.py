"""States which group of a study leads, with what score, and whether its lead is significant."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from p2pfl.analysis.formats.numbers import format_cell, format_p_value
from p2pfl.analysis.group import RunGroup, nan_mean
from p2pfl.analysis.plots.groups import value_label
from p2pfl.analysis.ranking import RANKING_METRICS, group_score
from p2pfl.analysis.study import Comparison, Study
from p2pfl.printable import format_names

_LEVEL = 0.05
_MAX_BLOCKS = 4  # whose leaders are named


@dataclass(frozen=True)
class Lead:
    """The leading group of one block.

    Attributes:
        ties: The other groups with the same mean.
        rival: The best group over which the lead is not significant, or else the one with the largest p-value. None if
            no other group has a result.
        p: The Holm-corrected p-value of the test against `rival`, or None if there is no such test.
        is_significant: Whether the group is significantly better than every other group with a result.
    """

    group: RunGroup
    ties: tuple[RunGroup, ...]
    rival: RunGroup | None
    p: float | None
    is_significant: bool


def find_leads(study: Study, family: Sequence[Comparison]) -> list[Lead]:
    """Return the lead in each block that has a result, given tests that include each group against its leader."""
    tests = {(each.within, each.label, each.against): each.test for each in family}
    metric = study.ranking_metric
    leads = []
    for within, cells in study.cells.items():
        measured = [group for group in cells if group.ended_with(metric)]
        best_keys = {group.key for group in study.best_groups(within)}
        leaders = [group for group in measured if group.key in best_keys]
        if not leaders:
            continue
        leader, *ties = leaders
        others = sorted((group for group in measured if group is not leader), key=lambda g: -group_score(g, metric))
        p_values, doubtful = {}, []
        for group in others:
            test = tests.get((within, group.label, leader.label))
            p = p_values[group.label] = None if test is None else test.holm_p
            is_behind = test is not None and RANKING_METRICS[metric].sign * test.difference < 0
            if p is None or p >= _LEVEL or not is_behind:
                doubtful.append(group)
        rival = doubtful[0] if doubtful else max(others, key=lambda g: p_values[g.label] or 0.0, default=None)
        p = None if rival is None else p_values[rival.label]
        leads.append(Lead(leader, tuple(ties), rival, p, is_significant=bool(others) and not doubtful))
    return leads


def describe_leads(study: Study, leads: Sequence[Lead]) -> str:
    """Return one line on the leaders of a study."""
    metric = RANKING_METRICS[study.ranking_metric].name
    if not leads:
        return f"No run has measured the {metric}."
    subject = f"Final {metric}" if study.is_complete else f"Final {metric}, among the runs with a result"
    if len(study.cells) == 1:
        return f"{subject}: {_describe_lead(study, leads[0])}. {_describe_certainty(study, leads[0])}".rstrip()
    parts = []
    for lead in leads[:_MAX_BLOCKS]:
        block = study.describe(lead.group.within, for_display=True)
        certainty = f" ({_certainty(lead)})" if lead.rival and not lead.ties else ""
        parts.append(f"with {block}, {_describe_lead(study, lead)}{certainty}")
    if len(leads) > _MAX_BLOCKS:
        parts.append(f"the table has {len(leads) - _MAX_BLOCKS} more leaders")
    return f"{subject}: {'; '.join(parts)}."


def leads_to_json(study: Study, leads: Sequence[Lead]) -> list[dict[str, Any]]:
    """Return one entry of the JSON output for each lead."""
    return [
        {
            "label": lead.group.label,
            "settings": study.settings_of(lead.group),
            "metric": study.ranking_metric,
            "mean": _mean(study, lead.group),
            "ties": [group.label for group in lead.ties],
            "rival": lead.rival.label if lead.rival else None,
            "holm_p": lead.p,
            "is_significant": lead.is_significant,
        }
        for lead in leads
    ]


def _describe_lead(study: Study, lead: Lead) -> str:
    name, score = _name(study, lead.group), _score(study, lead.group)
    if lead.ties:
        names = [_name(study, group) for group in (lead.group, *lead.ties)]
        return f"{format_names(names, conjunction='and')} tie at {score}"
    if lead.rival:
        return f"{name} leads with {score}"
    is_alone = len(study.cells[lead.group.within]) == 1
    return f"{name} has {score}" if is_alone else f"{name} has {score} and is the only one"


def _certainty(lead: Lead) -> str:
    if lead.p is None:
        return "not tested"
    return "significant" if lead.is_significant else "not significant"


def _describe_certainty(study: Study, lead: Lead) -> str:
    if lead.rival is None or lead.ties:
        return ""
    rival = f"{_name(study, lead.rival)} at {_score(study, lead.rival)}"
    metric = study.ranking_metric
    if group_score(lead.rival, metric) > group_score(lead.group, metric):
        return f"The mean of {rival} is better, but does not count because some of its runs failed."
    if lead.p is None:
        has_pairs = len(lead.group.ended_with(metric).keys() & lead.rival.ended_with(metric).keys()) > 1
        cause = "the difference is the same for all seeds" if has_pairs else "they have fewer than two seeds in common"
        return f"Its lead over {rival} cannot be tested, because {cause}."
    p = format_p_value(lead.p)
    p = f"p {p}" if p.startswith("<") else f"p = {p}"
    if not lead.is_significant:
        return f"Its lead over {rival} is not significant ({p})."
    if len(study.blocks[lead.group.within]) > 2:
        return f"Its lead over each of the others is significant (largest {p})."
    return f"Its lead over {rival} is significant ({p})."


def _name(study: Study, group: RunGroup) -> str:
    name = value_label(study, study.compared, group.label)
    if study.methods and "," in name:
        name = f"'{name}'"
    return f"{name} ({study.best.setting} = {study.display(group.at)})" if study.best else name


def _mean(study: Study, group: RunGroup) -> float:
    return nan_mean(list(group.ended_with(study.ranking_metric).values()))


def _score(study: Study, group: RunGroup) -> str:
    metric = RANKING_METRICS[study.ranking_metric]
    text = format_cell(metric.scale * _mean(study, group), 0.0, metric.digits)
    return f"{text} %" if metric.is_accuracy else text

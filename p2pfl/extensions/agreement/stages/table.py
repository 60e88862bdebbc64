"""Defines the stages through which a member reaches the end of a run, and every transition between them."""

from collections.abc import Mapping
from enum import Enum, auto


class Stage(Enum):
    TRAINING = auto()  # joins or trains, and votes on who the voters are
    VOTING = auto()  # offers its final model, and votes on the result
    CLOSING = auto()  # also averages the final models in closing rounds
    FETCHING = auto()  # obtains the agreed weights; from here on, the member never votes
    SAVING = auto()  # writes the end and the model to disk
    CONFIRMING = auto()  # has signed if it could save, and waits for the other signatures
    DONE = auto()
    FAILED = auto()


class Milestone(Enum):
    TRAINED = auto()
    CLOSERS_AGREED = auto()
    RESULT_AGREED = auto()
    HAS_WEIGHTS = auto()
    SAVE_ENDED = auto()
    CONFIRMED = auto()
    GAVE_UP = auto()


# Of the milestones that a member has reached, the first in its stage's row applies.
TRANSITIONS: Mapping[Stage, Mapping[Milestone, Stage]] = {
    Stage.TRAINING: {
        Milestone.RESULT_AGREED: Stage.FETCHING,
        Milestone.CLOSERS_AGREED: Stage.CLOSING,
        Milestone.TRAINED: Stage.VOTING,
        Milestone.GAVE_UP: Stage.FAILED,
    },
    Stage.VOTING: {
        Milestone.RESULT_AGREED: Stage.FETCHING,
        Milestone.CLOSERS_AGREED: Stage.CLOSING,
        Milestone.GAVE_UP: Stage.FAILED,
    },
    Stage.CLOSING: {Milestone.RESULT_AGREED: Stage.FETCHING, Milestone.GAVE_UP: Stage.FAILED},
    Stage.FETCHING: {Milestone.HAS_WEIGHTS: Stage.SAVING, Milestone.GAVE_UP: Stage.FAILED},
    Stage.SAVING: {Milestone.SAVE_ENDED: Stage.CONFIRMING},
    Stage.CONFIRMING: {Milestone.CONFIRMED: Stage.DONE},
    Stage.DONE: {},
    Stage.FAILED: {},
}

"""Tests that loops refuse each other before the first step if their weights would mean different things."""

import threading

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

import p2pfl
from p2pfl.errors import ModelError
from p2pfl.loop.peer.meaning import describe_data, describe_model
from tests.support.loops import TIMEOUT_S, Loops, Site, have_same_weights, results, start
from tests.support.messages import mentions

pytestmark = pytest.mark.system


def loader_with(classes, **attributes):
    dataset = TensorDataset(torch.zeros(4))
    vars(dataset).update(classes=classes, **attributes)
    return DataLoader(Subset(dataset, range(4)))


def train(loops, site, classes, is_done=lambda: True):
    with p2pfl.gossip(site.model, site.optimizer, **loops.options(site.name)) as peer:
        loader = peer.prepare(loader_with(classes))
        site.has_begun = True
        while True:
            for _ in loader:
                site.step()
            if is_done():
                return peer


def differences(first, second):
    return [field for field in first if second.get(field, first[field]) != first[field]]


@pytest.mark.fast
def test_both_sites_refuse_classes_in_another_order_before_the_first_step():
    loops, sites = Loops(), [Site(0), Site(1)]
    futures = [start(train, loops, sites[0], ["cat", "dog"]), start(train, loops, sites[1], ["Dog", "cat"])]
    for future, other in zip(futures, ("site-1", "site-0"), strict=True):
        error = future.exception(TIMEOUT_S)
        assert isinstance(error, ModelError)
        assert mentions(str(error), "class 0", '"cat"', '"dog"', other)
    assert not any(hasattr(site, "has_begun") for site in sites)


def test_only_a_late_site_with_other_classes_is_refused():
    loops, sites = Loops(), [Site(0), Site(1)]
    is_training, has_ended = threading.Event(), threading.Event()

    def is_done():
        is_training.set()
        return has_ended.wait(0.05)

    futures = [
        start(train, loops, sites[0], ["cat", "dog"], is_done),
        start(train, loops, sites[1], ["Cat", "Dog", "Fox"], is_done),
    ]
    assert is_training.wait(TIMEOUT_S)
    error = start(train, loops, Site(2), ["dog", "cat"]).exception(TIMEOUT_S)
    has_ended.set()
    assert isinstance(error, ModelError)
    assert all(peer.result.common_model["agreed"] for peer in results(*futures))
    assert have_same_weights(sites)


@pytest.mark.fast
def test_classes_are_compared_by_the_indices_that_the_loader_yields():
    usual = describe_data(loader_with(["cat", "dog"]))
    assert not differences(usual, describe_data(loader_with(["dog", "cat"], class_to_idx={"dog": 1, "cat": 0})))
    assert not differences(usual, describe_data(loader_with(["dog", "cat"], target_transform=lambda index: 1 - index)))
    assert not describe_data(loader_with(["hospital a"]))
    assert not describe_data(loader_with(["cat", "dog"]), is_private=True)
    many = [f"species {number}" for number in range(3000)]
    assert differences(describe_data(loader_with(many)), describe_data(loader_with(many[:2000] + many[2001:])))


@pytest.fixture
def classifier(tmp_path):
    import peft
    import transformers

    def build(base_seed=0, head_seed=0, alpha=16, **settings):
        torch.manual_seed(base_seed)
        config = transformers.BertConfig(vocab_size=9, hidden_size=4, num_hidden_layers=1, num_attention_heads=2)
        transformers.BertModel(config).save_pretrained(tmp_path / f"{base_seed}-{head_seed}")
        torch.manual_seed(head_seed)
        settings = {"id2label": {0: "bad", 1: "good"}, **settings}
        model = transformers.BertForSequenceClassification.from_pretrained(
            tmp_path / f"{base_seed}-{head_seed}", **settings
        )
        return peft.get_peft_model(model, peft.LoraConfig(r=2, lora_alpha=alpha, task_type="SEQ_CLS"))

    return build


@pytest.mark.exhaustive
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"id2label": {0: "good", 1: "bad"}}, "label 0"),
        ({"hidden_act": "relu"}, "hidden_act"),
        ({"num_attention_heads": 1}, "num_attention_heads"),
        ({"alpha": 32}, "lora_alpha"),
        ({"base_seed": 1}, "frozen base"),
        ({"head_seed": 1, "hidden_dropout_prob": 0.3, "use_cache": False, "alpha": 16.0}, None),
    ],
)
def test_only_settings_that_change_a_pretrained_models_outputs_differ(classifier, change, field):
    found = differences(describe_model(classifier()), describe_model(classifier(**change)))
    assert field in found[0] if field else not found


@pytest.mark.exhaustive
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("base_seed", [0, 1])
def test_base_of_adapters_is_never_replaced(classifier, base_seed):
    loops, models = Loops(), [classifier(), classifier(base_seed, head_seed=1)]
    frozen = {name: value.clone() for name, value in models[1].named_parameters() if not value.requires_grad}

    def enter(number):
        with p2pfl.gossip(models[number], **loops.options(f"site-{number}")):
            pass

    errors = [future.exception(TIMEOUT_S) for future in (start(enter, 0), start(enter, 1))]
    assert all(isinstance(error, ModelError) if base_seed else error is None for error in errors)
    assert all(torch.equal(models[1].get_parameter(name), value) for name, value in frozen.items())


def test_frozen_layer_that_only_has_the_name_of_a_replaced_head_is_equal_at_all_sites():
    def enter(number):
        frozen = nn.Linear(1, 1).requires_grad_(False)
        nn.init.constant_(frozen.weight, number)
        model = nn.Sequential(nn.ModuleDict({"original_module": frozen}), nn.Linear(1, 1))
        with p2pfl.gossip(model, **loops.options(f"site-{number}")):
            return frozen.weight.item()

    loops = Loops()
    assert results(start(enter, 1), start(enter, 2)) == [1, 1]


@pytest.mark.fast
def test_vocabularies_of_equal_size_differ():
    class Tokenizer(dict):
        get_vocab = dict.copy

    first, second = (describe_data(None, Tokenizer(words)) for words in ({"a": 0, "b": 1}, {"a": 1, "b": 0}))
    assert differences(first, second) == ["the tokenizer's vocabulary"]

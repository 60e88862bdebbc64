"""Fine-tunes a real pretrained model at two sites that have different classes, and set no seed."""

import json

import pytest
import torch

from tests.support import hub
from tests.support.loop_scripts import TIMEOUT_S, Sites

pytestmark = pytest.mark.exhaustive

LORA_SCRIPT = """
import json, sys
import peft, torch, transformers
from p2pfl.huggingface import GossipCallback

base, site = sys.argv[1], int(sys.argv[2])
topics = [
    "pizza soup bread cheese pasta salad rice curry",
    "tennis soccer rugby hockey golf boxing cricket basketball",
    "rain snow fog thunder wind hail frost drizzle",
    "piano violin guitar drums flute trumpet cello harp",
]
forms = ["I read about {}.", "They talked about {} all day.", "{} was in the news.", "What do you know about {}?"]
rows = [(word, label, number < 6) for label, words in enumerate(topics) for number, word in enumerate(words.split())]
tokenizer = transformers.AutoTokenizer.from_pretrained(base)
samples = [
    {**tokenizer(form.format(word)), "labels": label}
    for word, label, is_trained in rows for form in forms if is_trained and label % 2 == site
]

def load():
    return transformers.AutoModelForSequenceClassification.from_pretrained(base, num_labels=4)

model = peft.get_peft_model(load(), peft.LoraConfig(task_type="SEQ_CLS"))
arguments = transformers.TrainingArguments(
    f"output-{site}", num_train_epochs=10, learning_rate=0.003, save_strategy="no", report_to=[], seed=site
)
callback = GossipCallback()
trainer = transformers.Trainer(model, arguments, train_dataset=samples, processing_class=tokenizer)
trainer.add_callback(callback)
trainer.train()
trainer.save_model(f"adapter-{site}")

tests = [(forms[0].format(word), label) for word, label, is_trained in rows if not is_trained]
inputs = tokenizer([text for text, _ in tests], padding=True, return_tensors="pt")
reloaded = peft.PeftModel.from_pretrained(load(), f"adapter-{site}")
trained, saved = (each.cpu().eval()(**inputs).logits.tolist() for each in (model, reloaded))
labels = [label for _, label in tests]
sent = callback.peer.result.tally.sent
with open(f"result-{site}.json", "w") as file:
    json.dump({"trained": trained, "saved": saved, "labels": labels, "sent": sent}, file)
"""


@pytest.mark.waits(60)
def test_minilm_with_lora_sends_only_adapters_that_predict_alike_after_reloading(tmp_path):
    base = hub.model_folder(hub.MINILM)
    (tmp_path / "script.py").write_text(LORA_SCRIPT)
    with Sites("", tmp_path) as sites:
        processes = [sites.run("script.py", base, site, log=site) for site in "01"]
        assert [process.wait(TIMEOUT_S) for process in processes] == [0, 0], [*map(sites.output, "01")]
        lines = (sites.output("0") + sites.output("1")).splitlines()
    assert not [line for line in lines if "p2pfl" in line and "warning" in line and "network interface" not in line]
    first, second = (json.loads((tmp_path / f"result-{site}.json").read_text()) for site in "01")
    assert first["saved"] == second["saved"]
    for result in (first, second):
        torch.testing.assert_close(result["saved"], result["trained"], rtol=0, atol=1e-5)
        assert 0 < result["sent"] < 5e6
    is_right = torch.tensor(first["saved"]).argmax(1) == torch.tensor(first["labels"])
    assert is_right.sum() >= 7  # of 8 unseen words. One site knows the classes of 4.

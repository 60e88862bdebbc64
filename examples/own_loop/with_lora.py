"""Trains LoRA adapters of a small transformer with a Hugging Face Trainer. Each site has only some of the digits.

Usage: python with_lora.py SITE, where SITE is 0, 1 or 2
"""

import sys

import torch
from peft import LoraConfig, get_peft_model
from sklearn.datasets import load_digits
from transformers import Trainer, TrainingArguments, ViTConfig, ViTForImageClassification

from p2pfl.huggingface import GossipCallback

site = int(sys.argv[1])
images, labels = map(torch.tensor, load_digits(return_X_y=True))
images, is_test = images.float().view(-1, 1, 8, 8) / 16, torch.arange(len(labels)) % 5 == 0
is_local = ~is_test & (labels % 3 == site)
samples = [{"pixel_values": x, "labels": y} for x, y in zip(images[is_local], labels[is_local], strict=True)]

torch.manual_seed(0)  # this random base stands for a pretrained model, which every site would download
sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 4}
config = ViTConfig(image_size=8, patch_size=4, num_channels=1, num_labels=10, initializer_range=0.2, **sizes)
adapters = LoraConfig(r=8, target_modules="all-linear", modules_to_save=["classifier"])
model = get_peft_model(ViTForImageClassification(config), adapters)

arguments = TrainingArguments(
    f"output-{site}", max_steps=600, learning_rate=0.005, save_strategy="no", report_to=[], disable_tqdm=True
)
trainer = Trainer(model, arguments, train_dataset=samples)
trainer.add_callback(GossipCallback(every=10, min_peers=3))
trainer.train()

print(f"score {(model.eval().cpu()(images[is_test]).logits.argmax(1) == labels[is_test]).float().mean():.3f}")
torch.save(model.state_dict(), f"model-{site}.pt")
